//! Probes the VIPs, either in rounds with one query per client or continuously.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::log::Log;
use super::tcp;
use super::udp::UdpClients;
use super::watch::Watch;
use crate::measure::drops::DropCounters;
use crate::measure::machine::{Disturbance, log_retry};
use crate::network::netns::Netns;
use crate::network::topology::{addr, client_v4, client_v6};
use crate::processes::file_limit::raise_file_limit;

/// How long a client waits for a reply before it retries.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to listen for duplicate replies after the first replies have arrived.
pub(super) const LINGER: Duration = Duration::from_millis(400);
/// Delay between the queries of two clients in a round. The switch floods each query to every port,
/// and all copies must fit into one CPU's backlog of 1,000 packets (`net.core.netdev_max_backlog`).
/// That limit is machine-wide, so the lab cannot set its own.
const PAUSE: Duration = Duration::from_micros(100);
/// Maximum number of times that a round is repeated because the machine dropped frames.
const REPEATS: usize = 5;
/// Maximum number of queries per client in one round.
pub(super) const TRIES: usize = 4;

/// A set of clients that query the VIPs.
#[derive(Clone, Debug)]
pub struct Prober {
    netns: Netns,
    clients: Vec<IpAddr>,
}

impl Prober {
    /// Creates clients in `netns` at the first `v4` IPv4 addresses and the first `v6` IPv6
    /// addresses of the client ranges.
    #[must_use]
    pub fn new(netns: &Netns, v4: u16, v6: u16) -> Self {
        let mut clients = client_v4(v4);
        clients.extend(client_v6(v6));
        Self::with_clients(netns, clients)
    }

    /// Creates clients at the given addresses, which must be assigned in `netns`.
    #[must_use]
    pub fn with_clients(netns: &Netns, clients: Vec<IpAddr>) -> Self {
        Self {
            netns: netns.clone(),
            clients,
        }
    }

    /// Returns the clients' addresses.
    #[must_use]
    pub fn clients(&self) -> &[IpAddr] {
        &self.clients
    }

    /// Runs a round in which every client sends a UDP query, with up to four attempts each. The
    /// round also waits for duplicate replies. If the test machine itself dropped frames or
    /// stalled, lost queries prove nothing, so the round is repeated up to a few times.
    ///
    /// # Errors
    /// Returns an error if the clients cannot be set up. Unanswered queries are only recorded in
    /// the log.
    pub fn udp(&self) -> Result<Log> {
        self.retry_on_disturbance(|| self.udp_round())
    }

    /// Runs a round, and adds the packet drop counters to its log if queries were lost. Repeats the
    /// round if there was no other error and the test machine itself dropped frames or stalled.
    fn retry_on_disturbance(&self, round: impl Fn() -> Result<Log>) -> Result<Log> {
        let mut repeats = 0;
        loop {
            let (disturbance, before) = (Disturbance::watch()?, DropCounters::count(&self.netns)?);
            let mut log = round()?;
            let disturbance = disturbance.finish()?;
            if log.lost() == 0 {
                return Ok(log);
            }
            log.drops = DropCounters::count(&self.netns)?.since(&before);
            match disturbance {
                Some(what)
                    if repeats < REPEATS
                        && log.duplicates().is_empty()
                        && log.errors().is_empty() =>
                {
                    repeats += 1;
                    log_retry(
                        &what,
                        &format!("{} queries were lost:{}", log.lost(), log.drops),
                    )?;
                }
                _ => return Ok(log),
            }
        }
    }

    fn udp_round(&self) -> Result<Log> {
        self.netns.within(|| {
            let mut fleet = self.fleet()?;
            self.warm_up_path()?;
            for attempt in 0..TRIES {
                for client in 0..self.clients.len() {
                    let log = &fleet.log().clients[client];
                    if log.server().is_none() && log.queries.len() <= attempt {
                        fleet.send_query(client);
                        fleet.listen_until(Instant::now() + PAUSE)?;
                    }
                }
                fleet.listen_until_served(Instant::now() + REPLY_TIMEOUT, |log| {
                    log.unserved().is_empty()
                })?;
            }
            fleet.listen_until(Instant::now() + LINGER)?;
            Ok(fleet.into_log())
        })
    }

    /// Sends queries from the first client of each address family until it is served, so that every
    /// machine on the path has resolved its next hop. After an outage, a router may take a second
    /// or more to retry neighbour resolution. It then sends all queued packets at once, which would
    /// overflow a CPU's backlog.
    fn warm_up_path(&self) -> Result<()> {
        let first = |wanted: fn(&IpAddr) -> bool| self.clients.iter().copied().find(wanted);
        let openers: Vec<IpAddr> = [first(IpAddr::is_ipv4), first(IpAddr::is_ipv6)]
            .into_iter()
            .flatten()
            .collect();
        let mut fleet = UdpClients::open(&openers, server_for)?;
        let end = Instant::now() + REPLY_TIMEOUT * 4;
        while Instant::now() < end && !fleet.log().unserved().is_empty() {
            for opener in 0..openers.len() {
                if fleet.log().clients[opener].server().is_none() {
                    fleet.send_query(opener);
                }
            }
            fleet.listen_until_served(Instant::now() + REPLY_TIMEOUT / 10, |log| {
                log.unserved().is_empty()
            })?;
        }
        Ok(())
    }

    /// Runs a round in which every client sends a query over its own TCP connection.
    ///
    /// # Errors
    /// See [`Self::udp`].
    pub fn tcp(&self) -> Result<Log> {
        self.retry_on_disturbance(|| {
            tcp::round(
                &self.netns,
                &self.clients,
                server_for,
                REPLY_TIMEOUT * 2,
                TRIES,
            )
        })
    }

    /// Makes every client send UDP queries continuously until [`Watch::stop`] is called. The
    /// clients' queries are spread evenly over each interval `every`, and a client does not wait
    /// for a reply before sending its next query.
    ///
    /// # Errors
    /// Returns an error if the clients cannot be set up.
    pub fn watch(&self, every: Duration) -> Result<Watch> {
        let fleet = self.netns.within(|| self.fleet())?;
        Watch::start(fleet, every)
    }

    fn fleet(&self) -> Result<UdpClients> {
        raise_file_limit(self.clients.len())?;
        UdpClients::open(&self.clients, server_for)
    }
}

/// Returns the address at which a client reaches the nameservers.
#[must_use]
pub fn server_for(client: IpAddr) -> SocketAddr {
    match client {
        IpAddr::V4(_) => SocketAddr::new(addr::VIP4.into(), 53),
        IpAddr::V6(_) => SocketAddr::new(addr::VIP6.into(), 53),
    }
}
