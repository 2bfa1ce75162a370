//! Tests everyday servers and firewall rules with the file that `onemac init --service web` writes.

mod doctor_notes;
mod from_vip;
mod half_closed;

use std::fs;
use std::net::{IpAddr, TcpListener};

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Process, addr};
use serde_json::Value;

use super::{edit_config, init};

/// A running cluster with nginx on port 80 of every host.
struct Site {
    _servers: Vec<Process>,
    lab: Lab,
}

impl Site {
    fn start(hosts: u8) -> Result<Self> {
        let lab = build(hosts)?;
        let servers = lab.hosts().iter().map(start_nginx).collect::<Result<_>>()?;

        lab.start_agents()?;
        lab.wait_until("every host is healthy", PATIENCE, || {
            Ok(lab.host(1).onemac(&["status", "--check"])?.code == 0)
        })?;
        lab.wait_settled()?;
        Ok(Site {
            _servers: servers,
            lab,
        })
    }
}

/// Builds a dual-stack lab. Its secret is fixed, so each host has the same clients in every run.
fn build(hosts: u8) -> Result<Lab> {
    let options = format!("--service web --link unicast --vip {}", addr::VIP6);
    let lab = init(hosts, &options)?;

    for host in lab.hosts() {
        host.write_secret(&"0123456789abcdef".repeat(4), 0o600)?;
    }
    Ok(lab)
}

fn start_nginx(host: &Host) -> Result<Process> {
    let file = host.dir().join("nginx.conf");
    let config = "daemon off; master_process off; pid nginx.pid; events {}\n\
                  http { access_log off; server { listen 80; listen [::]:80; return 200; } }";
    fs::write(&file, config)?;

    let mut nginx = host.netns().command("nginx");
    nginx
        .args(["-e", "stderr", "-p"])
        .arg(host.dir())
        .arg("-c")
        .arg(file);
    Process::start(nginx, "nginx", &host.dir().join("nginx.log"), false)
}

/// Listens on the wildcard address of both IP versions.
fn listen(host: &Host, port: u16) -> Result<TcpListener> {
    host.netns().within(|| Ok(TcpListener::bind(("::", port))?))
}

fn run(host: &Host, arguments: &[&str]) -> Result<String> {
    let output = host.onemac(arguments)?;
    ensure!(output.code == 0, "{arguments:?}: {output:?}");
    Ok(output.stdout)
}

/// Returns those of the addresses that a host owns in a service.
fn owned_by(host: &Host, service: &str, addresses: Vec<IpAddr>) -> Result<Vec<IpAddr>> {
    let mut owned = Vec::new();
    for address in addresses {
        let reply = run(
            host,
            &[
                "owner",
                "--json",
                "--service",
                service,
                &address.to_string(),
            ],
        )?;
        if serde_json::from_str::<Value>(&reply)?["owner"] == host.name() {
            owned.push(address);
        }
    }

    ensure!(!owned.is_empty(), "{} owns none of them", host.name());
    Ok(owned)
}

fn vip_for(remote: IpAddr) -> IpAddr {
    match remote {
        IpAddr::V4(_) => addr::VIP4.into(),
        IpAddr::V6(_) => addr::VIP6.into(),
    }
}
