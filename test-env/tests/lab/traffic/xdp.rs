//! Tests that with `xdp`, most packets from other hosts' clients are dropped before they reach the
//! rules, without affecting any client.

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::{Host, Lab, PATIENCE, Plan};

/// Returns the ID of the XDP program on the service interface.
fn program(host: &Host) -> Result<Option<u64>> {
    host.netns().xdp_program("eth0")
}

fn dropped(host: &Host) -> Result<u64> {
    host.status()?["xdp_dropped"]
        .as_u64()
        .context("no count of dropped packets")
}

fn check_xdp_mode(mode: &str) -> Result<()> {
    let mut plan = Plan::hosts(3).lease("3s");
    plan.config.more = format!("xdp: {mode}\n");
    let lab = Lab::start(&plan)?;
    for host in lab.hosts() {
        let status = host.status()?;
        ensure!(
            status["xdp"] == mode,
            "{}: {} instead of {mode}; {}",
            host.name(),
            status["xdp"],
            status["warnings"]
        );
    }
    let prober = Prober::new(lab.clients(), 100, 100);
    prober.udp()?.ensure_answered_once("UDP")?;
    prober.tcp()?.ensure_answered_once("TCP")?;
    for host in lab.hosts() {
        // Two thirds of the packets from the 400 client flows belong to other hosts.
        ensure!(
            dropped(host)? > 200,
            "{} has dropped only {}",
            host.name(),
            dropped(host)?
        );
    }

    // The XDP program passes packets for newly acquired slices.
    let h1 = lab.host(1);
    let done = lab.host(2).onemac(&["drain"])?;
    ensure!(done.code == 0, "{done:?}");
    lab.wait_settled()?;
    prober.udp()?.ensure_answered_once("UDP without h2")?;

    // The XDP program outlives its agent, and the next agent replaces it.
    let first = program(h1)?;
    h1.kill_agent();
    ensure!(
        first.is_some() && program(h1)? == first,
        "{first:?} went with its agent"
    );
    h1.start_agent()?;
    lab.wait_until("the next agent's program is there", PATIENCE, || {
        Ok(program(h1)?.is_some_and(|now| Some(now) != first))
    })?;
    lab.wait_settled()?;
    prober.udp()?.ensure_answered_once("UDP after a restart")?;

    ensure!(h1.stop_agent()?.success(), "{}", h1.agent_log(20));
    ensure!(program(h1)?.is_none(), "the program stayed");
    let h3 = lab.host(3);
    h3.kill_agent();
    let clean = h3.onemac(&["clean"])?;
    ensure!(clean.code == 0 && program(h3)?.is_none(), "{clean:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn serves_with_native_xdp() -> Result<()> {
    check_xdp_mode("native")
}

#[test]
#[ignore = "needs root"]
fn serves_with_generic_xdp() -> Result<()> {
    check_xdp_mode("generic")
}
