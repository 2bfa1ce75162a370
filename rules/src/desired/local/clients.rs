//! Decides which host serves a local client: a program on this host that connects to a VIP.
//!
//! The kernel keeps such packets on the host, because the VIP is a local address. That is right for
//! health checks, and for services that this host serves. All other packets are tagged as
//! [`REMOTE`], and `hairpin` sends them to the cluster. Tags are packet priorities and not marks,
//! so the host's routing, NAT and CONNMARK rules neither see nor change them.

use super::hairpin::LOOPBACK;
use super::single_writer::SERVED_WHILE_ALIVE;
use crate::desired::relay::chains::back;
use crate::desired::reset_guard::remove_tag_rule;
use crate::desired::slices::ports::{verdict_elements, verdicts};
use crate::desired::terms::sets::fixed;
use crate::desired::{
    DesiredState, Plan, Service, SliceState, accept, chain, goto, hooked, is, is_in, join, rule,
};
use crate::model::*;

/// Priority (`SO_PRIORITY`) of the agent's own sockets, whose packets always stay on this host.
pub const LOCAL_PRIORITY: u32 = u32::from_be_bytes(*b"here");
/// Priority that tags packets to be served by another host.
pub(crate) const REMOTE: u32 = u32::from_be_bytes(*b"away");
/// Group ID under which health check commands run, so that their packets stay on this host. No
/// distribution assigns this ID.
pub const CHECKS_GROUP: u32 = 61_053;

/// After conntrack and before DNAT (linux/netfilter_ipv4.h).
const MANGLE: i32 = -150;
/// Just before the DNAT rules of other software.
const BEFORE_DNAT: i32 = -101;
const LOCAL_REQUEST: &str = "local_request";
/// Chain that tags a packet as [`REMOTE`] unless this host serves it, and then returns.
pub(crate) const CHOOSE_HOST: &str = "choose_host";
/// Chain for packets that are served locally.
const SERVED_LOCALLY: &str = "answered_here";
/// Chain for connections that are opened locally and stay on this host.
const OPENED_LOCALLY: &str = "begun_here";
/// Variant for when other hosts serve too. Existing connections to those hosts stay with them.
const NEW_HERE: &str = "new_here";

const TCP: Key = Key::Named(6, "tcp");
const WITHOUT_CONNECTION: [Key; 3] = [
    Key::Named(17, "udp"),
    Key::Named(1, "icmp"),
    Key::Named(58, "ipv6-icmp"),
];

impl Service {
    fn local_map(&self) -> String {
        self.object_name("here")
    }

    /// Returns the name of the chain that does the job of [`CHOOSE_HOST`] for a service with ports.
    pub(crate) fn local_chain(&self) -> String {
        self.object_name(LOCAL_REQUEST)
    }

    fn local_ports_set(&self) -> String {
        self.object_name("asked_ports")
    }
}

/// Returns the protocols whose packets are served locally, each with its verdict.
fn local_verdicts(wanted: &DesiredState, service: &Service) -> Vec<(Key, Verdict)> {
    // A director forwards its own packets to the real servers itself, and so does kube-proxy.
    let is_forwarded = service.forwarded || wanted.forward_of(service).is_some();
    if !is_forwarded && !service.accepts() {
        return Vec::new();
    }

    let local_chain = if service.cut {
        SERVED_WHILE_ALIVE
    } else {
        SERVED_LOCALLY
    };
    let owns_all = (0..wanted.slices).all(|slice| service.state(slice) == SliceState::Own);
    let tcp_chain = if !service.tracked || is_forwarded {
        local_chain
    } else if owns_all {
        OPENED_LOCALLY
    } else {
        NEW_HERE
    };

    let mut verdicts = vec![(TCP, Verdict::Goto(tcp_chain.into()))];
    for protocol in WITHOUT_CONNECTION {
        verdicts.push((protocol, Verdict::Goto(local_chain.into())));
    }
    verdicts
}

/// Returns the edits to the inet table needed to get from `from` to `to`.
pub(crate) fn edits(from: &DesiredState, to: &DesiredState) -> Vec<Edit> {
    let mut edits = Vec::new();
    for old in &from.services {
        let Some(new) = to.service_with_same_rules(old) else {
            continue;
        };

        let edit = Edit {
            set: new.local_map(),
            key: KeyType::Protocol,
            flush: false,
            out: verdict_elements(local_verdicts(from, old)),
            into: verdict_elements(local_verdicts(to, new)),
        };
        if edit.out != edit.into {
            edits.push(edit);
        }
    }
    edits
}

impl Plan<'_> {
    pub(crate) fn local_client_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        for service in self.all() {
            if service.ports.is_some() && !service.matches_all_ports() {
                let why = "The ports of a service, for this host's own programs.";
                let keys = self.service_port_keys(service);
                sets.push(fixed(
                    &service.local_ports_set(),
                    KeyType::ProtocolPort,
                    keys,
                    "ports of a service",
                    why,
                ));
            }

            let about = (
                "protocols for which this host serves its local clients; empty while another host \
                 does",
                "Whether this host serves its local clients.",
            );
            sets.push(verdicts(
                &service.local_map(),
                KeyType::Protocol,
                about,
                local_verdicts(self.wanted, service),
            ));
        }
        sets
    }

    /// Returns the matches for the packets of a service with ports, one per IP version.
    pub(crate) fn service_matches(&self, service: &Service) -> Vec<Vec<Statement>> {
        let mut matches = Vec::new();
        for to_vip in self.service_vip_matches(service) {
            let mut statements = vec![to_vip];
            if !service.matches_all_ports() {
                statements.push(is_in(Expr::ProtocolPort, service.local_ports_set()));
            }
            matches.push(statements);
        }
        matches
    }

    pub(crate) fn local_client_chains(&self) -> Vec<Chain> {
        let mut chains = vec![
            self.local_clients_base_chain(),
            chain(
                LOCAL_REQUEST,
                "packets from local clients to a VIP",
                "Health checks and existing connections stay on this host.",
                self.local_request_rules(),
            ),
            chain(
                CHOOSE_HOST,
                "tags the packets that another host serves",
                "Packets of local clients and guests.",
                self.choose_host(|_| true),
            ),
        ];

        chains.extend(self.published_ports_chain());
        chains.extend(self.local_delivery_chains());

        for service in self.services_with_ports() {
            let why = "Packets of local clients for one service.";
            chains.push(chain(
                &service.local_chain(),
                "packets from local clients to one service",
                why,
                by_map(service).into(),
            ));
        }
        chains
    }

    fn local_clients_base_chain(&self) -> Chain {
        let mut rules = vec![remove_tag_rule()];
        rules.extend(self.skip_admitted_rules());
        for version in self.versions() {
            let is_local_client = [
                version.match_vip(),
                is(Expr::OutputName, Value::Name(LOOPBACK.into())),
                goto(LOCAL_REQUEST),
            ];
            let statements = join(self.prefilter_to_vip(&version), is_local_client);
            let why = "For a VIP. Packets that IPVS forwards pass here too, but are not \
                       routed to lo.";
            rules.push(rule(why, "", statements));
        }

        hooked(
            "local_clients",
            HookPoint::Output.with_priority(MANGLE),
            "sends local clients to a host that is serving",
            "Packets that programs on this host send to a VIP.",
            rules,
        )
    }

    /// Returns the rules for a local packet to a VIP. They pick out the packets that cannot leave
    /// this host, and pass the rest to [`CHOOSE_HOST`]. Accepting a packet untagged keeps it here.
    fn local_request_rules(&self) -> Vec<Rule> {
        let mut rules = Vec::from_iter(self.alive_signal_rule());
        for version in self.versions() {
            let why =
                "From a VIP, as most health checks are. Another host's reply could not come back.";
            rules.push(rule(
                why,
                "",
                vec![version.match_from_vip(), self.vip_source_verdict()],
            ));
        }
        rules.extend(self.expect_forwarded_reply());
        for is_check in health_checks() {
            rules.push(rule(
                "A health check.",
                "health checks",
                vec![is_check, accept()],
            ));
        }

        if self.tracked {
            rules.push(rule(
                "A connection stays on the host where it began.",
                "connection opened on this host",
                vec![Statement::HasLabel(Label::ServedHere), accept()],
            ));
        }
        if self.wanted.has_local_dnat {
            let why = "A connection to a published port on this host cannot move.";
            rules.push(rule(
                why,
                "",
                vec![Statement::Translated, self.local_verdict()],
            ));
        }

        rules.push(rule(
            "All other packets go to a host that serves.",
            "",
            vec![goto(CHOOSE_HOST)],
        ));
        rules
    }

    /// Returns the rules that tag the packets of the selected services if another host serves them.
    pub(crate) fn choose_host(&self, is_selected: impl Fn(&Service) -> bool) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in self.services_with_ports() {
            for mut statements in self.service_matches(service) {
                statements.push(if is_selected(service) {
                    goto(&service.local_chain())
                } else {
                    back()
                });
                rules.push(rule(
                    "A service, by its ports or its address.",
                    &service.name,
                    statements,
                ));
            }
        }

        if is_selected(&self.catch_all) {
            rules.extend(by_map(&self.catch_all));
        }
        rules
    }

    fn published_ports_chain(&self) -> Option<Chain> {
        if !self.wanted.has_local_dnat {
            return None;
        }

        let rules = self.versions().map(|version| {
            let keep = vec![
                is_remote(),
                version.match_vip(),
                Statement::KeepDestination(version.daddr),
            ];
            rule(
                "Only the first translation of a connection counts.",
                "",
                keep,
            )
        });

        Some(hooked(
            "published_ports",
            HookPoint::OutputDnat.with_priority(BEFORE_DNAT),
            "skips this host's published ports while another host is serving",
            "A container runtime's DNAT rules match every local address, and every host has \
             the VIPs.",
            rules.collect(),
        ))
    }

    /// Builds the chains that a service's map of protocols jumps to while this host is serving.
    /// Tracked TCP connections that begin here get a conntrack label, which keeps them here later.
    fn local_delivery_chains(&self) -> Vec<Chain> {
        let stay = vec![rule("The local route delivers it.", "", vec![back()])];
        let mut chains = vec![chain(
            SERVED_LOCALLY,
            "served by this host",
            "This host serves.",
            stay,
        )];

        if self.tracked {
            let label_connection = vec![rule(
                "Conntrack remembers it.",
                "",
                vec![Statement::SetLabel(Label::ServedHere)],
            )];

            // `local_request_rules` has already accepted the labelled connections, so any other
            // established connection is with another host.
            let elsewhere = vec![
                Statement::CtEstablished,
                Statement::SetPriority(REMOTE),
                back(),
            ];
            let keep_only_new = vec![
                rule("Connections with other hosts stay there.", "", elsewhere),
                rule("All others begin here.", "", vec![goto(OPENED_LOCALLY)]),
            ];

            chains.push(chain(
                OPENED_LOCALLY,
                "connections that stay here",
                "This host owns all slices.",
                label_connection,
            ));
            chains.push(chain(
                NEW_HERE,
                "new connections stay here",
                "Other hosts serve too.",
                keep_only_new,
            ));
        }
        chains
    }
}

fn by_map(service: &Service) -> [Rule; 2] {
    let lookup = vec![Statement::Vmap(Expr::L4Proto, service.local_map())];
    [
        rule(
            "The map has the protocols that this host serves.",
            "",
            lookup,
        ),
        tag_remote_rule(),
    ]
}

/// Matches the packets of the agent itself.
pub(crate) fn is_agent() -> Statement {
    is(Expr::Priority, Value::Number(LOCAL_PRIORITY))
}

/// Returns the matches for the agent's own health checks and for the commands of exec checks.
pub(crate) fn health_checks() -> [Statement; 2] {
    [
        is_agent(),
        is(Expr::SocketGroup, Value::Number(CHECKS_GROUP)),
    ]
}

/// Matches the packets that are tagged for another host.
pub(crate) fn is_remote() -> Statement {
    is(Expr::Priority, Value::Number(REMOTE))
}

pub(crate) fn tag_remote_rule() -> Rule {
    rule(
        "Another host serves.",
        "",
        vec![Statement::SetPriority(REMOTE)],
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use SliceState::{Foreign, Moving, Own, Shared};

    #[test]
    fn serving_host_keeps_its_local_clients() {
        let of = |tracked: bool, states: [SliceState; 2]| {
            let slices = (0..).zip(states).collect();
            let service = Service {
                slices,
                ..Service::catch_all("default", tracked)
            };
            let wanted = DesiredState {
                slices: 2,
                ..crate::desired::tests::wanted()
            };
            let tcp = local_verdicts(&wanted, &service)
                .into_iter()
                .find(|(protocol, _)| *protocol == TCP);
            tcp.map(|(_, verdict)| verdict.to_nft()).unwrap_or_default()
        };
        assert_eq!(of(true, [Own, Own]), "goto begun_here");
        assert_eq!(of(true, [Own, Foreign]), "goto new_here");
        assert_eq!(of(true, [Shared, Shared]), "goto new_here");
        assert_eq!(of(true, [Moving, Foreign]), "");
        assert_eq!(of(false, [Own, Foreign]), "goto answered_here");
    }
}
