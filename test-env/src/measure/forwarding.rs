//! Measures the cost of forwarding a packet. A frame injected into a host's link is received,
//! forwarded and dropped at a sink, all within the system call that sends it. The cost can
//! therefore be measured as the CPU time of the sending thread.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use onemac_testkit::progress;

use crate::network::frames::Injector;
use crate::network::netns::Netns;
use crate::wait::poll_until;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A sink that counts and drops one kind of frame on a switch port, at the end of the measured
/// path.
#[derive(Clone, Debug)]
pub struct Sink {
    /// Name of the sink. It may contain only letters and digits.
    pub name: String,
    /// The switch port to attach to.
    pub port: String,
    /// nft expression that matches the frames.
    pub frames: String,
}

/// One kind of traffic to measure, with its results.
#[derive(Debug)]
pub struct TrafficKind {
    /// Name of this kind of traffic.
    pub name: String,
    injector: Injector,
    frames: Vec<Vec<u8>>,
    end: String,
    /// How many frames of a round may fail to arrive.
    pub lost_at_most: usize,
    /// Cost per frame in each round, in nanoseconds, including the cost of sending it.
    pub ns: Vec<f64>,
}

impl TrafficKind {
    /// Creates traffic that is injected at the switch port `port` and arrives at the sink named
    /// `end`.
    ///
    /// # Errors
    /// Returns an error if the port does not exist.
    pub fn new(
        switch: &Netns,
        name: &str,
        port: &str,
        end: &str,
        frames: Vec<Vec<u8>>,
    ) -> Result<Self> {
        let injector = Injector::open(switch, port)?;
        Ok(Self {
            name: name.into(),
            injector,
            frames,
            end: end.into(),
            lost_at_most: 0,
            ns: Vec::new(),
        })
    }

    /// Returns the net forwarding cost in each round, by subtracting the baseline `bare`, whose
    /// frames are sent but not forwarded.
    #[must_use]
    pub fn forwarding_cost(&self, bare: &TrafficKind) -> Vec<f64> {
        self.ns
            .iter()
            .zip(&bare.ns)
            .map(|(all, bare)| all - bare)
            .collect()
    }

    /// Returns the cost per frame in nanoseconds. The other end of the link receives, forwards and
    /// drops each frame within the same system call.
    fn time(&self, count: usize) -> Result<f64> {
        let mut frames = self.frames.iter().cycle();
        time_each(count, || {
            self.injector.send(frames.next().context("no frames")?)
        })
    }
}

/// Runs `step` `count` times and returns this thread's mean CPU time per step, in nanoseconds.
fn time_each(count: usize, mut step: impl FnMut() -> Result<()>) -> Result<f64> {
    let clock = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from);
    let start = clock()?;
    (0..count).try_for_each(|_| step())?;
    Ok((clock()? - start).as_nanos() as f64 / count as f64)
}

/// Cost of TCP requests over one path to a server, in nanoseconds for each round. It includes the
/// client, server, router and switch.
#[derive(Clone, Debug, Default)]
pub struct RequestCosts {
    /// Cost of a request on an established connection.
    pub open: Vec<f64>,
    /// Cost of a new connection with one request.
    pub new: Vec<f64>,
}

/// Measures each path for `rounds` rounds of `count` connections. A path is an address together
/// with the listener that it leads to. A single thread acts as both client and server.
///
/// # Errors
/// Returns an error if a path does not reach its listener.
pub fn time_requests(
    clients: &Netns,
    ways: &[(SocketAddr, &TcpListener)],
    rounds: usize,
    count: usize,
) -> Result<Vec<RequestCosts>> {
    let connect = |(at, listener): (SocketAddr, &TcpListener)| -> Result<_> {
        let client = TcpStream::connect_timeout(&at, TIMEOUT)
            .with_context(|| format!("no connection to {at}"))?;
        Ok((listener.accept()?.0, client))
    };
    let ask = |(server, client): &mut (TcpStream, TcpStream)| -> Result<()> {
        let (mut request, mut answer) = ([0; 100], [0; 1000]);
        client.write_all(&request)?;
        server.read_exact(&mut request)?;
        server.write_all(&answer)?;
        Ok(client.read_exact(&mut answer)?)
    };
    clients.within(|| {
        pin_to_one_cpu()?;
        let mut all = vec![RequestCosts::default(); ways.len()];
        for round in 0..rounds {
            progress::set_stage("round", round + 1, rounds);
            // Start each round with a different path.
            for way in (0..ways.len()).map(|turn| (turn + round) % ways.len()) {
                let mut open = connect(ways[way])?;
                all[way].open.push(time_each(5 * count, || ask(&mut open))?);
                all[way]
                    .new
                    .push(time_each(count, || ask(&mut connect(ways[way])?))?);
            }
        }
        Ok(all)
    })
}

/// Creates the sinks, and a veth pair that connects the port `bare0` to a sink named `bare`.
///
/// # Errors
/// Returns an error if the kernel rejects the configuration.
pub fn create_sinks(switch: &Netns, ends: &[Sink]) -> Result<()> {
    switch.ip("link add bare0 type veth peer name bare1\nlink set bare0 up\nlink set bare1 up")?;
    let bare = Sink {
        name: "bare".into(),
        port: "bare1".into(),
        frames: "ether type ip".into(),
    };
    let chain = |Sink { name, port, frames }: &Sink| {
        format!(
            "counter {name} {{ }}\nchain {name} {{ type filter hook ingress device {port} \
             priority 0; {frames} counter name {name} drop; }}\n"
        )
    };
    let chains: String = ends.iter().chain([&bare]).map(chain).collect();
    switch
        .run("nft", &[&format!("table netdev bench {{\n{chains}}}")])
        .map(drop)
}

/// Measures each kind of traffic for `rounds` rounds, sending `frames` frames per round.
///
/// # Errors
/// Returns an error if too few or too many frames arrive.
pub fn measure_rounds(
    switch: &Netns,
    kinds: &mut [TrafficKind],
    rounds: usize,
    frames: usize,
) -> Result<()> {
    // Warm up first, because packets are queued or lost until neighbours are resolved.
    for kind in &*kinds {
        let arrived = poll_until(TIMEOUT, || {
            let before = read_counter(switch, &kind.end)?;
            kind.time(kind.frames.len())?;
            Ok(read_counter(switch, &kind.end)? - before == kind.frames.len())
        });
        arrived.with_context(|| format!("{}: its frames do not arrive", kind.name))?;
    }
    pin_to_one_cpu()?;
    let count = kinds.len();
    for round in 0..=rounds {
        progress::set_stage("round", round + 1, rounds + 1);
        for turn in 0..count {
            // Start each round with a different kind of traffic.
            let kind = &mut kinds[(turn + round) % count];
            let before = read_counter(switch, &kind.end)?;
            let ns = kind.time(frames)?;
            let arrived = read_counter(switch, &kind.end)? - before;
            ensure!(
                (frames.saturating_sub(kind.lost_at_most)..=frames).contains(&arrived),
                "{}: {arrived} of {frames} frames arrived",
                kind.name
            );
            // The first round is a warm-up.
            if round > 0 {
                kind.ns.push(ns);
            }
        }
    }
    Ok(())
}

/// Returns the number of frames that have reached a sink.
///
/// # Errors
/// Returns an error if the sink does not exist.
pub fn read_counter(switch: &Netns, name: &str) -> Result<usize> {
    let text = switch.run("nft", &["list", "counter", "netdev", "bench", name])?;
    let packets = text
        .split_whitespace()
        .skip_while(|word| *word != "packets")
        .nth(1);
    packets.context("no counter")?.parse().context("no number")
}

/// Pins the calling thread to one CPU.
///
/// # Errors
/// Returns an error if that CPU is not available.
pub fn pin_to_one_cpu() -> Result<()> {
    let mut last = CpuSet::new();
    last.set(std::thread::available_parallelism()?.get() - 1)?;
    sched_setaffinity(Pid::from_raw(0), &last).context("could not stay on one processor")
}
