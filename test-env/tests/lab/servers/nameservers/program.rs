//! Starts each of Debian's nameservers on a lab host, with the configuration from the guide.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, PATIENCE, Process, command_with_mounts, poll_until};

use super::drop_in::DropIn;
use super::page;

/// A nameserver implementation.
#[derive(Debug)]
pub struct Nameserver {
    pub name: &'static str,
    /// Debian's configuration directory for this server.
    etc: &'static str,
    /// The configuration files that the guide provides.
    files: &'static [&'static str],
    /// Debian's zone directory for this server.
    state: &'static str,
    /// Commands that start the server as its systemd unit does, but in the foreground and as root.
    script: &'static str,
    /// The guide's addition to that unit.
    drop_in: Option<&'static str>,
    /// Kernel settings that the server needs on its host.
    pub sysctls: &'static [(&'static str, &'static str)],
    /// Whether the server obtains the zone by zone transfer. If not, it is a resolver.
    pub transfers: bool,
    pub tls: bool,
    pub cookies: bool,
}

pub const KNOT: Nameserver = Nameserver {
    name: "knot",
    etc: "/etc/knot",
    files: &["knot.conf"],
    state: "/var/lib/knot",
    script: "install -d -o knot -g knot /run/knot /var/lib/knot; knotd",
    drop_in: Some("/etc/systemd/system/knot.service.d/refresh.conf"),
    sysctls: &[],
    transfers: true,
    tls: false,
    cookies: true,
};

pub const NSD: Nameserver = Nameserver {
    name: "nsd",
    etc: "/etc/nsd",
    files: &["nsd.conf"],
    state: "/var/lib/nsd",
    // nsd stores transfers in /tmp, in files named after its PID, which is the same on all lab
    // hosts.
    script: "mkdir -p /run/nsd /run/tmp; nsd=$(realpath $(command -v nsd)); mount --bind /run/tmp \
             /tmp; $nsd -d -P '' -u ''",
    drop_in: Some("/etc/systemd/system/nsd.service.d/refresh.conf"),
    // NSD 4.6 never finishes a TCP response that does not fit into the send buffer at once. With
    // Linux 6.1's default, it stops after 46 KB, also without onemac.
    sysctls: &[("net.ipv4.tcp_wmem", "4096 262144 4194304")],
    transfers: true,
    tls: true,
    cookies: true,
};

pub const BIND: Nameserver = Nameserver {
    name: "bind9",
    etc: "/etc/bind",
    files: &["named.conf"],
    state: "/var/cache/bind",
    script: "mkdir /run/named; named -g",
    drop_in: None,
    sysctls: &[],
    transfers: true,
    tls: true,
    cookies: true,
};

pub const POWERDNS: Nameserver = Nameserver {
    name: "pdns-server",
    etc: "/etc/powerdns",
    files: &["pdns.d/bind.conf", "named.conf"],
    state: "/var/lib/powerdns",
    script: "mkdir /run/pdns
        base=/var/lib/powerdns/dnssec.sqlite3
        test -e $base || pdnsutil create-bind-db $base
        pdns_server --guardian=no --daemon=no --disable-syslog --write-pid=no",
    drop_in: None,
    sysctls: &[],
    transfers: true,
    tls: false,
    cookies: true,
};

pub const UNBOUND: Nameserver = Nameserver {
    name: "unbound",
    etc: "/etc/unbound",
    files: &["unbound.conf.d/cluster.conf"],
    state: "/var/lib/unbound",
    script: "unbound -d -d -p -c /etc/unbound/unbound.conf.d/cluster.conf",
    drop_in: None,
    sysctls: &[],
    transfers: false,
    tls: true,
    cookies: false,
};

impl Nameserver {
    /// Starts the server on a host and waits until it is listening. `size` replaces the guide's
    /// EDNS buffer size of 1232.
    pub fn start(&self, host: &Host, tls: &Path, size: &str) -> Result<Process> {
        let dir = host.dir().join(self.name);
        let mut command =
            command_with_mounts(host.netns(), &dir, &[self.etc, self.state], self.script)?;
        let etc = dir.join(self.etc.trim_start_matches('/'));
        for file in self.files {
            let text = on_host(&page::example(&format!("{}/{file}", self.etc))?, host)
                .replace("1232", size);
            let path = etc.join(file);
            fs::create_dir_all(path.parent().context("no directory")?)?;
            fs::write(path, text)?;
        }
        for file in ["tls.key", "tls.pem"] {
            fs::copy(tls.join(file), etc.join(file))?;
        }

        let drop_in = self
            .drop_in
            .map(|file| DropIn::attach(file, host, &mut command))
            .transpose()?;
        let mut process = Process::start(command, self.name, &dir.join("log"), false)?;
        if let Some(drop_in) = drop_in {
            drop_in
                .run_when_ready(&process)
                .with_context(|| process.log_tail(30))?;
        }

        // Wait only for the host's own addresses, because the VIPs do not exist until the agent
        // starts.
        let own = [format!("{}:53", host.v4()), format!("[{}]:53", host.v6())];
        let waited = poll_until(PATIENCE, || {
            let sockets = listening(host)?;
            let by = |kind: &str| {
                own.iter().all(|own| {
                    sockets
                        .lines()
                        .any(|line| line.starts_with(kind) && line.contains(own))
                })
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

impl Nameserver {
    /// Returns the last lines of the server's log on a host.
    pub fn log(&self, host: &Host) -> String {
        let log = fs::read_to_string(host.dir().join(self.name).join("log")).unwrap_or_default();
        log.lines()
            .rev()
            .take(30)
            .collect::<Vec<_>>()
            .into_iter()
            .rev()
            .collect::<Vec<_>>()
            .join("\n")
    }
}

/// Stops a server and waits until its ports are free.
pub fn stop(host: &Host, process: Process) -> Result<()> {
    drop(process);
    poll_until(PATIENCE, || Ok(listening(host)?.is_empty()))
        .map(drop)
        .context("its ports stay taken")
}

fn listening(host: &Host) -> Result<String> {
    host.netns().run("ss", &["-Hlntu", "sport", "=", "53"])
}

/// Adapts the guide's text, which is written for host ns1, to the given host. On the second host
/// the kernel chooses the server's source addresses, so that both variants are tested.
fn on_host(text: &str, host: &Host) -> String {
    let kept = |line: &&str| host.name() != "h2" || !line.contains(" optional");
    let lines: Vec<&str> = text.lines().filter(kept).collect();
    in_lab(&lines.join("\n"))
        .replace("192.0.2.11", &host.v4().to_string())
        .replace("2001:db8:0:1::11", &host.v6().to_string())
        .replace("ns1", &host.name())
        + "\n"
}

/// Replaces the guide's IPv6 addresses with the lab's.
pub fn in_lab(text: &str) -> String {
    text.replace("2001:db8::", "2001:db8:0:1::")
}
