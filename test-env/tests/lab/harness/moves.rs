//! Tests that the lab's simulated operator performs the requested moves, and rejects impossible
//! ones before starting them.

use anyhow::{Result, ensure};
use onemac_test_env::moves::{Operation, Operator};
use onemac_test_env::{Lab, Plan, poll_until};

#[test]
#[ignore = "needs root"]
fn operator_restarts_crashed_agent_and_tracks_cluster_state() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let mut operator = Operator::prepare(&lab, 1)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    // Every host runs its own copy of the binary.
    let programs = lab
        .hosts()
        .iter()
        .map(|host| host.binary_path())
        .collect::<Result<Vec<_>>>()?;
    ensure!(programs[0] != programs[1], "{programs:?}");
    let before = lab.host(2).agent_pid();
    let done = operator.perform(Operation::Crash(2), None)?;
    ensure!(lab.host(2).agent_pid() != before, "it is the same process");
    poll_until(done.duration(), || {
        Ok(lab.host(2).status()?["view"]["agreed"] == true)
    })?;
    let refused = operator.perform(Operation::Join(2), None).unwrap_err();
    assert!(
        format!("{refused:#}").contains("not possible"),
        "{refused:#}"
    );
    Ok(())
}
