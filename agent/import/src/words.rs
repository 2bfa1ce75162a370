//! Splits command lines into words the way a shell does.

/// Splits a single command into words. Words are separated by whitespace and may be quoted, and `\`
/// is the escape character.
pub(crate) fn words(text: &str) -> Result<Vec<String>, String> {
    let commands = split(text, Syntax::SingleCommand)?;
    Ok(commands.into_iter().next().unwrap_or_default())
}

/// Splits a line of a script into commands and their words, dropping comments and redirections.
pub(crate) fn commands(line: &str) -> Result<Vec<Vec<String>>, String> {
    let mut commands = split(line, Syntax::Script)?;
    for command in &mut commands {
        if let Some(end) = command.iter().position(|word| is_redirection(word)) {
            command.truncate(end);
        }
    }

    commands.retain(|command| !command.is_empty());
    Ok(commands)
}

fn is_redirection(word: &str) -> bool {
    word.trim_start_matches(|c: char| c.is_ascii_digit())
        .starts_with(['>', '<'])
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    SingleCommand,
    /// Also has comments, and operators between commands.
    Script,
}

fn split(text: &str, syntax: Syntax) -> Result<Vec<Vec<String>>, String> {
    let is_script = syntax == Syntax::Script;
    let mut commands = Vec::new();
    let mut command = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;

    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let in_redirection = word.as_ref().is_some_and(|word| word.ends_with(['>', '<']));
        match (quote, c) {
            (Some(end), c) if c == end => quote = None,
            (Some('"') | None, '\\') => {
                let escaped = chars.next().ok_or("the line ends with a `\\`")?;
                word.get_or_insert_default().push(escaped);
            }
            (Some(_), c) => word.get_or_insert_default().push(c),
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, '#') if is_script && word.is_none() => break,
            (None, ';' | '|' | '&') if is_script && !in_redirection => {
                command.extend(word.take());
                commands.push(std::mem::take(&mut command));
            }
            (None, c) if c.is_whitespace() => command.extend(word.take()),
            (None, c) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return Err("the closing quotation mark is missing".into());
    }

    command.extend(word);
    commands.push(command);
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_lines_like_a_shell() {
        assert_eq!(
            words("/bin/x 'a b' \"c \\\" d\" e\\ f #g").unwrap(),
            ["/bin/x", "a b", "c \" d", "e f", "#g"]
        );
        assert_eq!(
            commands("a -x 1;b && c >/dev/null 2>&1 || d 'e;f' # g").unwrap(),
            [&["a", "-x", "1"][..], &["b"], &["c"], &["d", "e;f"]]
        );
        assert!(words("a 'b").is_err() && words("a\\").is_err());
    }
}
