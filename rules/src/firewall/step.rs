//! Evaluates the expressions of a rule in sequence.

use nftnl::nftnl_sys::libc;

use super::{
    Set, Table,
    packet::{Byte, Field, Packet, Registers},
};
use crate::model::Protocol;

/// One expression, reduced to its effect on registers and verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Load(Field, u32),
    /// `to = from & mask ^ xor`
    Mask {
        from: u32,
        to: u32,
        mask: Vec<u8>,
        xor: Vec<u8>,
    },
    Compare {
        operator: u32,
        register: u32,
        with: Vec<u8>,
    },
    Range {
        inverted: bool,
        register: u32,
        first: Vec<u8>,
        last: Vec<u8>,
    },
    /// Looks up a register in a set or verdict map.
    Lookup {
        register: u32,
        set: String,
        inverted: bool,
        verdict: bool,
    },
    Decide(Verdict),
    /// An iptables match extension, with its name and its parameters in the kernel's binary format.
    Extension(String, Vec<u8>),
    /// An expression that neither loads nor matches anything, such as a counter or log statement.
    Neutral,
    /// Sets the packet's priority.
    Classify,
    /// Exempts the packet from conntrack.
    NoTrack,
    /// Completes the TCP handshake on behalf of the server.
    SynProxy,
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    Drop,
    Return,
    Continue,
    Jump(String),
    Goto(String),
    /// Redirects the packet to another address or port.
    Translate,
    /// Passes the packet to userspace or to an unknown target.
    Unknown,
}

/// Whether a rule matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Match {
    No,
    Maybe,
    Yes,
}

impl From<bool> for Match {
    fn from(yes: bool) -> Self {
        if yes { Match::Yes } else { Match::No }
    }
}

impl Match {
    fn inverted(self, inverted: bool) -> Self {
        match self {
            Match::No if inverted => Match::Yes,
            Match::Yes if inverted => Match::No,
            other => other,
        }
    }
}

impl Verdict {
    /// Converts a netlink verdict code.
    pub fn from_code(number: i32, chain: String) -> Self {
        match number {
            libc::NF_ACCEPT => Verdict::Accept,
            libc::NF_DROP => Verdict::Drop,
            libc::NFT_RETURN => Verdict::Return,
            libc::NFT_CONTINUE | libc::NFT_BREAK => Verdict::Continue,
            libc::NFT_JUMP => Verdict::Jump(chain),
            libc::NFT_GOTO => Verdict::Goto(chain),
            _ => Verdict::Unknown,
        }
    }
}

impl Table {
    /// Evaluates a rule, and returns whether it matches and the verdict that applies if it does.
    pub(super) fn evaluate_rule(&self, rule: &[Step], packet: &Packet) -> (Match, Option<Verdict>) {
        let mut registers = Registers::new();
        let mut rule_matches = Match::Yes;
        let mut verdict = None;

        for step in rule {
            let matches = match step {
                Step::Load(field, to) => {
                    registers.write(*to, &packet.load(*field));
                    Match::Yes
                }
                Step::Mask {
                    from,
                    to,
                    mask,
                    xor,
                } => {
                    let bytes = registers.read(*from, mask.len());
                    registers.write(*to, &masked(&bytes, mask, xor));
                    Match::Yes
                }

                Step::Compare {
                    operator,
                    register,
                    with,
                } => {
                    let bytes = registers.read(*register, with.len());
                    compare(&bytes, *operator as i32, with)
                }
                Step::Range {
                    inverted,
                    register,
                    first,
                    last,
                } => {
                    let bytes = registers.read(*register, first.len());
                    in_range(&bytes, first, last).inverted(*inverted)
                }
                Step::Lookup {
                    register,
                    set,
                    inverted,
                    verdict: is_map,
                } => {
                    let (found, element_verdict) = match self.sets.get(set) {
                        Some(set) => set.find(&registers, *register),
                        None => (Match::Maybe, None),
                    };
                    if *is_map && found != Match::No {
                        verdict = Some(element_verdict.unwrap_or(Verdict::Unknown));
                    }
                    found.inverted(*inverted)
                }

                Step::Decide(decided) => {
                    verdict = Some(decided.clone());
                    Match::Yes
                }
                Step::SynProxy => {
                    verdict = Some(Verdict::Unknown);
                    Match::Yes
                }
                Step::Extension(name, parameters) => extension(name, parameters, packet),
                Step::Neutral | Step::Classify | Step::NoTrack => Match::Yes,
                Step::Unknown => {
                    registers.clear();
                    Match::Maybe
                }
            };

            // The weakest step decides: `No` < `Maybe` < `Yes`.
            rule_matches = rule_matches.min(matches);
            if rule_matches == Match::No {
                break;
            }
        }
        (rule_matches, verdict)
    }
}

impl Set {
    fn find(&self, registers: &Registers, register: u32) -> (Match, Option<Verdict>) {
        let Some(len) = self.elements.first().map(|element| element.key.len()) else {
            return (Match::No, None);
        };
        let Some(key) = all_known(&registers.read(register, len)) else {
            return (Match::Maybe, None);
        };
        if self.interval && self.elements.iter().any(|element| element.spans) {
            return (Match::Maybe, None);
        }

        let found = if self.interval {
            // The key is in an interval if the nearest boundary at or below it is a start.
            let before = self.elements.partition_point(|element| element.key <= key);
            self.elements[..before]
                .last()
                .filter(|element| !element.ends)
        } else {
            self.elements.iter().find(|element| element.key == key)
        };

        match found {
            Some(element) => (Match::Yes, element.verdict.clone()),
            None => (Match::No, None),
        }
    }
}

/// Computes `bytes & mask ^ xor`. An unknown byte becomes known if the mask clears it.
fn masked(bytes: &[Byte], mask: &[u8], xor: &[u8]) -> Vec<Byte> {
    let operands = bytes.iter().zip(mask).zip(xor);
    operands
        .map(|((byte, mask), xor)| match mask {
            0 => Some(*xor),
            _ => byte.map(|byte| byte & mask ^ xor),
        })
        .collect()
}

fn in_range(bytes: &[Byte], first: &[u8], last: &[u8]) -> Match {
    match all_known(bytes) {
        Some(value) => (first..=last).contains(&value.as_slice()).into(),
        None => Match::Maybe,
    }
}

fn all_known(bytes: &[Byte]) -> Option<Vec<u8>> {
    bytes.iter().copied().collect()
}

fn compare(bytes: &[Byte], operator: i32, with: &[u8]) -> Match {
    let differs = bytes
        .iter()
        .zip(with)
        .any(|(byte, with)| byte.is_some_and(|byte| byte != *with));

    match (operator, all_known(bytes)) {
        (libc::NFT_CMP_EQ, _) if differs => Match::No,
        (libc::NFT_CMP_NEQ, _) if differs => Match::Yes,
        (_, None) => Match::Maybe,
        (libc::NFT_CMP_EQ, _) => Match::Yes,
        (libc::NFT_CMP_NEQ, _) => Match::No,
        (libc::NFT_CMP_LT, Some(value)) => (value.as_slice() < with).into(),
        (libc::NFT_CMP_LTE, Some(value)) => (value.as_slice() <= with).into(),
        (libc::NFT_CMP_GT, Some(value)) => (value.as_slice() > with).into(),
        (libc::NFT_CMP_GTE, Some(value)) => (value.as_slice() >= with).into(),
        _ => Match::Maybe,
    }
}

/// Evaluates the iptables matches that are common in server firewalls. Their parameters are the
/// structs from linux/netfilter/xt_*.h, with numbers in host byte order.
fn extension(name: &str, parameters: &[u8], packet: &Packet) -> Match {
    let known = match name {
        "comment" => Some(Match::Yes),
        "tcp" | "udp" => ports(name, parameters, packet),
        "multiport" => multiport(parameters, packet),
        "conntrack" => conntrack(parameters, packet),
        _ => None,
    };
    known.unwrap_or(Match::Maybe)
}

fn u8_at(parameters: &[u8], offset: usize) -> Option<u8> {
    parameters.get(offset).copied()
}

fn u16_at(parameters: &[u8], offset: usize) -> Option<u16> {
    let bytes = parameters.get(offset..)?.first_chunk()?;
    Some(u16::from_ne_bytes(*bytes))
}

/// Evaluates `tcp` or `udp`, whose parameters start with the source and destination port ranges.
fn ports(name: &str, parameters: &[u8], packet: &Packet) -> Option<Match> {
    const TCP_FLAG_MASK_OFFSET: usize = 9;
    const TCP_INVERT_OFFSET: usize = 11;
    const UDP_INVERT_OFFSET: usize = 8;

    if name != packet.protocol.name() {
        return Some(Match::No);
    }
    let invert_flags = match packet.protocol {
        Protocol::Tcp => u8_at(parameters, TCP_INVERT_OFFSET)?,
        Protocol::Udp => u8_at(parameters, UDP_INVERT_OFFSET)?,
    };

    let mut matches = Match::Yes;
    for (index, port) in packet.ports().into_iter().enumerate() {
        let first = u16_at(parameters, index * 4)?;
        let last = u16_at(parameters, index * 4 + 2)?;
        let inverts = invert_flags & (1 << index) != 0;
        let port_matches = match port {
            Some(port) => Match::from((first..=last).contains(&port)).inverted(inverts),
            None if (first, last) == (0, u16::MAX) && !inverts => Match::Yes,
            None => Match::Maybe,
        };
        matches = matches.min(port_matches);
    }

    // TCP flags and options are not evaluated, so a rule that tests them is only a possible match.
    if packet.protocol == Protocol::Tcp && u8_at(parameters, TCP_FLAG_MASK_OFFSET)? != 0 {
        matches = matches.min(Match::Maybe);
    }
    Some(matches)
}

/// Evaluates revision 1 of `multiport`, which lists single ports and pairs of ports that form
/// ranges.
fn multiport(parameters: &[u8], packet: &Packet) -> Option<Match> {
    const COUNT_OFFSET: usize = 1;
    const PORTS_OFFSET: usize = 2;
    const RANGE_FLAGS_OFFSET: usize = 32;
    const INVERT_OFFSET: usize = 47;

    // The first byte selects the source port, the destination port, or either.
    let [source, destination] = packet.ports();
    let packet_port = match parameters.first()? {
        0 => source?,
        1 => destination?,
        _ => return None,
    };

    let mut found = false;
    let mut range_start = None;
    for index in 0..usize::from(u8_at(parameters, COUNT_OFFSET)?) {
        let port = u16_at(parameters, PORTS_OFFSET + 2 * index)?;
        let begins_range = u8_at(parameters, RANGE_FLAGS_OFFSET + index)? != 0;
        if begins_range {
            range_start = Some(port);
        } else {
            let first = range_start.take().unwrap_or(port);
            found |= (first..=port).contains(&packet_port);
        }
    }

    let inverts = u8_at(parameters, INVERT_OFFSET)? != 0;
    Some(Match::from(found).inverted(inverts))
}

/// Evaluates revisions 2 and 3 of `conntrack`, provided that only the state is matched.
fn conntrack(parameters: &[u8], packet: &Packet) -> Option<Match> {
    const STATE: u16 = 1;
    const ALIAS: u16 = 1 << 13;
    const ESTABLISHED: u16 = 1 << 1;
    const NEW: u16 = 1 << 3;
    const DNAT: u16 = 1 << 7;
    const UNTRACKED: u16 = 1 << 8;

    let match_flags = u16_at(parameters, 146)?;
    let inverted = u16_at(parameters, 148)?;
    let states = u16_at(parameters, 150)?;
    if match_flags & !ALIAS != STATE {
        return None;
    }

    let state = match (packet.tracked, packet.is_reply()) {
        (false, _) => UNTRACKED,
        (true, false) if packet.is_translated() => NEW | DNAT,
        (true, false) => NEW,
        (true, true) => ESTABLISHED,
    };
    Some(Match::from(states & state != 0).inverted(inverted & STATE != 0))
}
