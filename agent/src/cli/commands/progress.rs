//! Progress output for long operations. On a terminal it updates one line in place, and otherwise
//! it prints a line for each change.

use std::io::{IsTerminal, Write, stdout};

pub struct Progress {
    in_place: bool,
    last_text: String,
}

impl Progress {
    pub fn new() -> Self {
        let dumb = std::env::var("TERM").is_ok_and(|term| term == "dumb");
        Progress {
            in_place: stdout().is_terminal() && !dumb,
            last_text: String::new(),
        }
    }

    /// Prints the progress, if the text has changed.
    pub fn update(&mut self, text: String) {
        if text == self.last_text {
            return;
        }

        if self.in_place {
            // Return to the start of the line and clear it.
            print!("\r\x1b[K{}", text.replace('\n', "; "));
        } else {
            println!("{text}");
        }
        let _ = stdout().flush();
        self.last_text = text;
    }

    /// Like `update`, but prints only on a terminal, because a pipe's reader wants just the final
    /// result.
    pub fn update_if_terminal(&mut self, text: String) {
        if self.in_place {
            self.update(text);
        }
    }
}

impl Drop for Progress {
    /// Clears the line, so that the next output starts on an empty one.
    fn drop(&mut self) {
        if self.in_place && !self.last_text.is_empty() {
            print!("\r\x1b[K");
            let _ = stdout().flush();
        }
    }
}
