//! Tests that long-running commands show progress on a terminal, and print only results otherwise.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, Plan, Terminal, built_program, poll_until};

const PATIENCE: Duration = Duration::from_mins(5);

fn bench() -> Result<Command> {
    let mut command = Command::new(built_program("onemac-lab")?);
    command.args(["hostile", "--only", "calm", "--seconds", "5"]);
    // With this variable, the lab would print the logs of its agents.
    command.env_remove("NEXTEST");
    Ok(command)
}

#[test]
#[ignore = "needs root"]
fn benchmark_shows_progress_only_on_a_terminal() -> Result<()> {
    const MEASURING: &str = "measuring";

    // The lab is only needed for its directory.
    let lab = Lab::build(&Plan::hosts(1))?;
    let terminal = Terminal::run(&bench()?, lab.dir())?;
    for step in ["building a lab of 4 hosts", MEASURING, " s of 5"] {
        poll_until(PATIENCE, || Ok(terminal.text()?.contains(step)))?;
    }
    drop(terminal);

    let ended = bench()?.output()?;
    let (results, errors) = (
        String::from_utf8(ended.stdout)?,
        String::from_utf8(ended.stderr)?,
    );
    ensure!(
        results.starts_with("calm, 5 s: ") && !results.contains(MEASURING),
        "{results}"
    );
    // On a busy machine, a host may lose its lease.
    ensure!(
        errors.is_empty() || errors == "Failed: the load has disrupted the cluster.\n",
        "{errors}"
    );
    Ok(())
}
