//! A BIND primary notifies only the VIPs, and signs its messages with TSIG. The three Knot
//! secondaries accept them only from the primary's address and with its key.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{
    Host, Lab, Netns, PATIENCE, Plan, Process, addr, client_v4, client_v6, ensure_on_time,
    has_warning,
};

use super::{Client, clients_per_host};

const SECRET: &str = "b25lbWFjIGxhYiwgbm90IGEgc2VjcmV0LCBmb3IgdGVzdHM=";
/// The primary notifies each zone in one IP version, so that neither can stand in for the other.
const ZONES: [&str; 2] = ["example.org", "example.net"];

#[test]
#[ignore = "needs root"]
fn all_clients_get_a_new_record_with_flooding() -> Result<()> {
    retry_on_disturbance(|| all_clients_get_a_new_record(""))
}

#[test]
#[ignore = "needs root"]
fn all_clients_get_a_new_record_in_relay_mode() -> Result<()> {
    retry_on_disturbance(|| all_clients_get_a_new_record("link: relay"))
}

#[test]
#[ignore = "needs root"]
fn all_clients_get_a_new_record_with_xdp() -> Result<()> {
    retry_on_disturbance(|| all_clients_get_a_new_record("xdp: native"))
}

fn all_clients_get_a_new_record(setting: &str) -> Result<()> {
    let lab = Lab::build(&plan(setting))?;
    let primary = Primary::start(&lab)?;
    let secondaries = lab.hosts().iter().map(start_secondary);
    let _secondaries = secondaries.collect::<Result<Vec<_>>>()?;
    wait_for_hosts(&lab, 1)?;
    lab.start_agents()?;
    lab.wait_passing("dns")?;
    if setting.starts_with("xdp") {
        for host in lab.hosts() {
            ensure!(host.status()?["xdp"] == "native", "XDP is not in use");
        }
    }

    let result = change_zones(&lab, &primary);
    if let Err(error) = &result {
        // A host without a lease owns no clients and accepts no NOTIFY. The primary does not repeat
        // a message that another host has answered.
        for host in lab.hosts() {
            let expired = &host.status()?["counters"]["leases_lapsed"];
            ensure_on_time!(expired == 0, "{} lost its lease: {error:#}", host.name());
        }
    }
    result
}

fn change_zones(lab: &Lab, primary: &Primary) -> Result<()> {
    let mut clients = clients_per_host(lab, client_v4(100), 1)?;
    clients.extend(clients_per_host(lab, client_v6(100), 1)?);
    primary.publish(2)?;
    wait_for_clients(lab, &clients, 2)?;

    // Hosts without clients must be up to date when they get them back.
    let output = lab.host(2).onemac(&["drain"])?;
    ensure!(output.code == 0, "{output:?}");
    make_unhealthy(lab, lab.host(3))?;
    primary.publish(3)?;
    wait_for_hosts(lab, 3)
}

fn plan(setting: &str) -> Plan {
    let mut plan = Plan::hosts(3);
    plan.config.more = format!(
        "{setting}
services:
  - {{ name: default, follows: dns }}
  - name: dns
    ports: [53]
    protocols: [udp, tcp]
    early_takeover: false
    check:
      - {{ type: dns, query: example.org, record: SOA, timeout: 3s }}
      - {{ type: dns, query: example.org, record: SOA, timeout: 3s, port: 5353 }}
"
    );
    plan
}

/// Blocks the port of the second check, so that the server still answers on the service's port.
fn make_unhealthy(lab: &Lab, host: &Host) -> Result<()> {
    let firewall = "table inet broken { chain input { \
                    type filter hook input priority 0; th dport 5353 reject; }; }";
    host.netns().run("nft", &[firewall])?;

    lab.wait_until("the host to be unhealthy", PATIENCE, || {
        Ok(has_warning(&host.status()?, "service-unhealthy"))
    })?;
    Ok(())
}

fn wait_for_clients(lab: &Lab, clients: &[Client<'_>], version: u32) -> Result<()> {
    lab.wait_until("every client to get the new record", PATIENCE, || {
        for client in clients {
            ensure_records(lab.clients(), client.address, client.vip(), version)?;
        }
        Ok(true)
    })?;
    Ok(())
}

fn wait_for_hosts(lab: &Lab, version: u32) -> Result<()> {
    lab.wait_until("every host to have the new record", PATIENCE, || {
        for host in lab.hosts() {
            let from = addr::NEIGHBOUR4.into();
            ensure_records(lab.neighbour(), from, host.v4().into(), version)?;
        }
        Ok(true)
    })?;
    Ok(())
}

/// Checks that a server has the record which only this version of each zone has.
fn ensure_records(netns: &Netns, client: IpAddr, server: IpAddr, version: u32) -> Result<()> {
    for zone in ZONES {
        let query = format!("-b {client} @{server} +short v{version}.{zone} A");
        let answer = netns.run("kdig", &Vec::from_iter(query.split(' ')))?;
        ensure!(answer.trim() == "192.0.2.7", "kdig {query}: {answer:?}");
    }
    Ok(())
}

struct Primary {
    dir: PathBuf,
    process: Process,
}

impl Primary {
    fn start(lab: &Lab) -> Result<Self> {
        let dir = lab.dir().join("primary");
        fs::create_dir_all(&dir)?;
        write_zone(&dir, 1)?;
        let config = dir.join("named.conf");
        fs::write(&config, primary_config(&dir))?;

        let mut command = lab.neighbour().command("named");
        command.args(["-g", "-n", "1", "-c"]).arg(&config);
        let process = Process::start(command, "the primary", &dir.join("log"), false)?;

        let own = addr::NEIGHBOUR4.into();
        lab.wait_until("the primary to answer", PATIENCE, || {
            ensure_records(lab.neighbour(), own, own, 1).map(|()| true)
        })
        .with_context(|| process.log_tail(20))?;
        Ok(Self { dir, process })
    }

    fn publish(&self, version: u32) -> Result<()> {
        write_zone(&self.dir, version)?;
        self.process.signal(Signal::SIGHUP)
    }
}

/// Writes the file of both zones. Their refresh time is a day, so only a NOTIFY updates a secondary.
fn write_zone(dir: &Path, version: u32) -> Result<()> {
    let zone = format!(
        "$TTL 60\n@ SOA ns hostmaster {version} 86400 86400 864000 60\n@ NS ns\n\
         ns A 192.0.2.53\nv{version} A 192.0.2.7\n"
    );
    Ok(fs::write(dir.join("zone"), zone)?)
}

fn primary_config(dir: &Path) -> String {
    let mut config = format!(
        "key shared {{ algorithm hmac-sha256; secret \"{SECRET}\"; }};
         controls {{ }};
         options {{
             directory \"{}\"; pid-file none; session-keyfile none;
             listen-on {{ {v4}; }}; listen-on-v6 {{ {v6}; }};
             notify-source {v4}; notify-source-v6 {v6};
             recursion no; dnssec-validation no;
             notify explicit; notify-delay 0; allow-transfer {{ key shared; }};
         }};\n",
        dir.display(),
        v4 = addr::NEIGHBOUR4,
        v6 = addr::NEIGHBOUR6,
    );

    let vips = [IpAddr::from(addr::VIP4), addr::VIP6.into()];
    for (zone, vip) in ZONES.into_iter().zip(vips) {
        config += &format!(
            "zone {zone} {{ type primary; file \"zone\"; also-notify {{ {vip} key shared; }}; }};\n"
        );
    }
    config
}

fn start_secondary(host: &Host) -> Result<Process> {
    let dir = host.dir().join("secondary");
    fs::create_dir_all(&dir)?;
    let config = dir.join("knot.conf");
    fs::write(&config, secondary_config(host, &dir))?;

    let mut command = host.netns().command("knotd");
    command.arg("-c").arg(&config);
    Process::start(command, "knotd", &dir.join("log"), false)
}

fn secondary_config(host: &Host, dir: &Path) -> String {
    format!(
        "server:
    rundir: {dir}
    listen: [{own}, {vip4}, {vip6}, {vip4}@5353, {vip6}@5353]
    udp-workers: 1
    tcp-workers: 1
    background-workers: 1
database:
    storage: {dir}
key:
  - id: shared
    algorithm: hmac-sha256
    secret: {SECRET}
remote:
  - id: primary
    address: {primary4}
    key: shared
acl:
  - id: primary
    address: [{primary4}, {primary6}]
    key: shared
    action: notify
template:
  - id: default
    storage: {dir}
    master: primary
    acl: primary
zone:
  - domain: {}
  - domain: {}
",
        ZONES[0],
        ZONES[1],
        dir = dir.display(),
        own = host.v4(),
        vip4 = addr::VIP4,
        vip6 = addr::VIP6,
        primary4 = addr::NEIGHBOUR4,
        primary6 = addr::NEIGHBOUR6,
    )
}
