//! Tests that many concurrent health checks against broken servers do not delay the agent's event
//! loop.

use std::fmt::Write as _;
use std::net::{Ipv6Addr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Host, LAB_LEASE, Lab, Netns, PATIENCE, ensure_on_time};
use socket2::{Domain, Socket, Type};

use super::cluster::{DNS, service_status, start, wait_owned};

/// How long the leases must hold. Each command runs about thirty times in that period.
const OBSERVATION: Duration = LAB_LEASE.saturating_mul(10);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(300);

const SILENT_PORT: u16 = 9000;
/// Number of services whose server never responds. Together with the other services, this makes 64,
/// the maximum that a configuration allows.
const SILENT: u16 = 60;
/// Misbehaving check commands, each given as its name, its script and part of the expected error.
const COMMANDS: [(&str, &str, &str); 3] = [
    (
        "forks",
        "i=0; while [ $i -lt 40 ]; do sleep 1000 & i=$((i+1)); done; wait",
        "did not finish within",
    ),
    (
        "hangs",
        "trap '' TERM INT HUP; sleep 1000",
        "did not finish within",
    ),
    (
        "fills",
        "while :; do printf '%4096s' onemac; done",
        "wrote more than",
    ),
];

#[test]
#[ignore = "needs root"]
fn failing_checks_do_not_disrupt_leases_or_traffic() -> Result<()> {
    retry_on_disturbance(serves_beside_failing_checks)
}

fn serves_beside_failing_checks() -> Result<()> {
    let mut services = DNS.to_owned();
    for number in 1..=SILENT {
        write!(
            services,
            "  - {{ name: silent{number}, ports: [{}], check: {{ type: http, ",
            8000 + number
        )?;
        writeln!(
            services,
            "port: {SILENT_PORT}, interval: 300ms, timeout: 300ms }} }}"
        )?;
    }
    for (port, (name, script, _)) in (8100..).zip(COMMANDS) {
        write!(
            services,
            "  - {{ name: {name}, ports: [{port}], check: {{ type: exec, "
        )?;
        writeln!(
            services,
            "command: [/bin/sh, -c, \"{script}\"], interval: 1s, timeout: 1s }} }}"
        )?;
    }
    let lab = start(2, &services)?;
    wait_owned(&lab, "dns", &[512, 512])?;
    // Measure a baseline. Without a listener, each check is refused immediately.
    let calm = leases(&lab, LAB_LEASE)?;
    let _listeners = lab
        .hosts()
        .iter()
        .map(|host| listen(host.netns()))
        .collect::<Result<Vec<_>>>()?;
    wait_owned(&lab, "dns", &[512, 512])?;
    let lives = || {
        lab.hosts()
            .iter()
            .map(Host::incarnation)
            .collect::<Result<Vec<_>>>()
    };
    let before = lives()?;
    let watched = COMMANDS
        .iter()
        .map(|(name, _, why)| (*name, *why))
        .chain([("silent60", "no response")]);
    for (service, why) in watched {
        lab.wait_until(&format!("{service} to be ill"), PATIENCE, || {
            for host in lab.hosts() {
                let told = service_status(host, service)?;
                let said = told["why"].as_str().unwrap_or_default();
                ensure!(told["healthy"] == false && said.contains(why), "{told}");
            }
            Ok(true)
        })?;
    }
    // Measure again over several more rounds of checks.
    let beside = leases(&lab, OBSERVATION)?;
    eprintln!(
        "left of the lease in ms, lowest and median: {calm:?} in calm, {beside:?} beside the \
         checks"
    );
    wait_owned(&lab, "dns", &[512, 512])?;
    Prober::new(lab.clients(), 20, 20)
        .udp()?
        .ensure_answered_once("meanwhile")?;
    ensure_on_time!(
        lives()? == before,
        "a lease ran out: {:?}, before {before:?}",
        lives()?
    );
    Ok(())
}

/// Samples the hosts' remaining lease time for `span`, and returns the minimum and the median.
fn leases(lab: &Lab, span: Duration) -> Result<(u64, u64)> {
    let end = Instant::now() + span;
    let mut left = Vec::new();
    for host in lab.hosts().iter().cycle() {
        left.push(host.status()?["lease_ms"].as_u64().unwrap_or_default());
        if Instant::now() >= end {
            break;
        }
        sleep(SAMPLE_INTERVAL);
    }

    left.sort_unstable();
    Ok((left[0], left[left.len() / 2]))
}

/// Opens a port on which the kernel completes handshakes, but nothing is ever sent.
fn listen(netns: &Netns) -> Result<Socket> {
    netns.sysctl(&[("net.core.somaxconn", "65535")])?;
    netns.within(|| {
        let socket = Socket::new(Domain::IPV6, Type::STREAM, None)?;
        socket.set_only_v6(false)?;
        socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, SILENT_PORT)).into())?;
        socket.listen(65535)?;
        Ok(socket)
    })
}
