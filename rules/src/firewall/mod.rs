//! Determines whether this host's firewalls accept an incoming packet and its reply, and whether
//! they redirect it. It reads the rules installed by other software and evaluates them as the
//! kernel would.
//!
//! The result is used for diagnostics, so a packet is only reported as dropped if no rule on its
//! path could have accepted it. Conditions that cannot be evaluated here, such as limits, marks and
//! routes, are treated as possibly matching. nftables and iptables-nft are supported, but legacy
//! iptables stores its rules elsewhere.

mod packet;
mod read;
mod step;

use std::collections::{BTreeMap, BTreeSet};

use nftnl::nftnl_sys::libc;

pub use self::packet::Packet;
use self::step::{Match, Step, Verdict};

/// The outcome of evaluating the firewall rules for a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No rule drops it.
    Passes,
    /// A base chain drops it, regardless of any unknown conditions.
    Dropped {
        /// The chain that drops it, such as `inet filter input`.
        by: String,
    },
    /// The outcome depends on conditions that cannot be evaluated here.
    Unknown,
}

/// The rules that other software has installed for incoming packets and their replies.
#[derive(Debug, Default)]
pub struct Firewall {
    tables: Vec<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// The family and name as nft shows them, such as `inet filter`.
    name: String,
    /// Whether the table applies to IPv4 and to IPv6, respectively.
    sees: [bool; 2],
    chains: BTreeMap<String, Chain>,
    sets: BTreeMap<String, Set>,
}

#[derive(Debug, Default)]
struct Chain {
    base: Option<Base>,
    rules: Vec<Vec<Step>>,
}

/// Properties of a base chain, which is attached to a kernel hook.
#[derive(Clone, Copy, Debug)]
struct Base {
    kind: Kind,
    /// The hook number and priority, by which the kernel orders the chains.
    order: (u32, i32),
    /// Whether the policy is drop.
    drops: bool,
}

/// The packets that a base chain applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Incoming,
    Outgoing,
    /// Incoming packets, whose destination the chain may rewrite.
    Translating,
}

#[derive(Debug, Default)]
struct Set {
    /// Whether the elements are interval boundaries.
    interval: bool,
    /// The elements sorted by key. For equal keys, the end of an interval comes before the start of
    /// the next.
    elements: Vec<Element>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Element {
    key: Vec<u8>,
    /// Whether this key is the exclusive end of an interval.
    ends: bool,
    /// Whether the element represents a whole interval, as in sets with concatenated keys.
    spans: bool,
    verdict: Option<Verdict>,
}

/// The ways in which a packet might leave a chain, as far as can be determined.
#[derive(Clone, Copy, Debug, Default)]
struct Exits {
    accepts: bool,
    drops: bool,
    translates: bool,
    /// Whether the packet may reach the end of the chain, or a `return`.
    falls: bool,
}

/// The maximum jump depth that the kernel allows.
const DEPTH: u32 = 16;

/// Maximum number of candidate ports to try. Each requires a pass through the rules.
const NUMBERS_MAX: usize = 4096;

impl Firewall {
    /// Returns the base chains of this kind that apply to a packet, in no particular order.
    fn base_chains(&self, packet: &Packet, kind: Kind) -> Vec<(Base, &Table, &String)> {
        let sees = |table: &&Table| table.sees[usize::from(packet.to.is_ipv6())];
        let chains = |table| {
            let Table { chains, .. }: &Table = table;
            chains
                .iter()
                .filter_map(move |(name, chain)| Some((chain.base?, table, name)))
        };
        self.tables
            .iter()
            .filter(sees)
            .flat_map(chains)
            .filter(|(base, ..)| base.kind == kind)
            .collect()
    }

    /// Whether a rule might redirect a packet addressed to this host, assuming that conntrack
    /// tracks it.
    pub fn translates(&self, packet: &Packet) -> bool {
        let bases = self.base_chains(packet, Kind::Translating);
        bases
            .iter()
            .any(|(_, table, name)| table.walk(name, packet, DEPTH).translates)
    }

    /// Returns a postrouting chain that sets the priority of this packet whatever its output
    /// interface is.
    pub fn classifying_chain(&self, packet: &Packet) -> Option<String> {
        let loads_interface = |step: &Step| {
            matches!(step, Step::Load(packet::Field::Meta(key), _)
                if [libc::NFT_META_OIF, libc::NFT_META_OIFNAME].contains(&(*key as i32)))
        };
        let mut bases = self.base_chains(packet, Kind::Outgoing).into_iter();
        let (_, table, name) = bases.find(|(base, table, name)| {
            let classifies = |rule: &Vec<Step>| {
                let Some(at) = rule.iter().position(|step| *step == Step::Classify) else {
                    return false;
                };
                // nft loads the new priority with an expression that is not a condition.
                let conditions = rule[..at]
                    .strip_suffix(&[Step::Unknown])
                    .unwrap_or(&rule[..at]);
                !conditions.iter().any(loads_interface)
                    && table.evaluate_rule(conditions, packet).0 == Match::Yes
            };
            base.order.0 as i32 == libc::NF_INET_POST_ROUTING
                && table.chains[*name].rules.iter().any(classifies)
        })?;
        Some(format!("{} {name}", table.name))
    }

    /// Returns the numbers in the NAT rules that might be ports. The result can include false
    /// positives.
    pub fn translated_ports(&self) -> BTreeSet<u16> {
        let translates = |table: &&Table| {
            let kinds = table.chains.values().filter_map(|chain| chain.base);
            kinds.into_iter().any(|base| base.kind == Kind::Translating)
        };
        self.tables
            .iter()
            .filter(translates)
            .flat_map(Table::numbers)
            .take(NUMBERS_MAX)
            .collect()
    }

    /// Evaluates the rules for a packet addressed to this host, or for its reply.
    pub fn evaluate(&self, packet: &Packet) -> Outcome {
        let kind = if packet.is_reply {
            Kind::Outgoing
        } else {
            Kind::Incoming
        };
        let mut bases = self.base_chains(packet, kind);
        bases.sort_by_key(|(base, ..)| base.order);
        let mut outcome = Outcome::Passes;
        for (Base { drops, .. }, table, name) in bases {
            let exits = table.walk(name, packet, DEPTH);
            let passes = exits.accepts || exits.falls && !drops;
            let dropped = exits.drops || exits.falls && drops;
            match (passes, dropped) {
                (false, true) => {
                    return Outcome::Dropped {
                        by: format!("{} {name}", table.name),
                    };
                }
                (true, true) => outcome = Outcome::Unknown,
                _ => {}
            }
        }
        outcome
    }
}

impl Table {
    /// Returns all 16-bit values that the rules compare against.
    fn numbers(&self) -> impl Iterator<Item = u16> {
        let of_step = |step: &Step| match step {
            Step::Compare { with, .. } => with.clone(),
            Step::Range { first, .. } => first.clone(),
            // Extract the first port of the destination range, which is in host byte order.
            Step::Extension(name, of) if ["tcp", "udp"].contains(&name.as_str()) => {
                let port = of
                    .get(4..6)
                    .and_then(|port| port.try_into().ok())
                    .map(u16::from_ne_bytes);
                port.map(|port| port.to_be_bytes().to_vec())
                    .unwrap_or_default()
            }
            _ => Vec::new(),
        };
        let steps = self
            .chains
            .values()
            .flat_map(|chain| &chain.rules)
            .flatten()
            .map(of_step);
        // Each field of a key is aligned to four bytes.
        let keys = self
            .sets
            .values()
            .flat_map(|set| &set.elements)
            .flat_map(|element| element.key.chunks(4));
        let keys = keys.map(|field| field.iter().copied().take(2).collect());
        steps
            .chain(keys)
            .filter_map(|bytes| Some(u16::from_be_bytes(bytes.try_into().ok()?)))
    }

    fn walk(&self, name: &str, packet: &Packet, depth: u32) -> Exits {
        let mut exits = Exits::default();
        let Some(chain) = self.chains.get(name).filter(|_| depth > 0) else {
            return Exits {
                accepts: true,
                drops: true,
                translates: false,
                falls: true,
            };
        };
        for rule in &chain.rules {
            let (matches, verdict) = self.evaluate_rule(rule, packet);
            let Some(verdict) = verdict.filter(|_| matches != Match::No) else {
                continue;
            };
            let mut ends = true;
            match verdict {
                Verdict::Accept => exits.accepts = true,
                Verdict::Drop => exits.drops = true,
                Verdict::Translate => (exits.accepts, exits.translates) = (true, true),
                Verdict::Return => exits.falls = true,
                Verdict::Continue => ends = false,
                Verdict::Jump(to) => {
                    let beyond = self.walk(&to, packet, depth - 1);
                    exits.accepts |= beyond.accepts;
                    exits.drops |= beyond.drops;
                    exits.translates |= beyond.translates;
                    ends = !beyond.falls;
                }
                Verdict::Goto(to) => {
                    let beyond = self.walk(&to, packet, depth - 1);
                    exits.accepts |= beyond.accepts;
                    exits.drops |= beyond.drops;
                    exits.translates |= beyond.translates;
                    exits.falls |= beyond.falls;
                }
                Verdict::Unknown => {
                    exits.accepts = true;
                    exits.drops = true;
                    ends = false;
                }
            }
            if ends && matches == Match::Yes {
                return exits;
            }
        }
        exits.falls = true;
        exits
    }
}
