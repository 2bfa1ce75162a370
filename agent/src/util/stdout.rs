//! Non-panicking standard output. The standard library's `print!` panics if a write fails, for
//! example on a full disk.

use std::fmt;
use std::io::{self, Write};

use crate::util::error::{Failure, Result};

macro_rules! print {
    ($($text:tt)*) => { $crate::util::stdout::write(format_args!($($text)*)) };
}

macro_rules! println {
    ($($text:tt)*) => {
        $crate::util::stdout::write(format_args!("{}\n", format_args!($($text)*)))
    };
}

/// Writes all of the text, or exits with code 1 on failure.
pub fn write(text: fmt::Arguments<'_>) {
    let mut stdout = io::stdout().lock();
    if let Err(error) = stdout.write_fmt(text).and_then(|()| stdout.flush()) {
        eprintln!("onemac: cannot write to standard output: {error}");
        std::process::exit(1);
    }
}

/// Prints a value as JSON.
pub fn print_json(value: &impl serde::Serialize) -> Result<()> {
    let json = serde_json::to_string_pretty(value).map_err(Failure::failed)?;
    println!("{json}");
    Ok(())
}
