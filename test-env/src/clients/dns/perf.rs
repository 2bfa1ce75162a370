//! Sends queries at a high rate from many addresses, using Debian's `dnsperf`.
//!
//! dnsperf sends from a single address, which would map to a single slice. We therefore make it use
//! many source ports, and translate each port to its own address when a packet leaves the client
//! machine, and back again when a reply arrives. The translation is stateless, because the port
//! determines the address.

use std::fmt;
use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;

use crate::lab::Lab;
use crate::network::topology::{addr, client_v4, client_v6};
use crate::processes::process::{Process, tail};
use crate::servers::nameserver::ZONE;
use crate::wait::poll_until;

/// Number of clients per address family. Each client is a source port that is translated to an
/// address.
const CLIENTS: u16 = 250;
/// The first source port. The ports are below the kernel's ephemeral range.
const FIRST_PORT: u16 = 20_000;
/// Source addresses of dnsperf itself; [`client_v4`] and [`client_v6`] never return them.
const OWN4: &str = "198.18.3.255";
const OWN6: &str = "2001:db8:100::1:0";
/// Timeout in seconds, after which a query counts as lost.
const TIMEOUT_S: u8 = 1;
/// Limit on outstanding queries. It allows for several seconds of traffic, because dnsperf stops
/// sending when it reaches the limit.
const MAX_OUTSTANDING: u32 = 30_000;
/// A lower limit on outstanding queries, which keeps a server busy without overflowing any packet
/// queue.
const SATURATION_WINDOW: u32 = 100;
/// The addresses that are queried by default.
const VIPS: (Ipv4Addr, Ipv6Addr) = (addr::VIP4, addr::VIP6);
const PROCESS_TIMEOUT: Duration = Duration::from_secs(20);

/// Statistics reported by dnsperf.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Counts {
    /// Number of queries sent.
    pub sent: u64,
    /// Number of queries answered.
    pub completed: u64,
    /// Number of queries that got no reply within a second.
    pub lost: u64,
    /// Number of queries that were still in flight at the end.
    pub interrupted: u64,
    /// Number of replies with the response code NOERROR.
    pub good: u64,
    /// Highest reply latency.
    pub slowest: Duration,
    /// Duration of the run.
    pub span: Duration,
}

impl Counts {
    /// Returns the number of answered queries per second.
    ///
    /// # Errors
    /// Returns an error if any reply had an error code.
    pub fn per_second(&self) -> Result<f64> {
        ensure!(
            self.good == self.completed,
            "some replies had an error code: {self}"
        );
        Ok(self.completed as f64 / self.span.as_secs_f64())
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            sent,
            completed,
            lost,
            interrupted,
            ..
        } = self;
        write!(
            out,
            "{sent} queries in {:.1} s, {completed} answered, {lost} lost, ",
            self.span.as_secs_f64()
        )?;
        write!(
            out,
            "{interrupted} in flight at the end, slowest {:.1} ms",
            self.slowest.as_secs_f64() * 1e3
        )
    }
}

/// Running dnsperf processes, one per address family. They are terminated on drop.
#[derive(Debug)]
pub struct Dnsperf {
    runs: Vec<(Process, PathBuf)>,
}

impl Dnsperf {
    /// Returns the source addresses of the queries. Each sends an equal share.
    #[must_use]
    pub fn clients() -> Vec<IpAddr> {
        [client_v4(CLIENTS), client_v6(CLIENTS)].concat()
    }

    /// Starts sending `per_second` UDP queries per second to the VIPs, split evenly between IPv4
    /// and IPv6, with 250 source addresses per family. Every host must be running its DNS server.
    ///
    /// # Errors
    /// Returns an error if dnsperf cannot be started or the address translation rules cannot be
    /// loaded.
    pub fn start(lab: &Lab, per_second: u32) -> Result<Self> {
        Self::start_with(lab, VIPS, MAX_OUTSTANDING, Some(per_second))
    }

    /// Like [`Self::start`], but sends at the highest rate that the machine can sustain. Each
    /// address family keeps 100 queries in flight, and sends the next one as soon as a reply
    /// arrives.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn start_unthrottled(lab: &Lab) -> Result<Self> {
        Self::start_unthrottled_at(lab, VIPS)
    }

    /// Like [`Self::start_unthrottled`], but sends to the given IPv4 and IPv6 addresses.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn start_unthrottled_at(lab: &Lab, servers: (Ipv4Addr, Ipv6Addr)) -> Result<Self> {
        Self::start_with(lab, servers, SATURATION_WINDOW, None)
    }

    fn start_with(
        lab: &Lab,
        (v4, v6): (Ipv4Addr, Ipv6Addr),
        most_waiting: u32,
        per_second: Option<u32>,
    ) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(1);
        install_address_mapping(lab)?;
        let queries = lab.dir().join("dnsperf.queries");
        fs::write(&queries, format!("{} TXT\n", ZONE.trim_end_matches('.')))?;
        let mut runs = Vec::new();
        for (server, own) in [(IpAddr::from(v4), OWN4), (v6.into(), OWN6)] {
            // Use line buffering so that the startup message appears in the log immediately.
            let mut command = lab.clients().command("stdbuf");
            command
                .args(["-oL", "dnsperf", "-s", &server.to_string(), "-a", own, "-d"])
                .arg(&queries);
            command.args([
                "-x",
                &FIRST_PORT.to_string(),
                "-c",
                &CLIENTS.to_string(),
                "-l",
                "86400",
            ]);
            command.args([
                "-q",
                &most_waiting.to_string(),
                "-t",
                &TIMEOUT_S.to_string(),
            ]);
            if let Some(per_second) = per_second {
                command.args(["-Q", &(per_second / 2).to_string()]);
            }
            let number = COUNT.fetch_add(1, Ordering::Relaxed);
            let log = lab.dir().join(format!("dnsperf-{number}.log"));
            runs.push((Process::start(command, "dnsperf", &log, false)?, log));
        }
        let perf = Self { runs };
        for (_, log) in &perf.runs {
            poll_until(PROCESS_TIMEOUT, || {
                Ok(fs::read_to_string(log)?.contains("Started at"))
            })
            .with_context(|| {
                format!(
                    "dnsperf (Debian's package dnsperf) does not start: {}",
                    tail(log, 5)
                )
            })?;
        }
        Ok(perf)
    }

    /// Waits for one query timeout, then stops the dnsperf processes.
    ///
    /// # Errors
    /// Returns an error if dnsperf does not exit or its output cannot be parsed.
    pub fn stop(mut self) -> Result<Counts> {
        sleep(Duration::from_secs(TIMEOUT_S.into()) + Duration::from_millis(200));
        let mut all = Counts::default();
        for (process, _) in &self.runs {
            process.signal(Signal::SIGINT)?;
        }
        for (process, log) in &mut self.runs {
            process.wait_exit(PROCESS_TIMEOUT)?;
            let counts = read(log)?;
            all = Counts {
                sent: all.sent + counts.sent,
                completed: all.completed + counts.completed,
                lost: all.lost + counts.lost,
                interrupted: all.interrupted + counts.interrupted,
                good: all.good + counts.good,
                slowest: all.slowest.max(counts.slowest),
                span: all.span.max(counts.span),
            };
        }
        Ok(all)
    }
}

/// Installs rules that map each source port to a client address on egress, and restore dnsperf's
/// own address on ingress.
fn install_address_mapping(lab: &Lab) -> Result<()> {
    let mut rules =
        String::from("table netdev spread\ndelete table netdev spread\ntable netdev spread {\n");
    rules += "chain out { type filter hook egress device eth0 priority 0;\n";
    let last = FIRST_PORT + CLIENTS - 1;
    for (family, own, clients) in [
        ("ip", OWN4, client_v4(CLIENTS)),
        ("ip6", OWN6, client_v6(CLIENTS)),
    ] {
        write!(
            rules,
            "{family} saddr {own} udp dport 53 {family} saddr set udp sport map {{"
        )?;
        for (port, client) in (FIRST_PORT..).zip(clients) {
            write!(rules, " {port} : {client},")?;
        }
        rules += " }\n";
    }
    rules += "}\nchain in { type filter hook ingress device eth0 priority 0;\n";
    for (protocol, family, own) in [("ip", "ip", OWN4), ("ip6", "ip6", OWN6)] {
        writeln!(
            rules,
            "meta protocol {protocol} udp sport 53 udp dport {FIRST_PORT}-{last} {family} daddr \
             set {own}"
        )?;
    }
    rules += "}\n}\n";
    let file = lab.dir().join("spread.nft");
    fs::write(&file, rules)?;
    let file = file
        .to_str()
        .context("the lab's directory has a strange name")?;
    lab.clients().run("nft", &["-f", file]).map(drop)
}

fn read(log: &Path) -> Result<Counts> {
    let text = fs::read_to_string(log)?;
    parse(&text).with_context(|| format!("dnsperf said:\n{text}"))
}

/// Parses dnsperf's final report.
fn parse(text: &str) -> Result<Counts> {
    let number = |key: &str| -> Result<f64> {
        let line = text.lines().find_map(|line| line.trim().strip_prefix(key));
        let line = line.with_context(|| format!("no {key}"))?;
        let word = line
            .split_whitespace()
            .next()
            .with_context(|| format!("nothing after {key}"))?;
        word.parse()
            .with_context(|| format!("no number after {key}"))
    };
    let count = |key: &str| number(key).map(|count| count as u64);
    let after = |mark: &str| -> Option<&str> {
        let (_, rest) = text.split_once(mark)?;
        rest.split([' ', ',', ')']).find(|word| !word.is_empty())
    };
    let completed = count("Queries completed:")?;
    let counts = Counts {
        sent: count("Queries sent:")?,
        completed,
        lost: count("Queries lost:")?,
        // dnsperf omits these two values when they are 0.
        interrupted: count("Queries interrupted:").unwrap_or(0),
        good: after("NOERROR")
            .and_then(|word| word.parse().ok())
            .unwrap_or(0),
        slowest: Duration::try_from_secs_f64(after("max ").context("no latency")?.parse()?)?,
        span: Duration::try_from_secs_f64(number("Run time (s):")?)?,
    };
    if counts.sent != counts.completed + counts.lost + counts.interrupted {
        bail!("the counts do not add up: {counts}");
    }
    ensure!(
        counts.good <= completed,
        "more good answers than answers: {counts}"
    );
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_OUTPUT: &str = "\
[Status] Testing complete (interruption)

Statistics:

  Queries sent:         19905
  Queries completed:    19895 (99.98%)
  Queries lost:         7 (0.00%)
  Queries interrupted:  3 (0.02%)

  Response codes:       NOERROR 19894 (100.00%), SERVFAIL 1 (0.00%)
  Average packet size:  request 29, response 48
  Run time (s):         3.980900
  Queries per second:   4999.372001

  Average Latency (s):  0.000718 (min 0.000025, max 0.011591)
  Latency StdDev (s):   0.001438
";

    #[test]
    fn parses_dnsperf_report() {
        let counts = Counts {
            sent: 19_905,
            completed: 19_895,
            lost: 7,
            interrupted: 3,
            good: 19_894,
            slowest: Duration::from_micros(11_591),
            span: Duration::from_micros(3_980_900),
        };
        assert_eq!(parse(SAMPLE_OUTPUT).unwrap(), counts);
    }

    #[test]
    fn defaults_interrupted_to_zero_and_rejects_malformed_reports() {
        let calm = SAMPLE_OUTPUT
            .replace("  Queries interrupted:  3 (0.02%)\n", "")
            .replace("sent:         19905", "sent: 19902");
        assert_eq!(parse(&calm).unwrap().interrupted, 0);
        for broken in [
            SAMPLE_OUTPUT.replace("19905", "19906"),
            SAMPLE_OUTPUT.replace("Queries lost", "Lost"),
            String::new(),
        ] {
            assert!(parse(&broken).is_err());
        }
    }
}
