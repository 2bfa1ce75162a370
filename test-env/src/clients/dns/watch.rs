//! Clients that query the VIPs continuously.
//!
//! On a busy machine their thread may not run for a while, so a watch that must cover an event
//! ends after a number of rounds, and not after a time. In a round, each client sends one query.

use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};

use super::log::{ClientLog, Log};
use super::prober::{LINGER, REPLY_TIMEOUT, TRIES};
use super::udp::UdpClients;
use crate::config::LAB_LEASE;

/// The least number of rounds in which a recovery is watched for duplicate replies.
const RECOVERY_ROUNDS: usize = 5;

/// Handle for clients that are sending queries continuously.
#[derive(Debug)]
pub struct Watch {
    ending: Arc<OnceLock<Ending>>,
    thread: Option<JoinHandle<Result<Log>>>,
    started: Instant,
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    AfterRounds(usize),
    WhenServed,
}

impl Watch {
    pub(super) fn start(fleet: UdpClients, every: Duration) -> Result<Self> {
        let sender = Sender::new(fleet, every)?;
        let ending = Arc::new(OnceLock::new());

        let shared_ending = Arc::clone(&ending);
        let thread = thread::spawn(move || sender.run(&shared_ending));

        Ok(Self {
            ending,
            thread: Some(thread),
            started: Instant::now(),
        })
    }

    /// Returns the time at which the clients started sending.
    #[must_use]
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Stops sending, waits for late replies and returns the log. The wait ensures that queries
    /// from the final half second are not counted as lost merely because their replies were still
    /// in flight.
    ///
    /// # Errors
    /// Returns an error if the client thread failed.
    pub fn stop(self) -> Result<Log> {
        self.stop_after_rounds(0)
    }

    /// Like [`Self::stop`], but first lets every client send this many more queries.
    ///
    /// # Errors
    /// See [`Self::stop`].
    pub fn stop_after_rounds(mut self, rounds: usize) -> Result<Log> {
        self.join(Ending::AfterRounds(rounds))
    }

    /// Like [`Self::stop`], but goes on until every client is served, which
    /// [`Log::recovery_time`] needs. Call it once the hosts have settled. It gives up after as many
    /// rounds as fit into a lease, because a client must not have to wait for another timeout.
    ///
    /// # Errors
    /// See [`Self::stop`]. Clients that were not served are only recorded in the log.
    pub fn stop_when_served(mut self) -> Result<Log> {
        self.join(Ending::WhenServed)
    }

    fn join(&mut self, ending: Ending) -> Result<Log> {
        self.ending.get_or_init(|| ending);
        let thread = self
            .thread
            .take()
            .context("the clients were already stopped")?;
        thread
            .join()
            .map_err(|_| anyhow!("the clients' thread panicked"))?
    }
}

impl Drop for Watch {
    /// A test that fails early never checks its watch. Checking here records any duplicate, which
    /// prevents a retry.
    fn drop(&mut self) {
        if let Ok(log) = self.join(Ending::AfterRounds(0)) {
            let _ = log.ensure_no_duplicates("before the test ended");
        }
    }
}

/// Sends the clients' queries in turn, spread evenly over each interval.
struct Sender {
    fleet: UdpClients,
    clients: usize,
    /// The interval between two queries of one client.
    every: Duration,
    /// The interval between the queries of two clients.
    pause: Duration,
    next_query_at: Instant,
    queries: usize,
}

impl Sender {
    fn new(fleet: UdpClients, every: Duration) -> Result<Self> {
        let clients = fleet.log().clients.len();
        Ok(Self {
            fleet,
            clients,
            every,
            pause: every / u32::try_from(clients)?,
            next_query_at: Instant::now(),
            queries: 0,
        })
    }

    fn run(mut self, ending: &OnceLock<Ending>) -> Result<Log> {
        while ending.get().is_none() {
            self.send_due_queries()?;
        }

        match *ending.wait() {
            Ending::AfterRounds(rounds) => {
                self.send_rounds(rounds)?;
                self.wait_for_late_replies()?;
            }
            Ending::WhenServed => self.send_until_served()?,
        }

        self.fleet.listen_until(Instant::now() + LINGER)?;
        Ok(self.fleet.into_log())
    }

    /// Sends the queries that are due, and receives replies until the next one is.
    fn send_due_queries(&mut self) -> Result<()> {
        // If this thread was delayed, it must not send all the missed queries in one burst.
        let now = Instant::now();
        if let Some(earliest) = now.checked_sub(self.every / 4) {
            self.next_query_at = self.next_query_at.max(earliest);
        }

        while self.next_query_at <= now {
            self.fleet.send_query(self.queries % self.clients);
            self.queries += 1;
            self.next_query_at += self.pause;
        }
        self.fleet.listen_until(self.next_query_at)
    }

    fn send_rounds(&mut self, rounds: usize) -> Result<()> {
        let target = self.queries + rounds * self.clients;
        while self.queries < target {
            self.send_due_queries()?;
        }
        Ok(())
    }

    fn send_until_served(&mut self) -> Result<()> {
        let from = Instant::now();
        let max_rounds = usize::try_from(LAB_LEASE.as_micros() / self.every.as_micros())?;

        self.send_rounds(RECOVERY_ROUNDS)?;
        for _ in RECOVERY_ROUNDS..max_rounds {
            if self.fleet.log().all_served_since(from) {
                break;
            }
            self.send_rounds(1)?;
        }
        self.wait_for_late_replies()?;

        if self.fleet.log().all_served_since(from) {
            self.repeat_lost_last_queries()?;
        }
        Ok(())
    }

    fn wait_for_late_replies(&mut self) -> Result<()> {
        let now = Instant::now();
        let last_round = now.checked_sub(self.every).unwrap_or(now);

        self.fleet
            .listen_until_served(now + REPLY_TIMEOUT * 2, |log| {
                log.answered_since(last_round)
            })
    }

    /// A busy machine can drop a query. If that is a client's last one, the log would end as if the
    /// client had never recovered.
    fn repeat_lost_last_queries(&mut self) -> Result<()> {
        for _ in 0..TRIES {
            for client in 0..self.clients {
                if !self.fleet.log().clients[client].is_last_query_answered() {
                    self.fleet.send_query(client);
                    self.fleet.listen_until(Instant::now() + self.pause)?;
                }
            }

            self.fleet
                .listen_until_served(Instant::now() + REPLY_TIMEOUT, |log| {
                    log.clients.iter().all(ClientLog::is_last_query_answered)
                })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};

    use super::*;

    #[test]
    fn every_client_sends_the_requested_rounds() {
        let silent_server = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let server = silent_server.local_addr().unwrap();
        let fleet = UdpClients::open(&[server.ip(); 3], |_| server).unwrap();

        let watch = Watch::start(fleet, Duration::from_millis(10)).unwrap();
        let log = watch.stop_after_rounds(4).unwrap();

        assert!(log.clients.iter().all(|client| client.queries.len() >= 4));
    }
}
