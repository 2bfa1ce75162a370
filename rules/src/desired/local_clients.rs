//! Decides which host serves a local client: a program on this host that connects to a VIP.
//!
//! The kernel keeps such packets on the host, because the VIP is a local address. That is right for health checks, and for
//! services that this host serves. All other packets are tagged as [`REMOTE`], and `hairpin` sends them to the cluster. Tags
//! are packet priorities and not marks, so the host's routing, NAT and CONNMARK rules neither see nor change them.

use super::{
    DesiredState, Plan, Service, SliceState, VIPS4, VIPS6, accept, chain, drop, goto, hairpin::LOOPBACK,
    hooked, jump, ports::verdicts, rule, sets::fixed,
};
use crate::model::*;

/// Priority (`SO_PRIORITY`) of the agent's own sockets, whose packets always stay on this host.
pub const LOCAL_PRIORITY: u32 = u32::from_be_bytes(*b"here");
/// Priority that tags packets to be served by another host.
pub(super) const REMOTE: u32 = u32::from_be_bytes(*b"away");
/// Group ID under which health check commands run, so that their packets stay on this host. No distribution assigns
/// this ID.
pub const CHECKS_GROUP: u32 = 61_053;

/// After conntrack and before DNAT (linux/netfilter_ipv4.h).
const MANGLE: i32 = -150;
const LOCAL_REQUEST: &str = "local_request";
/// Chain for packets that are served locally.
const SERVED_LOCALLY: &str = "answered_here";
/// Chain for packets to a single-writer service, which are served locally only while the agent is renewing the lease.
const SERVED_WHILE_ALIVE: &str = "answered_awake";
/// Set that contains [`LOCAL_PRIORITY`] while the agent renews the lease.
const AGENT_ALIVE: &str = "agent_alive";
/// Chain for connections that are opened locally and stay on this host.
const OPENED_LOCALLY: &str = "begun_here";
/// Variant for when other hosts serve too. Existing connections to those hosts stay with them.
const NEW_HERE: &str = "new_here";

const TCP: Key = Key::Named(6, "tcp");
const WITHOUT_CONNECTION: [Key; 3] =
    [Key::Named(17, "udp"), Key::Named(1, "icmp"), Key::Named(58, "ipv6-icmp")];

impl Service {
    fn local_map(&self) -> String {
        self.object_name("here")
    }

    fn local_ports_set(&self) -> String {
        self.object_name("asked_ports")
    }
}

/// Returns the protocols whose packets are served locally, each with its verdict.
fn local_verdicts(wanted: &DesiredState, service: &Service) -> Vec<(Key, Verdict)> {
    let owns_all = (0..wanted.slices).all(|slice| service.state(slice) == SliceState::Own);
    // A director forwards its own packets to the real servers itself.
    let is_forwarded = wanted.forward_of(service).is_some();
    if !is_forwarded && !service.accepts() {
        return Vec::new();
    }
    let answered = if service.cut { SERVED_WHILE_ALIVE } else { SERVED_LOCALLY };
    let of_tcp = match (service.tracked && !is_forwarded, owns_all) {
        (false, _) => answered,
        (true, true) => OPENED_LOCALLY,
        (true, false) => NEW_HERE,
    };
    let others = WITHOUT_CONNECTION.map(|protocol| (protocol, Verdict::Goto(answered.into())));
    [(TCP, Verdict::Goto(of_tcp.into()))].into_iter().chain(others).collect()
}

/// Returns the edits to the inet table needed to get from `from` to `to`.
pub(crate) fn edits(from: &DesiredState, to: &DesiredState) -> Vec<Edit> {
    let elements = |wanted: &DesiredState, service: &Service| {
        let map = |(key, verdict)| Element { key, timeout: None, data: Some(Data::Verdict(verdict)) };
        local_verdicts(wanted, service).into_iter().map(map).collect::<Vec<_>>()
    };
    let both = from
        .services
        .iter()
        .filter_map(|old| Some((old, to.services.iter().find(|new| old.has_same_rules(new))?)));
    let edit = |(old, new): (&Service, &Service)| Edit {
        set: new.local_map(),
        key: KeyType::Protocol,
        flush: false,
        out: elements(from, old),
        into: elements(to, new),
    };
    both.map(edit).filter(|edit| edit.out != edit.into).collect()
}

impl Plan<'_> {
    pub(super) fn local_client_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        for service in self.all() {
            if service.ports.is_some() && !service.matches_all_ports() {
                let why = "The ports of a service, for this host's own programs.";
                let keys = service.port_keys().collect();
                sets.push(fixed(
                    &service.local_ports_set(),
                    KeyType::ProtocolPort,
                    keys,
                    "ports of a service",
                    why,
                ));
            }
            let about = (
                "own programs' packets that stay here; without an element another host answers them",
                "Whether this host answers its own programs.",
            );
            sets.push(verdicts(
                &service.local_map(),
                KeyType::Protocol,
                about,
                local_verdicts(self.wanted, service),
            ));
        }
        sets.extend(self.has_single_writer().then(|| Set {
            name: AGENT_ALIVE.into(),
            key: KeyType::Priority,
            size: Some(1),
            timeout: Timeout::All(self.wanted.longest_lease),
            data: None,
            filled: ElementSource::ByPackets,
            comment: "whether the agent renews the lease".into(),
            why: "Has an element for as long as the agent renews the lease.".into(),
            elements: Vec::new(),
        }));
        sets
    }

    /// Whether any service must never be active on two hosts at once.
    fn has_single_writer(&self) -> bool {
        self.all().any(|service| service.cut)
    }

    /// Returns the matches for the packets of a service with ports, one per IP version.
    fn service_matches(&self, service: &Service) -> Vec<Vec<Statement>> {
        let is_port = Statement::In(Expr::ProtocolPort, service.local_ports_set());
        let is_port = Some(is_port).filter(|_| !service.matches_all_ports());
        let is_for = [true, false].into_iter().filter_map(|is_ip4| self.match_service_vip(service, is_ip4));
        is_for.map(|is_for| [is_for].into_iter().chain(is_port.clone()).collect()).collect()
    }

    /// Returns the rules that let this host's containers, matched by `is_own`, reach a local single-writer server only
    /// while this host is serving.
    pub(super) fn single_writer_container_rules(&self, is_own: &[Statement]) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in self.by_port().filter(|service| service.cut) {
            for is_request in self.service_matches(service) {
                let served = [is_own, &is_request, &[jump(&service.object_name(LOCAL_REQUEST))]].concat();
                rules.push(rule("As this host's own programs, while it serves.", &service.name, served));
                let unserved = [is_request, vec![Statement::Counter, drop()]].concat();
                rules.push(rule(
                    "The server here would be a second writer.",
                    "served by another host",
                    unserved,
                ));
            }
        }
        rules
    }

    pub(super) fn local_client_chains(&self) -> Vec<Chain> {
        let versions = [
            (!self.vips4.is_empty(), self.prefilter_to_vip4(), Field::IpDaddr, VIPS4),
            (!self.vips6.is_empty(), self.prefilter_to_vip6(), Field::Ip6Daddr, VIPS6),
        ];
        let entry =
            versions.into_iter().filter(|(there, ..)| *there).map(|(_, prefilter, destination, vips)| {
                let is_local_client = [
                    Statement::In(Expr::Field(destination), vips.into()),
                    Statement::Compare(Expr::OutputName, Op::Eq, Value::Name(LOOPBACK.into())),
                    goto(LOCAL_REQUEST),
                ];
                let why = "For a VIP. Packets that IPVS forwards pass here too, but are not routed to lo.";
                rule(why, "", prefilter.into_iter().chain(is_local_client).collect())
            });
        let mut chains = vec![
            hooked(
                "local_clients",
                Hook { place: HookPoint::Output, priority: MANGLE },
                "local clients get the host that serves",
                "Packets that programs on this host send to a VIP.",
                entry.collect(),
            ),
            chain(
                LOCAL_REQUEST,
                "packets from local clients to a VIP",
                "Which host serves?",
                self.choose_host(),
            ),
        ];
        chains.extend(self.local_delivery_chains());
        chains.extend(self.by_port().map(|service| {
            let why = "Packets of local clients for one service.";
            chain(
                &service.object_name(LOCAL_REQUEST),
                "packets from local clients to one service",
                why,
                by_map(service).into(),
            )
        }));
        chains
    }

    fn choose_host(&self) -> Vec<Rule> {
        let is_agent = || Statement::Compare(Expr::Priority, Op::Eq, Value::Number(LOCAL_PRIORITY));
        let mut rules = Vec::new();
        if self.has_single_writer() {
            let why = "The agent sends such a packet with each renewal of the lease.";
            rules.push(rule(
                why,
                "",
                vec![is_agent(), Statement::Update(AGENT_ALIVE.into(), Expr::Priority)],
            ));
        }
        rules.push(rule("The agent's own health checks.", "health checks", vec![is_agent(), accept()]));
        for version in self.versions() {
            let (source, vips) =
                if version.is_v4 { (Field::IpSaddr, VIPS4) } else { (Field::Ip6Saddr, VIPS6) };
            let why = "From a VIP, as most health checks are. Another host's reply could not come back.";
            rules.push(rule(why, "", vec![Statement::In(Expr::Field(source), vips.into()), accept()]));
        }
        let is_check = Statement::Compare(Expr::SocketGroup, Op::Eq, Value::Number(CHECKS_GROUP));
        rules.push(rule("Commands of exec checks.", "exec checks", vec![is_check, accept()]));
        if self.tracked {
            let why = "A connection stays on the host where it began.";
            rules.push(rule(
                why,
                "connection opened on this host",
                vec![Statement::HasLocalOrigin, accept()],
            ));
        }
        for service in self.by_port() {
            for is_for in self.service_matches(service) {
                let statements = [is_for, vec![goto(&service.object_name(LOCAL_REQUEST))]].concat();
                rules.push(rule("A service, by its ports or its address.", &service.name, statements));
            }
        }
        rules.extend(by_map(&self.rest));
        rules
    }

    /// Builds the chains that the maps jump to while this host is serving.
    fn local_delivery_chains(&self) -> Vec<Chain> {
        let stay = vec![rule("The local route delivers it.", "", vec![accept()])];
        let mut chains = vec![chain(SERVED_LOCALLY, "answered by this host", "This host serves.", stay)];
        if self.has_single_writer() {
            let is_alive = vec![
                Statement::SetPriority(LOCAL_PRIORITY),
                Statement::In(Expr::Priority, AGENT_ALIVE.into()),
                accept(),
            ];
            let rules = vec![rule("The agent renews the lease.", "", is_alive), remote()];
            let why = "Without its agent, this host must not become a second writer.";
            chains.push(chain(SERVED_WHILE_ALIVE, "answered by this host while its agent lives", why, rules));
        }
        if self.tracked {
            let begun = vec![rule("Conntrack remembers it.", "", vec![Statement::SetLocalOrigin, accept()])];
            let elsewhere = vec![Statement::CtEstablished, Statement::SetPriority(REMOTE), accept()];
            let new = vec![
                rule("Connections with other hosts stay there.", "", elsewhere),
                rule("All others begin here.", "", vec![goto(OPENED_LOCALLY)]),
            ];
            chains.push(chain(
                OPENED_LOCALLY,
                "connections that stay here",
                "This host owns all slices.",
                begun,
            ));
            chains.push(chain(NEW_HERE, "new connections stay here", "Other hosts serve too.", new));
        }
        chains
    }
}

fn by_map(service: &Service) -> [Rule; 2] {
    let lookup = vec![Statement::Vmap(Expr::L4Proto, service.local_map())];
    [rule("The map has the protocols that this host serves.", "", lookup), remote()]
}

fn remote() -> Rule {
    rule("Another host serves.", "", vec![Statement::SetPriority(REMOTE)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use SliceState::{Foreign, Moving, Own, Shared};

    #[test]
    fn serving_host_keeps_its_local_clients() {
        let of = |tracked: bool, states: [SliceState; 2]| {
            let slices = (0..).zip(states).collect();
            let service = Service { slices, ..Service::catch_all("default", tracked) };
            let wanted = DesiredState { slices: 2, ..super::super::tests::wanted() };
            let tcp = local_verdicts(&wanted, &service).into_iter().find(|(protocol, _)| *protocol == TCP);
            tcp.map(|(_, verdict)| verdict.to_nft()).unwrap_or_default()
        };
        assert_eq!(of(true, [Own, Own]), "goto begun_here");
        assert_eq!(of(true, [Own, Foreign]), "goto new_here");
        assert_eq!(of(true, [Shared, Shared]), "goto new_here");
        assert_eq!(of(true, [Moving, Foreign]), "");
        assert_eq!(of(false, [Own, Foreign]), "goto answered_here");
    }
}
