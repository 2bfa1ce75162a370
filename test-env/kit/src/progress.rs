//! Shows the progress of long-running work in a status line at the bottom of the terminal.
//!
//! The line only appears after [`show`] has been called, and only if standard error is a terminal.
//! Tests do not call [`show`], so shared code can always report progress.

use std::borrow::Cow;
use std::io::{ErrorKind, Write};
use std::sync::OnceLock;
use std::thread::sleep;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

static LINE: OnceLock<ProgressBar> = OnceLock::new();

const SECOND: Duration = Duration::from_secs(1);

/// Guard that removes the status line on drop.
#[derive(Debug)]
#[must_use]
pub struct ProgressGuard(());

/// Starts showing the status line.
pub fn show() -> ProgressGuard {
    let line = LINE.get_or_init(ProgressBar::new_spinner);
    if let Ok(style) = ProgressStyle::with_template("{elapsed_precise}  {prefix}{wide_msg}") {
        line.set_style(style);
    }
    if !line.is_hidden() {
        line.enable_steady_tick(SECOND);
    }
    ProgressGuard(())
}

impl Drop for ProgressGuard {
    fn drop(&mut self) {
        if let Some(line) = LINE.get() {
            line.finish_and_clear();
        }
    }
}

/// Sets the status line's text to describe the current step.
pub fn set_message(what: impl Into<Cow<'static, str>>) {
    if let Some(line) = LINE.get() {
        line.set_message(what);
    }
}

/// Sets a prefix that identifies the current stage of the work, such as `power cut 3 of 10`.
pub fn set_stage(what: &str, number: usize, of: usize) {
    if let Some(line) = LINE.get() {
        line.set_prefix(format!("{what} {number} of {of}: "));
    }
}

/// Sleeps while showing how much of the time has elapsed.
pub fn sleep_with_progress(what: &str, span: Duration) {
    let began = Instant::now();
    while let Some(left) = span
        .checked_sub(began.elapsed())
        .filter(|left| !left.is_zero())
    {
        set_message(format!(
            "{what}, {} s of {}",
            began.elapsed().as_secs(),
            span.as_secs()
        ));
        sleep(left.min(SECOND));
    }
}

/// Prints a line of results. A closed pipe, as caused by `head`, is ignored.
///
/// # Panics
/// Panics if writing fails for any other reason, like `println!`.
pub fn print(result: &str) {
    let print = || match writeln!(std::io::stdout(), "{result}") {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            panic!("cannot print the results: {error}")
        }
        _ => {}
    };
    match LINE.get() {
        Some(line) => line.suspend(print),
        None => print(),
    }
}

/// Like `println!`, but prints above the [`progress`](crate::progress) status line.
#[macro_export]
macro_rules! say {
    ($($result:tt)*) => { $crate::progress::print(&format!($($result)*)) };
}
