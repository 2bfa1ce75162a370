//! Tests the limits of the control socket.

use std::fs;
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Lab, Plan};

/// Several times what the agent keeps open, but within this process's default limit of 1,024 files.
const IDLE_CLIENTS: usize = 600;

#[test]
#[ignore = "needs root"]
fn idle_clients_neither_use_up_files_nor_lock_the_operator_out() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    host.start_agent()?;
    lab.wait_settled()?;

    let socket = host.run_dir().join("control.sock");
    let mut idle_clients = Vec::new();
    for _ in 0..IDLE_CLIENTS {
        idle_clients.push(UnixStream::connect(&socket)?);
    }

    // The agent accepts this connection after all the idle ones.
    let status = host.onemac(&["status", "--json"])?;
    ensure!(status.code == 0, "{status:?}");

    let pid = host.agent_pid().context("the agent has exited")?;
    let open_files = fs::read_dir(format!("/proc/{pid}/fd"))?.count();
    ensure!(
        open_files < IDLE_CLIENTS / 2,
        "the agent has {open_files} open files"
    );
    Ok(())
}
