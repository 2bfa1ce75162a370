//! Compares the desired tables with the ones found in the kernel.
//!
//! The comments of tables, sets and chains are ignored. The kernel cannot change them, so a release
//! that rewords one would otherwise replace the table in an upgrade.

use std::fmt;

use super::{
    Difference, Error,
    keys::{self, raw_key},
    object::{self, POLICY_ACCEPT, TableId},
    read::{FoundChain, FoundElement, FoundRule, FoundSet, FoundTable},
};
use crate::model::*;

/// Maximum number of elements listed in one difference. The rest are only counted.
const ELEMENTS_SHOWN: usize = 8;

struct Comparison {
    family: Family,
    place: String,
    differences: Vec<Difference>,
}

/// Returns the difference for one of our tables that exists but should not.
pub(super) fn unexpected_table(home: TableId<'_>) -> Difference {
    let table = format!("table {home}");
    Difference {
        place: table.clone(),
        wanted: None,
        found: Some(table),
    }
}

/// Returns all differences between the desired table and the one found in the kernel.
pub(super) fn table(wanted: &Table, found: Option<&FoundTable>) -> Result<Vec<Difference>, Error> {
    let place = format!("table {}", TableId::from(wanted));
    let mut comparison = Comparison {
        family: wanted.family,
        place: place.clone(),
        differences: Vec::new(),
    };
    match found {
        None => comparison.add("", Some(place), None),
        Some(found) => {
            comparison.sets(wanted, found)?;
            comparison.chains(wanted, found)?;
        }
    }
    Ok(comparison.differences)
}

impl Comparison {
    fn add(&mut self, place: &str, wanted: Option<String>, found: Option<String>) {
        let place = if place.is_empty() {
            self.place.clone()
        } else {
            format!("{}, {place}", self.place)
        };
        self.differences.push(Difference {
            place,
            wanted,
            found,
        });
    }

    fn unequal(
        &mut self,
        place: &str,
        what: &str,
        wanted: impl fmt::Display,
        found: impl fmt::Display,
    ) {
        let (wanted, found) = (wanted.to_string(), found.to_string());
        if wanted != found {
            self.add(
                place,
                Some(format!("{what} {wanted}")),
                Some(format!("{what} {found}")),
            );
        }
    }

    fn sets(&mut self, wanted: &Table, found: &FoundTable) -> Result<(), Error> {
        for set in &wanted.sets {
            let place = format!("set {}", set.name);
            match found.sets.iter().find(|f| f.name == set.name) {
                Some(found) => self.set(&place, set, found)?,
                None => {
                    let wanted = format!("set {} {{ {} }}", set.name, set.declaration());
                    self.add(&place, Some(wanted), None);
                }
            }
        }
        for set in found.sets.iter().filter(|f| wanted.set(&f.name).is_none()) {
            self.add(
                &format!("set {}", set.name),
                None,
                Some(format!("set {}", set.name)),
            );
        }
        Ok(())
    }

    fn set(&mut self, place: &str, wanted: &Set, found: &FoundSet) -> Result<(), Error> {
        self.unequal(
            place,
            "key type number",
            wanted.key.number(),
            found.key_type,
        );
        self.unequal(place, "key length", wanted.key.len(), found.key_len);
        let data_type = wanted.data.map_or(0, |kind| kind.number_and_len().0);
        self.unequal(
            place,
            "data type number",
            data_type,
            found.data_type.unwrap_or(0),
        );
        self.unequal(place, "flags", wanted.flags(), found.flags);
        if !has_timeout(wanted, found.timeout) {
            self.unequal(
                place,
                "timeout in ms",
                timeout(wanted),
                found.timeout.unwrap_or(0),
            );
        }
        self.unequal(
            place,
            "size",
            wanted.size.unwrap_or(0),
            found.size.unwrap_or(0),
        );
        if !wanted.is_declared_by(&found.userdata) {
            self.add(
                place,
                Some(wanted.declaration()),
                Some("another declaration".into()),
            );
        }

        if wanted.filled != ElementSource::ByCommits {
            return Ok(());
        }
        let mut surplus = found.elements.clone();
        let mut missing = Vec::new();
        let (mut changed_from, mut changed_to) = (Vec::new(), Vec::new());
        for element in &wanted.elements {
            let key = raw_key(&element.key, wanted.key);
            match surplus.remove(&key) {
                Some(found) if has_same_data(element.data.as_ref(), &found) => {}
                Some(found) => {
                    changed_from.push(element.to_nft());
                    changed_to.push(element.key.to_nft() + &show_data(&found));
                }
                // An element with a timeout may have expired.
                None if element.timeout.is_some() => {}
                None => missing.push(element.to_nft()),
            }
        }
        if !changed_from.is_empty() {
            let elements =
                |changed: &[String]| Some(format!("elements {}", format_truncated(changed)));
            self.add(place, elements(&changed_from), elements(&changed_to));
        }
        if !missing.is_empty() {
            self.add(
                place,
                Some(format!("elements {}", format_truncated(&missing))),
                None,
            );
        }
        if !surplus.is_empty() {
            let surplus: Vec<String> = surplus
                .iter()
                .map(|(key, element)| show_key(wanted.key, key) + &show_data(element))
                .collect();
            self.add(
                place,
                None,
                Some(format!("elements {}", format_truncated(&surplus))),
            );
        }
        Ok(())
    }

    fn chains(&mut self, wanted: &Table, found: &FoundTable) -> Result<(), Error> {
        for chain in &wanted.chains {
            let place = format!("chain {}", chain.name);
            match found.chains.iter().find(|f| f.name == chain.name) {
                Some(found) => self.chain(&place, chain, found)?,
                None => {
                    let hook = chain.hook.as_ref().map(Hook::to_nft).unwrap_or_default();
                    self.add(
                        &place,
                        Some(format!("chain {} {{ {hook} }}", chain.name)),
                        None,
                    );
                }
            }
        }
        for chain in found
            .chains
            .iter()
            .filter(|f| wanted.chain(&f.name).is_none())
        {
            self.add(
                &format!("chain {}", chain.name),
                None,
                Some(format!("chain {}", chain.name)),
            );
        }
        Ok(())
    }

    fn chain(&mut self, place: &str, wanted: &Chain, found: &FoundChain) -> Result<(), Error> {
        self.unequal(place, "", hook(wanted), found_hook(found));

        let expected = |rule: &Rule| expected(self.family, rule);
        let codes: Vec<FoundRule> = wanted
            .rules
            .iter()
            .map(expected)
            .collect::<Result<_, _>>()?;
        // Skip the common prefix and suffix, so that a single rule missing from the middle is
        // reported as a single difference.
        let head = codes
            .iter()
            .zip(&found.rules)
            .take_while(|(a, b)| a == b)
            .count();
        let tail = codes[head..]
            .iter()
            .rev()
            .zip(found.rules[head..].iter().rev())
            .take_while(|(a, b)| a == b)
            .count();
        let wanted_rules = &wanted.rules[head..wanted.rules.len() - tail];
        let found_rules = &found.rules[head..found.rules.len() - tail];
        for n in 0..wanted_rules.len().max(found_rules.len()) {
            let wanted_text = wanted_rules.get(n).map(Rule::to_nft);
            let found_text = found_rules.get(n).map(|rule| rule.code.join("; "));
            self.add(
                &format!("{place}, rule {}", head + n + 1),
                wanted_text,
                found_text,
            );
        }
        Ok(())
    }
}

/// Formats the hook of a desired chain.
pub(super) fn hook(chain: &Chain) -> String {
    chain.hook.as_ref().map_or("no hook".into(), |h| {
        format!(
            "type {} hook {} device {} priority {} policy {POLICY_ACCEPT}",
            h.place.kind().to_string_lossy(),
            h.number(),
            h.interface().unwrap_or_default(),
            h.priority
        )
    })
}

/// Formats the hook of a chain found in the kernel.
pub(super) fn found_hook(chain: &FoundChain) -> String {
    chain.hook.as_ref().map_or("no hook".into(), |h| {
        format!(
            "type {} hook {} device {} priority {} policy {}",
            h.kind, h.number, h.device, h.priority, h.policy
        )
    })
}

/// Whether a set found in the kernel has the desired declaration. Its elements are ignored.
pub(super) fn has_same_declaration(wanted: &Set, found: &FoundSet) -> bool {
    let wanted_data = wanted.data.map_or(0, |kind| kind.number_and_len().0);
    wanted.key.number() == found.key_type
        && wanted.key.len() == found.key_len
        && wanted_data == found.data_type.unwrap_or(0)
        && wanted.flags() == found.flags
        && has_timeout(wanted, found.timeout)
        && wanted.size.unwrap_or(0) == found.size.unwrap_or(0)
        && wanted.is_declared_by(&found.userdata)
}

/// Returns the default timeout of a set's elements in milliseconds, or zero if there is none.
fn timeout(set: &Set) -> u64 {
    match set.timeout {
        Timeout::All(after) => after.as_millis() as u64,
        Timeout::Never | Timeout::Some => 0,
    }
}

/// Whether the set has the desired timeout. Allows for the kernel rounding it to jiffies (100 to
/// 1,000 per second).
fn has_timeout(set: &Set, found: Option<u64>) -> bool {
    let (wanted, found) = (timeout(set), found.unwrap_or(0));
    (wanted == 0) == (found == 0) && wanted.abs_diff(found) < 10
}

/// Whether a chain already has the desired rules.
pub(super) fn has_rules(
    family: Family,
    wanted: &Chain,
    found: Option<&FoundChain>,
) -> Result<bool, Error> {
    let Some(found) = found else {
        return Ok(wanted.rules.is_empty());
    };
    let rules: Vec<FoundRule> = wanted
        .rules
        .iter()
        .map(|rule| expected(family, rule))
        .collect::<Result<_, _>>()?;
    Ok(rules == found.rules)
}

/// Converts a rule to the form in which it is read back from the kernel.
fn expected(family: Family, rule: &Rule) -> Result<FoundRule, Error> {
    let code = rule
        .bytecode(family)
        .iter()
        .map(|code| {
            let expression = object::expression(code)?;
            // SAFETY: the expression was just created, so it is valid.
            Ok(unsafe { object::print(expression.as_ptr()) })
        })
        .collect::<Result<_, Error>>()?;
    Ok(FoundRule {
        code,
        userdata: rule.userdata(),
    })
}

/// Formats a key read from the kernel according to the set's key type.
fn show_key(kind: KeyType, bytes: &[u8]) -> String {
    let number32 = || bytes.first_chunk().map(|b| u32::from_ne_bytes(*b));
    match kind {
        KeyType::Ipv4 => bytes
            .first_chunk::<4>()
            .map(|b| std::net::Ipv4Addr::from(*b).to_string()),
        KeyType::Ipv6 => bytes
            .first_chunk::<16>()
            .map(|b| std::net::Ipv6Addr::from(*b).to_string()),
        KeyType::Slice { .. } => number32().map(|n| n.to_string()),
        KeyType::Time => number(bytes).map(crate::text::time),
        KeyType::InterfaceIndex => number32().map(|n| format!("device with index {n}")),
        KeyType::Mac => bytes.first_chunk::<6>().map(|b| MacAddr(*b).to_string()),
        KeyType::Mark | KeyType::Priority => number32().map(|n| format!("{n:#x}")),
        KeyType::IcmpType | KeyType::Icmpv6Type | KeyType::Protocol => {
            bytes.first().map(u8::to_string)
        }
        KeyType::Ipv4Port | KeyType::Ipv6Port => {
            keys::client(bytes).map(|(address, port)| format!("{address} . {port}"))
        }
        KeyType::Raw(_) | KeyType::RawPair(..) | KeyType::ProtocolPort => None,
    }
    .unwrap_or_else(|| crate::text::hex(bytes))
}

/// Whether an element found in the kernel has the desired data.
pub(super) fn has_same_data(wanted: Option<&Data>, found: &FoundElement) -> bool {
    let (verdict, data) = match wanted {
        None => (None, None),
        Some(Data::Verdict(v)) => (
            Some((v.number(), v.chain().unwrap_or_default().to_owned())),
            None,
        ),
        Some(Data::Mac(mac)) => (None, Some(mac.0.to_vec())),
        Some(Data::Mark(number)) => (None, Some(number.to_ne_bytes().to_vec())),
    };
    found.verdict == verdict && found.data == data
}

/// Parses an 8-byte key in native byte order.
fn number(key: &[u8]) -> Option<u64> {
    key.first_chunk().map(|bytes| u64::from_ne_bytes(*bytes))
}

fn show_data(element: &FoundElement) -> String {
    match &element.verdict {
        None => element
            .data
            .as_deref()
            .map(|d| format!(" : {}", crate::text::hex(d)))
            .unwrap_or_default(),
        Some((number, _)) if *number == Verdict::Drop.number() => " : drop".into(),
        Some((number, _)) if *number == Verdict::Accept.number() => " : accept".into(),
        Some((number, chain)) if *number == Verdict::Goto(String::new()).number() => {
            format!(" : goto {chain}")
        }
        Some((number, chain)) if *number == Verdict::Jump(String::new()).number() => {
            format!(" : jump {chain}")
        }
        Some((number, _)) => format!(" : verdict {number}"),
    }
}

fn format_truncated(names: &[String]) -> String {
    let shown = names[..names.len().min(ELEMENTS_SHOWN)].join(", ");
    match names.len().saturating_sub(ELEMENTS_SHOWN) {
        0 => format!("{{ {shown} }}"),
        more => format!("{{ {shown}, and {more} more }}"),
    }
}
