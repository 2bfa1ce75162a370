//! The events that occur during a soak test.

use std::fmt;
use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::{PATIENCE, Soak, forget_soon};
use crate::Host;
use crate::flood::Flood;
use crate::moves::Move;

/// Number of the host whose agent runs for the whole test. The other hosts fail and come back.
const WITNESS: u8 = 1;
/// Address of each host's status page.
pub(super) const PAGE: &str = "127.0.0.1:9946";
const FRAMES_A_SECOND: u32 = 3000;
const FLOOD: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Move(Move),
    /// A host loses power or only its agent crashes, and it later comes back.
    Death {
        host: u8,
        power: bool,
    },
    /// An agent is suspended for less than one lease.
    Pause(u8),
    Flood,
    /// Routine requests from operators and monitoring tools.
    Questions,
}

impl Event {
    pub(super) fn is_death(self) -> bool {
        matches!(self, Self::Death { .. })
    }

    /// Returns the name of the event, without the host.
    pub(super) fn kind(self) -> String {
        match self {
            Self::Move(what) => what.kind().to_string(),
            Self::Death { power: true, .. } => "power failure".into(),
            Self::Death { power: false, .. } => "crash".into(),
            Self::Pause(_) => "pause".into(),
            Self::Flood => "flood".into(),
            Self::Questions => "status queries".into(),
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Move(what) => what.fmt(out),
            Self::Death { host, .. } | Self::Pause(host) => write!(out, "h{host} {}", self.kind()),
            Self::Flood | Self::Questions => out.write_str(&self.kind()),
        }
    }
}

/// Returns whether the operation would stop or restart the agent that must run for the whole test.
fn ends_witness(what: Move) -> bool {
    matches!(
        what,
        Move::Leave(WITNESS) | Move::Restart(WITNESS) | Move::Upgrade(WITNESS) | Move::Crash(WITNESS)
    )
}

impl Soak<'_> {
    /// Picks the next random event. Half of all events are maintenance operations.
    pub(super) fn draw(&mut self, moves: &mut impl Iterator<Item = Move>) -> Result<Event> {
        let model = self.operator.model();
        let serving = model.may_serve();
        let can_die = model.living().len() > 2 && serving.len() > 1;
        // A weight set on the command line may not survive a failure of the host, which would make the model wrong.
        let mortal = |host: &u8| can_die && *host != WITNESS && model.weight(*host).is_some();
        let mortal: Vec<u8> = serving.into_iter().filter(mortal).collect();
        let (kind, host) = (self.dice.below(16), self.dice.pick(&mortal).copied());
        Ok(match (kind, host) {
            (0, Some(host)) => Event::Death { host, power: true },
            (1, Some(host)) => Event::Death { host, power: false },
            (2, _) => Event::Pause(*self.dice.pick(&model.living()).context("nobody lives")?),
            (3, _) => Event::Flood,
            (4..8, _) => Event::Questions,
            _ => {
                let mut possible = moves.filter(|one| !ends_witness(*one) && model.allows(*one));
                Event::Move(possible.next().context("no move is left")?)
            }
        })
    }

    pub(super) fn carry_out(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Move(what) => return self.operator.make(what, self.connections.crowd()).map(drop),
            Event::Death { host, power } => self.death(host, power)?,
            Event::Pause(number) => {
                let host = self.lab.host(number.into());
                host.signal_agent(Signal::SIGSTOP)?;
                sleep(Duration::from_millis(100 + self.dice.below(600) as u64));
                host.signal_agent(Signal::SIGCONT)?;
            }
            Event::Flood => {
                let flood = Flood::start(self.lab.neighbour(), self.junk.clone(), FRAMES_A_SECOND)?;
                sleep(FLOOD);
                flood.stop()?;
            }
            Event::Questions => return (0..4).try_for_each(|_| self.question()),
        }
        self.lab.settles_within(PATIENCE)
    }

    fn death(&mut self, number: u8, power: bool) -> Result<()> {
        let host = self.lab.host(number.into());
        self.connections.excuse(number);
        if power {
            host.power_off()?;
        } else {
            host.kill_agent();
        }
        self.lab.settles_within(PATIENCE)?;
        sleep(Duration::from_millis(self.dice.below(5000) as u64));
        if power {
            host.power_on()?;
            forget_soon(host)
        } else {
            host.start_agent()
        }
    }

    /// Sends a random request to a host. Responses are not checked, because a busy machine may be slow, but an invalid
    /// configuration must be rejected.
    fn question(&mut self) -> Result<()> {
        let living = self.operator.model().living();
        let number = *self.dice.pick(&living).context("nobody lives")?;
        let host = self.lab.host(number.into());
        let (file, name) = (host.definition_path().display().to_string(), host.name());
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
        match self.dice.below(commands.len() + 2) {
            0 => refuses_a_broken_definition(host),
            1 => look_at_page(host, self.dice.below(2) == 0),
            n => {
                let command = commands[n - 2];
                let mut ask = host.netns().command("timeout");
                // A command with `--follow` never exits, so it is killed without warning.
                ask.args(["-s", "KILL", if command.contains(&"--follow") { "1" } else { "20" }]);
                ask.arg(host.program()?).args(command);
                if !["check", "plan"].contains(&command[0]) {
                    ask.arg("--run-dir").arg(host.run_dir());
                }
                ask.output().map(drop).context("could not ask")
            }
        }
    }
}

fn refuses_a_broken_definition(host: &Host) -> Result<()> {
    let file = host.definition_path();
    let good = fs::read(&file)?;
    fs::write(&file, "cluster: [lab\n")?;
    let refused = host.onemac(&["reload"]);
    fs::write(&file, good)?;
    ensure!(refused?.code != 0, "{} accepted an invalid configuration", host.name());
    Ok(())
}

/// Connects to the status page and disconnects before the response arrives, optionally without even sending a request.
fn look_at_page(host: &Host, asks: bool) -> Result<()> {
    host.netns().within(|| {
        let mut page = TcpStream::connect(PAGE)?;
        if asks {
            page.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        }
        Ok(())
    })
}
