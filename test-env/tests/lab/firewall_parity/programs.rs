//! Tests a director behind the real ufw, firewalld and fail2ban.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{
    Host, LAB_LEASE, PATIENCE, Process, Rng, client_v4, client_v6, poll_until, run,
};

use super::comparison::{ensure_admits, wait_until_all_are_served};
use super::differences::reference_address;
use super::flow::{Family, Flow, Group, Method, Protocol, service_ports};
use super::site::{Setup, Site};
use super::switching_on::OpenFlows;
use crate::firewalld::Firewalld;
use crate::host_setup::ufw_files;

fn start_director() -> Result<Site> {
    let site = Site::start(Setup::ONE_HOST)?;
    wait_until_all_are_served(&site)?;
    Ok(site)
}

/// The first port of each method is open to all but the banned clients.
fn public_ports() -> [u16; 3] {
    Method::ALL.map(|method| method.ports()[0])
}

/// The second is open to the office, and the third is closed.
fn office_ports() -> [u16; 3] {
    Method::ALL.map(|method| method.ports()[1])
}

fn is_opened(flow: &Flow) -> bool {
    match flow.group {
        Group::Banned => false,
        Group::Office if office_ports().contains(&flow.port) => true,
        Group::Office | Group::Public => public_ports().contains(&flow.port),
    }
}

fn joined(ports: &[u16]) -> String {
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    ports.join(",")
}

#[test]
#[ignore = "needs root"]
fn ufw_applies_to_a_director() -> Result<()> {
    let site = start_director()?;
    let files = ufw_files(site.lab.host(1))?;
    let ufw = |line: &str| files.run("ufw", &line.split(' ').collect::<Vec<_>>());

    ufw("allow 7946/udp")?;
    for family in Family::ALL {
        ufw(&format!("deny from {}", Group::Banned.subnet(family)))?;
    }
    for protocol in Protocol::ALL.map(Protocol::name) {
        let ports = joined(&public_ports());
        ufw(&format!(
            "allow in on eth0 proto {protocol} to any port {ports}"
        ))?;

        let ports = joined(&office_ports());
        for office in Family::ALL.map(|family| Group::Office.subnet(family)) {
            ufw(&format!(
                "allow proto {protocol} from {office} to any port {ports}"
            ))?;
        }
    }
    for port in Method::Nat.ports() {
        ufw(&format!("route allow to any port {port}"))?;
    }
    ufw("--force enable")?;
    ensure_admits(&site, is_opened)?;

    let limited_ports = Method::ALL.map(|method| method.ports()[2]);
    for protocol in Protocol::ALL.map(Protocol::name) {
        ufw(&format!("limit {}/{protocol}", joined(&limited_ports)))?;
    }
    ensure_same_rate_limit(&site, &limited_ports)
}

/// `ufw limit` counts each client's new flows, and rejects the sixth.
fn ensure_same_rate_limit(site: &Site, ports: &[u16]) -> Result<()> {
    const ATTEMPTS: usize = 8;

    let mut flows = site.flows(&mut Rng::new(1));
    flows.retain(|flow| flow.group == Group::Public && ports.contains(&flow.port));
    flows.retain(|flow| flow.method != Method::Direct || flow.protocol == Protocol::Tcp);

    // Each series comes from a client that the firewall has not counted yet.
    let mut clients4 = client_v4(64).into_iter();
    let mut clients6 = client_v6(64).into_iter();
    let mut count_served = |flow: Flow, destination: IpAddr| {
        let client = flow.family.choose(&mut clients4, &mut clients6).next();
        let client = client.context("too few clients")?;
        let flow = Flow { client, ..flow };

        site.lab.clients().within(|| {
            let mut served = 0;
            for _ in 0..ATTEMPTS {
                served += usize::from(flow.attempt(destination, LAB_LEASE)?.is_served());
            }
            Ok(served)
        })
    };

    for flow in flows {
        let own = count_served(flow, reference_address(site.lab.host(1), &flow))?;
        let vip = count_served(flow, flow.family.vip())?;
        ensure!(
            vip == own && 0 < own && own < ATTEMPTS,
            "of {ATTEMPTS} flows, the own address served {own} and the VIP {vip}: {flow:?}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn firewalld_applies_to_a_director() -> Result<()> {
    let site = start_director()?;
    let firewalld = Firewalld::start(site.lab.host(1))?;

    let mut openings = vec!["--add-port=7946/udp".to_owned()];
    let mut rich_rules = Vec::new();
    for protocol in Protocol::ALL.map(Protocol::name) {
        openings.extend(public_ports().map(|port| format!("--add-port={port}/{protocol}")));
        for family in Family::ALL {
            let rule = rich_rule(family, Group::Office);
            let opening = |port| format!("{rule} port port={port} protocol={protocol} accept");
            rich_rules.extend(office_ports().map(opening));
        }
    }
    rich_rules.extend(Family::ALL.map(|family| rich_rule(family, Group::Banned) + " drop"));

    let interface = vec!["--change-interface=eth0".to_owned()];
    for changes in [interface, openings, rich_rules] {
        let mut arguments = vec!["--permanent", "--zone=public"];
        arguments.extend(changes.iter().map(String::as_str));
        firewalld.cmd(&arguments)?;
    }
    firewalld.cmd(&["--reload"])?;
    ensure_admits(&site, is_opened)
}

fn rich_rule(family: Family, group: Group) -> String {
    let name = family.choose("ipv4", "ipv6");
    let subnet = group.subnet(family);
    format!("--add-rich-rule=rule family={name} source address={subnet}")
}

/// What both jails look for in the log.
const FILTER: &str = "failregex = ^denied <ADDR>$\ndatepattern = {NONE}\n";

/// A real fail2ban, which bans TCP with nft and UDP with iptables. It has no rules until its first ban.
struct Fail2ban {
    watched_log: PathBuf,
    process: Process,
}

impl Fail2ban {
    fn start(host: &Host) -> Result<Self> {
        let dir = host.dir().join("fail2ban");
        let path = dir.display().to_string();
        run("cp", &["-r", "/etc/fail2ban", &path])?;
        fs::remove_dir_all(dir.join("jail.d"))?;

        let watched_log = dir.join("watched.log");
        fs::write(&watched_log, "")?;
        let settings = format!(
            "[Definition]\nlogtarget = STDERR\ndbfile = None\nallowipv6 = yes\n\
             socket = {path}/socket\npidfile = {path}/pid\n"
        );
        fs::write(dir.join("fail2ban.local"), settings)?;
        let jails = format!(
            "[DEFAULT]\nbackend = polling\nlogpath = {path}/watched.log\nfilter =\nusedns = no\n\
             ignoreself = false\nmaxretry = 1\nport = {}\n\
             [tcp]\nenabled = true\nprotocol = tcp\nbanaction = nftables-multiport\n{FILTER}\
             [udp]\nenabled = true\nprotocol = udp\nbanaction = iptables-multiport\n{FILTER}",
            joined(&service_ports())
        );
        fs::write(dir.join("jail.local"), jails)?;

        let mut command = host.netns().command("fail2ban-server");
        command.args(["-f", "-c", &path, "start"]);
        let process = Process::start(command, "fail2ban", &dir.join("log"), false)?;
        let fail2ban = Self {
            watched_log,
            process,
        };
        fail2ban.wait_for_log("Server ready", 1)?;
        Ok(fail2ban)
    }

    fn ban(&self, clients: &[IpAddr]) -> Result<()> {
        let line = |client| format!("denied {client}\n");
        let lines: String = clients.iter().map(line).collect();
        fs::write(&self.watched_log, lines)?;
        self.wait_for_log("] Ban ", clients.len() * Protocol::ALL.len())
    }

    fn wait_for_log(&self, phrase: &str, count: usize) -> Result<()> {
        let log = || self.process.log_tail(1000);
        poll_until(PATIENCE, || Ok(log().matches(phrase).count() >= count))
            .with_context(|| format!("fail2ban has not logged {phrase:?}:\n{}", log()))?;
        Ok(())
    }
}

#[test]
#[ignore = "needs root"]
fn fail2ban_applies_to_a_director() -> Result<()> {
    let site = start_director()?;
    let fail2ban = Fail2ban::start(site.lab.host(1))?;

    let mut flows = site.flows(&mut Rng::new(1));
    flows.retain(|flow| flow.group == Group::Banned);
    let mut clients: Vec<IpAddr> = flows.iter().map(|flow| flow.client).collect();
    clients.sort();
    clients.dedup();
    flows.retain(|flow| flow.method != Method::Local && flow.protocol == Protocol::Tcp);
    let mut forwarded = OpenFlows::open(&site, &flows)?;

    fail2ban.ban(&clients)?;
    ensure_admits(&site, |flow| flow.group != Group::Banned)?;

    // A ban does not cut a director's open connections; see `differences`.
    forwarded.ensure_unbroken()
}
