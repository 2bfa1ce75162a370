//! Resolves the deadlock between systemd and a role hook that runs `systemctl stop`.
//!
//! The agent starts after the servers, so systemd stops them only once the agent has exited. The
//! agent exits only once its hooks have finished, and the hook waits for systemd. While the agent
//! is being stopped, it therefore tells systemd to ignore the ordering of the queued job that a
//! hook is waiting for. It never stops a unit that has no such job.

use std::fs;
use std::path::Path;
use std::time::Duration;

use onemac_linux::processes;
use rustix::process::{Pid, getpgid};

use crate::deadline::Deadline;
use crate::exec::{self, CommandInput, EarlierRuns};
use crate::failure::Failure;
use crate::sandbox::is_systemd_unit;

const INTERVAL: Duration = Duration::from_millis(500);
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(5);

/// Watches the process group of a hook. Drop the future when the hook has exited.
pub(crate) async fn keep_unblocking(group: Pid) -> ! {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if is_systemd_unit()
            && let Err(error) = unblock(group).await
        {
            tracing::debug!("cannot check whether a role hook is waiting for systemd: {error}");
        }
    }
}

async fn unblock(group: Pid) -> Result<(), Failure> {
    for command_line in command_lines(group) {
        for name in units_to_stop(&command_line) {
            unblock_unit(name).await?;
        }
    }
    Ok(())
}

/// Lets a unit's queued stop job run at once, if the agent is being stopped.
async fn unblock_unit(name: &str) -> Result<(), Failure> {
    // The hook may use an alias, or leave out `.service`.
    let unit = systemctl(&["show", "--property=Id", "--value", "--", name]).await?;
    let unit = unit.trim();

    let agent_jobs = systemctl(&[
        "list-jobs",
        "--no-legend",
        "onemac.service",
        "onemac@*.service",
    ])
    .await?;
    let unit_jobs = systemctl(&["list-jobs", "--no-legend", "--", unit]).await?;

    let agent_is_stopping = stop_job(&agent_jobs, "running").is_some();
    if agent_is_stopping && let Some(kind) = stop_job(&unit_jobs, "waiting") {
        tracing::info!(
            "a role hook is waiting for systemd to {kind} {unit}, so that is done before the agent \
             exits"
        );
        systemctl(&[
            "--no-block",
            "--job-mode=ignore-dependencies",
            kind,
            "--",
            unit,
        ])
        .await?;
    }
    Ok(())
}

/// Returns the command line of each process in a group, with NUL between the arguments.
fn command_lines(group: Pid) -> Vec<String> {
    let pids = processes::ids().filter_map(Pid::from_raw);
    let members = pids.filter(|pid| getpgid(Some(*pid)) == Ok(group));
    members
        .filter_map(|pid| {
            fs::read_to_string(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).ok()
        })
        .collect()
}

/// Returns the units that this command line asks systemd to stop or restart.
fn units_to_stop(command_line: &str) -> Vec<&str> {
    let mut words = command_line.split_terminator('\0');
    let program = words.next().unwrap_or_default();
    if !Path::new(program).ends_with("systemctl") {
        return Vec::new();
    }

    let from_verb = words.skip_while(|word| !matches!(*word, "stop" | "restart" | "disable"));
    from_verb
        .skip(1)
        .filter(|word| !word.starts_with('-'))
        .collect()
}

/// Returns the type of a job in the output of `systemctl list-jobs` that stops a unit and is in
/// this state.
fn stop_job<'a>(jobs: &'a str, state: &str) -> Option<&'a str> {
    jobs.lines().find_map(|job| {
        let columns: Vec<&str> = job.split_whitespace().collect();
        match columns[..] {
            [_id, _unit, kind @ ("stop" | "restart"), found] if found == state => Some(kind),
            _ => None,
        }
    })
}

/// Runs systemctl and returns the start of its output.
async fn systemctl(arguments: &[&str]) -> Result<String, Failure> {
    let command: Vec<String> = ["systemctl"]
        .iter()
        .chain(arguments)
        .map(|word| (*word).to_owned())
        .collect();
    let deadline = Deadline::start(SYSTEMCTL_TIMEOUT);
    let mut earlier = EarlierRuns::default();

    let output = Box::pin(exec::run(
        &command,
        Some("root"),
        CommandInput::Nothing,
        deadline,
        &mut earlier,
    ))
    .await?;
    Ok(String::from_utf8_lossy_owned(output))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_units_of_a_stop_command() {
        assert_eq!(
            units_to_stop("/bin/systemctl\0-q\0stop\0a\0--no-ask-password\0b.socket\0"),
            ["a", "b.socket"]
        );
        assert_eq!(units_to_stop("systemctl\0start\0a\0"), [""; 0]);
        assert_eq!(units_to_stop("/bin/sh\0stop\0a\0"), [""; 0]);
    }

    #[test]
    fn only_queued_stop_jobs_count() {
        assert_eq!(
            stop_job("71 jobs.service stop waiting\n", "waiting"),
            Some("stop")
        );
        for jobs in [
            "",
            "71 jobs.service start waiting\n",
            "71 jobs.service stop running\n",
        ] {
            assert_eq!(stop_job(jobs, "waiting"), None, "{jobs}");
        }
    }
}
