//! Determines whether this host's firewalls accept an incoming packet and its reply, and whether
//! they redirect it. It reads the rules installed by other software and evaluates them as the
//! kernel would.
//!
//! The result is used for diagnostics, so a packet is only reported as dropped if no rule on its
//! path could have accepted it. Conditions that cannot be evaluated here, such as limits, marks and
//! routes, are treated as possibly matching. nftables and iptables-nft are supported, but legacy
//! iptables stores its rules elsewhere.

mod manager;
mod notrack;
mod packet;
mod ports;
mod read;
mod step;

use std::collections::{BTreeMap, BTreeSet};

use nftnl::nftnl_sys::libc;

pub use self::manager::Manager;
pub use self::packet::{Leg, Packet};
pub use self::ports::PortBoundaries;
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
    sees_ipv4: bool,
    sees_ipv6: bool,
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
    hook: u32,
    priority: i32,
    /// Whether the policy is drop.
    drops: bool,
}

/// The packets that a base chain applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Incoming,
    Outgoing,
    Forwarding,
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
    returns: bool,
}

impl Exits {
    /// The exits of a chain that cannot be evaluated.
    const UNKNOWN: Self = Self {
        accepts: true,
        drops: true,
        translates: false,
        returns: true,
    };

    /// Adds the final verdicts that a packet might get in the target of a jump or goto.
    fn add_verdicts_of(&mut self, target: Self) {
        self.accepts |= target.accepts;
        self.drops |= target.drops;
        self.translates |= target.translates;
    }
}

/// The maximum jump depth that the kernel allows.
const DEPTH: u32 = 16;

/// Maximum number of candidate ports to try. Each requires a pass through the rules.
const NUMBERS_MAX: usize = 4096;

impl Firewall {
    /// Returns the base chains of this kind that apply to a packet, in no particular order.
    fn base_chains(&self, packet: &Packet, kind: Kind) -> Vec<(Base, &Table, &String)> {
        let mut bases = Vec::new();
        for table in self.tables.iter().filter(|table| table.sees(packet)) {
            for (name, chain) in &table.chains {
                if let Some(base) = chain.base
                    && base.kind == kind
                {
                    bases.push((base, table, name));
                }
            }
        }
        bases
    }

    /// Whether a rule might redirect a packet addressed to this host, assuming that onemac lets
    /// conntrack see it.
    pub fn translates(&self, packet: &Packet) -> bool {
        let bases = self.base_chains(packet, Kind::Translating);
        let has_rule = bases
            .iter()
            .any(|(_, table, name)| table.walk(name, packet, DEPTH).translates);

        has_rule && self.notrack_rule(packet).is_none()
    }

    /// Returns a postrouting chain that sets the priority of this packet whatever its output
    /// interface is.
    pub fn classifying_chain(&self, packet: &Packet) -> Option<String> {
        for (base, table, name) in self.base_chains(packet, Kind::Outgoing) {
            let is_postrouting = base.hook as i32 == libc::NF_INET_POST_ROUTING;
            let rules = &table.chains[name].rules;
            if is_postrouting && rules.iter().any(|rule| table.classifies(rule, packet)) {
                return Some(format!("{} {name}", table.name));
            }
        }
        None
    }

    /// Returns a chain with a SYNPROXY rule that might match this packet.
    pub fn syn_proxy_chain(&self, packet: &Packet) -> Option<String> {
        for table in self.tables.iter().filter(|table| table.sees(packet)) {
            for (name, chain) in &table.chains {
                let mut proxies = chain
                    .rules
                    .iter()
                    .filter(|rule| rule.contains(&Step::SynProxy));
                if proxies.any(|rule| table.evaluate_rule(rule, packet).0 != Match::No) {
                    return Some(format!("{} {name}", table.name));
                }
            }
        }
        None
    }

    /// Returns the numbers in the NAT rules that might be ports. The result can include false
    /// positives.
    pub fn translated_ports(&self) -> BTreeSet<u16> {
        self.tables
            .iter()
            .filter(|table| table.has_nat_chain())
            .flat_map(Table::numbers)
            .take(NUMBERS_MAX)
            .collect()
    }

    /// Evaluates the rules that a packet meets on its [`Leg`].
    pub fn evaluate(&self, packet: &Packet) -> Outcome {
        let packet = &Packet {
            tracked: packet.tracked && self.notrack_rule(packet).is_none(),
            ..packet.clone()
        };

        let mut bases = self.base_chains(packet, packet.kind());
        bases.sort_by_key(|(base, ..)| (base.hook, base.priority));

        let mut outcome = Outcome::Passes;
        for (base, table, name) in bases {
            let exits = table.walk(name, packet, DEPTH);
            let may_pass = exits.accepts || (exits.returns && !base.drops);
            let may_drop = exits.drops || (exits.returns && base.drops);

            if may_drop && !may_pass {
                return Outcome::Dropped {
                    by: format!("{} {name}", table.name),
                };
            }
            if may_drop {
                outcome = Outcome::Unknown;
            }
        }
        outcome
    }
}

impl Table {
    fn sees(&self, packet: &Packet) -> bool {
        if packet.to.is_ipv4() {
            self.sees_ipv4
        } else {
            self.sees_ipv6
        }
    }

    fn has_nat_chain(&self) -> bool {
        let mut bases = self.chains.values().filter_map(|chain| chain.base);
        bases.any(|base| base.kind == Kind::Translating)
    }

    /// Returns the steps of all rules.
    fn steps(&self) -> impl Iterator<Item = &Step> {
        self.chains
            .values()
            .flat_map(|chain| &chain.rules)
            .flatten()
    }

    /// Whether a rule is certain to set the packet's priority, on any output interface.
    fn classifies(&self, rule: &[Step], packet: &Packet) -> bool {
        let Some(at) = rule.iter().position(|step| *step == Step::Classify) else {
            return false;
        };

        // nft loads the new priority with an expression that is not a condition.
        let conditions = rule[..at]
            .strip_suffix(&[Step::Unknown])
            .unwrap_or(&rule[..at]);
        if conditions.iter().any(loads_output_interface) {
            return false;
        }

        let (matches, _) = self.evaluate_rule(conditions, packet);
        matches == Match::Yes
    }

    /// Returns all 16-bit values that the rules compare against.
    fn numbers(&self) -> impl Iterator<Item = u16> {
        let in_rules = self.steps().filter_map(compared_number);

        // Each field of a key is aligned to four bytes.
        let elements = self.sets.values().flat_map(|set| &set.elements);
        let fields = elements.flat_map(|element| element.key.chunks(4));
        let in_sets = fields.filter_map(|field| Some(u16::from_be_bytes(*field.first_chunk()?)));

        in_rules.chain(in_sets)
    }

    /// Follows every path that the packet might take through a chain, at most `depth` chains deep.
    /// A rule that only might match adds its exits, and the walk continues past it.
    fn walk(&self, name: &str, packet: &Packet, depth: u32) -> Exits {
        let chain = match self.chains.get(name) {
            Some(chain) if depth > 0 => chain,
            _ => return Exits::UNKNOWN,
        };

        let mut exits = Exits::default();
        for rule in &chain.rules {
            let (matches, verdict) = self.evaluate_rule(rule, packet);
            let verdict = match verdict {
                Some(verdict) if matches != Match::No => verdict,
                _ => continue,
            };

            let mut leaves_chain = true;
            match verdict {
                Verdict::Accept => exits.accepts = true,
                Verdict::Drop => exits.drops = true,
                Verdict::Translate => {
                    exits.accepts = true;
                    exits.translates = true;
                }
                Verdict::Return => exits.returns = true,
                Verdict::Continue => leaves_chain = false,
                Verdict::Jump(to) => {
                    let target = self.walk(&to, packet, depth - 1);
                    exits.add_verdicts_of(target);
                    leaves_chain = !target.returns;
                }
                Verdict::Goto(to) => {
                    let target = self.walk(&to, packet, depth - 1);
                    exits.add_verdicts_of(target);
                    exits.returns |= target.returns;
                }
                Verdict::Unknown => {
                    exits.accepts = true;
                    exits.drops = true;
                    leaves_chain = false;
                }
            }

            if leaves_chain && matches == Match::Yes {
                return exits;
            }
        }

        exits.returns = true;
        exits
    }
}

fn loads_output_interface(step: &Step) -> bool {
    let Step::Load(packet::Field::Meta(key), _) = step else {
        return false;
    };
    matches!(*key as i32, libc::NFT_META_OIF | libc::NFT_META_OIFNAME)
}

/// Returns the 16-bit value that a step compares against, or the start of its range.
fn compared_number(step: &Step) -> Option<u16> {
    match step {
        Step::Compare { with: bytes, .. } | Step::Range { first: bytes, .. } => {
            Some(u16::from_be_bytes(bytes.as_slice().try_into().ok()?))
        }
        // Extract the first port of the destination range, which is in host byte order.
        Step::Extension(name, parameters) if ["tcp", "udp"].contains(&name.as_str()) => {
            Some(u16::from_ne_bytes(parameters.get(4..6)?.try_into().ok()?))
        }
        _ => None,
    }
}
