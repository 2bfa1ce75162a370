//! Rounds in which every client asks once, and the watch in which all ask all the time.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::log::Log;
use super::tcp;
use super::udp::Fleet;
use crate::drops::Drops;
use crate::machine::{Disturbance, log_retry};
use crate::netns::Netns;
use crate::topology::{addr, client_v4, client_v6};

/// Time that a client waits for an answer before it asks again.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time to listen for second answers after the first ones have arrived.
const LINGER: Duration = Duration::from_millis(400);
/// Time between two clients' queries in a round. The switch floods each query to every port, and all copies must fit into the
/// 1,000 packets of one processor's backlog (net.core.netdev_max_backlog), which belongs to the machine and not to the lab.
const PAUSE: Duration = Duration::from_micros(100);
/// Limit on rounds that are repeated because the machine dropped frames.
const REPEATS: usize = 5;
/// Limit on the queries of a client in one round.
const TRIES: usize = 4;

/// Many clients of the shared addresses.
#[derive(Clone, Debug)]
pub struct Prober {
    netns: Netns,
    clients: Vec<IpAddr>,
}

impl Prober {
    /// Clients at the first `v4` and `v6` addresses of the client ranges, in namespace `netns`.
    #[must_use]
    pub fn new(netns: &Netns, v4: u16, v6: u16) -> Self {
        let mut clients = client_v4(v4);
        clients.extend(client_v6(v6));
        Self::at(netns, clients)
    }

    /// Clients at these addresses, which `netns` must own.
    #[must_use]
    pub fn at(netns: &Netns, clients: Vec<IpAddr>) -> Self {
        Self { netns: netns.clone(), clients }
    }

    /// The clients' addresses.
    #[must_use]
    pub fn clients(&self) -> &[IpAddr] {
        &self.clients
    }

    /// Every client asks by UDP. A client that gets no answer asks again, four times in all; the round also waits for second
    /// answers. If the machine itself dropped frames or stood still, lost queries prove nothing: then the round is repeated, a
    /// few times at most.
    ///
    /// # Errors
    /// When the clients cannot be set up. Unanswered queries are only recorded in the log.
    pub fn udp(&self) -> Result<Log> {
        self.undisturbed(|| self.udp_round())
    }

    /// Makes a round, and adds the counters of dropped packets to its log if queries were lost. If there was no other error and
    /// the machine itself dropped frames or stood still, the round is repeated.
    fn undisturbed(&self, round: impl Fn() -> Result<Log>) -> Result<Log> {
        let mut repeats = 0;
        loop {
            let (disturbance, before) = (Disturbance::watch()?, Drops::count(&self.netns)?);
            let mut log = round()?;
            let disturbance = disturbance.finish()?;
            if log.lost() == 0 {
                return Ok(log);
            }
            log.drops = Drops::count(&self.netns)?.since(&before);
            match disturbance {
                Some(what) if repeats < REPEATS && log.duplicates().is_empty() && log.errors().is_empty() => {
                    repeats += 1;
                    log_retry(&what, &format!("{} queries were lost:{}", log.lost(), log.drops))?;
                }
                _ => return Ok(log),
            }
        }
    }

    fn udp_round(&self) -> Result<Log> {
        self.netns.within(|| {
            let mut fleet = self.fleet()?;
            self.open_the_way()?;
            for attempt in 0..TRIES {
                for client in 0..self.clients.len() {
                    let log = &fleet.log().clients[client];
                    if log.server().is_none() && log.queries.len() <= attempt {
                        fleet.ask(client);
                        fleet.listen_until(Instant::now() + PAUSE)?;
                    }
                }
                fleet.listen_until_served(Instant::now() + PATIENCE, |log| log.unserved().is_empty())?;
            }
            fleet.listen_until(Instant::now() + LINGER)?;
            Ok(fleet.into_log())
        })
    }

    /// Lets the first client of each family ask until it is served, so that all machines on the way know the next hop's MAC
    /// address. After an outage a router may take a second or more to ask for it again, and then sends all packets that it has
    /// held back at once, more than a processor's backlog takes.
    fn open_the_way(&self) -> Result<()> {
        let first = |wanted: fn(&IpAddr) -> bool| self.clients.iter().copied().find(wanted);
        let openers: Vec<IpAddr> =
            [first(IpAddr::is_ipv4), first(IpAddr::is_ipv6)].into_iter().flatten().collect();
        let mut fleet = Fleet::open(&openers, server_for)?;
        let end = Instant::now() + PATIENCE * 4;
        while Instant::now() < end && !fleet.log().unserved().is_empty() {
            for opener in 0..openers.len() {
                if fleet.log().clients[opener].server().is_none() {
                    fleet.ask(opener);
                }
            }
            fleet.listen_until_served(Instant::now() + PATIENCE / 10, |log| log.unserved().is_empty())?;
        }
        Ok(())
    }

    /// Every client asks by TCP, over a connection of its own.
    ///
    /// # Errors
    /// As [`Self::udp`].
    pub fn tcp(&self) -> Result<Log> {
        self.undisturbed(|| tcp::round(&self.netns, &self.clients, server_for, PATIENCE * 2, TRIES))
    }

    /// Every client asks by UDP again and again, until [`Watch::stop`]. The queries of all clients are
    /// spread evenly over each span `every`; no client waits for an answer before it asks again.
    ///
    /// # Errors
    /// When the clients cannot be set up.
    pub fn watch(&self, every: Duration) -> Result<Watch> {
        let mut fleet = self.netns.within(|| self.fleet())?;
        let stop = Arc::new(AtomicBool::new(false));
        let count = self.clients.len();
        let thread = {
            let stop = Arc::clone(&stop);
            thread::spawn(move || -> Result<Log> {
                let pause = every / u32::try_from(count)?;
                let mut next = Instant::now();
                let mut client = 0;
                while !stop.load(Ordering::Relaxed) {
                    // A thread that was kept waiting must not send all missed queries in one burst.
                    next = next.max(Instant::now().checked_sub(every / 4).unwrap_or(next));
                    while next <= Instant::now() {
                        fleet.ask(client);
                        client = (client + 1) % count;
                        next += pause;
                    }
                    fleet.listen_until(next)?;
                }
                // On a busy machine the last answers take their time.
                let last = Instant::now().checked_sub(every).unwrap_or(next);
                fleet.listen_until_served(Instant::now() + PATIENCE * 2, |log| log.answered_since(last))?;
                fleet.listen_until(Instant::now() + LINGER)?;
                Ok(fleet.into_log())
            })
        };
        Ok(Watch { stop, thread: Some(thread), started: Instant::now() })
    }

    fn fleet(&self) -> Result<Fleet> {
        raise_file_limit(self.clients.len() as u64 + 256)?;
        Fleet::open(&self.clients, server_for)
    }
}

/// Clients that ask all the time.
#[derive(Debug)]
pub struct Watch {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<Log>>>,
    started: Instant,
}

impl Watch {
    /// Time at which the clients started to ask.
    #[must_use]
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Ends the queries, waits for late answers and returns the log. The last queries, those of the final half second, may be
    /// without an answer for lack of time; the wait covers them.
    ///
    /// # Errors
    /// When the clients' thread failed.
    pub fn stop(mut self) -> Result<Log> {
        self.join()
    }

    fn join(&mut self) -> Result<Log> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("the clients were already stopped")?;
        thread.join().map_err(|_| anyhow!("the clients' thread panicked"))?
    }
}

impl Drop for Watch {
    /// A test that fails early never checks its watch. Checking here records any duplicate, which prevents a retry.
    fn drop(&mut self) {
        if let Ok(log) = self.join() {
            let _ = log.ensure_never_twice("before the test ended");
        }
    }
}

fn server_for(client: IpAddr) -> SocketAddr {
    match client {
        IpAddr::V4(_) => SocketAddr::new(addr::VIP4.into(), 53),
        IpAddr::V6(_) => SocketAddr::new(addr::VIP6.into(), 53),
    }
}

/// Raises the limit on open files by the number needed.
fn raise_file_limit(needed: u64) -> Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let wanted = needed.saturating_add(4096).max(soft);
    if soft < wanted {
        setrlimit(Resource::RLIMIT_NOFILE, wanted, hard.max(wanted))?;
    }
    Ok(())
}
