//! The events that occur during a soak test.

use std::fmt;
use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::{Soak, TIMEOUT, shorten_conntrack_timeouts};
use crate::Host;
use crate::faults::flood::Flood;
use crate::moves::Operation;

/// Number of the host whose agent runs for the whole test. The other hosts fail and come back.
const STABLE_HOST: u8 = 1;
/// Address of each host's status page.
pub(super) const PAGE: &str = "127.0.0.1:9946";
const FRAMES_PER_SECOND: u32 = 3000;
const FLOOD: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Move(Operation),
    /// A host loses power or only its agent crashes, and it later comes back.
    HostFailure {
        host: u8,
        power: bool,
    },
    /// An agent is suspended for less than one lease.
    Pause(u8),
    Flood,
    /// Routine requests from operators and monitoring tools.
    StatusQueries,
}

impl Event {
    pub(super) fn is_host_failure(self) -> bool {
        matches!(self, Self::HostFailure { .. })
    }

    /// Returns the name of the event, without the host.
    pub(super) fn kind(self) -> String {
        match self {
            Self::Move(what) => what.kind().to_string(),
            Self::HostFailure { power: true, .. } => "power failure".into(),
            Self::HostFailure { power: false, .. } => "crash".into(),
            Self::Pause(_) => "pause".into(),
            Self::Flood => "flood".into(),
            Self::StatusQueries => "status queries".into(),
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Move(what) => what.fmt(out),
            Self::HostFailure { host, .. } | Self::Pause(host) => {
                write!(out, "h{host} {}", self.kind())
            }
            Self::Flood | Self::StatusQueries => out.write_str(&self.kind()),
        }
    }
}

/// Returns whether the operation would stop or restart the agent that must run for the whole test.
fn stops_stable_host(what: Operation) -> bool {
    matches!(
        what,
        Operation::Leave(STABLE_HOST)
            | Operation::Restart(STABLE_HOST)
            | Operation::Upgrade(STABLE_HOST)
            | Operation::Crash(STABLE_HOST)
    )
}

impl Soak<'_> {
    /// Picks the next random event. Half of all events are maintenance operations.
    pub(super) fn next_event(
        &mut self,
        moves: &mut impl Iterator<Item = Operation>,
    ) -> Result<Event> {
        let model = self.operator.model();
        let serving = model.may_serve();
        let can_die = model.running_hosts().len() > 2 && serving.len() > 1;
        // A weight set on the command line may not survive a failure of the host, which would make
        // the model wrong.
        let mortal = |host: &u8| can_die && *host != STABLE_HOST && model.weight(*host).is_some();
        let mortal: Vec<u8> = serving.into_iter().filter(mortal).collect();
        let (kind, host) = (self.rng.below(16), self.rng.pick(&mortal).copied());
        Ok(match (kind, host) {
            (0, Some(host)) => Event::HostFailure { host, power: true },
            (1, Some(host)) => Event::HostFailure { host, power: false },
            (2, _) => Event::Pause(
                *self
                    .rng
                    .pick(&model.running_hosts())
                    .context("nobody lives")?,
            ),
            (3, _) => Event::Flood,
            (4..8, _) => Event::StatusQueries,
            _ => {
                let mut possible =
                    moves.filter(|one| !stops_stable_host(*one) && model.allows(*one));
                Event::Move(possible.next().context("no move is left")?)
            }
        })
    }

    pub(super) fn execute(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Move(what) => {
                return self
                    .operator
                    .perform(what, self.connections.crowd())
                    .map(drop);
            }
            Event::HostFailure { host, power } => self.fail_host(host, power)?,
            Event::Pause(number) => {
                let host = self.lab.host(number.into());
                host.signal_agent(Signal::SIGSTOP)?;
                sleep(Duration::from_millis(100 + self.rng.below(600) as u64));
                host.signal_agent(Signal::SIGCONT)?;
            }
            Event::Flood => {
                let flood =
                    Flood::start(self.lab.neighbour(), self.junk.clone(), FRAMES_PER_SECOND)?;
                sleep(FLOOD);
                flood.stop()?;
            }
            Event::StatusQueries => return (0..4).try_for_each(|_| self.send_random_request()),
        }
        self.lab.settles_within(TIMEOUT)
    }

    fn fail_host(&mut self, number: u8, power: bool) -> Result<()> {
        let host = self.lab.host(number.into());
        self.connections.allow_breakage(number);
        if power {
            host.power_off()?;
        } else {
            host.kill_agent();
        }
        self.lab.settles_within(TIMEOUT)?;
        sleep(Duration::from_millis(self.rng.below(5000) as u64));
        if power {
            host.power_on()?;
            shorten_conntrack_timeouts(host)
        } else {
            host.start_agent()
        }
    }

    /// Sends a random request to a host. Responses are not checked, because a busy machine may be
    /// slow, but an invalid configuration must be rejected.
    fn send_random_request(&mut self) -> Result<()> {
        let living = self.operator.model().running_hosts();
        let number = *self.rng.pick(&living).context("nobody lives")?;
        let host = self.lab.host(number.into());
        let (file, name) = (host.config_path().display().to_string(), host.name());
        let commands: [&[&str]; 11] = [
            &["status"],
            &["status", "--json"],
            &["status", "--check"],
            &["slices"],
            &["events"],
            &["metrics"],
            &["owner", "198.18.0.7"],
            &["doctor"],
            &["check", &file],
            &["plan", &file, "--host", &name],
            &["events", "--follow"],
        ];
        match self.rng.below(commands.len() + 2) {
            0 => ensure_rejects_invalid_config(host),
            1 => abort_page_request(host, self.rng.below(2) == 0),
            n => {
                let command = commands[n - 2];
                let mut ask = host.netns().command("timeout");
                // A command with `--follow` never exits, so it is killed without warning.
                ask.args([
                    "-s",
                    "KILL",
                    if command.contains(&"--follow") {
                        "1"
                    } else {
                        "20"
                    },
                ]);
                ask.arg(host.binary_path()?).args(command);
                if !["check", "plan"].contains(&command[0]) {
                    ask.arg("--run-dir").arg(host.run_dir());
                }
                ask.output().map(drop).context("could not ask")
            }
        }
    }
}

fn ensure_rejects_invalid_config(host: &Host) -> Result<()> {
    let file = host.config_path();
    let good = fs::read(&file)?;
    fs::write(&file, "cluster: [lab\n")?;
    let refused = host.onemac(&["reload"]);
    fs::write(&file, good)?;
    ensure!(
        refused?.code != 0,
        "{} accepted an invalid configuration",
        host.name()
    );
    Ok(())
}

/// Connects to the status page and disconnects before the response arrives, optionally without even
/// sending a request.
fn abort_page_request(host: &Host, asks: bool) -> Result<()> {
    host.netns().within(|| {
        let mut page = TcpStream::connect(PAGE)?;
        if asks {
            page.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        }
        Ok(())
    })
}
