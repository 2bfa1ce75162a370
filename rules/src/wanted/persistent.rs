//! Clients that stay with their server for some time after their last new connection, even if the slots change: a map
//! from clients to servers is looked up before the slots. docs/reference/director.md explains the use.

use std::{net::IpAddr, time::Duration};

use super::{
    Affinity, Plan, chain,
    fields::{IP4_SADDR, IP6_SADDR},
    forward::{Forward, RealServer, SERVERS, V4, V6, Version},
    jump,
    ports::verdicts,
    rule,
};
use crate::model::*;

/// Number of clients of a service that are remembered for each IP version. More go by the slots alone.
const CLIENTS: u32 = 131_072;
/// Default time of the map. Each element has that of its service, so that a change there needs no new map.
const LONGEST: Duration = Duration::from_secs(24 * 3600);

/// Settings for clients that stay with their servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persistence {
    /// Time for which they stay after their last packet, or with [`Forwarding::Nat`](super::Forwarding::Nat) their last
    /// new connection.
    pub time: Duration,
    /// The servers that keep their clients, by their places in [`Forward::servers`]. Clients of the others go by the slots.
    pub keeping: Vec<u16>,
}

impl Forward {
    /// Names of the maps from clients to servers, for IPv4 and for IPv6.
    pub(crate) fn client_maps(&self) -> [String; 2] {
        [V4, V6].map(|of| self.clients(&of))
    }

    /// A client's key in the map of its IP version.
    pub(crate) fn client_key(&self, client: IpAddr) -> Vec<u8> {
        match (client, self.by) {
            (IpAddr::V4(client), Affinity::Network) => client.octets()[..3].to_vec(),
            (IpAddr::V4(client), _) => client.octets().to_vec(),
            (IpAddr::V6(client), Affinity::Network) => client.octets()[..8].to_vec(),
            (IpAddr::V6(client), _) => client.octets().to_vec(),
        }
    }

    /// Name of the map from clients to servers.
    fn clients(&self, of: &Version) -> String {
        let what = match (self.by, of.is_v4) {
            (Affinity::Network, true) => "networks4",
            (Affinity::Network, false) => "networks6",
            (_, true) => "clients4",
            (_, false) => "clients6",
        };
        self.own(what)
    }

    /// Key by which a client is known.
    fn client(&self, of: &Version) -> (KeyType, Expr) {
        let network = |field: RawField, len| {
            let network = RawField { len, ..field };
            (KeyType::Raw(network), Expr::Raw(network))
        };
        match (self.by, of.is_v4) {
            (Affinity::Network, true) => network(IP4_SADDR, 3),
            (Affinity::Network, false) => network(IP6_SADDR, 8),
            (_, true) => (KeyType::Ipv4, Expr::Field(Field::IpSaddr)),
            (_, false) => (KeyType::Ipv6, Expr::Field(Field::Ip6Saddr)),
        }
    }

    /// A rule about clients of an IP version. A named field tests the version by itself.
    fn about(&self, of: &Version, why: &str, statements: Vec<Statement>) -> Rule {
        let by_name = matches!(self.client(of).1, Expr::Field(_));
        let is_this = Some(of.is_this()).filter(|_| !by_name);
        rule(why, "", is_this.into_iter().chain(statements).collect())
    }

    /// Rules that remember a server's clients, and restart their time.
    pub(super) fn remember_client(&self, server: &RealServer, plan: &Plan) -> Vec<Rule> {
        let Some(persistence) = &self.persistence else { return Vec::new() };
        let keep = |of: Version| {
            let (_, client) = self.client(&of);
            let keep = Statement::Keep(self.clients(&of), client, server.id, Some(persistence.time));
            let why = "Store the server for the client's next connections. If the map is full, the slots choose \
                 it.";
            self.about(&of, why, vec![keep])
        };
        plan.versions().map(keep).collect()
    }

    /// Rule that looks a client up in the map, before the slots. Another program's mark is left alone: such packets go
    /// by the slots.
    pub(super) fn remembered_client(&self) -> Option<Rule> {
        self.persistence.as_ref()?;
        let no_mark = Statement::Compare(Expr::Mark, Op::Eq, Value::Number(0));
        Some(rule(
            "A client stays with its server.",
            "a known client",
            vec![no_mark, jump(&self.own("persistent"))],
        ))
    }
}

impl Plan<'_> {
    /// The maps of a service whose clients stay with their servers.
    pub(super) fn persistent_sets(&self, forward: &Forward) -> Vec<Set> {
        let Some(persistence) = &forward.persistence else { return Vec::new() };
        let clients = |of: Version| Set {
            name: forward.clients(&of),
            key: forward.client(&of).0,
            size: Some(CLIENTS),
            timeout: Timeout::All(LONGEST),
            data: Some(DataType::Mark),
            filled: Filled::ByPackets,
            comment: "clients and their real servers".into(),
            why: "Persistent clients, and the numbers of their real servers.".into(),
            elements: Vec::new(),
        };
        let servers = persistence.keeping.iter().filter_map(|place| forward.servers.get(usize::from(*place)));
        let element =
            |server: &RealServer| (Key::Mark(server.id), Verdict::Goto(forward.server_chain(server)));
        let about =
            ("real servers that keep their clients", "The real servers that keep their clients, by number.");
        let keeping = verdicts(&forward.own("keeping"), KeyType::Mark, about, servers.map(element).collect());
        self.versions().map(clients).chain([Set { size: Some(SERVERS), ..keeping }]).collect()
    }

    /// The chain that finds a client's server; it returns without a mark where there is none.
    pub(super) fn persistent(&self, forward: &Forward) -> Option<Chain> {
        forward.persistence.as_ref()?;
        let mut rules = Vec::new();
        for of in self.versions() {
            let known = Statement::SetMarkBy(forward.client(&of).1, forward.clients(&of));
            let to = Statement::Vmap(Expr::Mark, forward.own("keeping"));
            rules.push(forward.about(
                &of,
                "Use the client's server, if that server still accepts its persistent clients.",
                vec![known, to],
            ));
        }
        for of in self.versions() {
            let is_known = Statement::Compare(Expr::Mark, Op::Ne, Value::Number(0));
            let forget = Statement::Forget(forward.clients(&of), forward.client(&of).1, 0);
            let why =
                "Delete the entry, because it cannot be updated in place. The client gets another server.";
            rules.push(forward.about(&of, why, vec![is_known, forget]));
        }
        rules.push(rule("Otherwise the slots choose the server.", "", vec![Statement::SetMark(0)]));
        let why = "Clients that stay with their server.";
        Some(chain(&forward.own("persistent"), "clients that stay with their server", why, rules))
    }
}
