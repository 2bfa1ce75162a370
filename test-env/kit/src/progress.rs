//! Progress of long work: one line at the end of the terminal.
//!
//! The line appears after [`show`], and only where standard error is a terminal. So shared code may always report: tests do not
//! call [`show`].

use std::borrow::Cow;
use std::io::{ErrorKind, Write};
use std::sync::OnceLock;
use std::thread::sleep;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

static LINE: OnceLock<ProgressBar> = OnceLock::new();

const SECOND: Duration = Duration::from_secs(1);

/// Removes the line on drop.
#[derive(Debug)]
#[must_use]
pub struct Shown(());

/// Shows the line from now on.
pub fn show() -> Shown {
    let line = LINE.get_or_init(ProgressBar::new_spinner);
    if let Ok(style) = ProgressStyle::with_template("{elapsed_precise}  {prefix}{wide_msg}") {
        line.set_style(style);
    }
    if !line.is_hidden() {
        line.enable_steady_tick(SECOND);
    }
    Shown(())
}

impl Drop for Shown {
    fn drop(&mut self) {
        if let Some(line) = LINE.get() {
            line.finish_and_clear();
        }
    }
}

/// Sets the text of the line: the present step.
pub fn tell(what: impl Into<Cow<'static, str>>) {
    if let Some(line) = LINE.get() {
        line.set_message(what);
    }
}

/// Sets the part of the work to which all following steps belong: `power cut 3 of 10`.
pub fn part(what: &str, number: usize, of: usize) {
    if let Some(line) = LINE.get() {
        line.set_prefix(format!("{what} {number} of {of}: "));
    }
}

/// Sleeps, and shows how much of the time is over.
pub fn pass(what: &str, span: Duration) {
    let began = Instant::now();
    while let Some(left) = span.checked_sub(began.elapsed()).filter(|left| !left.is_zero()) {
        tell(format!("{what}, {} s of {}", began.elapsed().as_secs(), span.as_secs()));
        sleep(left.min(SECOND));
    }
}

/// Prints a line of the results, unless the reader has gone, as `head` does.
///
/// # Panics
/// When the output fails for another reason, as `println!` does.
pub fn print(result: &str) {
    let print = || match writeln!(std::io::stdout(), "{result}") {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => panic!("cannot print the results: {error}"),
        _ => {}
    };
    match LINE.get() {
        Some(line) => line.suspend(print),
        None => print(),
    }
}

/// `println!`, above the line of [`progress`](crate::progress).
#[macro_export]
macro_rules! say {
    ($($result:tt)*) => { $crate::progress::print(&format!($($result)*)) };
}
