//! Debian's nameservers: how each is started on a host of the lab, with the page's configuration.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Process, in_place, poll_until};

use super::page;

const PATIENCE: Duration = Duration::from_secs(30);

/// A nameserver program.
#[derive(Debug)]
pub struct Program {
    pub name: &'static str,
    /// Directory of Debian for its configuration.
    etc: &'static str,
    /// Configuration files of the page.
    files: &'static [&'static str],
    /// Directory of Debian for its zones.
    state: &'static str,
    /// Commands that start the program as its unit does, but in the foreground and as root.
    script: &'static str,
    /// Whether the program gets the zone by transfers; otherwise it is a resolver.
    pub transfers: bool,
    pub tls: bool,
    pub cookies: bool,
}

pub const KNOT: Program = Program {
    name: "knot",
    etc: "/etc/knot",
    files: &["knot.conf"],
    state: "/var/lib/knot",
    script: "mkdir /run/knot; knotd",
    transfers: true,
    tls: false,
    cookies: true,
};

pub const NSD: Program = Program {
    name: "nsd",
    etc: "/etc/nsd",
    files: &["nsd.conf"],
    state: "/var/lib/nsd",
    // nsd keeps transfers in /tmp, in files named by its process number, which is the same on all hosts here.
    script: "mkdir -p /run/nsd /run/tmp; nsd=$(realpath $(command -v nsd)); mount --bind /run/tmp /tmp; $nsd -d -P '' -u ''",
    transfers: true,
    tls: true,
    cookies: true,
};

pub const BIND: Program = Program {
    name: "bind9",
    etc: "/etc/bind",
    files: &["named.conf"],
    state: "/var/cache/bind",
    script: "mkdir /run/named; named -g",
    transfers: true,
    tls: true,
    cookies: true,
};

pub const POWERDNS: Program = Program {
    name: "pdns-server",
    etc: "/etc/powerdns",
    files: &["pdns.d/bind.conf", "named.conf"],
    state: "/var/lib/powerdns",
    script: "mkdir /run/pdns
        base=/var/lib/powerdns/dnssec.sqlite3
        test -e $base || pdnsutil create-bind-db $base
        pdns_server --guardian=no --daemon=no --disable-syslog --write-pid=no",
    transfers: true,
    tls: false,
    cookies: true,
};

pub const UNBOUND: Program = Program {
    name: "unbound",
    etc: "/etc/unbound",
    files: &["unbound.conf"],
    state: "/var/lib/unbound",
    script: "unbound -d -d -p",
    transfers: false,
    tls: true,
    cookies: false,
};

impl Program {
    /// Starts the program on a host and waits until it listens there. `size` replaces the page's EDNS size, 1232.
    pub fn start(&self, host: &Host, tls: &Path, size: &str) -> Result<Process> {
        let dir = host.dir().join(self.name);
        let command = in_place(host.netns(), &dir, &[self.etc, self.state], self.script)?;
        let etc = dir.join(self.etc.trim_start_matches('/'));
        for file in self.files {
            let text = on_host(page::block(&format!("{}/{file}", self.etc))?, host).replace("1232", size);
            let path = etc.join(file);
            fs::create_dir_all(path.parent().context("no directory")?)?;
            fs::write(path, text)?;
        }
        for file in ["tls.key", "tls.pem"] {
            fs::copy(tls.join(file), etc.join(file))?;
        }
        let mut process = Process::start(command, self.name, &dir.join("log"), false)?;
        // The host's own addresses always exist; the shared ones come with the agent.
        let own = [format!("{}:53", host.v4()), format!("[{}]:53", host.v6())];
        let waited = poll_until(PATIENCE, || {
            let sockets = listening(host)?;
            let by = |kind: &str| {
                own.iter().all(|own| sockets.lines().any(|line| line.starts_with(kind) && line.contains(own)))
            };
            Ok(!process.is_running() || (by("udp") && by("tcp")))
        });
        ensure!(
            waited.is_ok() && process.is_running(),
            "{} does not listen on {}; its log ends:\n{}",
            self.name,
            host.name(),
            process.log_tail(30)
        );
        Ok(process)
    }
}

impl Program {
    /// Returns the end of the program's log on a host.
    pub fn log(&self, host: &Host) -> String {
        let log = fs::read_to_string(host.dir().join(self.name).join("log")).unwrap_or_default();
        log.lines().rev().take(30).collect::<Vec<_>>().into_iter().rev().collect::<Vec<_>>().join("\n")
    }
}

/// Ends a program, and waits until its ports are free.
pub fn stop(host: &Host, process: Process) -> Result<()> {
    drop(process);
    poll_until(PATIENCE, || Ok(listening(host)?.is_empty())).map(drop).context("its ports stay taken")
}

fn listening(host: &Host) -> Result<String> {
    host.netns().run("ss", &["-Hlntu", "sport", "=", "53"])
}

/// Adapts the page's text, which is for host ns1, to this host. On the second host the kernel chooses the addresses that the
/// program sends from, so that both ways are covered.
fn on_host(text: &str, host: &Host) -> String {
    let kept = |line: &&str| host.name() != "h2" || !line.contains("or leave it to the kernel");
    let lines: Vec<&str> = text.lines().filter(kept).collect();
    in_lab(&lines.join("\n"))
        .replace("192.0.2.11", &host.v4().to_string())
        .replace("2001:db8:0:1::11", &host.v6().to_string())
        .replace("ns1", &host.name())
        + "\n"
}

/// Replaces the page's IPv6 addresses by those of the lab.
pub fn in_lab(text: &str) -> String {
    text.replace("2001:db8::", "2001:db8:0:1::")
}
