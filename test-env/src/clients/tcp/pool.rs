//! A pool of long-lived connections, all driven by one thread.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use parking_lot::Mutex;

use super::PORT;
use super::connection::{Connection, ConnectionStats};
use super::report::Report;
use crate::clients::numbered::{PRIORITY_ABOVE_AGENTS, set_realtime_priority};
use crate::failure::SafetyViolation;
use crate::lab::Lab;
use crate::network::netns::Netns;
use crate::network::topology::{addr, client_v4, client_v6};
use crate::processes::file_limit::raise_file_limit;
use crate::wait::poll_until;

/// Interval between iterations of the send and receive loop. This is the resolution of the gap
/// measurement.
const STEP: Duration = Duration::from_millis(1);
/// How far a delayed thread catches up. Bytes that are more overdue than this are skipped.
const CATCH_UP: Duration = Duration::from_millis(20);
/// Interval between checks for newly sent segments.
const WATCH: Duration = Duration::from_millis(20);
/// Maximum number of concurrent connection attempts. It is smaller than any queue on the path.
const CONNECTING: usize = 50;
/// Timeout for opening or closing all connections. It is long enough to retransmit a SYN that was
/// lost four times.
const OPEN_TIMEOUT: Duration = Duration::from_mins(1);

/// The number of connections and the traffic on each.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Number of connections. Every other one uses IPv6.
    pub connections: usize,
    /// Whether to use IPv4 for all connections instead.
    pub only_v4: bool,
    /// Number of client addresses per family to spread the connections over. The maximum is 1,022.
    pub addresses: u16,
    /// Interval between bytes sent on each connection.
    pub interval: Duration,
    /// A connection counts as stalled if it gets no echo for this long.
    pub stall_timeout: Duration,
}

impl Load {
    /// The default load: 2,000 connections from 500 addresses per family, one byte in each
    /// direction every 100 ms, and a stall timeout of 5 s.
    pub const DEFAULT: Self = Self {
        connections: 2000,
        only_v4: false,
        addresses: 500,
        interval: Duration::from_millis(100),
        stall_timeout: Duration::from_secs(5),
    };

    /// Returns the default load with the given number of connections.
    #[must_use]
    pub fn with_connections(connections: usize) -> Self {
        Self {
            connections,
            ..Self::DEFAULT
        }
    }
}

/// A pool of connections from the clients' namespace to the VIPs. Dropping it aborts all of them.
#[derive(Debug)]
pub struct ConnectionPool {
    shared: Arc<Mutex<State>>,
    stall_timeout: Duration,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct State {
    /// One connection per slot. The slot's index determines the address family and the client
    /// address.
    connections: Vec<Connection>,
    /// Slots that need a new connection.
    missing: Vec<usize>,
    /// Final states of connections whose slots have been reused.
    replaced: Vec<ConnectionStats>,
    closing: bool,
    stop: bool,
    /// The error that terminated the thread, if any.
    failed: Option<String>,
}

impl ConnectionPool {
    /// Opens `count` connections with the load from [`Load::with_connections`]. Every host must be
    /// running an [`super::EchoServer`].
    ///
    /// # Errors
    /// Returns an error unless all connections are established and answered within a minute.
    pub fn open(lab: &Lab, count: usize) -> Result<Self> {
        Self::open_with(lab.clients(), Load::with_connections(count))
    }

    /// Like [`Self::open`], but with a custom load.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub fn open_with(clients: &Netns, load: Load) -> Result<Self> {
        ensure!(
            load.connections > 0 && load.addresses > 0,
            "a crowd of nobody"
        );
        // Both the client and the server sockets are in this process, and some connections get
        // replaced.
        raise_file_limit(3 * load.connections)?;
        let state = State {
            missing: (0..load.connections).rev().collect(),
            ..State::default()
        };
        let shared = Arc::new(Mutex::new(state));
        let thread = thread::Builder::new().name("crowd".to_owned()).spawn({
            let (shared, netns) = (Arc::clone(&shared), clients.clone());
            move || {
                if let Err(error) = run_loop(&netns, load, &shared) {
                    shared.lock().failed = Some(format!("{error:#}"));
                }
            }
        })?;
        let crowd = Self {
            shared,
            stall_timeout: load.stall_timeout,
            thread: Some(thread),
        };
        crowd
            .wait_open()
            .context("the crowd did not come together")?;
        crowd.report().ensure_unbroken("at the start")?;
        Ok(crowd)
    }

    /// Waits until all connection attempts have completed.
    fn wait_open(&self) -> Result<()> {
        let opened = poll_until(OPEN_TIMEOUT, || {
            let state = self.shared.lock();
            let ready =
                state.missing.is_empty() && state.connections.iter().all(|one| !one.is_opening());
            Ok(ready || state.failed.is_some())
        });
        self.ensure_thread_running()?;
        opened.map(drop).with_context(|| self.report().to_string())
    }

    fn ensure_thread_running(&self) -> Result<()> {
        match &self.shared.lock().failed {
            Some(error) => Err(anyhow!("the crowd's thread gave up: {error}")),
            None => Ok(()),
        }
    }

    /// Returns the state of every connection, including terminated ones.
    #[must_use]
    pub fn connections(&self) -> Vec<ConnectionStats> {
        let state = self.shared.lock();
        let now = Instant::now();
        let present = state
            .connections
            .iter()
            .map(|connection| connection.stats(now));
        state.replaced.iter().cloned().chain(present).collect()
    }

    /// Returns the number of connections in each state.
    #[must_use]
    pub fn report(&self) -> Report {
        Report::new(&self.connections(), self.stall_timeout)
    }

    /// Returns the longest wait for an echo on any open connection since the last call.
    #[must_use]
    pub fn take_longest_gap(&self) -> Duration {
        let mut state = self.shared.lock();
        let now = Instant::now();
        let gaps = state
            .connections
            .iter_mut()
            .map(|connection| connection.take_longest_gap(now));
        gaps.max().unwrap_or_default()
    }

    /// Waits until no open connection is stalled, and then checks that none is broken.
    ///
    /// # Errors
    /// Returns an error if a connection is broken or is still stalled after `limit`.
    pub fn wait_unbroken(&self, when: &str, limit: Duration) -> Result<()> {
        self.ensure_thread_running()?;
        // A broken connection stays broken, but a stalled one may recover.
        let waits = poll_until(limit, || {
            let seen = self.connections();
            Ok(seen
                .iter()
                .all(|one| one.ended.is_some() || one.current_wait < self.stall_timeout))
        });
        self.report().ensure_unbroken(when)?;
        waits.map(drop).with_context(|| when.to_owned())
    }

    /// Gracefully closes the connections to the given host and opens the same number of new ones,
    /// which may go to any host. Returns that number. The old connections still appear in reports
    /// as closed.
    ///
    /// # Errors
    /// Returns an error if a connection does not close gracefully or a new one cannot be opened.
    pub fn reconnect_from_host(&self, host: u8) -> Result<usize> {
        let mut leaving = Vec::new();
        let now = Instant::now();
        for (slot, one) in self.shared.lock().connections.iter_mut().enumerate() {
            if one.host() == Some(host) && one.is_established() {
                one.close(now);
                leaving.push(slot);
            }
        }
        let ended = poll_until(OPEN_TIMEOUT, || {
            let state = self.shared.lock();
            Ok(leaving
                .iter()
                .all(|slot| state.connections[*slot].has_ended()))
        });
        ended.with_context(|| format!("connections on h{host} do not end: {}", self.report()))?;
        self.shared.lock().missing.extend(&leaving);
        self.wait_open()?;
        // Check only the reopened connections. Others may have broken earlier, which the report
        // shows.
        let state = self.shared.lock();
        let failed = leaving
            .iter()
            .filter(|slot| state.connections[**slot].has_ended())
            .count();
        drop(state);
        ensure!(
            failed == 0,
            "{failed} of {} could not be opened again: {}",
            leaving.len(),
            self.report()
        );
        Ok(leaving.len())
    }

    /// Gracefully closes all connections and returns the report.
    ///
    /// # Errors
    /// Returns an error if the background thread failed.
    pub fn close(mut self) -> Result<Report> {
        self.shared.lock().closing = true;
        // A connection that does not close in time is reported as alive.
        let _ = poll_until(self.stall_timeout, || {
            let state = self.shared.lock();
            Ok(state.failed.is_some() || state.connections.iter().all(Connection::has_ended))
        });
        self.ensure_thread_running()?;
        let report = self.report();
        self.stop();
        Ok(report)
    }

    fn stop(&mut self) {
        self.shared.lock().stop = true;
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, it has poisoned the state and already printed its message to
            // standard error.
            let _ = thread.join();
        }
    }
}

impl Drop for ConnectionPool {
    /// A test that fails early never checks its connections. Recording the broken ones here
    /// prevents a retry.
    fn drop(&mut self) {
        self.stop();
        let report = self.report();
        if report.lost() > 0 {
            SafetyViolation::record(format!("connections were broken: {report}"));
        }
    }
}

/// The thread's main loop, which sends the bytes that are due, sleeps, and reads the echoes.
fn run_loop(netns: &Netns, load: Load, shared: &Mutex<State>) -> Result<()> {
    netns.enter()?;
    set_realtime_priority(PRIORITY_ABOVE_AGENTS);
    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    let (v4, v6) = (
        client_v4(load.addresses),
        client_v6(load.addresses.min(1022)),
    );
    let mut events = vec![EpollEvent::empty(); 1024];
    // Spread the connections' sends evenly over `every`.
    let pause = load.interval / u32::try_from(load.connections)?;
    let (mut due, mut turn, mut watched) = (Instant::now(), 0, Instant::now());
    loop {
        let mut state = shared.lock();
        if state.stop {
            return Ok(());
        }
        let now = Instant::now();
        due = due.max(now.checked_sub(CATCH_UP).unwrap_or(due));
        while due <= now {
            if let Some(one) = state.connections.get_mut(turn % load.connections) {
                one.send(Instant::now());
            }
            turn += 1;
            due += pause;
        }
        if now.duration_since(watched) >= WATCH {
            watched = now;
            state.connections.iter_mut().for_each(|one| one.watch(now));
        }
        if state.closing {
            state.connections.iter_mut().for_each(|one| one.close(now));
        }
        open_missing(
            &mut state,
            &epoll,
            &v4,
            if load.only_v4 { None } else { Some(&v6) },
        )?;
        drop(state);

        thread::sleep(STEP);
        let count = epoll.wait(&mut events, EpollTimeout::ZERO).unwrap_or(0);
        let mut state = shared.lock();
        let now = Instant::now();
        for event in &events[..count] {
            if let Some(one) = usize::try_from(event.data())
                .ok()
                .and_then(|index| state.connections.get_mut(index))
            {
                serve(one, *event, &epoll, now)?;
            }
        }
    }
}

fn serve(one: &mut Connection, event: EpollEvent, epoll: &Epoll, now: Instant) -> Result<()> {
    if !one.is_connecting() {
        one.receive(now);
        return Ok(());
    }
    one.connected(now);
    if let Some(socket) = one.socket() {
        epoll.modify(
            socket.as_fd(),
            &mut EpollEvent::new(EpollFlags::EPOLLIN, event.data()),
        )?;
    }
    Ok(())
}

/// Opens missing connections, a few at a time.
fn open_missing(
    state: &mut State,
    epoll: &Epoll,
    v4: &[IpAddr],
    v6: Option<&[IpAddr]>,
) -> Result<()> {
    if state.missing.is_empty() {
        return Ok(());
    }
    let opening = state
        .connections
        .iter()
        .filter(|one| one.is_opening())
        .count();
    for _ in opening..CONNECTING {
        let Some(slot) = state.missing.pop() else {
            break;
        };
        let (clients, vip, turn) = match v6 {
            None => (v4, addr::VIP4.into(), slot),
            Some(_) if slot.is_multiple_of(2) => (v4, addr::VIP4.into(), slot / 2),
            Some(v6) => (v6, addr::VIP6.into(), slot / 2),
        };
        let client = clients[turn % clients.len()];
        let now = Instant::now();
        let one = Connection::connect(client, SocketAddr::new(vip, PORT), now)
            .with_context(|| format!("{client} could not begin to connect"))?;
        if let Some(socket) = one.socket() {
            epoll.add(
                socket.as_fd(),
                EpollEvent::new(EpollFlags::EPOLLOUT, slot as u64),
            )?;
        }
        match state.connections.get_mut(slot) {
            Some(place) => {
                let former = std::mem::replace(place, one);
                state.replaced.push(former.stats(now));
            }
            // Initially, the slots are filled in order.
            None => state.connections.push(one),
        }
    }
    Ok(())
}
