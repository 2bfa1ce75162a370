//! Parses the syntax of keepalived.conf. A statement is a line of words, optionally followed by a
//! block in braces.

use std::str::Chars;

use super::expand::Line;
use crate::limits::{self, MAX_BLOCK_DEPTH};
use crate::notes::{ImportErrors, Note};

/// A statement with its block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Statement {
    pub(super) line: usize,

    /// The words of the statement. There is at least one.
    pub(super) words: Vec<String>,
    pub(super) block: Vec<Statement>,
}

impl Statement {
    fn without_block(line: usize, words: Vec<String>) -> Self {
        Statement {
            line,
            words,
            block: Vec::new(),
        }
    }

    pub(super) fn keyword(&self) -> &str {
        self.word(0).unwrap_or_default()
    }

    /// The word after the keyword.
    pub(super) fn value(&self) -> Option<&str> {
        self.word(1)
    }

    pub(super) fn word(&self, index: usize) -> Option<&str> {
        self.words.get(index).map(String::as_str)
    }

    /// The value, if it is a number, which may have a fraction.
    pub(super) fn seconds(&self) -> Option<f64> {
        self.value()?.parse().ok()
    }

    pub(super) fn has_word(&self, wanted: &str) -> bool {
        self.words.iter().any(|word| word == wanted)
    }

    /// Returns the value of a setting in the block.
    pub(super) fn value_of(&self, keyword: &str) -> Option<&str> {
        self.get(keyword)?.value()
    }

    /// Returns all statements in the block that have this keyword.
    pub(super) fn all<'a>(&'a self, keyword: &'a str) -> impl Iterator<Item = &'a Statement> {
        self.block
            .iter()
            .filter(move |statement| statement.keyword() == keyword)
    }

    /// Returns the last statement in the block that has this keyword, since it overrides earlier
    /// ones.
    pub(super) fn get(&self, keyword: &str) -> Option<&Statement> {
        self.block
            .iter()
            .rev()
            .find(|statement| statement.keyword() == keyword)
    }
}

enum Token {
    Word(String),
    Open,
    Close,
}

/// Keywords whose value is a command or a pattern, for which single quotes are allowed too.
const QUOTED: [&str; 10] = [
    "misc_path",
    "script",
    "process",
    "regex",
    "quorum_up",
    "quorum_down",
    "startup_script",
    "shutdown_script",
    "notify_fifo_script",
    "notify",
];

/// Parses a file into statements. An unbalanced brace or quote gets a note, and parsing continues.
pub(super) fn parse(
    lines: Vec<Line>,
    notes: &mut Vec<Note>,
) -> Result<Vec<Statement>, ImportErrors> {
    // The open blocks, outermost first. The first entry represents the file itself.
    let mut open = vec![Statement::default()];
    for line in lines {
        parse_line(line, &mut open, notes)?;
    }

    while open.len() > 1 {
        let Some(unclosed) = open.pop() else { break };
        let name = unclosed.words.join(" ");
        let what = format!("the block `{name}` is never closed. Add the missing `}}`");
        notes.push(Note::new(unclosed.line, what));
        finish(&mut open, unclosed);
    }

    Ok(open.pop().map(|file| file.block).unwrap_or_default())
}

fn parse_line(
    line: Line,
    open: &mut Vec<Statement>,
    notes: &mut Vec<Note>,
) -> Result<(), ImportErrors> {
    let Line { number, text } = line;
    let (tokens, fault) = tokens(&text);
    if let Some(fault) = fault {
        notes.push(Note::new(number, format!("`{text}`: {fault}")));
    }

    let mut words = Vec::new();
    for token in tokens {
        match token {
            Token::Word(word) => words.push(word),
            Token::Open => {
                let statement = Statement::without_block(number, std::mem::take(&mut words));
                open_block(open, statement, notes)?;
            }
            Token::Close => {
                finish(
                    open,
                    Statement::without_block(number, std::mem::take(&mut words)),
                );
                close_block(open, number, notes);
            }
        }
    }

    finish(open, Statement::without_block(number, words));
    Ok(())
}

/// Handles a `{`. `owner` has the words before it on the same line.
fn open_block(
    open: &mut Vec<Statement>,
    mut owner: Statement,
    notes: &mut Vec<Note>,
) -> Result<(), ImportErrors> {
    limits::ensure(open.len() <= MAX_BLOCK_DEPTH, owner.line, || {
        format!("blocks are nested more than {MAX_BLOCK_DEPTH} levels deep")
    })?;

    if owner.words.is_empty() {
        match take_previous(open) {
            Some(previous) => owner = previous,
            None => notes.push(Note::new(
                owner.line,
                "this `{` has no keyword before it, so its block is skipped",
            )),
        }
    }
    open.push(owner);
    Ok(())
}

fn close_block(open: &mut Vec<Statement>, line: usize, notes: &mut Vec<Note>) {
    if open.len() == 1 {
        notes.push(Note::new(
            line,
            "this `}` has no matching `{` and is skipped",
        ));
    } else if let Some(closed) = open.pop() {
        finish(open, closed);
    }
}

/// Adds a statement to the innermost open block, unless it has no words.
fn finish(open: &mut [Statement], statement: Statement) {
    if !statement.words.is_empty()
        && let Some(block) = open.last_mut()
    {
        block.block.push(statement);
    }
}

/// Takes the previous statement if it has no block yet, because a `{` on its own line belongs to
/// it.
fn take_previous(open: &mut [Statement]) -> Option<Statement> {
    let before = &mut open.last_mut()?.block;
    before.pop_if(|statement| statement.block.is_empty())
}

/// Splits a line into words and braces, and also returns any syntax error.
fn tokens(line: &str) -> (Vec<Token>, Option<&'static str>) {
    let keyword = line
        .split(|c: char| c.is_whitespace() || c == '{')
        .next()
        .unwrap_or_default();
    // File names of `include` may contain braces.
    let braces_are_literal = is_include(keyword);
    let is_command = QUOTED.contains(&keyword) || keyword.starts_with("notify_");

    let mut tokens = Vec::new();
    let mut word: Option<String> = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            '"' | '\'' if c == '"' || is_command => {
                let is_closed =
                    read_quoted(&mut chars, c, is_command, word.get_or_insert_default());
                if !is_closed {
                    tokens.extend(word.map(Token::Word));
                    return (tokens, Some("the closing quotation mark is missing"));
                }
            }
            '{' | '}' if !braces_are_literal => {
                tokens.extend(word.take().map(Token::Word));
                tokens.push(if c == '{' { Token::Open } else { Token::Close });
            }
            c if c.is_whitespace() => tokens.extend(word.take().map(Token::Word)),
            c => word.get_or_insert_default().push(c),
        }
    }

    tokens.extend(word.map(Token::Word));
    (tokens, None)
}

/// Appends the text up to the closing `quote` to `word`. Returns whether there was such a quote.
fn read_quoted(chars: &mut Chars<'_>, quote: char, has_escapes: bool, word: &mut String) -> bool {
    while let Some(c) = chars.next() {
        if c == quote {
            return true;
        }

        word.push(c);
        // Keep the escape. It is interpreted later, when the command is split into words.
        if c == '\\' && has_escapes {
            word.extend(chars.next());
        }
    }
    false
}

/// Whether the keyword is `include` or one of its stricter variants.
pub(super) fn is_include(keyword: &str) -> bool {
    matches!(
        keyword,
        "include" | "includer" | "includem" | "includew" | "includeb" | "includea"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, notes: &mut Vec<Note>) -> Vec<Statement> {
        let lines = super::super::expand::expand(text, 0, None, notes, &mut Default::default());
        super::parse(lines.unwrap(), notes).unwrap()
    }

    fn shape(statements: &[Statement]) -> String {
        let one = |s: &Statement| match s.block.is_empty() {
            true => format!("{}:{}", s.line, s.words.join("_")),
            false => format!("{}:{}({})", s.line, s.words.join("_"), shape(&s.block)),
        };
        statements.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn parses_nested_blocks_with_any_brace_style() {
        let text = "! comment\na 1 {\n  b \"x y\" # comment\n  c\n  {\n    d }\n}\ne{ f }\n";
        let mut notes = Vec::new();
        assert_eq!(
            shape(&parse(text, &mut notes)),
            "2:a_1(3:b_x y 4:c(6:d)) 8:e(8:f)"
        );
        assert_eq!(notes, []);
    }

    #[test]
    fn single_quotes_only_apply_to_commands() {
        let text = "misc_path '/bin/x 1'\nhelo_name it's\nnotify_up \"/bin/y '1 2'\" bob\n";
        let statements = parse(text, &mut Vec::new());
        let words: Vec<_> = statements
            .iter()
            .map(|statement| &statement.words[1..])
            .collect();
        assert_eq!(
            words,
            [&["/bin/x 1"][..], &["it's"], &["/bin/y '1 2'", "bob"]]
        );
    }

    /// An unbalanced brace or quote gets a note with its line number, and the surrounding text is
    /// still parsed.
    #[test]
    fn recovers_from_unbalanced_braces_and_quotes() {
        for (text, line, word, rest) in [
            ("a {\n  b {\n  }\n", 1, "`a`", "1:a(2:b)"),
            ("a\n}\nb\n", 2, "`}`", "1:a 3:b"),
            ("{\nx\n}\nb\n", 1, "keyword", "4:b"),
            ("a\nb \"c d\ne\n", 2, "quotation", "1:a 2:b_c d 3:e"),
        ] {
            let mut notes = Vec::new();
            assert_eq!(shape(&parse(text, &mut notes)), rest);
            assert!(
                notes.len() == 1 && notes[0].line == Some(line),
                "{text}: {notes:?}"
            );
            assert!(notes[0].what.contains(word), "{text}: {}", notes[0].what);
        }
    }
}
