//! Runs system tools (`ip`, `bridge`, `nft`) and converts their failures into errors that include
//! the command line.

use std::ffi::OsStr;
use std::io::Write;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, bail};

/// Runs a program to completion and returns its standard output.
///
/// # Errors
/// Returns an error if the program cannot be started or exits with a non-zero status. The message
/// includes the command line and the program's standard error.
pub fn run<S: AsRef<OsStr>>(program: &str, args: &[S]) -> Result<String> {
    let mut command = Command::new(program);
    command.args(args);
    run_command(&mut command)
}

/// Like [`run`], but for a command that has already been built.
///
/// # Errors
/// See [`run`].
pub fn run_command(command: &mut Command) -> Result<String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("could not start {command:?}"))?;
    check_output(command, &output)
}

/// Like [`run_command`], but writes `input` to the program's standard input.
///
/// # Errors
/// See [`run`]. The message also includes the input.
pub fn run_with_input(command: &mut Command, input: &str) -> Result<String> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("could not start {command:?}"))?;
    // The programs used here read all their input before writing much output, so full pipes cannot
    // cause a deadlock.
    child
        .stdin
        .take()
        .context("no standard input")?
        .write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    check_output(command, &output).with_context(|| format!("its input was:\n{input}"))
}

fn check_output(command: &Command, output: &Output) -> Result<String> {
    if !output.status.success() {
        bail!(
            "{command:?} ended with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
