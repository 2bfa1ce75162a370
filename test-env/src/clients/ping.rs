//! Sends ICMP echo requests from many addresses and counts the replies to each.

use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use socket2::{Domain, Protocol, Socket, Type};

use crate::network::netns::Netns;
use crate::processes::process::Process;

/// Number of replies, keyed by the address that sent the request.
pub type PingReplies = BTreeMap<IpAddr, usize>;

/// Sends one echo request from every address to `target` and counts the replies to each. It waits
/// until every address has a reply or `patience` has elapsed, and then listens a little longer for
/// duplicates.
///
/// # Errors
/// Returns an error if a socket cannot be opened on one of the addresses. A missing reply is
/// reported as a count of 0, not as an error.
pub fn ping_all(
    netns: &Netns,
    askers: &[IpAddr],
    target: IpAddr,
    patience: Duration,
) -> Result<PingReplies> {
    const LINGER: Duration = Duration::from_millis(400);
    netns.within(|| {
        let mut sockets = Vec::with_capacity(askers.len());
        for asker in askers {
            sockets.push((*asker, open(*asker, target)?));
        }
        let mut received: PingReplies = askers.iter().map(|asker| (*asker, 0)).collect();
        let mut end = Instant::now() + patience;
        let mut complete = false;
        while Instant::now() < end {
            let mut heard = false;
            for (asker, socket) in &sockets {
                let mut buffer = [MaybeUninit::uninit(); 256];
                while socket.recv(&mut buffer).is_ok() {
                    *received.entry(*asker).or_default() += 1;
                    heard = true;
                }
            }
            if !complete && received.values().all(|replies| *replies > 0) {
                complete = true;
                end = Instant::now() + LINGER;
            }
            if !heard {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
        Ok(received)
    })
}

/// A `ping` process that runs until it is stopped.
#[derive(Debug)]
pub struct Pinger {
    process: Process,
    log: PathBuf,
    what: String,
}

impl Pinger {
    /// Starts pinging `target` from a namespace 20 times per second, logging to a new file in
    /// `dir`.
    ///
    /// # Errors
    /// Returns an error if `ping` cannot be started.
    pub fn start(netns: &Netns, target: IpAddr, dir: &Path) -> Result<Self> {
        let what = format!("{} pinging {target}", netns.name());
        let log = dir.join(format!("{what}.log").replace([' ', ':'], "-"));
        let mut command = netns.command("ping");
        command.args(["-n", "-i", "0.05", &target.to_string()]);
        Ok(Self {
            process: Process::start(command, "ping", &log, false)?,
            log,
            what,
        })
    }

    /// Stops pinging, and checks that every request got exactly one reply. The very last request
    /// may be unanswered.
    ///
    /// # Errors
    /// Returns an error that lists the sequence numbers of the offending requests.
    pub fn ensure_answered_once(mut self) -> Result<()> {
        self.process.signal(Signal::SIGINT)?;
        self.process.wait_exit(Duration::from_secs(10))?;
        let text = std::fs::read_to_string(&self.log)?;
        let sent: u64 = text
            .lines()
            .find_map(|line| {
                line.split_once(" packets transmitted")?
                    .0
                    .trim()
                    .parse()
                    .ok()
            })
            .with_context(|| {
                format!(
                    "{}: ping printed no summary:\n{}",
                    self.what,
                    self.process.log_tail(5)
                )
            })?;
        let mut answered: BTreeMap<u64, usize> = (1..sent).map(|request| (request, 0)).collect();
        for line in text.lines().filter(|line| line.contains(" bytes from ")) {
            let number = line
                .split("icmp_seq=")
                .nth(1)
                .and_then(|rest| rest.split(' ').next()?.parse().ok());
            *answered
                .entry(number.with_context(|| format!("a strange line: {line}"))?)
                .or_default() += 1;
        }
        let wrong: Vec<_> = answered
            .into_iter()
            .filter(|(_, replies)| *replies != 1)
            .collect();
        ensure!(
            wrong.is_empty(),
            "{}: of {sent} requests these were not answered once: {wrong:?}",
            self.what
        );
        ensure!(sent > 1, "{}: hardly a request was sent", self.what);
        Ok(())
    }
}

/// Opens a ping socket (see `ping_group_range` in icmp(7)) on an address and sends one request. The
/// kernel fills in the checksum and identifier, and delivers only replies.
fn open(asker: IpAddr, target: IpAddr) -> Result<Socket> {
    let (domain, protocol, echo_request) = match target {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4, 8),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6, 128),
    };
    let socket =
        Socket::new(domain, Type::DGRAM, Some(protocol)).context("could not open a ping socket")?;
    if target.is_ipv6() {
        socket.set_freebind_v6(true)?;
    }
    socket
        .bind(&SocketAddr::new(asker, 0).into())
        .with_context(|| format!("could not ping from {asker}"))?;
    socket.set_nonblocking(true)?;
    let message = [
        echo_request,
        0,
        0,
        0,
        0,
        0,
        0,
        1,
        b'o',
        b'n',
        b'e',
        b'm',
        b'a',
        b'c',
    ];
    socket
        .send_to(&message, &SocketAddr::new(target, 0).into())
        .with_context(|| format!("ping from {asker}"))?;
    Ok(socket)
}
