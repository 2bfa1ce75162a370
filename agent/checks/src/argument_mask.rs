//! Keeps a command's arguments, which may hold a password, out of the output that is reported.
//!
//! In YAML, `[timeout, 5, mysqladmin -pSECRET]` lacks a comma, so `timeout` quotes the last entry in
//! its complaint about a missing program.

use onemac_config::program_name;

/// Cuts those entries of a command that have several words down to their first.
#[derive(Debug, Default)]
pub(crate) struct ArgumentMask {
    entries: Vec<String>,
}

impl ArgumentMask {
    pub(crate) fn new(command: &[String]) -> Self {
        let mut entries = command.to_vec();
        entries.retain(|entry| entry.split_whitespace().count() > 1);

        // coreutils doubles the backslashes in what it quotes.
        let quoted: Vec<String> = entries.iter().map(|it| it.replace('\\', r"\\")).collect();
        entries.extend(quoted);

        // One entry may be the beginning of another.
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.len()));
        ArgumentMask { entries }
    }

    /// Masks a piece of output. Programs write such an error in one piece.
    pub(crate) fn apply(&self, output: &[u8]) -> Vec<u8> {
        let text = String::from_utf8_lossy(output);
        if !self.entries.iter().any(|entry| text.contains(entry)) {
            return output.to_vec();
        }

        let mut text = text.into_owned();
        for entry in &self.entries {
            text = text.replace(entry, &format!("{} …", program_name(entry)));
        }
        text.into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_entries_with_several_words_are_masked() {
        let command = ["timeout", "5", "check -p", "check -p4711"].map(String::from);
        let mask = ArgumentMask::new(&command);

        let masked = mask.apply(b"timeout: cannot run 'check -p4711' after 5 s");
        assert_eq!(masked, "timeout: cannot run 'check …' after 5 s".as_bytes());
        assert_eq!(mask.apply(b"check \xff-p4711"), b"check \xff-p4711");
    }

    #[test]
    fn entry_with_an_escaped_backslash_is_masked() {
        let mask = ArgumentMask::new(&[r"check -p47\11".to_owned()]);
        assert_eq!(mask.apply(br"'check -p47\\11'"), "'check …'".as_bytes());
    }
}
