//! Determines how this host's shutdown affects the other hosts in clusters that require a quorum.

use std::collections::BTreeSet;

use onemac_core::node::{Partition, Status};
use onemac_core::report::HostState;
use onemac_core::view::Cluster;
use onemac_decisions::configs::Configs;

use crate::control::messages::Problem;
use crate::observe::conditions::Condition;

/// Returns a warning with advice if no host would be serving after this one leaves. Returns `None`
/// if another host would serve, or if none is serving now.
pub fn quorum_loss_warning(configs: &Configs, status: &Status) -> Option<Problem> {
    let me = &configs.me.name;
    if !status.state.is_serving() {
        return None;
    }

    let stay = status
        .hosts
        .iter()
        .filter(|host| host.name != *me && host.alive)
        .filter(|host| !matches!(host.report.state, HostState::Leaving | HostState::Left))
        .map(|host| host.name.clone())
        .collect();

    let start = configs.start_params();
    cost(start.partition, &start.cluster, me, &stay)
}

/// Returns the same warning, given the set `stay` of live hosts that will remain.
fn cost(
    partition: Partition,
    cluster: &Cluster,
    me: &str,
    stay: &BTreeSet<String>,
) -> Option<Problem> {
    if stay.is_empty() || partition.allows_serving(cluster, |host| stay.contains(host)) {
        return None;
    }

    let absent: Vec<String> = cluster
        .hosts
        .keys()
        .filter(|host| *host != me && !stay.contains(*host))
        .cloned()
        .collect();

    // Find the absent hosts that would each restore the quorum on their own.
    let mut sufficient = absent.clone();
    sufficient.retain(|host| {
        partition.allows_serving(cluster, |other| stay.contains(other) || other == host)
    });

    let one_suffices = !sufficient.is_empty();
    let condition = Condition::LeavingLosesQuorum {
        host: me.into(),
        remaining: stay.iter().cloned().collect(),
        configured: cluster.hosts.len(),
        absent: if one_suffices { sufficient } else { absent },
        one_suffices,
    };
    Some(condition.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use onemac_core::view::ConfigId;

    fn warning_text(hosts: &[&str], me: &str, stay: &[&str]) -> String {
        let cluster = Cluster {
            name: "test".into(),
            config: ConfigId([0; 16]),
            slices: 16,
            hosts: hosts.iter().map(|h| ((*h).to_owned(), 1)).collect(),
            services: Vec::new(),
        };
        let stay = stay.iter().map(|h| (*h).to_owned()).collect();
        assert_eq!(cost(Partition::Serve, &cluster, me, &stay), None);
        cost(Partition::Majority, &cluster, me, &stay)
            .map_or(String::new(), |p| p.what + "; " + &p.advice)
    }

    #[test]
    fn warns_when_leaving_would_lose_quorum() {
        assert_eq!(
            warning_text(&["a", "b"], "b", &["a"]),
            "",
            "the first host counts for half"
        );
        assert!(warning_text(&["a", "b"], "a", &["b"]).ends_with(
            "1 of 2 hosts (b) would have no quorum; add a host, or remove a from the \
             configuration and run `onemac reload` on every host"
        ));
        assert_eq!(warning_text(&["a", "b", "c"], "a", &["b", "c"]), "");
        assert!(
            warning_text(&["a", "b", "c"], "b", &["c"])
                .contains("start one of these hosts first: a, or")
        );
        assert!(
            warning_text(&["a", "b", "c", "d", "e"], "b", &["c"])
                .contains("start more of these hosts first: a, d, e, or")
        );
        assert!(
            warning_text(&["a", "b", "c", "d"], "b", &["d"])
                .contains("start one of these hosts first: a, or"),
            "half with the first"
        );
        assert_eq!(
            warning_text(&["a"], "a", &[]),
            "",
            "nobody stays, and that is no news"
        );
    }
}
