//! Preprocesses keepalived.conf by stripping comments, substituting variables and expanding
//! repetitions.
//!
//! `$NAME=VALUE` defines `$NAME` and `${NAME}` for the following lines, and a trailing `\`
//! continues the value on the next line. A line that starts with `@HOST` applies only to that host,
//! and one with `@^HOST` to all others. `~SEQ(NAME, FIRST, STEP, LAST)` and `~LST(NAME, VALUE, …)`
//! repeat the rest of their line.

use std::collections::{HashMap, HashSet};

use crate::limits::Usage;
use crate::notes::{ImportErrors, Note};

/// An expanded line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Line {
    /// The 1-based line number in the file.
    pub(super) number: usize,

    pub(super) text: String,
}

/// Maximum length of an expanded line, in bytes.
const LENGTH_MAX: usize = 1 << 14;
/// Variables that keepalived predefines, whose values are not in the file.
const PREDEFINED: [&str; 4] = ["${_PWD}", "${_INSTANCE}", "${_RANDOM", "${_ENV"];

/// The lines that one line expands to. They are produced one at a time, so that a limit can stop
/// the expansion.
type Lines<'a> = Box<dyn Iterator<Item = String> + 'a>;
/// The lines of each variable's value.
type Variables = HashMap<String, Vec<String>>;

/// Returns the hosts named in the file's conditions, in order of appearance.
pub(super) fn hosts(text: &str) -> Vec<String> {
    let mut seen = HashSet::new();
    let names = text.lines().filter_map(|line| {
        Some(
            condition(&uncommented(line))?
                .0
                .trim_start_matches('^')
                .to_owned(),
        )
    });
    names
        .filter(|name| !name.is_empty() && seen.insert(name.clone()))
        .collect()
}

/// Expands a file as it would be on `host`, adding `offset` to the line numbers. Invalid lines are
/// skipped with a note.
pub(super) fn expand(
    text: &str,
    offset: usize,
    host: Option<&str>,
    notes: &mut Vec<Note>,
    usage: &mut Usage,
) -> Result<Vec<Line>, ImportErrors> {
    let mut defined: Variables = [("_HASH", "#"), ("_BANG", "!")]
        .map(|(name, value)| (name.into(), vec![value.into()]))
        .into();
    let mut out = Vec::new();
    let mut source = text
        .lines()
        .enumerate()
        .map(|(index, line)| (offset + index + 1, uncommented(line)));
    while let Some((number, text)) = source.next() {
        usage.add_work(number, text.len())?;
        // This is a stack, so the next line to process is the last element.
        let mut waiting = vec![Line { number, text }];
        while let Some(line) = waiting.pop() {
            if line.text.len() > LENGTH_MAX {
                let what = format_args!(
                    "this line is skipped, because it is longer than {LENGTH_MAX} bytes or its \
                     parameters expand without end"
                );
                notes.push(Note::new(number, what));
                break;
            }
            let lines: Lines<'_> = if let Some((name, rest)) = condition(&line.text) {
                let applies = name
                    .strip_prefix('^')
                    .map_or(host == Some(name), |name| host != Some(name));
                Box::new(applies.then(|| rest.to_owned()).into_iter())
            } else if let Some((name, first)) = parse_assignment(&line.text) {
                defined.insert(
                    name.to_owned(),
                    value(first, source.by_ref().map(|(_, next)| next)),
                );
                continue;
            } else if line.text.starts_with("~SEQ") || line.text.starts_with("~LST") {
                repeated(&line.text).unwrap_or_else(|| {
                    let what = format_args!(
                        "`{}`: cannot parse this repetition. Write out its lines instead",
                        line.text
                    );
                    notes.push(Note::new(number, what));
                    Box::new(std::iter::empty())
                })
            } else if let Some(lines) = replaced(&line.text, &defined) {
                lines
            } else {
                if let Some(name) = PREDEFINED.iter().find(|name| line.text.contains(**name)) {
                    let name = name.trim_start_matches("${").trim_end_matches('}');
                    let what =
                        "its value is only known on the running node. Replace it with that value";
                    notes.push(Note::new(number, format_args!("`${name}`: {what}")));
                }
                if !line.text.is_empty() {
                    usage.add_line(number, line.text.len())?;
                    out.push(line.clone());
                }
                continue;
            };
            let start = waiting.len();
            for text in lines {
                usage.add_work(number, text.len())?;
                waiting.push(Line { number, text });
            }
            waiting[start..].reverse();
        }
    }
    Ok(out)
}

/// Returns the lines of a variable's value, which continues on the next line after a `\`.
fn value(first: &str, mut following: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines = vec![first.to_owned()];
    while let Some(begun) = lines.last().and_then(|last| last.strip_suffix('\\')) {
        let begun = begun.trim_end().to_owned();
        lines.pop();
        lines.extend(Some(begun).filter(|begun| !begun.is_empty()));
        let Some(next) = following.next() else { break };
        lines.push(next);
    }
    lines
}

/// Strips surrounding whitespace and any comment, which starts with `#` or `!` outside double
/// quotes.
fn uncommented(line: &str) -> String {
    let (mut out, mut is_quoted) = (String::new(), false);
    let mut chars = line.trim().chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' => is_quoted = !is_quoted,
            '\\' if !is_quoted && chars.peek().is_some_and(|next| matches!(next, '#' | '!')) => {
                out.extend(chars.next());
                continue;
            }
            '\\' => {
                out.push(c);
                out.extend(chars.next());
                continue;
            }
            '#' | '!' if !is_quoted => break,
            _ => {}
        }
        out.push(c);
    }
    out.trim_end().to_owned()
}

/// Splits `@HOST REST` into the host and the rest.
fn condition(line: &str) -> Option<(&str, &str)> {
    let (host, rest) = line.strip_prefix('@')?.split_once(char::is_whitespace)?;
    Some((host, rest.trim_start()))
}

fn parse_assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.strip_prefix('$')?.split_once('=')?;
    let name = name.trim_end();
    (is_name(name)).then_some((name, value.trim_start()))
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Substitutes the first defined variable in a line and returns the resulting lines, or `None` if
/// there is no such variable.
fn replaced<'a>(line: &'a str, defined: &'a Variables) -> Option<Lines<'a>> {
    line.match_indices('$').find_map(|(at, _)| {
        let (before, rest) = (&line[..at], &line[at + 1..]);
        let inner = rest.strip_prefix('{');
        let text = inner.unwrap_or(rest);
        let (name, after) = text.split_at(
            text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                .unwrap_or(text.len()),
        );
        let after = match inner {
            Some(_) => after.strip_prefix('}')?,
            None => {
                Some(after).filter(|after| after.chars().next().is_none_or(char::is_whitespace))?
            }
        };
        let values = defined.get(name)?;
        let last = values.len().saturating_sub(1);
        let text = move |index: usize| {
            let before = if index == 0 { before } else { "" };
            let value = values.get(index).map_or("", String::as_str);
            format!("{before}{value}{}", if index == last { after } else { "" })
        };
        Some(Box::new((0..=last).map(text)) as Lines<'a>)
    })
}

/// Expands a repetition. For each value, it emits a variable assignment followed by the rest of the
/// line.
fn repeated(line: &str) -> Option<Lines<'_>> {
    let (kind, rest) = line.split_once('(')?;
    let (inner, rest) = rest.split_once(')')?;
    let rest = rest.trim_start();
    if kind.trim_end() == "~LST" {
        let mut groups = groups(inner).into_iter();
        let names = groups.next()?;
        return Some(Box::new(groups.flat_map(move |values| {
            let values = values.into_iter().chain(std::iter::repeat(""));
            let assignments = names
                .clone()
                .into_iter()
                .zip(values)
                .map(|(name, value)| format!("${name}={value}"));
            assignments.chain([rest.to_owned()])
        })));
    }
    let is_hex = kind.trim_end() == "~SEQx";
    let mut parts = inner.split(',').map(str::trim);
    let name = parts.next().filter(|name| is_name(name))?;
    let numbers = parts.map(number).collect::<Option<Vec<i64>>>()?;
    let (first, step, last) = match numbers[..] {
        [last] => (last.signum(), last.signum(), last),
        [first, last] => (first, if first <= last { 1 } else { -1 }, last),
        [first, step, last] => (first, step, last),
        _ => return None,
    };
    if step == 0 || (last - first).signum() == -step.signum() {
        return None;
    }
    Some(Box::new((0..=(last - first) / step).flat_map(move |n| {
        let value = first + n * step;
        [
            if is_hex {
                format!("${name}={value:x}")
            } else {
                format!("${name}={value}")
            },
            rest.to_owned(),
        ]
    })))
}

fn number(text: &str) -> Option<i64> {
    let value = match text.strip_prefix("0x") {
        Some(hex) => i64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    value
        .ok()
        .filter(|value| value.abs() <= i64::from(u32::MAX))
}

/// Splits a list into groups, so that `a, {b, c}` becomes `[[a], [b, c]]`.
fn groups(text: &str) -> Vec<Vec<&str>> {
    let mut groups = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let (group, after) = match rest
            .strip_prefix('{')
            .and_then(|inner| inner.split_once('}'))
        {
            Some((group, after)) => (group.split(',').map(str::trim).collect(), after),
            None => {
                let (value, after) = rest.split_once(',').unwrap_or((rest, ""));
                (vec![value.trim()], after)
            }
        };
        groups.push(group);
        rest = after.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Expands the text for the host `main` and prefixes each line with its number.
    fn lines(text: &str) -> Vec<String> {
        let mut notes = Vec::new();
        let lines = expand(text, 0, Some("main"), &mut notes, &mut Usage::default()).unwrap();
        assert_eq!(notes, []);
        lines
            .into_iter()
            .map(|line| format!("{}:{}", line.number, line.text))
            .collect()
    }

    #[test]
    fn strips_comments_outside_quotes() {
        assert_eq!(
            lines("! a\n b \"x!y\" # c\nd\\#e!f\n"),
            ["2:b \"x!y\"", "3:d#e"]
        );
    }

    #[test]
    fn variables_expand_to_their_current_value() {
        let text =
            "$NET=10.2.${SUB}\n$SUB=0\n${NET}.1 $SUB\n$SUB=7\n@main x ${NET}.1 $SUBX $UNKNOWN\n";
        assert_eq!(lines(text), ["3:10.2.0.1 0", "5:x 10.2.7.1 $SUBX $UNKNOWN"]);
    }

    #[test]
    fn conditions_select_lines_and_configs() {
        let text = "@main $IP=1\n@b $IP=2\nsrc $IP\n@b x $IP\n@^b y\n@^main z\n# @c w\n";
        assert_eq!(lines(text), ["3:src 1", "5:y"]);
        assert_eq!(hosts(text), ["main", "b"]);
    }

    #[test]
    fn expands_multiline_and_nested_variables() {
        let text =
            "$V= \\\n server ${N} { \\\n  $M=1 \\\n  port $M \\\n }\n$N=5\n$V\n$N=6\n$V\nlast\n";
        let one = |line: usize, n| {
            [
                format!("{line}:server {n} {{"),
                format!("{line}:port 1"),
                format!("{line}:}}"),
            ]
        };
        let all: Vec<String> = one(7, 5)
            .into_iter()
            .chain(one(9, 6))
            .chain(["10:last".into()])
            .collect();
        assert_eq!(lines(text), all);
    }

    #[test]
    fn expands_repetitions() {
        assert_eq!(
            lines("~SEQ(A, 0, 2) 10.0.$A .1\n"),
            ["1:10.0.0 .1", "1:10.0.1 .1", "1:10.0.2 .1"]
        );
        assert_eq!(
            lines("~SEQx(A, 0x90, 0x10, 0xb0) fe80::${A}\n"),
            ["1:fe80::90", "1:fe80::a0", "1:fe80::b0"]
        );
        let nested = lines("~LST({A, B}, {1,2},{3,4}) ~SEQ(C, 2) ${A}.${B}.${C}\n");
        assert_eq!(nested, ["1:1.2.1", "1:1.2.2", "1:3.4.1", "1:3.4.2"]);
    }

    #[test]
    fn reports_infinite_expansion_and_predefined_variables() {
        for (text, word) in [
            (
                "$A=${A}, and a value that grows each time\n${A}\n",
                "without end",
            ),
            ("~SEQ(A)\n", "repetition"),
            ("x ${_PWD}/a\n", "`$_PWD`"),
        ] {
            let mut notes = Vec::new();
            expand(text, 0, None, &mut notes, &mut Usage::default()).unwrap();
            assert!(
                notes.len() == 1 && notes[0].what.contains(word),
                "{text}: {notes:?}"
            );
        }
    }
}
