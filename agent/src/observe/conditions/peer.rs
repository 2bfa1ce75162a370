//! The faults that hosts report to each other: their encoding, and their messages on the receiving
//! host.

use std::collections::BTreeMap;

use onemac_core::report::EncodedFault;

use super::codes::service::ROLE_HOOK_FAILED;
use super::text::Text;
use super::{ClientFault, Code, Condition, Severity};

/// A fault as reported by a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReportedFault {
    Known(ClientFault),
    /// A fault that was added in a later release.
    Unknown,
}

impl ClientFault {
    pub fn encode(&self) -> EncodedFault {
        postcard::to_vec(self).unwrap_or_default()
    }
}

impl ReportedFault {
    /// Decodes a host's faults.
    pub fn list(encoded: &[EncodedFault]) -> Vec<Self> {
        encoded
            .iter()
            .map(|bytes| postcard::from_bytes(bytes).map_or(Self::Unknown, Self::Known))
            .collect()
    }

    /// Returns one condition for each fault that peers report and this host does not have. Faults
    /// are compared by their text.
    pub fn group<'a>(
        peers: impl Iterator<Item = (&'a str, Vec<Self>)>,
        own: &[Self],
    ) -> Vec<Condition> {
        let mut groups: BTreeMap<Text, (Self, Vec<String>)> = BTreeMap::new();
        for (host, faults) in peers {
            for fault in faults {
                let (_, hosts) = groups
                    .entry(fault.describe())
                    .or_insert((fault, Vec::new()));
                hosts.push(host.into());
                // Several unknown faults of one host are shown as one.
                hosts.dedup();
            }
        }

        // The hooks of two hosts fail separately, so this host's failure must not hide a peer's.
        for fault in own {
            let is_hook_failure = fault.code().is_some_and(|it| it.id == ROLE_HOOK_FAILED.id);
            if !is_hook_failure {
                groups.remove(&fault.describe());
            }
        }

        groups
            .into_values()
            .map(|(fault, hosts)| Condition::Peer { hosts, fault })
            .collect()
    }

    /// Returns the code that the fault has on the host that reports it.
    pub fn code(&self) -> Option<&'static Code> {
        match self {
            Self::Known(fault) => Some(fault.code()),
            Self::Unknown => None,
        }
    }

    /// Returns the severity that the fault has on the host that reports it, as far as is known.
    pub(super) fn severity(&self) -> Severity {
        match self {
            Self::Unknown => Severity::Warning,
            Self::Known(fault) => Condition::Client(fault.clone()).severity(),
        }
    }

    fn describe(&self) -> Text {
        match self {
            Self::Known(fault) => fault.text(),
            Self::Unknown => Text::new(
                "a newer release reports a fault that affects clients, which this release cannot \
                 describe",
                "run `onemac status`",
            ),
        }
    }

    pub(super) fn text(&self, hosts: &[String]) -> Text {
        let Text { what, advice } = self.describe();
        let hosts = hosts.join(", ");

        let advice = match self {
            // The fault is not on the hosts that report it, and the advice says where it is.
            Self::Known(
                ClientFault::LossFrom { .. }
                | ClientFault::LargePacketsLost { .. }
                | ClientFault::RelayedPacketsDropped { .. }
                | ClientFault::TrafficNotMoved { .. },
            ) => advice,
            _ => format!("on {hosts}: {advice}"),
        };
        Text::new(format!("{hosts}: {what}"), advice)
    }
}

#[cfg(test)]
mod tests {
    use onemac_decisions::delivery::relay::Cause;
    use onemac_decisions::delivery::return_path::Missing;

    use super::super::{AddressFault, FirewallFault, Ipv6Fault, LocalConflict, Traffic};
    use super::*;

    #[test]
    fn faults_keep_their_wire_format() {
        use ClientFault::*;
        let (name, vip) = (|| "e".to_owned(), [192, 0, 2, 1].into());
        let firewall = |first| Firewall {
            first,
            others: 2,
            blocked_services: Vec::new(),
        };
        let drops = |traffic| {
            let (protocol, interface) = ("udp".into(), name());
            firewall(FirewallFault::Drops {
                traffic,
                protocol,
                to: (vip, 53),
                interface,
                tracked: true,
                details: Default::default(),
            })
        };
        let lost = |missing| ReturnPathLost {
            is_ipv6: true,
            interface: name(),
            missing,
        };
        let dropped = |cause| RelayedPacketsDropped {
            cause,
            hosts: vec![name()],
            services: Vec::new(),
        };
        let cases: [(ClientFault, &[u8]); _] = [
            (
                Ipv6Unavailable(Ipv6Fault::SmallMtu {
                    interface: name(),
                    mtu: 100,
                }),
                b"\0\0\x01e\x64",
            ),
            (
                Ipv6Unavailable(Ipv6Fault::Disabled { interface: name() }),
                b"\0\x01\x01e",
            ),
            (ConntrackFull { max: 128 }, b"\x01\x80\x01"),
            (ConntrackNearlyFull { max: 5 }, b"\x02\x05"),
            (
                drops(Traffic::Gossip {
                    host: name(),
                    from: vip,
                }),
                b"\x03\0\0\x01e\0\xc0\0\x02\x01\x03udp\0\xc0\0\x02\x01\x35\x01e\x01\x02",
            ),
            (
                drops(Traffic::Requests { service: name() }),
                b"\x03\0\x01\x01e\x03udp\0\xc0\0\x02\x01\x35\x01e\x01\x02",
            ),
            (
                drops(Traffic::Replies),
                b"\x03\0\x02\x03udp\0\xc0\0\x02\x01\x35\x01e\x01\x02",
            ),
            (
                firewall(FirewallFault::PublishedPortsUntracked {
                    ports: vec![name()],
                }),
                b"\x03\x01\x01\x01e\x02",
            ),
            (
                GossipAddressMissing { address: vip },
                b"\x04\0\xc0\0\x02\x01",
            ),
            (InboundLoss, b"\x05"),
            (
                LossFrom {
                    hosts: vec![name()],
                },
                b"\x06\x01\x01e",
            ),
            (
                Misdirected {
                    sender: *b"sender",
                    cluster_mac: *b"shared",
                    is_relayed: true,
                },
                b"\x07sendershared\x01",
            ),
            (
                ReversePathFilter {
                    interface: name(),
                    reply_interface: "r".into(),
                },
                b"\x08\x01e\x01r",
            ),
            (
                VipConflict(LocalConflict::OtherInstance {
                    vip,
                    interface: name(),
                }),
                b"\x09\0\0\xc0\0\x02\x01\x01e",
            ),
            (
                VipConflict(LocalConflict::OtherInterface {
                    vip,
                    prefix: 24,
                    interface: name(),
                }),
                b"\x09\x01\0\xc0\0\x02\x01\x18\x01e",
            ),
            (
                VipConflict(LocalConflict::Keepalived {
                    vip,
                    prefix: 24,
                    interface: name(),
                }),
                b"\x09\x02\0\xc0\0\x02\x01\x18\x01e",
            ),
            (lost(Missing::Address), b"\x0a\x01\x01e\0"),
            (lost(Missing::LinkLocalAddress), b"\x0a\x01\x01e\x01"),
            (lost(Missing::DefaultRoute), b"\x0a\x01\x01e\x02"),
            (
                RoleHookFailed {
                    service: name(),
                    role: "r".into(),
                },
                b"\x0b\x01e\x01r",
            ),
            (dropped(Cause::Routed), b"\x0c\0\x01\x01e\0"),
            (dropped(Cause::SourceFilter), b"\x0c\x01\x01\x01e\0"),
            (dropped(Cause::TcpBlocked), b"\x0c\x02\x01\x01e\0"),
            (dropped(Cause::StatefulFirewall), b"\x0c\x03\x01\x01e\0"),
            (TrafficNotMoved { is_relayed: true }, b"\x0d\x01"),
            (
                ServiceAddress(AddressFault::NotUpdated { error: name() }),
                b"\x0e\x03\x01e",
            ),
            (
                ServiceRoute {
                    route: name(),
                    cause: name(),
                },
                b"\x0f\x01e\x01e",
            ),
            (
                LargePacketsLost {
                    hosts: vec![name()],
                },
                b"\x10\x01\x01e",
            ),
            (
                ConnectsFromVip {
                    vip,
                    remote: (vip, 25).into(),
                },
                b"\x11\0\xc0\0\x02\x01\0\xc0\0\x02\x01\x19",
            ),
            (Ipv6NotForwarded { is_router: true }, b"\x12\x01"),
            (
                RulesBypassed {
                    are_clients_served: true,
                },
                b"\x13\x01",
            ),
            (
                RoleHookOverdue {
                    service: name(),
                    role: "r".into(),
                },
                b"\x14\x01e\x01r",
            ),
        ];
        for (fault, bytes) in cases {
            assert_eq!(fault.encode(), bytes, "{fault:?}");
            assert_eq!(
                ReportedFault::list(&[bytes.into()]),
                [ReportedFault::Known(fault)]
            );
        }
    }

    #[test]
    fn unknown_fault_does_not_hide_the_others() {
        let faults = ReportedFault::list(&[vec![100, 1, 2], ClientFault::InboundLoss.encode()]);
        assert_eq!(
            faults,
            [
                ReportedFault::Unknown,
                ReportedFault::Known(ClientFault::InboundLoss)
            ]
        );
    }

    #[test]
    fn peers_with_the_same_fault_are_grouped() {
        let loss = ReportedFault::Known(ClientFault::InboundLoss);
        let full = ReportedFault::Known(ClientFault::ConntrackFull { max: 1 });
        let peers = [
            ("b", vec![loss.clone(), full.clone()]),
            ("c", vec![loss.clone()]),
        ];
        assert_eq!(
            ReportedFault::group(peers.into_iter(), &[full]),
            [Condition::Peer {
                hosts: vec!["b".into(), "c".into()],
                fault: loss
            }]
        );
    }

    #[test]
    fn advice_names_only_the_host_to_repair() {
        let advice = |fault| {
            ReportedFault::Known(fault)
                .text(&["reporter".into()])
                .advice
        };
        assert!(advice(ClientFault::InboundLoss).starts_with("on reporter: "));
        let outbound = advice(ClientFault::LossFrom {
            hosts: vec!["sender".into()],
        });
        assert!(
            outbound.contains("on sender") && !outbound.contains("reporter"),
            "{outbound}"
        );
    }
}
