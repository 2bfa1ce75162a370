//! Collects config errors during parsing and formats them for display.

use std::collections::HashSet;
use std::fmt;

use crate::limits::MAX_PROBLEMS;

/// A position in the file. The line and column are 1-based, and columns count characters. The width
/// is the number of characters spanned on that line, or 0 if the position refers to the whole file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Pos {
    pub(crate) line: usize,
    pub(crate) column: usize,
    pub(crate) width: usize,
}

impl Pos {
    /// Refers to the whole file. It points to the start and shows no excerpt.
    pub(crate) const FILE: Self = Self {
        line: 1,
        column: 1,
        width: 0,
    };
}

/// A single error in a config file.
///
/// `Display` prints `FILE:LINE:COL: what; expected …; hint`, followed by the offending line with a
/// marker, so that the message is self-contained when it appears in a log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Problem {
    /// The file's name as given to [`crate::parse`].
    pub file: String,
    /// The 1-based line number.
    pub line: usize,
    /// The 1-based column, counted in characters.
    pub column: usize,
    /// Description of the error.
    pub what: String,
    /// Description of the expected value or key.
    pub expected: Option<String>,
    /// A suggested fix, usually "did you mean …?".
    pub hint: Option<String>,
    /// The offending line, with a marker below it.
    excerpt: String,
}

/// All errors in a config, in file order. The list is never empty.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Problems(Vec<Problem>);

impl Problems {
    /// Iterates over the problems in file order.
    pub fn iter(&self) -> std::slice::Iter<'_, Problem> {
        self.0.iter()
    }

    /// Number of problems.
    #[must_use]
    #[expect(
        clippy::len_without_is_empty,
        reason = "there is always at least one problem"
    )]
    pub fn len(&self) -> usize {
        self.0.len()
    }
}

impl<'a> IntoIterator for &'a Problems {
    type Item = &'a Problem;
    type IntoIter = std::slice::Iter<'a, Problem>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl Problem {
    /// Returns the one-line message without the source excerpt.
    #[must_use]
    pub fn message(&self) -> String {
        let mut text = format!("{}:{}:{}: {}", self.file, self.line, self.column, self.what);
        if let Some(expected) = &self.expected {
            text.push_str("; expected ");
            text.push_str(expected);
        }
        if let Some(hint) = &self.hint {
            text.push_str("; ");
            text.push_str(hint);
        }
        text
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message())?;
        f.write_str(&self.excerpt)
    }
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.0.iter().enumerate() {
            if i > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}

impl std::error::Error for Problem {}
impl std::error::Error for Problems {}

/// A problem that does not have a file name or excerpt yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Draft {
    at: Pos,
    what: String,
    expected: Option<String>,
    hint: Option<String>,
}

impl Draft {
    fn new(at: Pos, what: impl Into<String>) -> Self {
        Self {
            at,
            what: what.into(),
            expected: None,
            hint: None,
        }
    }

    pub(crate) fn expected(&mut self, expected: impl Into<String>) -> &mut Self {
        self.expected = Some(expected.into());
        self
    }

    pub(crate) fn hint(&mut self, hint: impl Into<String>) -> &mut Self {
        self.hint = Some(hint.into());
        self
    }

    pub(crate) fn did_you_mean(&mut self, suggestion: impl fmt::Display) -> &mut Self {
        self.hint(format!(
            "did you mean {}?",
            quote_value(&suggestion.to_string())
        ))
    }
}

/// Collects problems.
#[derive(Default)]
pub(crate) struct Sink {
    drafts: Vec<Draft>,
    positions: HashSet<Pos>,
}

impl Sink {
    /// Records a problem and returns it, so that the caller can add the expected value and a hint.
    pub(crate) fn report(&mut self, at: Pos, what: impl Into<String>) -> &mut Draft {
        let i = self.drafts.len();
        self.positions.insert(at);
        self.drafts.push(Draft::new(at, what));
        &mut self.drafts[i]
    }

    /// Whether a problem has been reported at exactly this position.
    pub(crate) fn has(&self, at: Pos) -> bool {
        self.positions.contains(&at)
    }

    pub(crate) fn len(&self) -> usize {
        self.drafts.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.drafts.is_empty()
    }

    /// Returns the problems in file order. A problem that is repeated through a YAML alias is
    /// listed only once.
    pub(crate) fn into_problems(self, file: &str, text: &str) -> Problems {
        let mut drafts = self.drafts;
        drafts.sort_by_key(|draft| (draft.at.line, draft.at.column));
        drafts.dedup();

        if drafts.len() > MAX_PROBLEMS + 1 {
            let what = format!("{} more errors are not listed", drafts.len() - MAX_PROBLEMS);
            let at = Pos {
                width: 0,
                ..drafts[MAX_PROBLEMS].at
            };
            drafts.truncate(MAX_PROBLEMS);
            drafts.push(Draft::new(at, what));
        }

        if drafts.is_empty() {
            // This only happens if a reader failed without reporting why. Report that rather than
            // accept the config.
            let what = "the configuration could not be parsed for an unknown reason";
            let mut draft = Draft::new(Pos::FILE, what);
            draft.hint("this is a bug in onemac; please report it and attach the file");
            drafts.push(draft);
        }

        let lines: Vec<&str> = text.lines().collect();
        let problems = drafts.into_iter().map(|draft| Problem {
            file: file.to_owned(),
            line: draft.at.line,
            column: draft.at.column,
            excerpt: excerpt(&lines, draft.at),
            what: draft.what,
            expected: draft.expected,
            hint: draft.hint,
        });
        Problems(problems.collect())
    }
}

/// Maximum number of characters of a line to show in an excerpt.
const EXCERPT_WIDTH: usize = 96;

/// Renders the source line with a marker under the position, or an empty string if the line is
/// blank. Long lines are truncated around the position, and control characters are replaced so that
/// they never reach a terminal.
fn excerpt(lines: &[&str], at: Pos) -> String {
    let Some(line) = lines.get(at.line.saturating_sub(1)) else {
        return String::new();
    };
    if at.width == 0 || line.trim().is_empty() {
        return String::new();
    }
    let line = if at.line == 1 {
        line.trim_start_matches('\u{feff}')
    } else {
        line
    };

    // Centre the excerpt on the position, unless it would then run past the end of the line.
    let offset = at.column.saturating_sub(1);
    let latest_start = line.chars().count().saturating_sub(EXCERPT_WIDTH);
    let start = offset.saturating_sub(EXCERPT_WIDTH / 2).min(latest_start);
    let shown: String = line
        .chars()
        .skip(start)
        .take(EXCERPT_WIDTH)
        .map(|c| if is_unprintable(c) { ' ' } else { c })
        .collect();

    let mark_offset = offset - start;
    let room = shown.chars().count().saturating_sub(mark_offset).max(1);
    let mark = "^".repeat(at.width.clamp(1, room));

    let number = at.line.to_string();
    let margin = " ".repeat(number.len());
    format!(
        "\n  {number} | {}\n  {margin} | {}{mark}",
        shown.trim_end(),
        " ".repeat(mark_offset)
    )
}

fn is_unprintable(c: char) -> bool {
    c.is_control() || is_format(c)
}

/// Whether the character affects how a terminal displays other characters.
fn is_format(c: char) -> bool {
    matches!(
        c,
        '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}'
    )
}

/// Formats a value for an error message: truncated, in backticks, and with terminal control
/// characters escaped.
pub(crate) fn quote_value(text: &str) -> String {
    const MAX_CHARS: usize = 64;

    let mut short = String::new();
    for (i, c) in text.chars().enumerate() {
        if i == MAX_CHARS {
            short.push('…');
            break;
        }
        if is_unprintable(c) {
            short.extend(c.escape_unicode());
        } else {
            short.push(c);
        }
    }
    format!("`{short}`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_control_characters_are_escaped() {
        assert_eq!(quote_value("a\u{1b}[31mb"), "`a\\u{1b}[31mb`");
        assert_eq!(
            quote_value(&"x".repeat(70)),
            format!("`{}…`", "x".repeat(64))
        );
        let line = format!("{}\u{1b}[31m{}", "a".repeat(100), "b".repeat(100));
        let cut = excerpt(
            &[&line],
            Pos {
                line: 1,
                column: 101,
                width: 500,
            },
        );
        assert!(!cut.contains('\u{1b}'), "{cut}");
        assert!(
            cut.lines().all(|l| l.chars().count() <= EXCERPT_WIDTH + 6),
            "{cut}"
        );
    }

    #[test]
    fn problems_are_sorted_and_deduplicated() {
        let mut sink = Sink::default();
        let at = |line, column| Pos {
            line,
            column,
            width: 1,
        };
        sink.report(at(2, 1), "third");
        sink.report(at(1, 2), "second")
            .expected("x")
            .did_you_mean("y");
        sink.report(at(1, 1), "first");
        sink.report(at(2, 1), "third");
        let problems = sink.into_problems("f", "ab\ncd\n");
        assert_eq!(
            problems.to_string(),
            "f:1:1: first\n  1 | ab\n    | ^\n\
             f:1:2: second; expected x; did you mean `y`?\n  1 | ab\n    |  ^\n\
             f:2:1: third\n  2 | cd\n    | ^"
        );
    }
}
