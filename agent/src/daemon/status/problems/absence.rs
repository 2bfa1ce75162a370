//! Detects hosts that have left in an orderly way and have not come back.

use onemac_core::node::{HostStatus, Status as CoreStatus};
use onemac_core::report::HostState;
use onemac_core::service::Ineligible;

use crate::observe::conditions::Condition;

/// An ordinary reboot is over before this.
const NOTE_AFTER_S: u64 = 60;
/// Even a server with slow firmware has booted by then.
const WARNING_AFTER_S: u64 = 600;

/// Returns a note or a warning for each host that is missing although nobody has drained it.
pub fn departed_hosts(core: &CoreStatus) -> impl Iterator<Item = Condition> {
    core.hosts.iter().filter_map(departed)
}

fn departed(host: &HostStatus) -> Option<Condition> {
    let absent_s = host.heard_ms? / 1000;
    if host.report.state != HostState::Left || is_drained(host) || absent_s < NOTE_AFTER_S {
        return None;
    }

    Some(Condition::HostLeft {
        host: host.name.clone(),
        absent_s,
        is_overdue: absent_s >= WARNING_AFTER_S,
    })
}

/// Returns whether a host that has left was drained for every service that it could serve.
fn is_drained(host: &HostStatus) -> bool {
    let drained = &host.report.drained;

    // A host that has left is ineligible for every service, so this map lists them all.
    let mut services = host
        .ineligible
        .iter()
        .filter(|(_, why)| !matches!(why, Ineligible::Off | Ineligible::NotListed));
    !drained.is_empty() && services.all(|(service, _)| drained.contains(service))
}

#[cfg(test)]
mod tests {
    use onemac_core::report::{Report, Stamp};
    use onemac_core::view::ConfigId;

    use super::*;
    use crate::observe::conditions::Severity;

    fn severity(state: HostState, drained: &[&str], absent_s: u64) -> Option<Severity> {
        let report = Report::minimal("b".into(), Stamp::default(), ConfigId([0; 16]), state);
        let host = HostStatus {
            name: "b".into(),
            alive: false,
            heard_ms: Some(absent_s * 1000),
            ack_delay_ms: None,
            report: Report {
                drained: drained.iter().map(|name| (*name).into()).collect(),
                ..report
            }
            .into(),
            ineligible: ["web", "default"]
                .map(|name| (name.into(), Ineligible::Absent))
                .into(),
        };
        departed(&host).map(|condition| condition.severity())
    }

    #[test]
    fn departed_host_gets_a_note_and_then_a_warning() {
        let after = [59, 60, 599, 600].map(|seconds| severity(HostState::Left, &[], seconds));
        assert_eq!(
            after,
            [
                None,
                Some(Severity::Notice),
                Some(Severity::Notice),
                Some(Severity::Warning)
            ]
        );
        assert_eq!(
            severity(HostState::Serving, &[], 600),
            None,
            "a failed host is reported as down"
        );
    }

    #[test]
    fn drained_host_may_stay_away() {
        assert_eq!(severity(HostState::Left, &["web", "default"], 600), None);
        assert_eq!(
            severity(HostState::Left, &["web"], 600),
            Some(Severity::Warning)
        );
    }
}
