//! Evaluates the expressions of a rule in sequence.

use nftnl::nftnl_sys::libc;

use super::{
    Element, Set, Table,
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
    /// Evaluates a rule, and returns whether it matches and its verdict.
    pub(super) fn evaluate_rule(&self, rule: &[Step], packet: &Packet) -> (Match, Option<Verdict>) {
        let mut registers = Registers::new();
        let mut all = Match::Yes;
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
                    let masked = |((byte, mask), xor): ((&Byte, &u8), &u8)| match (byte, mask) {
                        (_, 0) => Some(*xor),
                        (byte, mask) => byte.map(|byte| byte & mask ^ xor),
                    };
                    let bytes: Vec<Byte> = bytes.iter().zip(mask).zip(xor).map(masked).collect();
                    registers.write(*to, &bytes);
                    Match::Yes
                }
                Step::Compare {
                    operator,
                    register,
                    with,
                } => compare(
                    &registers.read(*register, with.len()),
                    *operator as i32,
                    with,
                ),
                Step::Range {
                    inverted,
                    register,
                    first,
                    last,
                } => match whole(&registers.read(*register, first.len())) {
                    Some(value) => {
                        Match::from(*first <= value && value <= *last).inverted(*inverted)
                    }
                    None => Match::Maybe,
                },
                Step::Lookup {
                    register,
                    set,
                    inverted,
                    verdict: is_map,
                } => {
                    let (found, leads) = match self.sets.get(set) {
                        Some(set) => set.find(&registers, *register),
                        None => (Match::Maybe, None),
                    };
                    if *is_map && found != Match::No {
                        verdict = Some(leads.unwrap_or(Verdict::Unknown));
                    }
                    found.inverted(*inverted)
                }
                Step::Decide(decided) => {
                    verdict = Some(decided.clone());
                    Match::Yes
                }
                Step::Extension(name, parameters) => extension(name, parameters, packet),
                Step::Neutral | Step::Classify => Match::Yes,
                Step::Unknown => {
                    registers.clear();
                    Match::Maybe
                }
            };
            all = all.min(matches);
            if all == Match::No {
                break;
            }
        }
        (all, verdict)
    }
}

impl Set {
    fn find(&self, registers: &Registers, register: u32) -> (Match, Option<Verdict>) {
        let Some(len) = self.elements.first().map(|element| element.key.len()) else {
            return (Match::No, None);
        };
        let Some(key) = whole(&registers.read(register, len)) else {
            return (Match::Maybe, None);
        };
        let found = match self.interval {
            false => self.elements.iter().find(|element| element.key == key),
            true if self.elements.iter().any(|element| element.spans) => {
                return (Match::Maybe, None);
            }
            true => {
                let before = self.elements.partition_point(|element| element.key <= key);
                self.elements[..before]
                    .last()
                    .filter(|element| !element.ends)
            }
        };
        let verdict = |element: &Element| element.verdict.clone();
        (found.is_some().into(), found.and_then(verdict))
    }
}

fn whole(bytes: &[Byte]) -> Option<Vec<u8>> {
    bytes.iter().copied().collect()
}

fn compare(bytes: &[Byte], operator: i32, with: &[u8]) -> Match {
    let differs = bytes
        .iter()
        .zip(with)
        .any(|(byte, with)| byte.is_some_and(|byte| byte != *with));
    match (operator, whole(bytes)) {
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
    let byte = |at: usize| parameters.get(at).copied();
    let number = |at: usize| Some(u16::from_ne_bytes([byte(at)?, byte(at + 1)?]));
    let known = match name {
        "comment" => Some(Match::Yes),
        "tcp" | "udp" => ports(name, &byte, &number, packet),
        "multiport" => multiport(&byte, &number, packet),
        "conntrack" => conntrack(&number, packet),
        _ => None,
    };
    known.unwrap_or(Match::Maybe)
}

fn ports(
    name: &str,
    byte: &impl Fn(usize) -> Option<u8>,
    number: &impl Fn(usize) -> Option<u16>,
    packet: &Packet,
) -> Option<Match> {
    if name != packet.protocol.name() {
        return Some(Match::No);
    }
    let tcp = packet.protocol == Protocol::Tcp;
    let inverted = byte(if tcp { 11 } else { 8 })?;
    let mut all = Match::Yes;
    for (place, port) in packet.ports().into_iter().enumerate() {
        let (first, last) = (number(place * 4)?, number(place * 4 + 2)?);
        let inverts = inverted & 1 << place != 0;
        all = all.min(match port {
            Some(port) => Match::from((first..=last).contains(&port)).inverted(inverts),
            None if (first, last) == (0, u16::MAX) && !inverts => Match::Yes,
            None => Match::Maybe,
        });
    }
    // TCP flags and options are not evaluated, so a rule that tests them is only a possible match.
    Some(if tcp && byte(9)? != 0 {
        all.min(Match::Maybe)
    } else {
        all
    })
}

/// Evaluates revision 1 of `multiport`, which lists single ports and pairs of ports that form
/// ranges.
fn multiport(
    byte: &impl Fn(usize) -> Option<u8>,
    number: &impl Fn(usize) -> Option<u16>,
    packet: &Packet,
) -> Option<Match> {
    // The first byte selects the source port, the destination port, or either.
    let packet_port = (*packet.ports().get(usize::from(byte(0)?))?)?;
    let mut found = false;
    let mut first = None;
    for at in 0..usize::from(byte(1)?) {
        let port = number(2 + 2 * at)?;
        let begins_range = byte(32 + at)? != 0;
        found |= (first.unwrap_or(port)..=port).contains(&packet_port) && !begins_range;
        first = begins_range.then_some(port);
    }
    Some(Match::from(found).inverted(byte(47)? != 0))
}

/// Evaluates revisions 2 and 3 of `conntrack`, provided that only the state is matched.
fn conntrack(number: &impl Fn(usize) -> Option<u16>, packet: &Packet) -> Option<Match> {
    const STATE: u16 = 1;
    const ALIAS: u16 = 1 << 13;
    const ESTABLISHED: u16 = 1 << 1;
    const NEW: u16 = 1 << 3;
    const UNTRACKED: u16 = 1 << 8;
    let (match_flags, inverted, states) = (number(146)?, number(148)?, number(150)?);
    if match_flags & !ALIAS != STATE {
        return None;
    }
    let state = match (packet.tracked, packet.is_reply) {
        (false, _) => UNTRACKED,
        (true, false) => NEW,
        (true, true) => ESTABLISHED,
    };
    Some(Match::from(states & state != 0).inverted(inverted & STATE != 0))
}
