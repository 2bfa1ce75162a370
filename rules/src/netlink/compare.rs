//! Compares the desired tables with the ones found in the kernel.
//!
//! The comments of tables, sets and chains are ignored. The kernel cannot change them, so a release
//! that rewords one would otherwise replace the table in an upgrade.

use std::ffi::CStr;
use std::fmt;

use super::{
    Difference, Error, intervals,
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
pub(super) fn unexpected_table(table_id: TableId<'_>) -> Difference {
    let table = format!("table {table_id}");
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
            comparison.sets(wanted, found);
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

    fn compare_value(
        &mut self,
        place: &str,
        what: &str,
        wanted: impl fmt::Display,
        found: impl fmt::Display,
    ) {
        let wanted = wanted.to_string();
        let found = found.to_string();
        if wanted != found {
            self.add(
                place,
                Some(format!("{what} {wanted}")),
                Some(format!("{what} {found}")),
            );
        }
    }

    fn sets(&mut self, wanted: &Table, found: &FoundTable) {
        for set in &wanted.sets {
            let place = format!("set {}", set.name);
            match found.sets.iter().find(|found| found.name == set.name) {
                Some(found) => {
                    self.compare_set_declaration(&place, set, found);
                    if set.filled == ElementSource::ByCommits {
                        self.set_elements(&place, set, found);
                    }
                }
                None => {
                    let wanted = format!("set {} {{ {} }}", set.name, set.declaration());
                    self.add(&place, Some(wanted), None);
                }
            }
        }

        for set in found
            .sets
            .iter()
            .filter(|found| wanted.set(&found.name).is_none())
        {
            let place = format!("set {}", set.name);
            self.add(&place, None, Some(place.clone()));
        }
    }

    /// Records the differences in everything about a set except its elements and its comment.
    fn compare_set_declaration(&mut self, place: &str, wanted: &Set, found: &FoundSet) {
        if !wanted.key.may_have_number(found.key_type) {
            let number = wanted.key.number();
            self.compare_value(place, "key type number", number, found.key_type);
        }
        self.compare_value(place, "key length", wanted.key.len(), found.key_len);

        let data_type = wanted.data.map_or(0, |kind| kind.number_and_len().0);
        self.compare_value(
            place,
            "data type number",
            data_type,
            found.data_type.unwrap_or(0),
        );

        self.compare_value(place, "flags", wanted.flags(), found.flags);
        if !timeout_matches(wanted, found.timeout) {
            self.compare_value(
                place,
                "timeout in ms",
                timeout(wanted),
                found.timeout.unwrap_or(0),
            );
        }
        self.compare_value(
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
    }

    fn set_elements(&mut self, place: &str, wanted: &Set, found: &FoundSet) {
        let mut surplus = found.elements.clone();
        let mut missing = Vec::new();
        let mut wanted_changed = Vec::new();
        let mut found_changed = Vec::new();
        for element in &wanted.elements {
            let key = raw_key(&element.key, wanted.key);
            match surplus.remove(&key) {
                Some(found) if has_same_data(element.data.as_ref(), &found) => {}
                Some(found) => {
                    wanted_changed.push(element.to_nft());
                    found_changed.push(element.key.to_nft() + &show_data(&found));
                }
                // An element with a timeout may have expired.
                None if element.timeout.is_some() => {}
                None => missing.push(element.to_nft()),
            }
        }

        if !wanted_changed.is_empty() {
            self.add(
                place,
                Some(show_elements(&wanted_changed)),
                Some(show_elements(&found_changed)),
            );
        }
        if !missing.is_empty() {
            self.add(place, Some(show_elements(&missing)), None);
        }

        if !surplus.is_empty() {
            let surplus: Vec<String> = surplus
                .iter()
                .map(|(key, element)| show_key(wanted.key, key) + &show_data(element))
                .collect();
            self.add(place, None, Some(show_elements(&surplus)));
        }
    }

    fn chains(&mut self, wanted: &Table, found: &FoundTable) -> Result<(), Error> {
        for chain in &wanted.chains {
            let place = format!("chain {}", chain.name);
            match found.chains.iter().find(|found| found.name == chain.name) {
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

        for chain in &found.chains {
            if wanted.chain(&chain.name).is_none() {
                let place = format!("chain {}", chain.name);
                self.add(&place, None, Some(place.clone()));
            }
        }
        Ok(())
    }

    fn chain(&mut self, place: &str, wanted: &Chain, found: &FoundChain) -> Result<(), Error> {
        self.compare_value(place, "", hook(wanted), found_hook(found));

        // Skip the common prefix and suffix, so that a single rule missing from the middle is
        // reported as a single difference.
        let expected = expected_rules(self.family, wanted)?;
        let head = count_equal(expected.iter(), found.rules.iter());
        let tail = count_equal(
            expected[head..].iter().rev(),
            found.rules[head..].iter().rev(),
        );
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

/// Counts the rules up to the first one that differs.
fn count_equal<'a>(
    expected: impl Iterator<Item = &'a FoundRule>,
    found: impl Iterator<Item = &'a FoundRule>,
) -> usize {
    expected.zip(found).take_while(|(a, b)| a == b).count()
}

/// Formats the hook of a desired chain.
pub(super) fn hook(chain: &Chain) -> String {
    chain.hook.as_ref().map_or("no hook".into(), |hook| {
        format!(
            "type {} hook {} device {} priority {} policy {POLICY_ACCEPT}",
            hook.place.kind().to_string_lossy(),
            hook.number(),
            hook.interface().unwrap_or_default(),
            hook.priority
        )
    })
}

/// Formats the hook of a chain found in the kernel.
pub(super) fn found_hook(chain: &FoundChain) -> String {
    chain.hook.as_ref().map_or("no hook".into(), |hook| {
        format!(
            "type {} hook {} device {} priority {} policy {}",
            hook.kind, hook.number, hook.device, hook.priority, hook.policy
        )
    })
}

/// Whether each base chain of a table is among those found in the kernel, with the same hook.
pub(super) fn has_base_chains(wanted: &Table, found: &[FoundChain]) -> bool {
    let mut base_chains = wanted.chains.iter().filter(|chain| chain.hook.is_some());
    base_chains.all(|chain| {
        let namesake = found.iter().find(|found| found.name == chain.name);
        namesake.is_some_and(|found| found_hook(found) == hook(chain))
    })
}

/// Whether a set found in the kernel has the desired declaration. Its elements are ignored.
pub(super) fn has_same_declaration(wanted: &Set, found: &FoundSet) -> bool {
    let wanted_data = wanted.data.map_or(0, |kind| kind.number_and_len().0);
    wanted.key.may_have_number(found.key_type)
        && wanted.key.len() == found.key_len
        && wanted_data == found.data_type.unwrap_or(0)
        && wanted.flags() == found.flags
        && timeout_matches(wanted, found.timeout)
        && wanted.size.unwrap_or(0) == found.size.unwrap_or(0)
        && wanted.is_declared_by(&found.userdata)
}

/// Whether a set found in the kernel has exactly the desired elements.
pub(super) fn has_same_elements(wanted: &Set, found: &FoundSet) -> bool {
    let is_present = |element: &Element| {
        let found = found.elements.get(&raw_key(&element.key, wanted.key));
        found.is_some_and(|found| has_same_data(element.data.as_ref(), found))
    };
    wanted.elements.len() == found.elements.len() && wanted.elements.iter().all(is_present)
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
fn timeout_matches(set: &Set, found: Option<u64>) -> bool {
    let wanted = timeout(set);
    let found = found.unwrap_or(0);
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

    Ok(expected_rules(family, wanted)? == found.rules)
}

fn expected_rules(family: Family, chain: &Chain) -> Result<Vec<FoundRule>, Error> {
    chain
        .rules
        .iter()
        .map(|rule| expected(family, rule))
        .collect()
}

/// Converts a rule to the form in which it is read back from the kernel.
fn expected(family: Family, rule: &Rule) -> Result<FoundRule, Error> {
    let mut code = Vec::new();
    for instruction in rule.bytecode(family) {
        let expression = object::expression(&instruction)?;
        // SAFETY: the expression was just created, so it is valid.
        code.push(unsafe { object::print(expression.as_ptr()) });
    }

    Ok(FoundRule {
        code,
        userdata: rule.userdata(),
    })
}

/// Formats a key read from the kernel according to the set's key type.
fn show_key(kind: KeyType, bytes: &[u8]) -> String {
    let number32 = bytes.first_chunk().copied().map(u32::from_ne_bytes);
    let text = match kind {
        KeyType::Ipv4 => bytes
            .first_chunk::<4>()
            .map(|b| std::net::Ipv4Addr::from(*b).to_string()),
        KeyType::Ipv6 => bytes
            .first_chunk::<16>()
            .map(|b| std::net::Ipv6Addr::from(*b).to_string()),
        KeyType::Slice { .. } => number32.map(|n| n.to_string()),
        KeyType::Time => number(bytes).map(crate::text::time),
        KeyType::InterfaceName => CStr::from_bytes_until_nul(bytes)
            .ok()
            .map(|name| name.to_string_lossy().into_owned()),
        KeyType::Mac => bytes.first_chunk::<6>().map(|b| MacAddr(*b).to_string()),
        KeyType::Mark | KeyType::Priority => number32.map(|n| format!("{n:#x}")),
        KeyType::IcmpType | KeyType::Icmpv6Type | KeyType::Protocol => {
            bytes.first().map(u8::to_string)
        }
        KeyType::Ipv4Port | KeyType::Ipv6Port => {
            keys::client(bytes).map(|(address, port)| format!("{address} . {port}"))
        }
        KeyType::Ports | KeyType::RawPorts(_) => intervals::ports(bytes).map(PortRange::to_nft),
        KeyType::Raw(_) | KeyType::RawPair(..) | KeyType::ProtocolPort => None,
    };

    text.unwrap_or_else(|| crate::text::hex(bytes))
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
        Some((number, chain)) => format!(" : {}", show_verdict(*number, chain)),
    }
}

fn show_verdict(number: u32, chain: &str) -> String {
    let verdicts = [
        Verdict::Accept,
        Verdict::Drop,
        Verdict::Goto(chain.into()),
        Verdict::Jump(chain.into()),
        Verdict::Return,
        Verdict::Continue,
    ];
    match verdicts.iter().find(|verdict| verdict.number() == number) {
        Some(verdict) => verdict.to_nft(),
        None => format!("verdict {number}"),
    }
}

fn show_elements(names: &[String]) -> String {
    let shown = names[..names.len().min(ELEMENTS_SHOWN)].join(", ");
    match names.len().saturating_sub(ELEMENTS_SHOWN) {
        0 => format!("elements {{ {shown} }}"),
        more => format!("elements {{ {shown}, and {more} more }}"),
    }
}
