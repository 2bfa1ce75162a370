//! Client persistence, which keeps a client on its server for some time after its last packet
//! (with NAT, its last new connection), even if the slots change. A map from clients to servers is
//! consulted before the slots. See docs/reference/director.md for usage.

use std::{net::IpAddr, time::Duration};

use super::direct::LOCAL;
use super::forward::{Forward, RealServer, SERVERS, ServerLocation};
use crate::desired::slices::ports::verdicts;
use crate::desired::terms::fields::{IP4_SADDR, IP6_SADDR};
use crate::desired::terms::ip::{IpTerms, V4, V6};
use crate::desired::{Affinity, Plan, chain, goto, is, is_not, join, jump, rule};
use crate::model::*;

/// Maximum number of persistent clients per service and IP version. Further clients are assigned by
/// the slots alone.
const MAX_CLIENTS: u32 = 131_072;
/// Default timeout of the map. Each element carries its service's timeout, so changing that does
/// not require a new map.
const DEFAULT_TIMEOUT: Duration = Duration::from_hours(24);

/// Client persistence settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persistence {
    /// How long a client stays with its server after its last packet, or after its last new
    /// connection with [`Forwarding::Nat`](crate::desired::Forwarding::Nat).
    pub time: Duration,
    /// Indexes in [`Forward::servers`] of the servers that keep their persistent clients. Clients
    /// of other servers fall back to the slots.
    pub keeping: Vec<u16>,
}

impl Persistence {
    /// Returns the servers that keep their persistent clients.
    fn servers<'a>(&self, forward: &'a Forward) -> impl Iterator<Item = &'a RealServer> {
        self.keeping
            .iter()
            .filter_map(|index| forward.servers.get(usize::from(*index)))
    }
}

impl Forward {
    /// Returns the names of the IPv4 and IPv6 maps from clients to servers.
    pub(crate) fn client_maps(&self) -> [String; 2] {
        [V4, V6].map(|version| self.clients(&version))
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
    fn clients(&self, version: &IpTerms) -> String {
        let kind = match (self.by, version.is_v4) {
            (Affinity::Network, true) => "networks4",
            (Affinity::Network, false) => "networks6",
            (_, true) => "clients4",
            (_, false) => "clients6",
        };
        self.object_name(kind)
    }

    /// Returns the type and expression of the key that identifies a client.
    fn client(&self, version: &IpTerms) -> (KeyType, Expr) {
        if self.by == Affinity::Network {
            let network = if version.is_v4 {
                RawField {
                    len: 3,
                    ..IP4_SADDR
                }
            } else {
                RawField {
                    len: 8,
                    ..IP6_SADDR
                }
            };
            (KeyType::Raw(network), Expr::Raw(network))
        } else {
            (version.address_key, Expr::Field(version.saddr))
        }
    }

    /// Builds a rule for clients of one IP version. Named fields imply the version check, so it is
    /// only added for raw fields.
    fn client_rule(&self, version: &IpTerms, why: &str, statements: Vec<Statement>) -> Rule {
        match self.client(version) {
            (_, Expr::Field(_)) => rule(why, "", statements),
            _ => rule(why, "", join([version.match_protocol()], statements)),
        }
    }

    /// Returns the rules that store a client's server and refresh the entry's timeout.
    pub(super) fn remember_client(&self, server: &RealServer, plan: &Plan) -> Vec<Rule> {
        let Some(persistence) = &self.persistence else {
            return Vec::new();
        };

        let mut rules = Vec::new();
        for version in plan.versions() {
            let (_, client) = self.client(&version);
            let store = Statement::UpdateMap(
                self.clients(&version),
                client,
                server.id,
                Some(persistence.time),
            );
            let why = "Store the server for the client's next connections. If the map is full, \
                       the slots choose it.";
            rules.push(self.client_rule(&version, why, vec![store]));
        }
        rules
    }

    /// Returns the rule that looks up a client in the map before the slots are used. Packets
    /// already marked by other software keep their mark and use the slots.
    pub(crate) fn remembered_client(&self) -> Option<Rule> {
        self.persistence.as_ref()?;
        let no_mark = is(Expr::Mark, Value::Number(0));
        Some(rule(
            "A client stays with its server.",
            "persistent client",
            vec![no_mark, jump(&self.object_name("persistent"))],
        ))
    }
}

impl Plan<'_> {
    /// Builds the maps of a service with client persistence: one per IP version from clients to
    /// server IDs, and one with the IDs of the servers that still keep their clients.
    pub(crate) fn persistent_sets(&self, forward: &Forward) -> Vec<Set> {
        let Some(persistence) = &forward.persistence else {
            return Vec::new();
        };

        let mut sets = Vec::new();
        for version in self.versions() {
            let (key, _) = forward.client(&version);
            sets.push(Set {
                name: forward.clients(&version),
                key,
                size: Some(MAX_CLIENTS),
                // `remember_client` overrides this with the configured time.
                timeout: Timeout::All(DEFAULT_TIMEOUT),
                data: Some(DataType::Mark),
                filled: ElementSource::ByPackets,
                comment: "clients and their real servers".into(),
                why: "Persistent clients, and the numbers of their real servers.".into(),
                elements: Vec::new(),
            });
        }

        let servers = persistence.servers(forward);
        let about = (
            "real servers that keep their clients",
            "The real servers that keep their clients, by number.",
        );
        let keeping = verdicts(
            &forward.object_name("keeping"),
            KeyType::Mark,
            about,
            servers.map(|server| forward.server_entry(server)).collect(),
        );
        sets.push(Set {
            size: Some(SERVERS),
            ..keeping
        });
        sets
    }

    /// Builds the chain that looks up a client's server. If there is none, the chain returns with
    /// the mark cleared.
    pub(crate) fn persistent(&self, forward: &Forward) -> Option<Chain> {
        forward.persistence.as_ref()?;

        let mut rules = Vec::new();
        for version in self.versions() {
            let (_, client) = forward.client(&version);
            let load_server_id = Statement::SetMarkFromMap(client, forward.clients(&version));
            let to = Statement::Vmap(Expr::Mark, forward.object_name("keeping"));
            rules.push(forward.client_rule(
                &version,
                "Use the client's server, if that server still accepts its persistent clients.",
                vec![load_server_id, to],
            ));
        }

        for version in self.versions() {
            let is_known = is_not(Expr::Mark, Value::Number(0));
            let (_, client) = forward.client(&version);
            let forget = Statement::DeleteFromMap(forward.clients(&version), client, 0);
            let why = "Delete the entry, because it cannot be updated in place. The client gets \
                       another server.";
            rules.push(forward.client_rule(&version, why, vec![is_known, forget]));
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

    /// Like [`Forward::remembered_client`], for the segments of a shared slice, which carry the mark
    /// for the conntrack check.
    pub(super) fn remembered_in_shared_slice(&self, forward: &Forward) -> Option<Rule> {
        if forward.persistence.is_none() || !self.tracked {
            return None;
        }

        let is_marked = is(Expr::Mark, Value::Number(self.conntrack_check_mark()));
        Some(rule(
            "A client also stays with its server during a handover.",
            "persistent client in a shared slice",
            vec![is_marked, jump(&forward.object_name("sticky"))],
        ))
    }

    /// Like [`Self::persistent`], but restores that mark. The previous owner reports its connections
    /// only every few seconds, so this is all that finds the server of a new one.
    pub(super) fn persistent_in_shared_slice(&self, forward: &Forward) -> Option<Chain> {
        let persistence = forward.persistence.as_ref().filter(|_| self.tracked)?;
        let check_mark = self.conntrack_check_mark();

        let mut rules = Vec::new();
        for version in self.versions() {
            let (_, client) = forward.client(&version);
            let load_server_id = Statement::SetMarkFromMap(client, forward.clients(&version));
            rules.push(forward.client_rule(
                &version,
                "Look up the client's server.",
                vec![load_server_id],
            ));
        }

        let servers = persistence.servers(forward);
        for local in servers.filter(|server| server.at == ServerLocation::Local) {
            let is_local = is(Expr::Mark, Value::Number(local.id));
            rules.push(rule(
                "The connection may end on the previous owner, so it still needs the check.",
                "",
                vec![is_local, Statement::SetMark(check_mark), goto(LOCAL)],
            ));
        }

        let to_server = Statement::Vmap(Expr::Mark, forward.object_name("keeping"));
        rules.push(rule(
            "Use any other server that keeps its clients.",
            "",
            vec![to_server],
        ));
        rules.push(rule(
            "Otherwise the slots choose the server.",
            "",
            vec![Statement::SetMark(check_mark)],
        ));

        let why = "A client also stays with its server during a handover.";
        Some(chain(
            &forward.object_name("sticky"),
            "persistent clients in shared slices",
            why,
            rules,
        ))
    }
}
