//! The condition of a host that serves an old version of a DNS zone, and its message.

use super::text::Text;
use crate::observe::zones::{MAX_LAG, NewerPeer, ZoneId, ZoneReport};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleZone {
    pub host: String,
    pub id: ZoneId,
    pub serial: u32,
    pub newer: NewerPeer,
}

impl StaleZone {
    /// Returns the condition if `host` reports that it is behind.
    pub fn of(host: &str, report: &ZoneReport) -> Option<Self> {
        Some(StaleZone {
            newer: report.behind.clone()?,
            host: host.into(),
            id: report.id.clone(),
            serial: report.version.serial,
        })
    }

    pub(super) fn text(&self) -> Text {
        let StaleZone {
            host,
            id: ZoneId { service, zone },
            serial,
            newer,
        } = self;
        let minutes = MAX_LAG.as_secs() / 60;

        let what = format!(
            "{host} has been behind on zone {zone} of service {service} for over {minutes} \
             minutes: it has serial {serial}, and {} has {}",
            newer.host, newer.serial
        );
        let advice = "refresh the zone on that host, and look for a failed transfer in its \
                      server's log; a primary that sends NOTIFY over TCP, as Knot does, must \
                      notify each host's own address";
        Text::new(what, advice)
    }
}
