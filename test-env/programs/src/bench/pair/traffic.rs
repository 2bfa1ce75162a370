//! Clients that each send UDP queries and keep one TCP connection, and the harm that they record.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;
use onemac_test_env::clients::numbered::{
    self, Clients, PRIORITY_ABOVE_AGENTS, Results, set_realtime_priority,
};
use onemac_test_env::clients::tcp::Session;
use onemac_test_env::{Netns, client_v4};

use super::unwind;

/// The shortest wait for a UDP reply that counts as an outage.
const OUTAGE: Duration = Duration::from_millis(50);
/// The shortest wait for a TCP echo that counts as a stall. A single retransmission takes less.
const STALL: Duration = Duration::from_millis(500);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, ValueEnum)]
pub enum Load {
    /// 20 clients that each send a query every 100 ms and a byte every 500 ms.
    Busy,
    /// 6 clients that each send a query and a byte every 6 s.
    Quiet,
}

impl fmt::Display for Load {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// What the clients have suffered in some period. The times are averages over all clients.
#[derive(Debug)]
pub struct Harm {
    pub outage: Duration,
    pub stalls: Duration,
    pub broken: usize,
    pub duplicates: usize,
}

pub struct Traffic {
    queries: Clients,
    connections: Vec<JoinHandle<Vec<Exchange>>>,
    /// The TCP clients stop when this is dropped.
    running: Arc<()>,
}

/// A client's wait for one echo, including the time to reconnect.
struct Exchange {
    start: Instant,
    wait: Duration,
    broken: usize,
}

impl Traffic {
    pub fn start(netns: &Netns, load: Load) -> Result<Self> {
        let (count, intervals_ms) = match load {
            Load::Busy => (20, [100, 500]),
            Load::Quiet => (6, [6000, 6000]),
        };
        let [udp_interval, tcp_interval] = intervals_ms.map(Duration::from_millis);
        let queries = Clients::start(
            netns,
            numbered::Load {
                v4: count,
                v6: 0,
                interval: udp_interval,
            },
        )?;
        let (running, mut connections) = (Arc::new(()), Vec::new());
        for (index, client) in (0..).zip(client_v4(count)) {
            let first = Instant::now() + tcp_interval * index / count.into();
            let times = (0..).map(move |turn| first + tcp_interval * turn);
            let (netns, running) = (netns.clone(), Arc::downgrade(&running));
            connections.push(thread::spawn(move || {
                run_tcp_client(&netns, client, times, &running)
            }));
        }
        Ok(Self {
            queries,
            connections,
            running,
        })
    }

    pub fn stop(self) -> Result<Record> {
        drop(self.running);
        let clients = u32::try_from(self.connections.len())?;
        let exchanges = self
            .connections
            .into_iter()
            .flat_map(|it| unwind(it.join()))
            .collect();
        Ok(Record {
            clients,
            exchanges,
            queries: self.queries.stop()?,
        })
    }
}

/// Exchanges a byte at each of the times, unless the last one is still waiting. Reconnects when the
/// connection breaks.
fn run_tcp_client(
    netns: &Netns,
    client: IpAddr,
    times: impl Iterator<Item = Instant>,
    running: &Weak<()>,
) -> Vec<Exchange> {
    set_realtime_priority(PRIORITY_ABOVE_AGENTS);
    let connect = || Session::open(netns, (client, 0).into()).ok();
    let is_running = || running.strong_count() > 0;
    let (mut session, mut exchanges) = (connect(), Vec::new());
    for start in times.take_while(|_| is_running()) {
        let Some(idle) = start.checked_duration_since(Instant::now()) else {
            continue;
        };
        sleep(idle);
        let mut broken = 0;
        while is_running() {
            match session.as_mut().map(Session::exchange) {
                Some(Ok(())) => break,
                Some(Err(_)) => broken += 1,
                None => sleep(RECONNECT_DELAY),
            }
            session = connect();
        }
        exchanges.push(Exchange {
            start,
            wait: start.elapsed(),
            broken,
        });
    }
    exchanges
}

/// Everything that the clients have seen.
pub struct Record {
    clients: u32,
    queries: Results,
    exchanges: Vec<Exchange>,
}

impl Record {
    /// Returns the harm to the queries and exchanges that began in a period.
    pub fn harm(&self, period: Range<Instant>) -> Harm {
        let exchanges = || {
            self.exchanges
                .iter()
                .filter(|it| period.contains(&it.start))
        };
        let stalls: Duration = exchanges()
            .map(|it| it.wait)
            .filter(|wait| *wait >= STALL)
            .sum();
        let mut duplicates = self.queries.duplicates();
        duplicates.retain(|it| period.contains(&(self.queries.started() + it.replies[0].1)));
        Harm {
            outage: self.total_outage(&period) / self.clients,
            stalls: stalls / self.clients,
            broken: exchanges().map(|it| it.broken).sum(),
            duplicates: duplicates.len(),
        }
    }

    /// Adds up the time within a period for which each client was waiting. The waits for queued
    /// queries overlap, and count once.
    fn total_outage(&self, period: &Range<Instant>) -> Duration {
        let mut outages = self.queries.outages(period.start, period.end, OUTAGE);
        outages.sort_by_key(|(outage, _)| outage.from);
        let (mut total, mut counted_until) = (Duration::ZERO, BTreeMap::new());
        for (outage, _) in outages {
            let end = (outage.from + outage.length).min(period.end - self.queries.started());
            let counted = counted_until.insert(outage.client, end).unwrap_or_default();
            total += end.saturating_sub(outage.from.max(counted));
        }
        total
    }
}
