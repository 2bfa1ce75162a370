//! The policy for hosts that are partitioned from the rest of the cluster.

use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::view::Cluster;

/// How the cluster behaves during a network partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Partition {
    /// Each side serves the clients that reach it.
    #[default]
    Serve,
    /// Only a side with a majority of the configured hosts serves.
    Majority,
}

impl Partition {
    /// Returns whether the hosts that satisfy `present` may serve without the others.
    pub fn allows_serving(self, cluster: &Cluster, present: impl Fn(&String) -> bool) -> bool {
        let count = cluster.hosts.keys().filter(|h| present(h)).count();
        let has_first = cluster.hosts.keys().next().is_some_and(present);
        self == Partition::Serve || Self::is_quorum(count, cluster.hosts.len(), has_first)
    }

    /// Returns whether `count` out of `all` hosts form a quorum. Exactly half is enough if it
    /// includes the first host by name, which can only be true for one of the two halves.
    pub(super) fn is_quorum(count: usize, all: usize, has_first: bool) -> bool {
        count * 2 > all || (count * 2 == all && has_first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::ConfigId;
    use alloc::string::ToString;
    use alloc::vec::Vec;

    fn cluster(hosts: &[&str]) -> Cluster {
        Cluster {
            name: "test".into(),
            config: ConfigId([0; 16]),
            slices: 16,
            hosts: hosts.iter().map(|h| (h.to_string(), 1)).collect(),
            services: Vec::new(),
        }
    }

    #[test]
    fn any_two_quorums_overlap() {
        let names = ["a", "b", "c", "d", "e", "f", "g"];
        for size in 1..=names.len() {
            let cluster = cluster(&names[..size]);
            let side = |bits: u32| {
                Partition::Majority.allows_serving(&cluster, |h| {
                    bits & (1 << names.iter().position(|n| n == h).unwrap()) != 0
                })
            };
            for one in 0..1u32 << size {
                for other in 0..1u32 << size {
                    assert!(
                        !(side(one) && side(other)) || one & other != 0,
                        "{one:b} {other:b} of {size}"
                    );
                }
                assert!(
                    side(one) || side(!one & ((1 << size) - 1)),
                    "nobody of {one:b} of {size}"
                );
            }
        }
    }

    #[test]
    fn first_host_breaks_tie_in_even_split() {
        let cluster = cluster(&["a", "b"]);
        assert!(Partition::Majority.allows_serving(&cluster, |h| h == "a"));
        assert!(!Partition::Majority.allows_serving(&cluster, |h| h == "b"));
        assert!(Partition::Serve.allows_serving(&cluster, |h| h == "b"));
    }
}
