//! `onemac slices`: shows slice owners and handovers, as ranges and as a map.

use std::collections::BTreeMap;
use std::path::Path;

use super::inspect;
use crate::control::messages::{Slice, Slices};
use crate::util::error::Result;
use crate::util::stdout::print_json;

/// Number of slices per row of the map.
const ROW: usize = 64;
/// Line width at which the lists of ranges are wrapped.
const WIDTH: usize = 100;
/// Symbols used in the map, assigned to hosts in name order. Any remaining hosts share the last
/// symbol.
const SYMBOLS: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789#";
const MOVING: char = '*';
const UNOWNED: char = '.';

/// Runs `onemac slices`.
pub fn slices(run_dir: &Path, json: bool) -> Result<()> {
    let slices: Slices = inspect::query(run_dir, "/slices")?;
    if json {
        return print_json(&slices);
    }

    let texts: Vec<String> = slices
        .iter()
        .map(|(service, slices)| text(service, slices))
        .collect();
    print!("{}", texts.join("\n"));
    Ok(())
}

/// A host that owns slices.
struct Owner {
    symbol: char,
    slices: Vec<u32>,
}

fn text(service: &str, slices: &[Slice]) -> String {
    let owners = owners(slices);
    let width = owners.keys().map(|host| host.len()).max().unwrap_or(0);

    let mut text = format!("service {service}, {} slices\n\n", slices.len());
    text += &legend(slices, &owners, width);
    text += "\n";
    text += &map(slices, &owners);
    text += "\n";

    for (host, owner) in &owners {
        text += &wrap_with_label(&format!("{host:width$}  "), &ranges(&owner.slices));
    }
    text + &handovers(slices)
}

fn owners(slices: &[Slice]) -> BTreeMap<&str, Owner> {
    let mut by_host: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for slice in slices {
        if let Some(owner) = &slice.owner {
            by_host.entry(owner).or_default().push(slice.slice);
        }
    }

    let last_symbol = SYMBOLS.chars().last().unwrap_or(UNOWNED);
    let symbols = SYMBOLS.chars().chain(std::iter::repeat(last_symbol));
    by_host
        .into_iter()
        .zip(symbols)
        .map(|((host, slices), symbol)| (host, Owner { symbol, slices }))
        .collect()
}

/// Explains the symbols of the map, and counts their slices. Names are padded to `width`.
fn legend(slices: &[Slice], owners: &BTreeMap<&str, Owner>, width: usize) -> String {
    let mut text = String::new();
    for (host, owner) in owners {
        let symbol = owner.symbol;
        let count = owner.slices.len();
        let share = count as f64 * 100.0 / slices.len() as f64;
        text += &format!("  {symbol}  {host:width$}  {count:>5}  {share:5.1} %\n");
    }

    let moving = slices.iter().filter(|slice| is_moving(slice)).count();
    let unowned = slices.iter().filter(|slice| slice.owner.is_none()).count();
    for (symbol, count, label) in [(MOVING, moving, "moving"), (UNOWNED, unowned, "no owner")] {
        if count > 0 {
            text += &format!("  {symbol}  {label:width$}  {count:>5}\n");
        }
    }
    text
}

/// Draws one symbol for each slice.
fn map(slices: &[Slice], owners: &BTreeMap<&str, Owner>) -> String {
    let mut text = String::new();
    for row in slices.chunks(ROW) {
        let symbols = row.iter().map(|slice| match &slice.owner {
            Some(_) if is_moving(slice) => MOVING,
            Some(owner) => owners[owner.as_str()].symbol,
            None => UNOWNED,
        });
        text += &format!("{:>6}  {}\n", row[0].slice, String::from_iter(symbols));
    }
    text
}

fn handovers(slices: &[Slice]) -> String {
    let mut text = String::new();
    for slice in slices.iter().filter(|slice| is_moving(slice)) {
        let by = match slice.claimed_by.as_slice() {
            [] => "no host".into(),
            hosts => hosts.join(", "),
        };
        let owner = slice.owner.as_deref().unwrap_or_default();
        text += &format!(
            "slice {} is moving to {owner}; currently served by {by}\n",
            slice.slice
        );
    }
    text
}

/// Returns whether the slice is being accepted by a host other than its owner, or is not yet
/// accepted by any host.
fn is_moving(slice: &Slice) -> bool {
    slice.owner.is_some()
        && (slice.claimed_by.len() != 1 || slice.claimed_by.first() != slice.owner.as_ref())
}

/// Collapses consecutive numbers into ranges, so that `1 2 3 7` becomes `1-3`, `7`.
fn ranges(numbers: &[u32]) -> Vec<String> {
    let runs = numbers.chunk_by(|previous, next| previous + 1 == *next);
    runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        single => single[0].to_string(),
    })
    .collect()
}

/// Wraps `words` after `label`, aligning continuation lines with the first word.
fn wrap_with_label(label: &str, words: &[String]) -> String {
    let words = [&label[..label.len() - 1]]
        .into_iter()
        .chain(words.iter().map(String::as_str));
    crate::util::names::wrap_words(words, WIDTH, label.chars().count()).join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collapses_numbers_into_ranges() {
        assert_eq!(ranges(&[]), Vec::<String>::new());
        assert_eq!(ranges(&[0, 1, 2, 5, 7, 8]), ["0-2", "5", "7-8"]);
    }

    #[test]
    fn map_shows_owners_and_handovers() {
        let slice = |number, owner: Option<&str>, by: &[&str]| Slice {
            slice: number,
            owner: owner.map(String::from),
            claimed_by: by.iter().map(|host| (*host).to_owned()).collect(),
        };
        let mut slices: Vec<Slice> = (0..66).map(|n| slice(n, Some("ns1"), &["ns1"])).collect();
        slices[1] = slice(1, Some("ns2"), &["ns2"]);
        slices[2] = slice(2, Some("ns2"), &["ns1"]);
        slices[3] = slice(3, Some("ns2"), &[]);
        slices[65] = slice(65, None, &[]);
        let row = "a".repeat(60);
        assert_eq!(
            text("dns", &slices),
            format!(
                "service dns, 66 slices\n\n  a  ns1     62   93.9 %\n  b  ns2      3    4.5 %\n  *  moving      2\n  \
                 .  no owner      1\n\n     0  ab**{row}\n    64  a.\n\nns1  0 4-64\nns2  1-3\n\
                 slice 2 is moving to ns2; currently served by ns1\nslice 3 is moving to ns2; currently served by no host\n"
            )
        );
    }

    #[test]
    fn wraps_long_lines() {
        let words: Vec<String> = (0..100).map(|n| format!("{}", n * 2)).collect();
        let text = wrap_with_label("ns1  ", &words);
        assert!(
            text.lines().count() > 2 && text.lines().all(|line| line.len() <= WIDTH),
            "{text}"
        );
        assert!(
            text.lines().skip(1).all(|line| line.starts_with("     ")),
            "{text}"
        );
        assert_eq!(text.split_whitespace().skip(1).collect::<Vec<_>>(), words);
    }
}
