//! Progress of long work: on a terminal one line that replaces itself, elsewhere a line for each change.

use std::io::{IsTerminal, Write, stdout};

pub struct Progress {
    in_place: bool,
    told: String,
}

impl Progress {
    pub fn new() -> Self {
        let dumb = std::env::var("TERM").is_ok_and(|term| term == "dumb");
        Progress { in_place: stdout().is_terminal() && !dumb, told: String::new() }
    }

    /// Prints the progress, if the text has changed.
    pub fn tell(&mut self, text: String) {
        if text == self.told {
            return;
        }
        match self.in_place {
            // Goes back to the start of the line, and clears it.
            true => print!("\r\x1b[K{}", text.replace('\n', "; ")),
            false => println!("{text}"),
        }
        let _ = stdout().flush();
        self.told = text;
    }

    /// The same, but only on a terminal: the reader of a pipe wants the end.
    pub fn pass_time(&mut self, text: String) {
        if self.in_place {
            self.tell(text);
        }
    }
}

impl Drop for Progress {
    /// Clears the line, so that the next output begins a line of its own.
    fn drop(&mut self) {
        if self.in_place && !self.told.is_empty() {
            print!("\r\x1b[K");
            let _ = stdout().flush();
        }
    }
}
