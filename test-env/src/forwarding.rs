//! Cost of forwarding a packet. A frame that is put on a host's cable is received, forwarded and dropped at a cable's end within
//! the system call that sends it, so the figure is the processor time of the sending thread.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use onemac_testkit::progress;

use crate::frames::Injector;
use crate::netns::Netns;
use crate::wait::poll_until;

const PATIENCE: Duration = Duration::from_secs(30);

/// End of the measured way for frames of one kind: they are counted and dropped on a port of the switch.
#[derive(Clone, Debug)]
pub struct End {
    /// Name of the end, of letters and digits.
    pub name: String,
    /// Port of the switch.
    pub port: String,
    /// Match for the frames, in nft's syntax.
    pub frames: String,
}

/// Frames of one kind.
#[derive(Debug)]
pub struct Kind {
    /// Name of the kind.
    pub name: String,
    wire: Injector,
    frames: Vec<Vec<u8>>,
    end: String,
    /// Cost of a frame in each turn in nanoseconds, including its sending.
    pub ns: Vec<f64>,
}

impl Kind {
    /// Frames that enter by this port of the switch and leave at the end of that name.
    ///
    /// # Errors
    /// When there is no such port.
    pub fn new(switch: &Netns, name: &str, port: &str, end: &str, frames: Vec<Vec<u8>>) -> Result<Self> {
        let wire = Injector::open(switch, port)?;
        Ok(Self { name: name.into(), wire, frames, end: end.into(), ns: Vec::new() })
    }

    /// Cost of forwarding alone in each turn; `bare` has frames that are only sent.
    #[must_use]
    pub fn forwarding(&self, bare: &Kind) -> Vec<f64> {
        self.ns.iter().zip(&bare.ns).map(|(all, bare)| all - bare).collect()
    }

    /// Cost of a frame in nanoseconds: the other end of the cable receives, forwards and drops it in the same system call.
    fn time(&self, count: usize) -> Result<f64> {
        let mut frames = self.frames.iter().cycle();
        time_each(count, || self.wire.send(frames.next().context("no frames")?))
    }
}

/// Processor time of this thread for each of `count` steps, in nanoseconds.
fn time_each(count: usize, mut step: impl FnMut() -> Result<()>) -> Result<f64> {
    let clock = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from);
    let start = clock()?;
    (0..count).try_for_each(|_| step())?;
    Ok((clock()? - start).as_nanos() as f64 / count as f64)
}

/// Costs of TCP by one way to a server, in nanoseconds, for each turn. They include client, server, router and switch.
#[derive(Clone, Debug, Default)]
pub struct Requests {
    /// A request on a connection that is open.
    pub open: Vec<f64>,
    /// A new connection with one request.
    pub new: Vec<f64>,
}

/// Takes `rounds` turns of each way, an address and the listener to which it leads, with `count` connections in each turn. One
/// thread is both the client and the server.
///
/// # Errors
/// When a way does not lead to its listener.
pub fn time_requests(
    clients: &Netns,
    ways: &[(SocketAddr, &TcpListener)],
    rounds: usize,
    count: usize,
) -> Result<Vec<Requests>> {
    let connect = |(at, listener): (SocketAddr, &TcpListener)| -> Result<_> {
        let client =
            TcpStream::connect_timeout(&at, PATIENCE).with_context(|| format!("no connection to {at}"))?;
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
        stay_on_one_processor()?;
        let mut all = vec![Requests::default(); ways.len()];
        for round in 0..rounds {
            progress::part("round", round + 1, rounds);
            // Each round begins with another way.
            for way in (0..ways.len()).map(|turn| (turn + round) % ways.len()) {
                let mut open = connect(ways[way])?;
                all[way].open.push(time_each(5 * count, || ask(&mut open))?);
                all[way].new.push(time_each(count, || ask(&mut connect(ways[way])?))?);
            }
        }
        Ok(all)
    })
}

/// Makes the ends, and a cable that leads from port `bare0` to an end `bare`.
///
/// # Errors
/// When the kernel refuses.
pub fn make_ends(switch: &Netns, ends: &[End]) -> Result<()> {
    switch.ip("link add bare0 type veth peer name bare1\nlink set bare0 up\nlink set bare1 up")?;
    let bare = End { name: "bare".into(), port: "bare1".into(), frames: "ether type ip".into() };
    let chain = |End { name, port, frames }: &End| {
        format!(
            "counter {name} {{ }}\nchain {name} {{ type filter hook ingress device {port} priority 0; {frames} \
             counter name {name} drop; }}\n"
        )
    };
    let chains: String = ends.iter().chain([&bare]).map(chain).collect();
    switch.run("nft", &[&format!("table netdev bench {{\n{chains}}}")]).map(drop)
}

/// Takes `rounds` turns of each kind, and sends `frames` frames in each. All of them must arrive.
///
/// # Errors
/// When some do not.
pub fn take_turns(switch: &Netns, kinds: &mut [Kind], rounds: usize, frames: usize) -> Result<()> {
    // Machines that have not met yet hold packets back, or lose them.
    for kind in &*kinds {
        let arrived = poll_until(PATIENCE, || {
            let before = counted(switch, &kind.end)?;
            kind.time(kind.frames.len())?;
            Ok(counted(switch, &kind.end)? - before == kind.frames.len())
        });
        arrived.with_context(|| format!("{}: its frames do not arrive", kind.name))?;
    }
    stay_on_one_processor()?;
    let count = kinds.len();
    for round in 0..=rounds {
        progress::part("round", round + 1, rounds + 1);
        for turn in 0..count {
            // Each round begins with another kind.
            let kind = &mut kinds[(turn + round) % count];
            let before = counted(switch, &kind.end)?;
            let ns = kind.time(frames)?;
            let arrived = counted(switch, &kind.end)? - before;
            ensure!(arrived == frames, "{}: {arrived} of {frames} frames arrived", kind.name);
            // The first round warms up.
            if round > 0 {
                kind.ns.push(ns);
            }
        }
    }
    Ok(())
}

fn counted(switch: &Netns, name: &str) -> Result<usize> {
    let text = switch.run("nft", &["list", "counter", "netdev", "bench", name])?;
    let packets = text.split_whitespace().skip_while(|word| *word != "packets").nth(1);
    packets.context("no counter")?.parse().context("no number")
}

fn stay_on_one_processor() -> Result<()> {
    let mut last = CpuSet::new();
    last.set(std::thread::available_parallelism()?.get() - 1)?;
    sched_setaffinity(Pid::from_raw(0), &last).context("could not stay on one processor")
}
