//! Preprocesses keepalived.conf by stripping comments, substituting variables and expanding repetitions.
//!
//! `$NAME=VALUE` defines `$NAME` and `${NAME}` for the following lines, and a trailing `\` continues the value on the
//! next line. A line that starts with `@HOST` applies only to that host, and one with `@^HOST` to all others.
//! `~SEQ(NAME, FIRST, STEP, LAST)` and `~LST(NAME, VALUE, …)` repeat the rest of their line.

use std::collections::HashSet;

use crate::notes::Note;

/// An expanded line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Line {
    /// The 1-based line number in the file.
    pub(super) number: usize,

    pub(super) text: String,
}

/// Maximum number of lines that one line may expand to; keepalived's own manual has an example of 65,024.
const LINES_MAX: usize = 100_000;
/// Maximum length of an expanded line, in bytes.
const LENGTH_MAX: usize = 1 << 14;
/// Variables that keepalived predefines, whose values are not in the file.
const PREDEFINED: [&str; 4] = ["${_PWD}", "${_INSTANCE}", "${_RANDOM", "${_ENV"];

/// A variable and its value.
struct Variable {
    name: String,
    lines: Vec<String>,
}

/// Returns the hosts named in the file's conditions, in order of appearance.
pub(super) fn hosts(text: &str) -> Vec<String> {
    let mut seen = HashSet::new();
    let names = text
        .lines()
        .filter_map(|line| Some(condition(&uncommented(line))?.0.trim_start_matches('^').to_owned()));
    names.filter(|name| !name.is_empty() && seen.insert(name.clone())).collect()
}

/// Expands a file as it would be on `host`, adding `offset` to the line numbers. Invalid lines are skipped with a note.
pub(super) fn expand(text: &str, offset: usize, host: Option<&str>, notes: &mut Vec<Note>) -> Vec<Line> {
    let mut defined = vec![fixed("_HASH", "#"), fixed("_BANG", "!")];
    let mut out = Vec::new();
    let mut source = text.lines().enumerate().map(|(index, line)| (offset + index + 1, uncommented(line)));
    while let Some((number, text)) = source.next() {
        // This is a stack, so the next line to process is the last element.
        let mut waiting = vec![Line { number, text }];
        let mut made = 0;
        while let Some(line) = waiting.pop() {
            made += 1;
            if made > LINES_MAX || line.text.len() > LENGTH_MAX {
                notes.push(Note::new(
                    number,
                    "the parameters in this line expand without end. Replace them with their values",
                ));
                break;
            }
            if let Some((name, rest)) = condition(&line.text) {
                let applies = name.strip_prefix('^').map_or(host == Some(name), |name| host != Some(name));
                waiting.extend(applies.then(|| Line { number, text: rest.to_owned() }));
            } else if let Some((name, first)) = parse_assignment(&line.text) {
                let mut lines = vec![first.to_owned()];
                while let Some(begun) = lines.last().and_then(|last| last.strip_suffix('\\')) {
                    let begun = begun.trim_end().to_owned();
                    lines.pop();
                    lines.extend(Some(begun).filter(|begun| !begun.is_empty()));
                    let Some((_, next)) = source.next() else { break };
                    lines.push(next);
                }
                defined.retain(|known| known.name != name);
                defined.push(Variable { name: name.to_owned(), lines });
            } else if line.text.starts_with("~SEQ") || line.text.starts_with("~LST") {
                match repeated(&line) {
                    Some(lines) => waiting.extend(lines.into_iter().rev()),
                    None => notes.push(Note::new(
                        number,
                        format_args!(
                            "`{}`: cannot parse this repetition. Write out its lines instead",
                            line.text
                        ),
                    )),
                }
            } else if let Some(lines) = replaced(&line, &defined) {
                waiting.extend(lines.into_iter().rev());
            } else if !line.text.is_empty() {
                if let Some(name) = PREDEFINED.iter().find(|name| line.text.contains(**name)) {
                    let name = name.trim_start_matches("${").trim_end_matches('}');
                    let what = "its value is only known on the running node. Replace it with that value";
                    notes.push(Note::new(number, format_args!("`${name}`: {what}")));
                }
                out.push(line);
            }
        }
    }
    out
}

fn fixed(name: &str, value: &str) -> Variable {
    Variable { name: name.to_owned(), lines: vec![value.to_owned()] }
}

/// Strips surrounding whitespace and any comment, which starts with `#` or `!` outside double quotes.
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

/// Substitutes the first defined variable in a line and returns the resulting lines, or `None` if there is no such
/// variable.
fn replaced(line: &Line, defined: &[Variable]) -> Option<Vec<Line>> {
    for (at, _) in line.text.match_indices('$') {
        let rest = &line.text[at + 1..];
        let (name, end) = match rest.strip_prefix('{') {
            Some(inner) => {
                let name = inner.split('}').next().unwrap_or_default();
                (name, at + name.len() + 3)
            }
            None => {
                let name = rest.split(char::is_whitespace).next().unwrap_or_default();
                (name, at + name.len() + 1)
            }
        };
        let Some(known) = defined.iter().find(|known| known.name == name) else { continue };
        let (before, after) = (&line.text[..at], line.text.get(end..).unwrap_or_default());
        let last = known.lines.len().saturating_sub(1);
        let text = |(index, value): (usize, &String)| {
            let before = if index == 0 { before } else { "" };
            format!("{before}{value}{}", if index == last { after } else { "" })
        };
        let line = |text| Line { number: line.number, text };
        if known.lines.is_empty() {
            return Some(vec![line(format!("{before}{after}"))]);
        }
        return Some(known.lines.iter().enumerate().map(text).map(line).collect());
    }
    None
}

/// Expands a repetition. For each value, it emits a variable assignment followed by the rest of the line.
fn repeated(line: &Line) -> Option<Vec<Line>> {
    let (kind, rest) = line.text.split_once('(')?;
    let (inner, rest) = rest.split_once(')')?;
    let mut lines = Vec::new();
    let mut push = |text| lines.push(Line { number: line.number, text });
    if kind.trim_end() == "~LST" {
        let groups = groups(inner);
        let (names, values) = groups.split_first()?;
        for values in values {
            for (index, name) in names.iter().enumerate() {
                push(format!("${name}={}", values.get(index).copied().unwrap_or_default()));
            }
            push(rest.trim_start().to_owned());
        }
        return Some(lines);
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
    if step == 0 || (last - first).signum() == -step.signum() || (last - first) / step > LINES_MAX as i64 {
        return None;
    }
    for n in 0..=(last - first) / step {
        let value = first + n * step;
        push(if is_hex { format!("${name}={value:x}") } else { format!("${name}={value}") });
        push(rest.trim_start().to_owned());
    }
    Some(lines)
}

fn number(text: &str) -> Option<i64> {
    let value = match text.strip_prefix("0x") {
        Some(hex) => i64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    value.ok().filter(|value| value.abs() <= i64::from(u32::MAX))
}

/// Splits a list into groups, so that `a, {b, c}` becomes `[[a], [b, c]]`.
fn groups(text: &str) -> Vec<Vec<&str>> {
    let mut groups = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let (group, after) = match rest.strip_prefix('{').and_then(|inner| inner.split_once('}')) {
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
        let lines = expand(text, 0, Some("main"), &mut notes);
        assert_eq!(notes, []);
        lines.into_iter().map(|line| format!("{}:{}", line.number, line.text)).collect()
    }

    #[test]
    fn strips_comments_outside_quotes() {
        assert_eq!(lines("! a\n b \"x!y\" # c\nd\\#e!f\n"), ["2:b \"x!y\"", "3:d#e"]);
    }

    #[test]
    fn variables_expand_to_their_current_value() {
        let text = "$NET=10.2.${SUB}\n$SUB=0\n${NET}.1 $SUB\n$SUB=7\n@main x ${NET}.1 $SUBX $UNKNOWN\n";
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
        let text = "$V= \\\n server ${N} { \\\n  $M=1 \\\n  port $M \\\n }\n$N=5\n$V\n$N=6\n$V\nlast\n";
        let one = |line: usize, n| {
            [format!("{line}:server {n} {{"), format!("{line}:port 1"), format!("{line}:}}")]
        };
        let all: Vec<String> = one(7, 5).into_iter().chain(one(9, 6)).chain(["10:last".into()]).collect();
        assert_eq!(lines(text), all);
    }

    #[test]
    fn expands_repetitions() {
        assert_eq!(lines("~SEQ(A, 0, 2) 10.0.$A .1\n"), ["1:10.0.0 .1", "1:10.0.1 .1", "1:10.0.2 .1"]);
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
            ("$A=${A}${A}\n${A}\n", "without end"),
            ("~SEQ(A)\n", "repetition"),
            ("x ${_PWD}/a\n", "`$_PWD`"),
        ] {
            let mut notes = Vec::new();
            expand(text, 0, None, &mut notes);
            assert!(notes.len() == 1 && notes[0].what.contains(word), "{text}: {notes:?}");
        }
    }
}
