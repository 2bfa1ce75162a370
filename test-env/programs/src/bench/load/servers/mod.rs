//! The servers under test. Each is slowed down, so that the clients, which share the machine, can
//! send several times its capacity.

mod dns;
mod web;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use onemac_test_env::{Host, Netns, Process, poll_until};
use serde::Serialize;

pub use self::dns::start_dnsdist_in_front;
pub use self::web::Page;

/// A server's speed is its quota in percent of one CPU. For PHP, it scales the time of a page.
pub const NORMAL_SPEED: u32 = 4;

/// Precedes the number of the host in every reply.
const HOST_MARKER: &str = "served-by-h";

/// The HAProxy rule that the manual recommends.
const CHECKS_FIRST: &str = "http-request set-priority-class int(-1) if { src_is_local }";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Server {
    /// Knot, which signs every reply.
    Dns,
    /// Unbound with two threads, each with a socket of its own.
    Unbound,
    Bind,
    /// dnsdist, which replies itself, and blocks one client with a socket filter.
    Dnsdist,
    /// nginx, which compresses every reply.
    Web,
    /// nginx with PHP-FPM.
    Php,
    /// The same, but nginx replies with 503 when it has too many requests.
    LimitConn,
    /// The same, with a check that accepts 503.
    LimitConnAccepted,
    /// Apache with mod_php.
    Apache,
    /// HAProxy, which queues the requests for an Apache on the same host.
    Haproxy,
    /// The same, but the check goes to the front of the queue.
    HaproxyPriority,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Dns,
    Http,
}

impl Server {
    pub fn protocol(self) -> Protocol {
        match self {
            Self::Dns | Self::Unbound | Self::Bind | Self::Dnsdist => Protocol::Dns,
            _ => Protocol::Http,
        }
    }

    pub fn runs_php(self) -> bool {
        self.protocol() == Protocol::Http && self != Self::Web
    }

    pub fn port(self) -> u16 {
        match self.protocol() {
            Protocol::Dns => 53,
            Protocol::Http => 80,
        }
    }

    /// Returns a health check with the default timing.
    pub fn check(self) -> &'static str {
        match (self, self.protocol()) {
            (Self::Dnsdist, _) => "{ type: dns, port: 53, query: example.org, record: TXT }",
            (Self::LimitConnAccepted, _) => "{ type: http, port: 80, status: [200, 503] }",
            (_, Protocol::Dns) => "{ type: dns, port: 53, query: example.org, record: SOA }",
            (_, Protocol::Http) => "{ type: http, port: 80 }",
        }
    }

    pub fn request(self) -> Result<Vec<u8>> {
        match self.protocol() {
            Protocol::Dns => dns::query(),
            Protocol::Http => Ok(b"GET / HTTP/1.0\r\nAccept-Encoding: gzip\r\n\r\n".to_vec()),
        }
    }

    /// Starts the server on all addresses of a host. The first process is the one that listens there.
    pub fn start(self, host: &Host, workers: u32) -> Result<Vec<Process>> {
        let processes = match self {
            Self::Dns => vec![dns::knot(host)?],
            Self::Unbound => vec![dns::unbound(host)?],
            Self::Bind => vec![dns::bind(host)?],
            Self::Dnsdist => vec![dns::dnsdist(host)?],
            Self::Web => vec![web::nginx(host)?],
            Self::Php => web::nginx_with_php(host, workers, "")?,
            Self::LimitConn | Self::LimitConnAccepted => {
                web::nginx_with_php(host, workers, "limit_conn all 8;")?
            }
            Self::Apache => vec![web::apache(host, workers, self.port())?],
            Self::Haproxy => web::haproxy_with_apache(host, workers, "")?,
            Self::HaproxyPriority => web::haproxy_with_apache(host, workers, CHECKS_FIRST)?,
        };

        wait_listening(host.netns(), self.port(), &processes[0])?;
        Ok(processes)
    }
}

/// Returns the number of the host that sent a reply, unless it is an error message.
pub fn replying_host(reply: &[u8]) -> Option<u8> {
    let mut windows = reply.windows(HOST_MARKER.len() + 1);
    let marked = windows.find(|window| window.starts_with(HOST_MARKER.as_bytes()))?;
    marked.last()?.checked_sub(b'0')
}

/// Starts a program, with the path of its configuration as the last argument.
fn launch(host: &Host, program: &str, arguments: &[&str], config: &str) -> Result<Process> {
    let config_file = host.dir().join(format!("{program}.conf"));
    fs::write(&config_file, config)?;

    let mut command = host.netns().command(program);
    command.args(arguments).arg(config_file);
    Process::start(command, program, &host.dir().join("server.log"), false)
}

fn wait_listening(netns: &Netns, port: u16, process: &Process) -> Result<()> {
    poll_until(Duration::from_secs(20), || {
        let sockets = netns.run("ss", &["-Hlnt", "sport", "=", &port.to_string()])?;
        Ok(!sockets.is_empty())
    })
    .with_context(|| format!("nothing listens on port {port}: {}", process.log_tail(20)))?;
    Ok(())
}
