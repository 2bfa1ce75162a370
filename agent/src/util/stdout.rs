//! Standard output without panics: the standard library's `print!` panics where writing fails, such as on a full disk.

use std::fmt;
use std::io::{self, Write};

use crate::util::error::{Failure, Result};

macro_rules! print {
    ($($text:tt)*) => { $crate::util::stdout::write(format_args!($($text)*)) };
}

macro_rules! println {
    ($($text:tt)*) => { $crate::util::stdout::write(format_args!("{}\n", format_args!($($text)*))) };
}

/// Writes the whole text, or ends the program with exit code 1.
pub fn write(text: fmt::Arguments<'_>) {
    let mut stdout = io::stdout().lock();
    if let Err(error) = stdout.write_fmt(text).and_then(|()| stdout.flush()) {
        eprintln!("onemac: cannot write to standard output: {error}");
        std::process::exit(1);
    }
}

/// Prints a value as JSON.
pub fn print_json(value: &impl serde::Serialize) -> Result<()> {
    println!("{}", serde_json::to_string_pretty(value).map_err(Failure::failed)?);
    Ok(())
}
