//! Runs the programs whose output goes into the report.

use std::process::{Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::config::instance::names;
use crate::util::error::Result;

const TIMEOUT: Duration = Duration::from_mins(1);

/// Runs a program, and kills it if it hangs.
pub fn run(program: &str, arguments: &[&str]) -> Result<Output> {
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(cannot!("run {program}"))?;
    let pid = Pid::from_raw(child.id() as i32);

    let (sender, finished) = mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));

    let Ok(output) = finished.recv_timeout(TIMEOUT) else {
        let _ = kill(pid, Signal::SIGKILL);
        return Err(failed!("{program} hung for {} s", TIMEOUT.as_secs()));
    };
    output.map_err(cannot!("read the output of {program}"))
}

/// Returns everything that a program prints, or the reason why it did not run.
pub fn transcript(program: &str, arguments: &[&str]) -> String {
    match run(program, arguments) {
        Ok(output) => {
            let bytes = [output.stdout, output.stderr].concat();
            String::from_utf8_lossy(&bytes).trim_end().into()
        }
        Err(why) => why.to_string(),
    }
}

/// Returns the transcript of one of onemac's commands. It runs in a process of its own, because its
/// crash may be the bug to report.
pub fn onemac(command: &str, options: &[&str]) -> String {
    let mut arguments = vec![command];
    arguments.extend(options);
    if let Some(instance) = names().suffix.strip_prefix('-') {
        arguments.extend(["--instance", instance]);
    }

    let binary = std::env::current_exe().unwrap_or_else(|_| "onemac".into());
    transcript(&binary.to_string_lossy(), &arguments)
}
