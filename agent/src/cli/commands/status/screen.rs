//! Fits the status to a terminal.

use std::io::{self, IsTerminal};

use ratatui::termion;

use crate::util::names::wrap_words;

/// Size of the smallest terminal for which the output is wrapped or truncated. A serial console
/// reports 0 by 0.
const MIN_WIDTH: u16 = 20;
const MIN_HEIGHT: u16 = 8;

/// Size of a terminal, in characters.
#[derive(Clone, Copy)]
pub struct Screen {
    width: usize,
    height: usize,
}

impl Screen {
    /// Returns the terminal of the standard output, if it has one with a usable size.
    pub fn of_stdout() -> Option<Self> {
        if !io::stdout().is_terminal() {
            return None;
        }
        let (width, height) = termion::terminal_size().ok()?;
        Self::new(width, height)
    }

    pub fn new(width: u16, height: u16) -> Option<Self> {
        if width < MIN_WIDTH || height < MIN_HEIGHT {
            return None;
        }
        Some(Screen {
            width: width.into(),
            height: height.into(),
        })
    }

    /// Returns the number of rows above the next prompt.
    pub fn room(self) -> usize {
        self.height - 1
    }

    /// Returns the number of rows that these lines take.
    pub fn rows(self, lines: &[String]) -> usize {
        lines
            .iter()
            .map(|line| line.chars().count().div_ceil(self.width).max(1))
            .sum()
    }

    /// Word-wraps a line that is too long. Table rows, recognised by their runs of spaces, are not
    /// wrapped.
    pub fn wrap(self, line: &str) -> Vec<String> {
        if line.chars().count() <= self.width || line.trim_start().contains("  ") {
            return vec![line.into()];
        }
        wrap_words(line.split(' '), self.width, 5)
    }

    /// Keeps the lines that fit in `room` rows, and says how many were left out.
    pub fn truncate(self, mut lines: Vec<String>, room: usize) -> Vec<String> {
        if self.rows(&lines) <= room {
            return lines;
        }

        let shown = (0..lines.len())
            .take_while(|last| self.rows(&lines[..=*last]) < room)
            .count();
        let omitted = lines.split_off(shown).len();
        lines.push(format!(
            "... {omitted} more lines; see `onemac status | less`"
        ));
        lines
    }
}
