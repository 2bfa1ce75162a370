//! The servers under test. Each spends CPU time on every request, so that the clients, which share
//! the machine, can send several times its capacity.

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use onemac_test_env::{Host, Lab, Netns, Process, Rng, addr, poll_until};
use serde::Serialize;

/// Precedes the number of the host in every reply.
const HOST_MARKER: &str = "served-by-h";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Server {
    /// Knot, which signs every reply.
    Dns,
    /// nginx, which compresses every reply.
    Web,
}

impl Server {
    pub fn port(self) -> u16 {
        match self {
            Self::Dns => 53,
            Self::Web => 80,
        }
    }

    /// Returns a health check with the default timing.
    pub fn check(self) -> &'static str {
        match self {
            Self::Dns => "{ type: dns, port: 53, query: example.org, record: SOA }",
            Self::Web => "{ type: http, port: 80 }",
        }
    }

    pub fn request(self) -> Result<Vec<u8>> {
        if self == Self::Web {
            return Ok(b"GET / HTTP/1.0\r\nAccept-Encoding: gzip\r\n\r\n".to_vec());
        }

        let mut edns = Edns::new();
        edns.set_max_payload(1232).set_dnssec_ok(true);

        let mut message = Message::new(0, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(
            Name::from_ascii("example.org.")?,
            RecordType::TXT,
        ));
        message.set_edns(edns);
        Ok(message.to_vec()?)
    }

    /// Starts the server on all addresses of a host.
    pub fn start(self, host: &Host) -> Result<Process> {
        let (program, config) = match self {
            Self::Dns => ("knotd", prepare_knot(host)?),
            Self::Web => ("nginx", prepare_nginx(host)?),
        };
        let config_file = host.dir().join("server.conf");
        fs::write(&config_file, config)?;

        let mut command = host.netns().command(program);
        command.arg("-c").arg(config_file);
        let process = Process::start(command, program, &host.dir().join("server.log"), false)?;
        wait_listening(host.netns(), self.port(), process)
    }
}

/// Returns the number of the host that sent a reply, unless it is an error message.
pub fn replying_host(reply: &[u8]) -> Option<u8> {
    let mut windows = reply.windows(HOST_MARKER.len() + 1);
    let marked = windows.find(|window| window.starts_with(HOST_MARKER.as_bytes()))?;
    marked.last()?.checked_sub(b'0')
}

/// Writes the zone, and returns the configuration.
fn prepare_knot(host: &Host) -> Result<String> {
    let name = host.name();
    let zone = format!("@ 60 SOA ns admin 1 3600 600 86400 60\n@ 60 TXT served-by-{name}\n");
    fs::write(host.dir().join("zone"), zone)?;

    let dir = host.dir().display();
    Ok(format!(
        "
server:
    rundir: {dir}
    listen: [0.0.0.0@53, ::@53]
    udp-workers: 1
    tcp-workers: 1
    background-workers: 1
database:
    storage: {dir}
zone:
  - domain: example.org
    file: {dir}/zone
    module: mod-onlinesign
"
    ))
}

/// Writes the page, and returns the configuration. The backlog is scaled down like the CPU time.
fn prepare_nginx(host: &Host) -> Result<String> {
    let mut rng = Rng::new(1);
    let page: Vec<u8> = (0..6000).map(|_| b"acgt"[rng.below(4)]).collect();
    fs::write(host.dir().join("index.html"), page)?;

    let name = host.name();
    let dir = host.dir().display();
    Ok(format!(
        "daemon off; master_process off; pid {dir}/nginx.pid; error_log stderr;
        events {{}}
        http {{
            access_log off; gzip on; gzip_comp_level 5; gzip_http_version 1.0;
            server {{
                listen 80 backlog=64; listen [::]:80;
                root {dir}; add_header X-Host served-by-{name};
            }}
        }}"
    ))
}

/// Starts dnsdist on the neighbour, with its default policy and no CPU quota.
pub fn start_dnsdist(lab: &Lab) -> Result<Process> {
    let listen = SocketAddr::from((addr::NEIGHBOUR4, 53));
    let timeout_s = super::clients::TIMEOUT.as_secs();
    let mut config =
        format!("setLocal('{listen}') setACL('0.0.0.0/0') setUDPTimeout({timeout_s})\n");
    config.push_str("setSecurityPollSuffix('')\n");
    for host in lab.hosts() {
        writeln!(
            config,
            "newServer({{address='{}', checkName='example.org.', checkType='SOA'}})",
            host.v4()
        )?;
    }
    let config_file = lab.dir().join("dnsdist.conf");
    fs::write(&config_file, config)?;

    let mut command = lab.neighbour().command("dnsdist");
    command
        .args(["--supervised", "--disable-syslog", "-C"])
        .arg(config_file);
    let process = Process::start(command, "dnsdist", &lab.dir().join("dnsdist.log"), false)?;
    wait_listening(lab.neighbour(), 53, process)
}

fn wait_listening(netns: &Netns, port: u16, process: Process) -> Result<Process> {
    poll_until(Duration::from_secs(20), || {
        let sockets = netns.run("ss", &["-Hlnt", "sport", "=", &port.to_string()])?;
        Ok(!sockets.is_empty())
    })
    .with_context(|| format!("nothing listens on port {port}: {}", process.log_tail(20)))?;
    Ok(process)
}
