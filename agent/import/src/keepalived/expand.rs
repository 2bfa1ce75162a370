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
    let mut hosts = Vec::new();
    for line in text.lines().map(uncommented) {
        let Some((name, _)) = condition(&line) else {
            continue;
        };

        let name = name.trim_start_matches('^');
        if !name.is_empty() && seen.insert(name.to_owned()) {
            hosts.push(name.to_owned());
        }
    }
    hosts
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

            if let Some((name, first)) = parse_assignment(&line.text) {
                let following = source.by_ref().map(|(_, next)| next);
                defined.insert(name.to_owned(), read_value(first, following));
                continue;
            }

            let Some(lines) = expand_once(&line, host, &defined, notes) else {
                // The line is fully expanded.
                note_predefined(&line, notes);
                if !line.text.is_empty() {
                    usage.add_line(number, line.text.len())?;
                    out.push(line.clone());
                }
                continue;
            };

            // Each resulting line may need further expansion, starting with the first.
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

/// Resolves a line's condition, repetition or first variable. Returns `None` if it has none.
fn expand_once<'a>(
    line: &'a Line,
    host: Option<&str>,
    defined: &'a Variables,
    notes: &mut Vec<Note>,
) -> Option<Lines<'a>> {
    if let Some((name, rest)) = condition(&line.text) {
        let applies = match name.strip_prefix('^') {
            Some(excluded) => host != Some(excluded),
            None => host == Some(name),
        };
        let kept = applies.then(|| rest.to_owned());
        return Some(Box::new(kept.into_iter()));
    }

    if line.text.starts_with("~SEQ") || line.text.starts_with("~LST") {
        if let Some(lines) = expand_repetition(&line.text) {
            return Some(lines);
        }

        let what = format_args!(
            "`{}`: cannot parse this repetition. Write out its lines instead",
            line.text
        );
        notes.push(Note::new(line.number, what));
        return Some(Box::new(std::iter::empty()));
    }

    substitute_variable(&line.text, defined)
}

fn note_predefined(line: &Line, notes: &mut Vec<Note>) {
    if let Some(name) = PREDEFINED.iter().find(|name| line.text.contains(**name)) {
        let name = name.trim_start_matches("${").trim_end_matches('}');
        let what = "its value is only known on the running node. Replace it with that value";
        notes.push(Note::new(line.number, format_args!("`${name}`: {what}")));
    }
}

/// Returns the lines of a variable's value, which continues on the next line after a `\`.
fn read_value(first: &str, mut following: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines = vec![first.to_owned()];
    while let Some(continued) = lines.last().and_then(|last| last.strip_suffix('\\')) {
        let continued = continued.trim_end().to_owned();
        lines.pop();
        if !continued.is_empty() {
            lines.push(continued);
        }

        let Some(next) = following.next() else { break };
        lines.push(next);
    }
    lines
}

/// Strips surrounding whitespace and any comment, which starts with `#` or `!` outside double
/// quotes.
fn uncommented(line: &str) -> String {
    let mut out = String::new();
    let mut is_quoted = false;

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
    is_name(name).then_some((name, value.trim_start()))
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Substitutes the first defined variable in a line and returns the resulting lines, or `None` if
/// there is no such variable.
fn substitute_variable<'a>(line: &'a str, defined: &'a Variables) -> Option<Lines<'a>> {
    line.match_indices('$').find_map(|(at, _)| {
        let (name, after) = split_variable(&line[at + 1..])?;
        let values = defined.get(name)?;
        Some(surround(&line[..at], values, after))
    })
}

/// Splits the text after a `$` into the name of a variable and the rest. The name must be in
/// braces, or be followed by whitespace or the end of the line.
fn split_variable(text: &str) -> Option<(&str, &str)> {
    let in_braces = text.strip_prefix('{');
    let text = in_braces.unwrap_or(text);
    let name_len = text
        .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .unwrap_or(text.len());
    let (name, after) = text.split_at(name_len);

    if in_braces.is_some() {
        return Some((name, after.strip_prefix('}')?));
    }
    let ends_word = after.chars().next().is_none_or(char::is_whitespace);
    ends_word.then_some((name, after))
}

/// Returns the lines of a value, with `before` added to the first and `after` to the last.
fn surround<'a>(before: &'a str, values: &'a [String], after: &'a str) -> Lines<'a> {
    let last = values.len().saturating_sub(1);
    Box::new((0..=last).map(move |index| {
        let before = if index == 0 { before } else { "" };
        let value = values.get(index).map_or("", String::as_str);
        let after = if index == last { after } else { "" };
        format!("{before}{value}{after}")
    }))
}

/// Expands a repetition. For each value, it emits a variable assignment followed by the rest of the
/// line.
fn expand_repetition(line: &str) -> Option<Lines<'_>> {
    let (kind, rest) = line.split_once('(')?;
    let (arguments, rest) = rest.split_once(')')?;
    let rest = rest.trim_start();

    match kind.trim_end() {
        "~LST" => repeat_for_list(arguments, rest),
        "~SEQx" => repeat_for_sequence(arguments, rest, |value| format!("{value:x}")),
        _ => repeat_for_sequence(arguments, rest, |value| value.to_string()),
    }
}

fn repeat_for_list<'a>(arguments: &'a str, rest: &'a str) -> Option<Lines<'a>> {
    let mut groups = groups(arguments).into_iter();
    let names = groups.next()?;

    Some(Box::new(groups.flat_map(move |values| {
        let values = values.into_iter().chain(std::iter::repeat(""));
        let assignments = names
            .clone()
            .into_iter()
            .zip(values)
            .map(|(name, value)| format!("${name}={value}"));
        assignments.chain([rest.to_owned()])
    })))
}

fn repeat_for_sequence<'a>(
    arguments: &'a str,
    rest: &'a str,
    format_value: fn(i64) -> String,
) -> Option<Lines<'a>> {
    let mut parts = arguments.split(',').map(str::trim);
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
        let value = format_value(first + n * step);
        [format!("${name}={value}"), rest.to_owned()]
    })))
}

fn number(text: &str) -> Option<i64> {
    let value = match text.strip_prefix("0x") {
        Some(hex) => i64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    value
        .ok()
        .filter(|value| value.unsigned_abs() <= u64::from(u32::MAX))
}

/// Splits a list into groups, so that `a, {b, c}` becomes `[[a], [b, c]]`.
fn groups(text: &str) -> Vec<Vec<&str>> {
    let mut groups = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let in_braces = rest.strip_prefix('{').and_then(|text| text.split_once('}'));
        let (group, after) = match in_braces {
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

    #[test]
    fn smallest_integer_is_out_of_range() {
        assert_eq!(super::number(&i64::MIN.to_string()), None);
    }
}
