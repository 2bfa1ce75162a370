//! Client persistence, which keeps a client on its server for some time after its last new
//! connection, even if the slots change. A map from clients to servers is consulted before the
//! slots. See docs/reference/director.md for usage.

use std::{net::IpAddr, time::Duration};

use super::{
    Affinity, Plan, chain,
    fields::{IP4_SADDR, IP6_SADDR},
    forward::{Forward, IpVersion, RealServer, SERVERS, V4, V6},
    jump,
    ports::verdicts,
    rule,
};
use crate::model::*;

/// Maximum number of persistent clients per service and IP version. Further clients are assigned by
/// the slots alone.
const CLIENTS: u32 = 131_072;
/// Default timeout of the map. Each element carries its service's timeout, so changing that does
/// not require a new map.
const LONGEST: Duration = Duration::from_secs(24 * 3600);

/// Client persistence settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persistence {
    /// How long a client stays with its server after its last packet, or after its last new
    /// connection with [`Forwarding::Nat`](super::Forwarding::Nat).
    pub time: Duration,
    /// Indexes in [`Forward::servers`] of the servers that keep their persistent clients. Clients
    /// of other servers fall back to the slots.
    pub keeping: Vec<u16>,
}

impl Forward {
    /// Returns the names of the IPv4 and IPv6 maps from clients to servers.
    pub(crate) fn client_maps(&self) -> [String; 2] {
        [V4, V6].map(|of| self.clients(&of))
    }

    /// Returns a client's key in the map for its IP version.
    pub(crate) fn client_key(&self, client: IpAddr) -> Vec<u8> {
        match (client, self.by) {
            (IpAddr::V4(client), Affinity::Network) => client.octets()[..3].to_vec(),
            (IpAddr::V4(client), _) => client.octets().to_vec(),
            (IpAddr::V6(client), Affinity::Network) => client.octets()[..8].to_vec(),
            (IpAddr::V6(client), _) => client.octets().to_vec(),
        }
    }

    /// Name of the map from clients to servers.
    fn clients(&self, of: &IpVersion) -> String {
        let what = match (self.by, of.is_v4) {
            (Affinity::Network, true) => "networks4",
            (Affinity::Network, false) => "networks6",
            (_, true) => "clients4",
            (_, false) => "clients6",
        };
        self.object_name(what)
    }

    /// Returns the type and expression of the key that identifies a client.
    fn client(&self, of: &IpVersion) -> (KeyType, Expr) {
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

    /// Builds a rule for clients of one IP version. Named fields imply the version check, so it is
    /// only added for raw fields.
    fn client_rule(&self, of: &IpVersion, why: &str, statements: Vec<Statement>) -> Rule {
        let by_name = matches!(self.client(of).1, Expr::Field(_));
        let is_this = Some(of.match_protocol()).filter(|_| !by_name);
        rule(why, "", is_this.into_iter().chain(statements).collect())
    }

    /// Returns the rules that store a client's server and refresh the entry's timeout.
    pub(super) fn remember_client(&self, server: &RealServer, plan: &Plan) -> Vec<Rule> {
        let Some(persistence) = &self.persistence else {
            return Vec::new();
        };
        let keep = |of: IpVersion| {
            let (_, client) = self.client(&of);
            let keep =
                Statement::UpdateMap(self.clients(&of), client, server.id, Some(persistence.time));
            let why = "Store the server for the client's next connections. If the map is full, \
                       the slots choose it.";
            self.client_rule(&of, why, vec![keep])
        };
        plan.versions().map(keep).collect()
    }

    /// Returns the rule that looks up a client in the map before the slots are used. Packets
    /// already marked by other software keep their mark and use the slots.
    pub(super) fn remembered_client(&self) -> Option<Rule> {
        self.persistence.as_ref()?;
        let no_mark = Statement::Compare(Expr::Mark, Op::Eq, Value::Number(0));
        Some(rule(
            "A client stays with its server.",
            "persistent client",
            vec![no_mark, jump(&self.object_name("persistent"))],
        ))
    }
}

impl Plan<'_> {
    /// Builds the maps of a service with client persistence.
    pub(super) fn persistent_sets(&self, forward: &Forward) -> Vec<Set> {
        let Some(persistence) = &forward.persistence else {
            return Vec::new();
        };
        let clients = |of: IpVersion| Set {
            name: forward.clients(&of),
            key: forward.client(&of).0,
            size: Some(CLIENTS),
            timeout: Timeout::All(LONGEST),
            data: Some(DataType::Mark),
            filled: ElementSource::ByPackets,
            comment: "clients and their real servers".into(),
            why: "Persistent clients, and the numbers of their real servers.".into(),
            elements: Vec::new(),
        };
        let servers = persistence
            .keeping
            .iter()
            .filter_map(|place| forward.servers.get(usize::from(*place)));
        let element = |server: &RealServer| {
            (
                Key::Mark(server.id),
                Verdict::Goto(forward.server_chain(server)),
            )
        };
        let about = (
            "real servers that keep their clients",
            "The real servers that keep their clients, by number.",
        );
        let keeping = verdicts(
            &forward.object_name("keeping"),
            KeyType::Mark,
            about,
            servers.map(element).collect(),
        );
        self.versions()
            .map(clients)
            .chain([Set {
                size: Some(SERVERS),
                ..keeping
            }])
            .collect()
    }

    /// Builds the chain that looks up a client's server. If there is none, the chain returns with
    /// the mark cleared.
    pub(super) fn persistent(&self, forward: &Forward) -> Option<Chain> {
        forward.persistence.as_ref()?;
        let mut rules = Vec::new();
        for of in self.versions() {
            let known = Statement::SetMarkFromMap(forward.client(&of).1, forward.clients(&of));
            let to = Statement::Vmap(Expr::Mark, forward.object_name("keeping"));
            rules.push(forward.client_rule(
                &of,
                "Use the client's server, if that server still accepts its persistent clients.",
                vec![known, to],
            ));
        }
        for of in self.versions() {
            let is_known = Statement::Compare(Expr::Mark, Op::Ne, Value::Number(0));
            let forget = Statement::DeleteFromMap(forward.clients(&of), forward.client(&of).1, 0);
            let why = "Delete the entry, because it cannot be updated in place. The client gets \
                       another server.";
            rules.push(forward.client_rule(&of, why, vec![is_known, forget]));
        }
        rules.push(rule(
            "Otherwise the slots choose the server.",
            "",
            vec![Statement::SetMark(0)],
        ));
        let why = "Clients that stay with their server.";
        Some(chain(
            &forward.object_name("persistent"),
            "clients that stay with their server",
            why,
            rules,
        ))
    }
}
