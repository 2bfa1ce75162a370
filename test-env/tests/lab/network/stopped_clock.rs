//! A pause that is shorter than the lease, and stops the host's clock.
//!
//! A namespace has no clock of its own. To its peer, though, a host whose clock has fallen behind
//! looks like one whose probes are all delayed by that time.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::{Delay, Host, LAB_LEASE, SlowLink};

use super::false_alarms::ensure_never_reported;
use crate::quick_start;

const PAUSE: Duration = Duration::from_secs(3);
const LEASE: Duration = Duration::from_secs(10);

fn lengthen_lease(host: &Host) -> Result<()> {
    let [old, new] = [LAB_LEASE, LEASE].map(|lease| format!("lease: {}s", lease.as_secs()));
    let config = fs::read_to_string(host.config_path())?;
    ensure!(config.contains(&old), "{config}");
    Ok(fs::write(host.config_path(), config.replace(&old, &new))?)
}

#[test]
#[ignore = "needs root"]
fn pause_leaves_no_warning_on_the_quick_starts_pair() -> Result<()> {
    let lab = quick_start::init(2, "--service dns")?;
    lab.hosts().iter().try_for_each(lengthen_lease)?;
    let guest = lab.host(2);
    let link = SlowLink::insert(lab.switch().netns(), &guest.port())?;

    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    ensure_never_reported(&lab, "vip-traffic-not-received", PAUSE)?;
    let incarnation = guest.incarnation()?;

    guest.signal_agent(Signal::SIGSTOP)?;
    sleep(PAUSE);
    let clock_lag = Delay {
        probes: PAUSE,
        ..Delay::default()
    };
    link.set(Delay::default(), clock_lag);
    guest.signal_agent(Signal::SIGCONT)?;

    ensure_never_reported(&lab, "vip-traffic-not-received", LEASE * 3 / 2)?;
    ensure!(guest.incarnation()? == incarnation, "h2 has lost its lease");

    let clients = Prober::new(lab.clients(), 20, 0);
    lab.wait_until(
        "an OK status and replies for all clients",
        LEASE * 6,
        || {
            for host in lab.hosts() {
                let status = host.onemac(&["status"])?.stdout;
                ensure!(status.starts_with("OK:"), "{status}");
            }
            Ok(clients.udp()?.lost() == 0)
        },
    )?;
    Ok(())
}
