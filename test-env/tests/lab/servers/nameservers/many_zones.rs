//! An NSD primary changes hundreds of zones at once, and notifies only the VIP.
//!
//! The secondaries are NSD too, because it enlarges its own receive buffer. The guide's sysctl for
//! the other servers belongs to the whole machine, so a lab cannot set it.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, Netns, PATIENCE, Plan, Process, addr, command_with_mounts, run};

const ZONES: usize = 400;
const SERVICES: &str = "services: [{ name: dns, ports: [53], protocols: [udp, tcp], \
                        check: { type: dns, query: zone0.test, record: SOA, timeout: 3s } }]\n";

#[test]
#[ignore = "needs root"]
fn every_host_updates_all_zones_with_flooding() -> Result<()> {
    every_host_updates_all_zones("unicast")
}

#[test]
#[ignore = "needs root"]
fn every_host_updates_all_zones_in_relay_mode() -> Result<()> {
    every_host_updates_all_zones("relay")
}

fn every_host_updates_all_zones(link: &str) -> Result<()> {
    let mut plan = Plan::hosts(2).link(link);
    plan.config.vips = vec![addr::VIP4.into()];
    plan.config.more += SERVICES;
    let lab = Lab::build(&plan)?;

    let zone_file = lab.dir().join("zone");
    write_zone(&zone_file, 1)?;
    let primary = start_primary(&lab, &zone_file)?;
    wait_for_serial(&lab, addr::NEIGHBOUR4, 1)?;

    let _secondaries = start_secondaries(&lab)?;
    for host in lab.hosts() {
        wait_for_serial(&lab, host.v4(), 1)?;
    }
    lab.start_agents()?;
    lab.wait_settled()?;

    write_zone(&zone_file, 2)?;
    primary.reload()?;
    for host in lab.hosts() {
        wait_for_serial(&lab, host.v4(), 2)?;
    }
    Ok(())
}

fn zone_names() -> impl Iterator<Item = String> {
    (0..ZONES).map(|number| format!("zone{number}.test"))
}

/// Writes the file of all zones. Their refresh time is a day, so only a NOTIFY updates a secondary.
fn write_zone(file: &Path, serial: u32) -> Result<()> {
    let zone = format!("@ 60 SOA ns hostmaster {serial} 86400 86400 864000 60\n@ 60 NS ns\n");
    Ok(fs::write(file, zone)?)
}

/// Waits until a server has this serial in every zone.
fn wait_for_serial(lab: &Lab, server: Ipv4Addr, serial: u32) -> Result<()> {
    let zones = Vec::from_iter(zone_names()).join(" ");
    let query = format!("@{server} +short +tcp +keepopen -t SOA {zones}");
    let arguments = Vec::from_iter(query.split(' '));

    lab.wait_until(&format!("serial {serial} on {server}"), PATIENCE, || {
        let records = lab.neighbour().run("kdig", &arguments)?;
        let current = records.matches(&format!(". {serial} ")).count();
        ensure!(current == ZONES, "only {current} of {ZONES} zones have it");
        Ok(true)
    })?;
    Ok(())
}

fn start_primary(lab: &Lab, zone_file: &Path) -> Result<Nsd> {
    let zone_settings = format!(
        "zonefile: {}
         notify: {} NOKEY
         outgoing-interface: {}
         provide-xfr: 0.0.0.0/0 NOKEY",
        zone_file.display(),
        addr::VIP4,
        addr::NEIGHBOUR4,
    );
    Nsd::start(
        lab.neighbour(),
        lab.dir(),
        &[addr::NEIGHBOUR4],
        &zone_settings,
    )
}

fn start_secondaries(lab: &Lab) -> Result<Vec<Nsd>> {
    let primary = addr::NEIGHBOUR4;
    let zone_settings = format!("allow-notify: {primary} NOKEY\nrequest-xfr: AXFR {primary} NOKEY");

    let mut secondaries = Vec::new();
    for host in lab.hosts() {
        let addresses = [addr::VIP4, host.v4()];
        secondaries.push(Nsd::start(
            host.netns(),
            host.dir(),
            &addresses,
            &zone_settings,
        )?);
    }
    Ok(secondaries)
}

struct Nsd {
    config_file: PathBuf,
    _process: Process,
}

impl Nsd {
    fn start(
        netns: &Netns,
        parent_dir: &Path,
        addresses: &[Ipv4Addr],
        zone_settings: &str,
    ) -> Result<Self> {
        let dir = parent_dir.join("nsd");
        fs::create_dir_all(&dir)?;
        let config_file = dir.join("nsd.conf");
        fs::write(&config_file, config(&dir, addresses, zone_settings))?;

        let script = format!("nsd -d -c {}", config_file.display());
        let command = command_with_mounts(netns, &dir, &[], &script)?;
        Ok(Self {
            config_file,
            _process: Process::start(command, "nsd", &dir.join("log"), false)?,
        })
    }

    fn reload(&self) -> Result<()> {
        let config_file = self.config_file.to_string_lossy();
        run("nsd-control", &["-c", &config_file, "reload"])?;
        Ok(())
    }
}

fn config(dir: &Path, addresses: &[Ipv4Addr], zone_settings: &str) -> String {
    let dir = dir.display();
    let mut config = format!(
        "remote-control:
             control-enable: yes
             control-interface: {dir}/control.sock
         server:
             username: \"\"
             database: \"\"
             pidfile: \"\"
             xfrdfile: \"\"
             xfrdir: {dir}
             zonelistfile: {dir}/zone.list
             ip-freebind: yes\n"
    );

    for address in addresses {
        config += &format!("ip-address: {address}\n");
    }
    for zone in zone_names() {
        config += &format!("zone:\nname: {zone}\n{zone_settings}\n");
    }
    config
}
