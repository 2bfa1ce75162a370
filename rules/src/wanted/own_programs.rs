//! Packets of this host's own programs for a shared address. This host has the address, so the kernel would keep them all. They
//! stay here where this host serves what they ask for; all others leave by the service device, as those of any client.
//!
//! The host's routing rules lead packets without the mark [`HERE`] out, with the host's own address as their source.

use super::{
    Plan, Service, SliceState, VIPS4, VIPS6, Wanted, accept, chain, drop, goto, hooked, jump,
    ports::verdicts, rule, sets::fixed,
};
use crate::model::*;

/// The mark of packets that stay on this host, the letters "here". The agent's own sockets have it too.
pub const HERE: u32 = u32::from_be_bytes(*b"here");
/// Group of the commands that check this host's servers: their packets stay here. No distribution gives this number away.
pub const CHECKS_GROUP: u32 = 61_053;

/// Where the kernel finds a packet's route anew if its mark has changed (linux/netfilter_ipv4.h).
const MANGLE: i32 = -150;
const ASKED: &str = "asked";
/// Chain for packets that stay.
const ANSWERED_HERE: &str = "answered_here";
/// Chain for packets to servers that must not be two: they stay only while the agent renews the lease.
const ANSWERED_AWAKE: &str = "answered_awake";
/// Set that has the mark [`HERE`] for as long.
const AWAKE: &str = "awake";
/// Chain for connections that begin here, and stay.
const BEGUN_HERE: &str = "begun_here";
/// The same where other hosts serve too: connections that this host has with them stay there.
const NEW_HERE: &str = "new_here";

/// The end of a frame's destination. Packets of own programs have no frame yet, and nft reads the whole field only on the way in.
const FRAME_FOR: RawField = RawField { base: Base::Link, offset: 2, len: 4 };

const TCP: Key = Key::Named(6, "tcp");
const WITHOUT_CONNECTION: [Key; 3] =
    [Key::Named(17, "udp"), Key::Named(1, "icmp"), Key::Named(58, "ipv6-icmp")];

impl Service {
    fn here_map(&self) -> String {
        self.own("here")
    }

    fn asked_ports(&self) -> String {
        self.own("asked_ports")
    }
}

/// Protocols whose packets stay here.
fn here(wanted: &Wanted, service: &Service) -> Vec<(Key, Verdict)> {
    let owns_all = (0..wanted.slices).all(|slice| service.state(slice) == SliceState::Own);
    // A director's own packets go to its real servers from here.
    let is_forwarded = wanted.forward_of(service).is_some();
    if !is_forwarded && !service.accepts() {
        return Vec::new();
    }
    let answered = if service.cut { ANSWERED_AWAKE } else { ANSWERED_HERE };
    let of_tcp = match (service.tracked && !is_forwarded, owns_all) {
        (false, _) => answered,
        (true, true) => BEGUN_HERE,
        (true, false) => NEW_HERE,
    };
    let others = WITHOUT_CONNECTION.map(|protocol| (protocol, Verdict::Goto(answered.into())));
    [(TCP, Verdict::Goto(of_tcp.into()))].into_iter().chain(others).collect()
}

/// Changes in the inet table from one wanted state to another.
pub(crate) fn edits(from: &Wanted, to: &Wanted) -> Vec<Edit> {
    let elements = |wanted: &Wanted, service: &Service| {
        let map = |(key, verdict)| Element { key, timeout: None, data: Some(Data::Verdict(verdict)) };
        here(wanted, service).into_iter().map(map).collect::<Vec<_>>()
    };
    let both =
        from.services.iter().filter_map(|old| Some((old, to.services.iter().find(|new| old.is_same(new))?)));
    let edit = |(old, new): (&Service, &Service)| Edit {
        set: new.here_map(),
        key: KeyType::Protocol,
        flush: false,
        out: elements(from, old),
        into: elements(to, new),
    };
    both.map(edit).filter(|edit| edit.out != edit.into).collect()
}

impl Plan<'_> {
    pub(super) fn own_programs_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        for service in self.all() {
            if service.ports.is_some() && !service.takes_all() {
                let why = "The ports of a service, for this host's own programs.";
                let keys = service.port_keys().collect();
                sets.push(fixed(
                    &service.asked_ports(),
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
            sets.push(verdicts(&service.here_map(), KeyType::Protocol, about, here(self.wanted, service)));
        }
        sets.extend(self.cuts().then(|| Set {
            name: AWAKE.into(),
            key: KeyType::Mark,
            size: Some(1),
            timeout: Timeout::All(self.wanted.longest_lease),
            data: None,
            filled: Filled::ByPackets,
            comment: "whether the agent renews the lease".into(),
            why: "The mark of what stays, while the agent renews the lease.".into(),
            elements: Vec::new(),
        }));
        sets
    }

    /// Whether a service must not have two servers.
    fn cuts(&self) -> bool {
        self.all().any(|service| service.cut)
    }

    /// Tests for the packets of a service with ports, one for each IP version.
    fn asking_for(&self, service: &Service) -> Vec<Vec<Statement>> {
        let is_port = Statement::In(Expr::ProtocolPort, service.asked_ports());
        let is_port = Some(is_port).filter(|_| !service.takes_all());
        let is_for = [true, false].into_iter().filter_map(|is_ip4| self.is_for(service, is_ip4));
        is_for.map(|is_for| [is_for].into_iter().chain(is_port.clone()).collect()).collect()
    }

    /// Rules by which this host's containers, which `is_own` tells, reach a server that must not be two only while it serves.
    pub(super) fn containers_of_one_writer(&self, is_own: &[Statement]) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in self.by_port().filter(|service| service.cut) {
            for asks in self.asking_for(service) {
                let served = [is_own, &asks, &[jump(&service.own(ASKED))]].concat();
                rules.push(rule("As this host's own programs, while it serves.", &service.name, served));
                let unserved = [asks, vec![Statement::Counter, drop()]].concat();
                rules.push(rule(
                    "The server here would be a second writer.",
                    "another host serves",
                    unserved,
                ));
            }
        }
        rules
    }

    pub(super) fn own_programs(&self) -> Vec<Chain> {
        let (mut first, mut asked, mut chains) = (Vec::new(), Vec::new(), Vec::new());
        let to_this_host = Value::Raw(self.wanted.device_mac.0[2..].to_vec());
        asked.push(rule(
            "A client's packet that IPVS sends on, still in the frame in which it came: a mark would bring it back here.",
            "forwarded by IPVS",
            vec![Statement::Compare(Expr::Raw(FRAME_FOR), Op::Eq, to_this_host), accept()],
        ));
        if self.cuts() {
            let is_agent = Statement::Compare(Expr::Mark, Op::Eq, Value::Number(HERE));
            let why = "The agent sends such a packet with each renewal of the lease.";
            asked.push(rule(
                why,
                "the agent lives",
                vec![is_agent, Statement::Update(AWAKE.into(), Expr::Mark)],
            ));
        }
        let versions = [
            (!self.vips4.is_empty(), self.perhaps_for_vip4(), [Field::IpSaddr, Field::IpDaddr], VIPS4),
            (!self.vips6.is_empty(), self.perhaps_for_vip6(), [Field::Ip6Saddr, Field::Ip6Daddr], VIPS6),
        ];
        for (_, perhaps, [from, to], vips) in versions.into_iter().filter(|(there, ..)| *there) {
            let is_asked = [Statement::In(Expr::Field(to), vips.into()), goto(ASKED)];
            first.push(rule("For a shared address.", "", perhaps.into_iter().chain(is_asked).collect()));
            asked.push(rule(
                "In the name of a shared address, to which the answer could not come back: the agent's checks.",
                "",
                vec![Statement::In(Expr::Field(from), vips.into()), goto(ANSWERED_HERE)],
            ));
        }
        asked.push(rule(
            "Commands that check this host's servers.",
            "checks",
            vec![
                Statement::Compare(Expr::SocketGroup, Op::Eq, Value::Number(CHECKS_GROUP)),
                goto(ANSWERED_HERE),
            ],
        ));
        if self.tracked {
            let why = "A connection stays where it began, whoever serves since.";
            asked.push(rule(why, "begun here", vec![Statement::BegunHere, goto(ANSWERED_HERE)]));
        }
        let by_map = |service: &Service| {
            let look = vec![Statement::Vmap(Expr::L4Proto, service.here_map())];
            rule("What is not in the map leaves.", "", look)
        };
        for service in self.by_port() {
            for asks in self.asking_for(service) {
                let asks = [asks, vec![goto(&service.own(ASKED))]].concat();
                asked.push(rule("A service by its ports or address.", &service.name, asks));
            }
            let why = "Own programs' packets for one service.";
            chains.push(chain(
                &service.own(ASKED),
                "own programs ask for a service",
                why,
                vec![by_map(service)],
            ));
        }
        asked.push(by_map(&self.rest));
        let hook = Hook { place: Place::Rerouting, priority: MANGLE };
        let why = "What this host's own programs send to a shared address.";
        let mut all = vec![
            hooked("own_programs", hook, "own programs ask the host that serves", why, first),
            chain(ASKED, "own programs ask for a shared address", "Who answers?", asked),
            chain(
                ANSWERED_HERE,
                "answered by this host",
                "The kernel finds the route anew, and by this mark it is the one to this host.",
                vec![rule("The mark of what stays.", "", vec![Statement::SetMark(HERE), accept()])],
            ),
        ];
        if self.cuts() {
            let is_awake = Statement::In(Expr::Mark, AWAKE.into());
            let rules = vec![
                rule("The mark of what stays.", "", vec![Statement::SetMark(HERE)]),
                rule("The agent renews the lease.", "", vec![is_awake, accept()]),
                rule("Another host may serve.", "", vec![Statement::SetMark(0)]),
            ];
            let why = "Without its agent this host must not have a second writer.";
            all.push(chain(ANSWERED_AWAKE, "answered by this host while its agent lives", why, rules));
        }
        if self.tracked {
            let begun =
                vec![rule("Remembered by conntrack.", "", vec![Statement::BeginHere, goto(ANSWERED_HERE)])];
            let new = vec![
                rule("Connections with other hosts stay there.", "", vec![Statement::Known, accept()]),
                rule("All others begin here.", "", vec![goto(BEGUN_HERE)]),
            ];
            all.push(chain(BEGUN_HERE, "connections that stay here", "All slices are this host's.", begun));
            all.push(chain(NEW_HERE, "new connections stay here", "Other hosts serve too.", new));
        }
        all.extend(chains);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use SliceState::{Foreign, Moving, Own, Shared};

    #[test]
    fn who_serves_answers_its_own_programs() {
        let of = |tracked: bool, states: [SliceState; 2]| {
            let slices = (0..).zip(states).collect();
            let service = Service { slices, ..Service::everything("default", tracked) };
            let wanted = Wanted { slices: 2, ..super::super::tests::wanted() };
            let tcp = here(&wanted, &service).into_iter().find(|(protocol, _)| *protocol == TCP);
            tcp.map(|(_, verdict)| verdict.to_nft()).unwrap_or_default()
        };
        assert_eq!(of(true, [Own, Own]), "goto begun_here");
        assert_eq!(of(true, [Own, Foreign]), "goto new_here");
        assert_eq!(of(true, [Shared, Shared]), "goto new_here");
        assert_eq!(of(true, [Moving, Foreign]), "");
        assert_eq!(of(false, [Own, Foreign]), "goto answered_here");
    }
}
