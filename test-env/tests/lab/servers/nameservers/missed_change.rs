//! The zone changes while a secondary with the guide's setup is down. Nothing notifies the secondary
//! later, and the zone's own timers are far longer than the test waits.

use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use onemac_test_env::{Lab, PATIENCE, Plan, addr};

use super::primary::Primary;
use super::program::{BIND, KNOT, NSD, Nameserver, POWERDNS};
use super::{certificate, suite};

/// The guide's retry time for BIND. The other servers check at once.
const LONGEST_DELAY: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs root"]
fn knot_catches_up_at_startup() -> Result<()> {
    catches_up_at_startup(&KNOT)
}

#[test]
#[ignore = "needs root"]
fn nsd_catches_up_at_startup() -> Result<()> {
    catches_up_at_startup(&NSD)
}

#[test]
#[ignore = "needs root"]
fn bind_catches_up_at_startup() -> Result<()> {
    catches_up_at_startup(&BIND)
}

#[test]
#[ignore = "needs root"]
fn powerdns_catches_up_at_startup() -> Result<()> {
    catches_up_at_startup(&POWERDNS)
}

fn catches_up_at_startup(program: &Nameserver) -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    host.netns().sysctl(program.sysctls)?;
    let primary = Primary::start(&lab)?;
    let tls = certificate(&lab)?;

    let wait_for_serial = |wanted: u32| {
        lab.wait_until(
            &format!("serial {wanted}"),
            LONGEST_DELAY + PATIENCE,
            || {
                let served =
                    suite::serial(lab.neighbour(), addr::NEIGHBOUR4.into(), host.v4().into())?;
                Ok(served == Some(wanted))
            },
        )
        .with_context(|| program.log(host))
    };

    let mut server = program.start(host, &tls, "1232")?;
    wait_for_serial(1)?;

    // A server that is killed may not have saved its timers, and would then check the zone anyway.
    server.signal_all(Signal::SIGTERM)?;
    server.wait_exit(PATIENCE)?;
    primary.change(2)?;

    let _server = program.start(host, &tls, "1232")?;
    wait_for_serial(2)?;
    Ok(())
}
