//! Splits shell code into its simple commands, as the shell would. What is quoted, a here-document
//! or a pattern of `case` is not a command, but a substitution within it is.
//!
//! Nothing is expanded: a variable stays as it is written, and a substitution becomes `$`.

/// How deeply substitutions and subshells are followed. The script may be hostile.
const MAX_DEPTH: usize = 32;

/// A program and its arguments, without quotes and redirections.
#[derive(Debug, Default)]
pub(super) struct Command {
    pub words: Vec<String>,
    pub input: Option<Input>,
}

/// What a redirection gives a command as its standard input.
#[derive(Debug)]
pub(super) enum Input {
    File(String),
    Text(String),
}

/// Returns the commands in the order in which they begin.
pub(super) fn commands(code: &str) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut parser = Parser::new(code, &mut commands, 0);

    // A parenthesis that closes nothing, as in `${name%)}`, must not hide the rest of the code.
    while !parser.rest.is_empty() {
        parser.read_list();
    }

    commands.retain(|command| !command.words.is_empty());
    commands
}

/// A here-document whose text begins after the current line.
struct Document {
    /// The index of the command that reads it.
    command: usize,
    delimiter: String,
    /// Whether the delimiter was quoted, which turns substitutions off.
    is_literal: bool,
    strips_tabs: bool,
}

struct Parser<'a> {
    rest: &'a str,
    commands: &'a mut Vec<Command>,
    documents: Vec<Document>,
    depth: usize,
}

impl<'a> Parser<'a> {
    fn new(code: &'a str, commands: &'a mut Vec<Command>, depth: usize) -> Self {
        Parser {
            rest: code,
            commands,
            documents: Vec::new(),
            depth,
        }
    }

    /// Reads commands up to a closing parenthesis, or the end of the code.
    fn read_list(&mut self) {
        if self.depth == MAX_DEPTH {
            self.rest = "";
            return;
        }

        self.depth += 1;
        while !self.rest.is_empty() && !self.skip(")") {
            if self.skip(";;") || self.skip(";&") {
                self.skip_pattern();
            } else if !self.skip_separator() {
                self.read_command();
            }
        }
        self.depth -= 1;
    }

    fn read_command(&mut self) {
        let index = self.commands.len();
        self.commands.push(Command::default());

        loop {
            self.skip_blanks();
            if self.rest.is_empty() || self.is_at_end_of_command() {
                return;
            }

            if self.skip("((") {
                self.skip_parentheses(2);
            } else if self.skip("<(") || self.skip(">(") {
                self.read_list();
            } else if self.skip("(") {
                // The body of a function follows its `()`.
                self.commands[index].words.clear();
                self.read_list();
            } else if !self.read_redirection(index) {
                let is_quoted = self.rest.starts_with(['\'', '"', '\\']);
                let word = self.read_word();
                if word == "[[" && !is_quoted {
                    self.skip_test();
                }

                let words = &mut self.commands[index].words;
                words.push(word);
                if matches!(words.as_slice(), [.., case, _, last] if case == "case" && last == "in")
                {
                    self.skip_pattern();
                    return;
                }
            }
        }
    }

    fn is_at_end_of_command(&self) -> bool {
        self.rest.starts_with(['\n', ';', '|', '&', ')']) && !self.rest.starts_with("&>")
    }

    /// Reads a redirection of the command with this index. Returns whether there was one.
    fn read_redirection(&mut self, command: usize) -> bool {
        const OPERATORS: [&str; 12] = [
            "<<<", "<<-", "&>>", "<<", ">>", "&>", ">&", "<&", ">|", "<>", "<", ">",
        ];
        let after_number = self.rest.trim_start_matches(|c: char| c.is_ascii_digit());
        let Some(operator) = OPERATORS.iter().find(|it| after_number.starts_with(**it)) else {
            return false;
        };

        self.rest = &after_number[operator.len()..];
        self.skip_blanks();
        let before = self.rest;
        let target = self.read_word();
        let as_written = &before[..before.len() - self.rest.len()];

        match *operator {
            "<" => self.commands[command].input = Some(Input::File(target)),
            "<<<" => self.commands[command].input = Some(Input::Text(target)),
            "<<" | "<<-" => self.documents.push(Document {
                command,
                is_literal: as_written != target,
                delimiter: target,
                strips_tabs: *operator == "<<-",
            }),
            _ => {}
        }
        true
    }

    fn read_word(&mut self) -> String {
        let mut word = String::new();
        while !self.rest.starts_with(ends_word)
            && let Some(character) = self.next_character()
        {
            match character {
                '\\' => word.extend(self.next_character().filter(|next| *next != '\n')),
                '\'' => word += self.read_until('\''),
                '"' => word += &self.read_quoted(Some('"')),
                '$' if self.skip("'") => word += &self.read_escaped('\''),
                // An array, or a pattern such as `@(a|b)`.
                '=' | '@' if self.skip("(") => {
                    word.push(character);
                    self.skip_parentheses(1);
                }
                other => word.push(self.substitute(other)),
            }
        }
        word
    }

    /// Reads text in double quotes, or that of a here-document, which has no `end`.
    fn read_quoted(&mut self, end: Option<char>) -> String {
        let mut text = String::new();
        while let Some(character) = self.next_character()
            && Some(character) != end
        {
            let is_escape = character == '\\'
                && self
                    .rest
                    .starts_with(|next| "$`\\\n".contains(next) || Some(next) == end);
            if is_escape {
                text.extend(self.next_character().filter(|next| *next != '\n'));
            } else {
                text.push(self.substitute(character));
            }
        }
        text
    }

    /// Reads the substitution that a character begins, if any, and returns what stands for it.
    fn substitute(&mut self, character: char) -> char {
        match character {
            '$' if self.skip("((") => self.skip_parentheses(2),
            '$' if self.skip("(") => self.read_list(),
            '`' => {
                let code = self.read_escaped('`');
                Parser::new(&code, self.commands, self.depth).read_list();
            }
            other => return other,
        }
        '$'
    }

    /// Reads up to an `end` that no backslash precedes.
    fn read_escaped(&mut self, end: char) -> String {
        let mut text = String::new();
        while let Some(character) = self.next_character()
            && character != end
        {
            if character == '\\' && self.rest.starts_with([end, '\\']) {
                text.extend(self.next_character());
            } else {
                text.push(character);
            }
        }
        text
    }

    fn read_documents(&mut self) {
        for document in std::mem::take(&mut self.documents) {
            let mut text = String::new();
            while !self.rest.is_empty() {
                let mut line = self.read_until('\n');
                if document.strips_tabs {
                    line = line.trim_start_matches('\t');
                }
                if line == document.delimiter {
                    break;
                }
                text.extend([line, "\n"]);
            }

            if !document.is_literal {
                text = Parser::new(&text, self.commands, self.depth).read_quoted(None);
            }
            self.commands[document.command].input = Some(Input::Text(text));
        }
    }

    /// Skips the pattern of an arm of `case` with its parenthesis, or else `esac`.
    fn skip_pattern(&mut self) {
        self.skip_words_until(|parser| parser.skip("esac") || parser.skip(")"));
    }

    /// Skips the rest of `[[ … ]]`, in which operators begin no command.
    fn skip_test(&mut self) {
        self.skip_words_until(|parser| parser.skip("]]"));
    }

    fn skip_parentheses(&mut self, mut open: usize) {
        self.skip_words_until(|parser| {
            if parser.skip("(") {
                open += 1;
            }
            while open > 0 && parser.skip(")") {
                open -= 1;
            }
            open == 0
        });
    }

    /// Skips words and operators, but reads the substitutions among them.
    fn skip_words_until(&mut self, mut is_end: impl FnMut(&mut Self) -> bool) {
        if self.depth == MAX_DEPTH {
            self.rest = "";
            return;
        }

        self.depth += 1;
        loop {
            self.skip_blanks();
            let length = self.rest.len();
            if length == 0 || is_end(self) {
                break;
            }

            if self.rest.len() < length || self.skip_separator() {
                continue;
            }
            if self.rest.starts_with(ends_word) {
                self.next_character();
            } else {
                self.read_word();
            }
        }
        self.depth -= 1;
    }

    fn skip_separator(&mut self) -> bool {
        if self.skip("\n") {
            self.read_documents();
            return true;
        }
        self.skip(";") || self.skip("|") || self.skip("&")
    }

    /// Skips blanks, continued lines and a comment.
    fn skip_blanks(&mut self) {
        while self.skip(" ") || self.skip("\t") || self.skip("\\\n") {}

        if self.rest.starts_with('#') {
            self.rest = self.rest.trim_start_matches(|c| c != '\n');
        }
    }

    /// Returns the text before `end`, and skips both.
    fn read_until(&mut self, end: char) -> &'a str {
        let (text, rest) = self.rest.split_once(end).unwrap_or((self.rest, ""));
        self.rest = rest;
        text
    }

    fn next_character(&mut self) -> Option<char> {
        let mut characters = self.rest.chars();
        let next = characters.next();
        self.rest = characters.as_str();
        next
    }

    /// Skips this text if it comes next, and returns whether it did.
    fn skip(&mut self, text: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(text) else {
            return false;
        };
        self.rest = rest;
        true
    }
}

fn ends_word(character: char) -> bool {
    " \t\n;|&<>()".contains(character)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_earlier_command_is_found(code: &str) {
        let found = commands(&format!("earlier\n{code}"));
        assert_eq!(found[0].words, ["earlier"], "before {code:.60}");
    }

    #[test]
    fn unmatched_parentheses_hide_no_later_command() {
        let found = commands(&format!("{}\nlater", ")".repeat(10_000)));
        assert_eq!(found[0].words, ["later"]);
    }

    #[test]
    fn malformed_code_hides_no_earlier_command() {
        let pieces = [
            "$(",
            "((",
            "(",
            ")",
            "`",
            "\"",
            "'",
            "\\",
            "<<",
            "<(",
            "a=(",
            "[[ ",
            "&>",
            ";;",
            "\n",
            "#",
            "é",
            "2",
            "case a in ",
        ];
        for first in pieces {
            for second in pieces {
                for third in pieces {
                    assert_earlier_command_is_found(&[first, second, third].concat().repeat(3));
                }
            }
            assert_earlier_command_is_found(&first.repeat(10_000));
        }
    }
}
