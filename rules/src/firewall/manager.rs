//! Recognises the rules of firewalld and ufw, which must be changed with their own commands.

use super::step::{Match, Verdict};
use super::{DEPTH, Firewall, Packet, Table};

const FIREWALLD_TABLE: &str = "inet firewalld";
/// The beginnings of the names of firewalld's input chains, for zones and for policies.
const ZONE_CHAIN: &str = "filter_IN_";
const POLICY_CHAIN: &str = "filter_IN_policy_";
const UFW_CHAINS: [&str; 2] = ["ufw-user-input", "ufw6-user-input"];

/// The program with which the operator changes a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Manager {
    /// nft or iptables.
    Plain,
    /// ufw.
    Ufw,
    /// firewalld.
    Firewalld {
        /// The zone that the packet is certain to enter. For a packet from any source, that is the
        /// zone of its interface.
        zone: Option<String>,
    },
}

impl Firewall {
    /// Returns who manages the chain that [`Self::evaluate`] has named for a packet.
    pub fn manager(&self, dropping_chain: &str, packet: &Packet) -> Manager {
        let Some((table_name, chain)) = dropping_chain.rsplit_once(' ') else {
            return Manager::Plain;
        };
        let Some(table) = self.tables.iter().find(|table| table.name == table_name) else {
            return Manager::Plain;
        };

        if table.name == FIREWALLD_TABLE {
            let zone = table.zone_entered(chain, packet, DEPTH);
            Manager::Firewalld { zone }
        } else if UFW_CHAINS
            .iter()
            .any(|name| table.chains.contains_key(*name))
        {
            Manager::Ufw
        } else {
            Manager::Plain
        }
    }
}

impl Table {
    /// Follows the jumps that a packet is certain to take, up to the first chain of a zone.
    fn zone_entered(&self, chain: &str, packet: &Packet, depth: u32) -> Option<String> {
        if !chain.starts_with(POLICY_CHAIN)
            && let Some(zone) = chain.strip_prefix(ZONE_CHAIN)
        {
            return Some(zone.to_owned());
        }

        let depth = depth.checked_sub(1)?;
        let mut rules = self.chains.get(chain)?.rules.iter();
        rules.find_map(|rule| match self.evaluate_rule(rule, packet) {
            (Match::Yes, Some(Verdict::Jump(target) | Verdict::Goto(target))) => {
                self.zone_entered(&target, packet, depth)
            }
            _ => None,
        })
    }
}
