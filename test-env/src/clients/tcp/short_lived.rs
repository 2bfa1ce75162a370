//! Opens short-lived connections at a steady rate. Each comes from a random client address, sends
//! one request and closes. No client should ever need a retransmission, as counted by its own
//! kernel (`tcpi_total_retrans` in `TCP_INFO`).

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use onemac_testkit::Rng;
use parking_lot::Mutex;

use super::PORT;
use super::socket;
use crate::clients::numbered::{PRIORITY_ABOVE_AGENTS, set_realtime_priority};
use crate::ensure_on_time;
use crate::network::netns::Netns;
use crate::network::topology::{addr, client_v4};
use crate::processes::file_limit::raise_file_limit;
use crate::wait::poll_until;

/// Resolution of the time measurements.
const STEP: Duration = Duration::from_millis(1);
/// Timeout for a connection to complete. The SYN is retransmitted after 1, 3, 7 and 15 s.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The byte that each connection sends.
const REQUEST_BYTE: u8 = 0x5a;
/// Maximum number of failures that a report describes.
const EXAMPLES: usize = 5;

/// A phase in the life of a short-lived connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// From sending the SYN until the connection is established.
    Connect,
    /// From sending the request byte until its echo arrives, following the host's number.
    Echo,
    /// From the client closing its side until the server closes its own.
    End,
}

/// Describes why a connection failed.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The phase in which the connection failed.
    pub phase: Phase,
    /// Description of the error.
    pub reason: String,
}

/// The result of one short-lived connection.
#[derive(Clone, Debug)]
pub struct ConnectionAttempt {
    /// The client's address and port.
    pub client: SocketAddr,
    /// Time at which the SYN was sent.
    pub at: Instant,
    /// Number of the host that served the connection.
    pub host: Option<u8>,
    /// Duration of each completed phase, in the order of [`Phase`].
    pub took: Vec<Duration>,
    /// Number of segments that the client's kernel retransmitted in each phase, in the order of
    /// [`Phase`]. This includes segments that were merely acknowledged late.
    pub retransmitted: [u32; 3],
    /// The failure, if there was one.
    pub failure: Option<Failure>,
}

impl ConnectionAttempt {
    /// Returns whether any segment had to be retransmitted.
    #[must_use]
    pub fn waited(&self) -> bool {
        self.retransmitted != [0; 3]
    }

    fn took(&self, phase: Phase) -> Option<Duration> {
        self.took.get(phase as usize).copied()
    }
}

impl fmt::Display for ConnectionAttempt {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} to ", self.client)?;
        match self.host {
            Some(host) => write!(out, "h{host}")?,
            None => out.write_str("no host")?,
        }
        for (phase, name) in [
            (Phase::Connect, "connect"),
            (Phase::Echo, "echo"),
            (Phase::End, "end"),
        ] {
            if let Some(took) = self.took(phase) {
                write!(out, ", {name} {:.1} ms", took.as_secs_f64() * 1e3)?;
            }
            match self.retransmitted[phase as usize] {
                0 => {}
                count => write!(out, " ({count} retransmitted)")?,
            }
        }
        match &self.failure {
            Some(Failure { phase, reason }) => write!(out, ", failed at {phase:?}: {reason}"),
            None => Ok(()),
        }
    }
}

/// Results of the short-lived connections that have completed or failed.
#[derive(Clone, Debug, Default)]
pub struct AttemptLog(pub Vec<ConnectionAttempt>);

impl AttemptLog {
    /// Returns the connections that started between `from` and `to`.
    #[must_use]
    pub fn between(&self, from: Instant, to: Instant) -> Self {
        Self(
            self.0
                .iter()
                .filter(|one| (from..=to).contains(&one.at))
                .cloned()
                .collect(),
        )
    }

    /// Returns the number of connections that failed.
    #[must_use]
    pub fn failed(&self) -> usize {
        self.0.iter().filter(|one| one.failure.is_some()).count()
    }

    /// Returns the number of connections that needed a retransmission in the given phase.
    #[must_use]
    pub fn retransmitted(&self, phase: Phase) -> usize {
        self.0
            .iter()
            .filter(|one| one.retransmitted[phase as usize] > 0)
            .count()
    }

    /// Returns the number of connections that needed a retransmission in any phase.
    #[must_use]
    pub fn waited(&self) -> usize {
        self.0.iter().filter(|one| one.waited()).count()
    }

    /// Returns the longest time that any connection spent in the given phase.
    #[must_use]
    pub fn slowest(&self, phase: Phase) -> Duration {
        self.0
            .iter()
            .filter_map(|one| one.took(phase))
            .max()
            .unwrap_or_default()
    }

    /// Returns the number of connections that each host served, keyed by host number.
    #[must_use]
    pub fn by_host(&self) -> BTreeMap<u8, usize> {
        let mut by_host = BTreeMap::new();
        for host in self.0.iter().filter_map(|one| one.host) {
            *by_host.entry(host).or_default() += 1;
        }
        by_host
    }

    /// Checks that no connection failed.
    ///
    /// # Errors
    /// Returns an error with the counts and a few examples.
    pub fn ensure_served(&self, when: &str) -> Result<()> {
        ensure!(self.failed() == 0, "{when}: new connections failed: {self}");
        Ok(())
    }

    /// Checks that no connection failed or needed a retransmission.
    ///
    /// # Errors
    /// Returns an error with the counts and a few examples.
    pub fn ensure_no_retransmissions(&self, when: &str) -> Result<()> {
        self.ensure_served(when)?;
        ensure_on_time!(
            self.waited() == 0,
            "{when}: new connections needed retransmissions: {self}"
        );
        Ok(())
    }
}

impl fmt::Display for AttemptLog {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |phase| self.slowest(phase).as_secs_f64() * 1e3;
        write!(
            out,
            "{} new connections, {} failed; ",
            self.0.len(),
            self.failed()
        )?;
        for (phase, name) in [
            (Phase::Connect, "connect"),
            (Phase::Echo, "echo"),
            (Phase::End, "end"),
        ] {
            let count = self.retransmitted(phase);
            write!(
                out,
                "{name}: {count} retransmitted, slowest {:.1} ms; ",
                ms(phase)
            )?;
        }
        out.write_str("by host:")?;
        for (host, count) in self.by_host() {
            write!(out, " h{host} {count}")?;
        }
        let bad = self
            .0
            .iter()
            .filter(|one| one.failure.is_some() || one.waited());
        bad.take(EXAMPLES)
            .try_for_each(|one| write!(out, "\n  {one}"))
    }
}

/// A running generator of short-lived connections. It stops when dropped.
#[derive(Debug)]
pub struct ConnectionGenerator {
    shared: Arc<Mutex<State>>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct State {
    done: AttemptLog,
    /// Start time of the oldest unfinished connection.
    oldest: Option<Instant>,
    /// Time at which the two fields above were last updated.
    noted: Option<Instant>,
    /// Whether to stop opening new connections.
    last_call: bool,
    stop: bool,
    failed: Option<String>,
}

impl ConnectionGenerator {
    /// Starts opening `per_second` connections per second, half of them over IPv6, from random
    /// addresses derived from `seed`. Every host must be running an [`super::EchoServer`].
    ///
    /// # Errors
    /// Returns an error if the thread cannot be started.
    pub fn start(clients: &Netns, per_second: u32, seed: u64) -> Result<Self> {
        ensure!(per_second > 0, "no newcomers at all");
        // Allow enough sockets for the case that no host responds at all.
        raise_file_limit(per_second as usize * TIMEOUT.as_secs() as usize)?;
        let shared = Arc::new(Mutex::new(State::default()));
        let thread = thread::Builder::new().name("newcomers".to_owned()).spawn({
            let (shared, netns) = (Arc::clone(&shared), clients.clone());
            move || {
                let every = Duration::from_secs(1) / per_second;
                if let Err(error) = Source::run(&netns, every, seed, &shared) {
                    shared.lock().failed = Some(format!("{error:#}"));
                }
            }
        })?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    /// Waits until every connection started before `moment` has completed or failed, which takes at
    /// most 20 s. Returns all connections that have finished so far.
    ///
    /// # Errors
    /// Returns an error if the background thread failed.
    pub fn wait_until(&self, moment: Instant) -> Result<AttemptLog> {
        let through = poll_until(
            moment.saturating_duration_since(Instant::now()) + 3 * TIMEOUT,
            || {
                let state = self.shared.lock();
                let passed = state.noted.is_some_and(|noted| noted > moment);
                let ended = passed && state.oldest.is_none_or(|oldest| oldest > moment);
                Ok(ended || state.failed.is_some())
            },
        );
        let state = self.shared.lock();
        match &state.failed {
            Some(error) => Err(anyhow!("the newcomers' thread gave up: {error}")),
            None => through.map(|_| state.done.clone()),
        }
    }

    /// Stops opening connections, waits for the unfinished ones, and returns all results.
    ///
    /// # Errors
    /// Returns an error if the background thread failed.
    pub fn stop(self) -> Result<AttemptLog> {
        self.shared.lock().last_call = true;
        self.wait_until(Instant::now())
    }
}

impl Drop for ConnectionGenerator {
    fn drop(&mut self) {
        self.shared.lock().stop = true;
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, it has already printed its message to standard error.
            let _ = thread.join();
        }
    }
}

/// A connection that has not finished yet.
struct Pending {
    stream: TcpStream,
    phase: Phase,
    /// Time at which the current phase started.
    since: Instant,
    /// Bytes received so far.
    answer: Vec<u8>,
    /// Number of segments retransmitted before the current phase.
    earlier: u32,
    so_far: ConnectionAttempt,
}

/// State of the generator thread.
struct Source {
    epoll: Epoll,
    rng: Rng,
    v4: Vec<IpAddr>,
    next: u64,
    pending: BTreeMap<u64, Pending>,
    done: Vec<ConnectionAttempt>,
}

impl Source {
    fn run(netns: &Netns, every: Duration, seed: u64, shared: &Mutex<State>) -> Result<()> {
        netns.enter()?;
        set_realtime_priority(PRIORITY_ABOVE_AGENTS);
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let (rng, v4) = (Rng::new(seed), client_v4(u16::MAX));
        let (pending, done) = (BTreeMap::new(), Vec::new());
        let mut source = Self {
            epoll,
            rng,
            v4,
            next: 0,
            pending,
            done,
        };
        let mut events = vec![EpollEvent::empty(); 256];
        let mut due = Instant::now();
        loop {
            {
                let mut state = shared.lock();
                if state.stop {
                    return Ok(());
                }
                let now = Instant::now();
                // To maintain the rate, a delayed thread makes up for all missed connections, one
                // per iteration.
                if !state.last_call && due <= now {
                    source.begin()?;
                    due += every;
                }
                source.expire_pending(now);
                state.done.0.append(&mut source.done);
                state.oldest = source.pending.values().next().map(|one| one.so_far.at);
                state.noted = Some(now);
            }
            thread::sleep(STEP);
            let count = source
                .epoll
                .wait(&mut events, EpollTimeout::ZERO)
                .unwrap_or(0);
            for event in &events[..count] {
                source.advance(event.data());
            }
        }
    }

    fn begin(&mut self) -> Result<()> {
        let (client, vip): (IpAddr, IpAddr) = if self.next.is_multiple_of(2) {
            (
                *self.rng.pick(&self.v4).context("no clients")?,
                addr::VIP4.into(),
            )
        } else {
            // Pick any address in the clients' network, whether or not it has been used before.
            let prefix = u128::from(Ipv6Addr::new(0x2001, 0xdb8, 0x100, 0, 0, 0, 0, 0));
            (
                Ipv6Addr::from(prefix | u128::from(self.rng.next_u64())).into(),
                addr::VIP6.into(),
            )
        };
        let at = Instant::now();
        let stream = socket::start_connect(client, SocketAddr::new(vip, PORT))
            .with_context(|| format!("{client} could not begin to connect"))?;
        self.epoll.add(
            stream.as_fd(),
            EpollEvent::new(EpollFlags::EPOLLOUT, self.next),
        )?;
        let client = stream.local_addr()?;
        let so_far = ConnectionAttempt {
            client,
            at,
            host: None,
            took: Vec::new(),
            retransmitted: [0; 3],
            failure: None,
        };
        let answer = Vec::new();
        self.pending.insert(
            self.next,
            Pending {
                stream,
                phase: Phase::Connect,
                since: at,
                answer,
                earlier: 0,
                so_far,
            },
        );
        self.next += 1;
        Ok(())
    }

    fn advance(&mut self, name: u64) {
        let Some(one) = self.pending.get_mut(&name) else {
            return;
        };
        let through = match one.step() {
            Ok(through) => through,
            Err(error) => {
                one.fail(error.to_string());
                true
            }
        };
        if through {
            self.finish(name);
        } else if one.phase == Phase::Echo && one.answer.is_empty() {
            // Wait for the socket to become readable from now on. If this call fails, the
            // connection will time out.
            let _ = self.epoll.modify(
                one.stream.as_fd(),
                &mut EpollEvent::new(EpollFlags::EPOLLIN, name),
            );
        }
    }

    fn expire_pending(&mut self, now: Instant) {
        let late = |one: &Pending| now.saturating_duration_since(one.so_far.at) > TIMEOUT;
        while let Some((name, one)) = self.pending.iter_mut().next().filter(|(_, one)| late(one)) {
            let name = *name;
            one.fail(format!("nothing came within {TIMEOUT:?}"));
            self.finish(name);
        }
    }

    fn finish(&mut self, name: u64) {
        if let Some(mut one) = self.pending.remove(&name) {
            one.count_retransmitted();
            self.done.push(one.so_far);
        }
    }
}

impl Pending {
    /// Handles an event, and returns whether the connection has finished.
    fn step(&mut self) -> io::Result<bool> {
        if self.phase == Phase::Connect {
            if let Some(error) = self.stream.take_error()? {
                return Err(error);
            }
            self.enter(Phase::Echo);
            self.stream.write_all(&[REQUEST_BYTE])?;
            return Ok(false);
        }
        let mut buffer = [0; 16];
        match self.stream.read(&mut buffer) {
            Ok(0) if self.phase == Phase::End => {
                self.so_far.took.push(self.since.elapsed());
                return Ok(true);
            }
            Ok(0) => {
                return Err(io::Error::new(
                    ErrorKind::UnexpectedEof,
                    "the server ended the connection",
                ));
            }
            Ok(count) => self.answer.extend(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        }
        self.so_far.host = self.answer.first().copied();
        match self.answer[..] {
            [_, REQUEST_BYTE] if self.phase == Phase::Echo => {
                self.enter(Phase::End);
                self.stream.shutdown(Shutdown::Write)?;
                Ok(false)
            }
            [_] => Ok(false),
            _ => Err(io::Error::new(
                ErrorKind::InvalidData,
                format!("a strange answer: {:?}", self.answer),
            )),
        }
    }

    fn enter(&mut self, phase: Phase) {
        self.so_far.took.push(self.since.elapsed());
        self.count_retransmitted();
        self.phase = phase;
        self.since = Instant::now();
    }

    fn count_retransmitted(&mut self) {
        if let Ok(info) = socket::info(&self.stream) {
            self.so_far.retransmitted[self.phase as usize] += info.retransmitted - self.earlier;
            self.earlier = info.retransmitted;
        }
    }

    fn fail(&mut self, reason: String) {
        self.so_far.failure = Some(Failure {
            phase: self.phase,
            reason,
        });
    }
}
