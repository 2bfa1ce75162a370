//! Runs Debian's Knot DNS on a host, bound to the VIPs. Every reply includes the host's name (NSID,
//! RFC 5001).
//!
//! We use Knot rather than NSD because it is a single process of about 8 MiB that is listening
//! after 12 ms, whereas NSD runs three processes that total about 50 MiB. Knot binds with
//! `IP_FREEBIND`, so the addresses need not exist yet.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use onemac_testkit::command::run;

use crate::network::netns::Netns;
use crate::processes::process::Process;
use crate::wait::poll_until;

/// The zone that all DNS servers in a lab serve. Clients query its TXT record.
pub(crate) const ZONE: &str = "example.org.";

/// Starts the DNS server on one host and waits until it is listening.
pub(crate) fn start(
    netns: &Netns,
    host: &str,
    vips: &[IpAddr],
    dir: &Path,
    outlives: bool,
) -> Result<Process> {
    let dir = dir.join("knot");
    // A power cut leaves the previous server's lock files behind.
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).with_context(|| format!("could not make {}", dir.display()))?;
    let zone = dir.join("zone");
    fs::write(&zone, zone_text("served"))?;
    let configuration = dir.join("knot.conf");
    fs::write(&configuration, text(host, vips, &dir, &zone))?;
    let mut command = netns.command("knotd");
    command.arg("-c").arg(&configuration);
    let log = dir.join("log");
    let mut process = Process::start(command, "knotd", &log, outlives)?;
    // Expect one UDP and one TCP socket per address.
    let listening = poll_until(Duration::from_secs(20), || {
        let sockets = netns.run("ss", &["-Hlntu", "sport", "=", "53"])?;
        Ok(!process.is_running() || sockets.lines().count() >= 2 * vips.len())
    });
    anyhow::ensure!(
        listening.is_ok() && process.is_running(),
        "the nameserver of {host} does not listen; its log ends:\n{}",
        process.log_tail(20)
    );
    Ok(process)
}

/// Reloads a running DNS server with a zone that has the given text in its TXT record.
pub(crate) fn set_txt_record(host_dir: &Path, said: &str) -> Result<()> {
    fs::write(host_dir.join("knot/zone"), zone_text(said))?;
    control(host_dir, &["--blocking", "zone-reload", ZONE])
}

/// Expires the zone of a running DNS server, so that it replies with SERVFAIL until it is
/// restarted.
pub(crate) fn expire(host_dir: &Path) -> Result<()> {
    control(
        host_dir,
        &["--blocking", "--force", "zone-purge", ZONE, "+expire"],
    )
}

fn control(host_dir: &Path, command: &[&str]) -> Result<()> {
    let socket = host_dir.join("knot/knot.sock");
    run(
        "knotc",
        &[&["--socket", &socket.to_string_lossy()], command].concat(),
    )
    .map(drop)
}

fn zone_text(said: &str) -> String {
    format!(
        "$ORIGIN {ZONE}\n$TTL 60\n@ SOA ns hostmaster 1 3600 600 86400 60\n@ NS ns\nns A 192.0.2.53\n@ TXT \"{said}\"\n"
    )
}

fn text(host: &str, vips: &[IpAddr], dir: &Path, zone: &Path) -> String {
    let listen: Vec<String> = vips.iter().map(|vip| format!("{vip}@53")).collect();
    format!(
        "server:\n    rundir: \"{dir}\"\n    listen: [ {listen} ]\n    nsid: {host}\n    udp-workers: 1\n    \
         tcp-workers: 1\n    background-workers: 1\ndatabase:\n    storage: \"{dir}\"\nlog:\n  - target: stderr\n    \
         any: notice\nzone:\n  - domain: {ZONE}\n    file: \"{zone}\"\n    journal-content: none\n    zonefile-sync: -1\n",
        dir = dir.display(),
        listen = listen.join(", "),
        zone = zone.display()
    )
}
