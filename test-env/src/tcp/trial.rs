//! Trials: a whole cluster under connections and newcomers, and the effects of moves or a death.

use std::fmt;
use std::net::IpAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::connection::How;
use super::{Arrivals, Crowd, Load, Newcomers, Phase, Report};
use crate::dns::{Counts, Dnsperf};
use crate::lab::{Lab, Plan};
use crate::moves::{Done, Kind, Move, Operator, Script};

/// Time limit for a disturbed connection to recover, or it counts as broken. Generous: a connection whose segments were lost for
/// a second waits as long again.
const MEND: Duration = Duration::from_secs(30);
/// Undisturbed time after each move: so its row includes connections that its end disturbed.
const CALM: Duration = Duration::from_millis(300);
/// Time limit for the reset of a dead host's connection.
const TOLD: Duration = Duration::from_secs(1);

/// Traffic during a trial.
#[derive(Clone, Copy, Debug)]
pub struct Traffic {
    /// Connections that last.
    pub load: Load,
    /// New connections a second.
    pub newcomers: u32,
    /// Seed of the newcomers' addresses.
    pub seed: u64,
}

/// Effects of one move.
#[derive(Clone, Debug)]
pub struct Row {
    /// The move.
    pub done: Done,
    /// Connections that it broke.
    pub broken: usize,
    /// The longest time that any connection was without an answer.
    pub longest_gap: Duration,
    /// Connections that began meanwhile.
    pub newcomers: Arrivals,
    /// The crowd after the move.
    pub report: Report,
}

impl Row {
    /// Fails when a connection was broken, a newcomer turned away, or, if the move was planned, a newcomer had to
    /// wait for a retransmission.
    ///
    /// # Errors
    /// With the connections that were disturbed.
    pub fn ensure_unnoticed(&self) -> Result<()> {
        let when = self.done.what.to_string();
        ensure!(self.broken == 0, "{when}: {} connections were broken: {}", self.broken, self.report);
        if self.done.what.kind().is_planned() {
            self.newcomers.ensure_at_once(&when)
        } else {
            self.newcomers.ensure_served(&when)
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |span: Duration| span.as_secs_f64() * 1e3;
        let (what, come) = (self.done.what.to_string(), &self.newcomers);
        write!(
            out,
            "{what:<32} {:>7.0} {:>6} {:>7.1}",
            ms(self.done.took()),
            self.broken,
            ms(self.longest_gap)
        )?;
        write!(out, " {:>6} {:>6} {:>6}", come.0.len(), come.failed(), come.waited())?;
        write!(out, " {:>8.1} {:>7.1}", ms(come.slowest(Phase::Connect)), ms(come.slowest(Phase::Echo)))
    }
}

/// The heads of the columns of a [`Row`].
pub const HEADS: &str =
    "operation                        took ms broken  gap ms    new failed resent  connect    echo";

/// Makes the moves of a script in a new cluster by this plan under this traffic, and calls `look` with the effects of each.
///
/// # Errors
/// When a move cannot be made, or `look` fails; the state of every host is then printed.
pub fn moves(
    plan: &Plan,
    script: &Script,
    traffic: Traffic,
    mut look: impl FnMut(&Row) -> Result<()>,
) -> Result<Report> {
    let lab = Lab::build(plan)?;
    let mut operator = Operator::prepare(&lab, script.seed)?;
    let (crowd, newcomers) = under_way(&lab, traffic)?;
    let mut broken = 0;
    for what in &script.moves {
        let from = Instant::now();
        // Discards the gaps from before the move.
        let _ = crowd.take_longest_gap();
        let done = operator.make(*what, Some(&crowd))?;
        sleep(CALM);
        let to = Instant::now();
        // A connection that waits recovers within this time, or counts as broken.
        let _ = crowd.wait_unbroken("after a move", MEND);
        let report = crowd.report();
        let newcomers = newcomers.until(to)?.between(from, to);
        let lost = report.lost() + report.stalled;
        let longest_gap = crowd.take_longest_gap();
        let row = Row { done, broken: lost.saturating_sub(broken), longest_gap, newcomers, report };
        broken = lost;
        look(&row).inspect_err(|_| eprintln!("{}", lab.report()))?;
    }
    newcomers.stop()?;
    let report = crowd.close()?;
    if report.alive > 0 {
        eprintln!("{}", lab.report());
    }
    Ok(report)
}

/// Starts the servers and the agents of a lab, then this traffic, and lets it run for a moment.
fn under_way(lab: &Lab, traffic: Traffic) -> Result<(Crowd, Newcomers)> {
    lab.start_echoes()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    acquaint(lab)?;
    let crowd = Crowd::open_with(lab.clients(), traffic.load)?;
    let newcomers = Newcomers::start(lab.clients(), traffic.newcomers, traffic.seed)?;
    sleep(CALM);
    Ok((crowd, newcomers))
}

/// Opens some connections in advance: machines that have not met yet hold back or lose the first packets between them, and that
/// is not the effect of a move.
fn acquaint(lab: &Lab) -> Result<()> {
    let crowd = Crowd::open_with(lab.clients(), Load { addresses: 100, ..Load::of(200) })?;
    sleep(CALM);
    crowd.close().map(drop)
}

/// Effects of the death of a host.
#[derive(Clone, Debug)]
pub struct Death {
    /// Connections that the host had.
    pub had: usize,
    /// Connections among them whose clients also had one to another host then: the new owner cannot know by itself what to do
    /// with them.
    pub entangled: usize,
    /// Connections of the dead host whose clients got a reset.
    pub reset: usize,
    /// Time from the death until the other hosts had divided its share.
    pub healed_after: Duration,
    /// The longest time from the first segment that was sent after healing until the reset.
    pub slowest_told: Duration,
    /// Clients that waited longer than a second for that: a segment of theirs came while slices still moved.
    pub told_late: usize,
    /// Longest time from the death until the reset: TCP sends again at growing intervals.
    pub slowest_reset: Duration,
    /// Connections of other hosts that were broken.
    pub others_broken: usize,
    /// Connections that began after the healing.
    pub newcomers: Arrivals,
}

impl Death {
    /// Fails when a client of the dead host got no reset, more of them than allowed got it late, or another connection was
    /// broken.
    ///
    /// # Errors
    /// With the figures.
    pub fn ensure_told(&self, late: usize) -> Result<()> {
        ensure!(self.had > 0, "the host had no connections: {self}");
        ensure!(self.others_broken == 0, "connections of other hosts were broken: {self}");
        ensure!(self.reset == self.had, "not every client got a reset: {self}");
        ensure!(self.told_late <= late, "{} clients got their reset late: {self}", self.told_late);
        self.newcomers.ensure_served("after the failover")
    }
}

impl fmt::Display for Death {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { had, entangled, reset, others_broken, .. } = self;
        let seconds =
            [self.healed_after, self.slowest_told, self.slowest_reset].map(|span| span.as_secs_f64());
        let [healed, told, after_death] = seconds;
        write!(
            out,
            "{reset} of {had} connections of the failed host were reset ({entangled} of clients that had another one \
             elsewhere), {others_broken} on other hosts broke; "
        )?;
        write!(
            out,
            "failover took {healed:.2} s; slowest reset {told:.3} s after the first packet since then, "
        )?;
        write!(out, "{after_death:.2} s after the failure; afterwards: {}", self.newcomers)
    }
}

/// Cuts the power of the second host in a cluster by this plan, under this traffic. These moves are made before, and after each
/// the same clients open as many connections once more. In the end all other agents are started anew.
///
/// # Errors
/// When a move cannot be made, the other hosts do not divide the dead host's share, or its connections do not end within half a
/// minute.
pub fn death(plan: &Plan, before: &[Move], traffic: Traffic) -> Result<Death> {
    const VICTIM: u8 = 2;
    let lab = Lab::build(plan)?;
    let mut operator = Operator::prepare(&lab, traffic.seed)?;
    let (crowd, newcomers) = under_way(&lab, traffic)?;
    let mut crowds = vec![crowd];
    for what in before {
        operator.make(*what, None)?;
        crowds.push(Crowd::open_with(lab.clients(), traffic.load)?);
    }
    let all = || crowds.iter().flat_map(Crowd::connections);
    let elsewhere = |ip: IpAddr| all().any(|other| other.client.ip() == ip && other.host != Some(VICTIM));
    let entangled = all().filter(|one| one.host == Some(VICTIM) && elsewhere(one.client.ip())).count();
    let died = Instant::now();
    lab.host(VICTIM.into()).power_off()?;
    lab.wait_settled()?;
    let healed = Instant::now();
    let of_victim = || all().filter(|one| one.host == Some(VICTIM));
    lab.wait_until("every client of the failed host has got a reset", MEND, || {
        Ok(of_victim().all(|one| one.ended.is_some()))
    })?;
    // A restarted agent no longer has what it learned about other hosts' connections.
    for host in lab.hosts().iter().filter(|host| host.agent_is_living()) {
        let ended = host.onemac(&["restart"])?;
        ensure!(ended.code == 0, "{} cannot be restarted: {}", host.name(), ended.stderr);
        lab.wait_settled()?;
    }
    // By now, connections of other hosts show whether they were disturbed.
    sleep(CALM);
    for crowd in &crowds {
        let _ = crowd.wait_unbroken("after the failover", MEND);
    }
    let victims: Vec<_> = of_victim().filter_map(|one| one.ended).collect();
    let resets = || victims.iter().filter(|ended| ended.how == How::Reset);
    let broken: usize = crowds.iter().map(Crowd::report).map(|report| report.lost() + report.stalled).sum();
    let to = Instant::now();
    Ok(Death {
        had: victims.len(),
        entangled,
        reset: resets().count(),
        healed_after: healed - died,
        told_late: victims.iter().filter(|ended| ended.told_after(healed) > TOLD).count(),
        slowest_told: victims.iter().map(|ended| ended.told_after(healed)).max().unwrap_or_default(),
        slowest_reset: resets()
            .map(|ended| ended.at.saturating_duration_since(died))
            .max()
            .unwrap_or_default(),
        others_broken: broken.saturating_sub(victims.len()),
        newcomers: newcomers.until(to)?.between(healed, to),
    })
}

/// Effects of one move on queries.
#[derive(Clone, Copy, Debug)]
pub struct Queries {
    /// The move.
    pub done: Done,
    /// Counts of dnsperf from before the move until after it.
    pub counts: Counts,
}

impl Queries {
    /// Whether this move may not lose a single query.
    #[must_use]
    pub fn must_be_lossless(&self) -> bool {
        matches!(self.done.what.kind(), Kind::Drain | Kind::Resume | Kind::Weight | Kind::Reload)
    }
}

/// Makes the moves of a script in a new cluster by this plan under this rate of queries, and calls `look` with the effects of
/// each. Before them, `calm` gets the counts of the same rate without a move.
///
/// # Errors
/// When a move cannot be made, or a look fails; the state of every host is then printed.
pub fn queries(
    plan: &Plan,
    script: &Script,
    per_second: u32,
    calm: impl FnOnce(Counts) -> Result<()>,
    mut look: impl FnMut(&Queries) -> Result<()>,
) -> Result<()> {
    let lab = Lab::build(plan)?;
    let mut operator = Operator::prepare(&lab, script.seed)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    // First packets between machines get lost: see acquaint.
    Dnsperf::start(&lab, per_second / 10)?.stop()?;
    let undisturbed = Dnsperf::start(&lab, per_second)?;
    sleep(CALM);
    calm(undisturbed.stop()?)?;
    for what in &script.moves {
        let perf = Dnsperf::start(&lab, per_second)?;
        sleep(CALM);
        let done = operator.make(*what, None)?;
        sleep(CALM);
        let counts = perf.stop()?;
        look(&Queries { done, counts }).inspect_err(|_| eprintln!("{}", lab.report()))?;
    }
    Ok(())
}
