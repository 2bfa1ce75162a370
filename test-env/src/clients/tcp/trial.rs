//! Scenarios that run a whole cluster under long-lived and new connections, and measure the effects
//! of maintenance operations or a host failure.

use std::fmt;
use std::net::IpAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::connection::CloseReason;
use super::{AttemptLog, ConnectionGenerator, ConnectionPool, Load, Phase, Report};
use crate::clients::dns::{Counts, Dnsperf};
use crate::known_phrase;
use crate::lab::{Lab, Plan};
use crate::moves::{CompletedOperation, Kind, Operation, Operator, Script};

/// Timeout for a disrupted connection to recover, after which it counts as broken. It is generous
/// because a connection that has lost its segments for a second backs off for another second.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Quiet period after each operation, so that its row includes connections that were disrupted at
/// the very end of it.
const QUIET_PERIOD: Duration = Duration::from_millis(300);
/// Time after a host failure from which its connections are reset: the default of
/// `timing.reset_after`, and two heartbeats for the agents to act.
const RESET_AFTER: Duration = Duration::from_millis(5200);
/// Time within which a connection to a failed host must be reset, once it sends a segment after
/// [`RESET_AFTER`].
const RESET_DEADLINE: Duration = Duration::from_secs(1);

/// The traffic to generate during a scenario.
#[derive(Clone, Copy, Debug)]
pub struct Traffic {
    /// The long-lived connections.
    pub load: Load,
    /// Number of new connections per second.
    pub newcomers: u32,
    /// Seed for the client addresses of the new connections.
    pub seed: u64,
}

/// The effects of one operation on TCP connections.
#[derive(Clone, Debug)]
pub struct Row {
    /// The operation that was run.
    pub done: CompletedOperation,
    /// Number of connections that the operation broke.
    pub broken: usize,
    /// Longest wait for an echo on any connection.
    pub longest_gap: Duration,
    /// Number of leases that have expired since the hosts started.
    pub expired_leases: usize,
    /// The connections that were opened during the operation.
    pub newcomers: AttemptLog,
    /// State of the long-lived connections after the operation.
    pub report: Report,
}

impl Row {
    /// Checks that no connection was broken and no new connection failed. For a planned operation,
    /// it also checks that no new connection needed a retransmission.
    ///
    /// # Errors
    /// Returns an error that describes the affected connections.
    pub fn ensure_no_disruption(&self) -> Result<()> {
        self.ensure_no_failures()?;
        if self.done.operation.kind().is_planned() {
            let when = self.done.operation.to_string();
            self.newcomers.ensure_no_retransmissions(&when)?;
        }
        Ok(())
    }

    /// Checks that no connection broke, and that no new one failed. They may have been delayed.
    ///
    /// # Errors
    /// Returns an error with the counts.
    pub fn ensure_no_failures(&self) -> Result<()> {
        let when = self.done.operation.to_string();
        ensure!(
            self.broken == 0,
            "{when}: {} connections were broken: {}",
            self.broken,
            self.report
        );
        self.newcomers.ensure_served(&when)
    }
}

impl fmt::Display for Row {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |span: Duration| span.as_secs_f64() * 1e3;
        let (what, come) = (self.done.operation.to_string(), &self.newcomers);
        write!(
            out,
            "{what:<32} {:>7.0} {:>6} {:>7.1}",
            ms(self.done.duration()),
            self.broken,
            ms(self.longest_gap)
        )?;
        write!(
            out,
            " {:>6} {:>6} {:>6}",
            come.0.len(),
            come.failed(),
            come.waited()
        )?;
        write!(
            out,
            " {:>8.1} {:>7.1}",
            ms(come.slowest(Phase::Connect)),
            ms(come.slowest(Phase::Echo))
        )
    }
}

/// Column headers for a table of [`Row`] values.
pub const COLUMN_HEADERS: &str =
    "operation                        took ms broken  gap ms    new failed resent  connect    echo";

/// Builds a cluster from `plan` and runs the script's operations on it under the given traffic.
/// Calls `look` with the effects of each operation.
///
/// # Errors
/// Returns an error if an operation or `look` fails. The state of every host is then printed.
pub fn run_operations(
    plan: &Plan,
    script: &Script,
    traffic: Traffic,
    mut look: impl FnMut(&Row) -> Result<()>,
) -> Result<Report> {
    let lab = Lab::build(plan)?;
    let mut operator = Operator::prepare(&lab, script.seed)?;
    let (crowd, newcomers) = start_traffic(&lab, traffic)?;
    let mut broken = 0;
    for what in &script.moves {
        let from = Instant::now();
        // Discard the gaps from before the operation.
        let _ = crowd.take_longest_gap();
        let done = operator.perform(*what, Some(&crowd))?;
        sleep(QUIET_PERIOD);
        let to = Instant::now();
        // A stalled connection must recover within this time, or it counts as broken.
        let _ = crowd.wait_unbroken("after a move", RECOVERY_TIMEOUT);
        let report = crowd.report();
        let newcomers = newcomers.wait_until(to)?.between(from, to);
        let lost = report.lost() + report.stalled;
        let longest_gap = crowd.take_longest_gap();
        let row = Row {
            done,
            broken: lost.saturating_sub(broken),
            longest_gap,
            expired_leases: count_expired_leases(&lab),
            newcomers,
            report,
        };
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

fn count_expired_leases(lab: &Lab) -> usize {
    let phrase = known_phrase("the lease expired because");
    let logs = lab.hosts().iter().map(|host| host.agent_log(10_000));
    logs.map(|log| log.matches(phrase).count()).sum()
}

/// Starts the servers and agents of a lab, then starts the traffic and lets it run briefly.
fn start_traffic(lab: &Lab, traffic: Traffic) -> Result<(ConnectionPool, ConnectionGenerator)> {
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    warm_up(lab)?;
    let crowd = ConnectionPool::open_with(lab.clients(), traffic.load)?;
    let newcomers = ConnectionGenerator::start(lab.clients(), traffic.newcomers, traffic.seed)?;
    sleep(QUIET_PERIOD);
    Ok((crowd, newcomers))
}

/// Opens a few connections as a warm-up. The first packets between two machines are delayed or lost
/// until they have resolved each other's addresses, and that must not be attributed to an
/// operation.
fn warm_up(lab: &Lab) -> Result<()> {
    let crowd = ConnectionPool::open_with(
        lab.clients(),
        Load {
            addresses: 100,
            // One echo is enough, and more would overload a slow kernel.
            interval: Duration::from_secs(1),
            ..Load::with_connections(200)
        },
    )?;
    sleep(QUIET_PERIOD);
    crowd.close().map(drop)
}

/// The effects of a host failure on TCP connections.
#[derive(Clone, Debug)]
pub struct FailoverReport {
    /// Number of connections that the failed host had.
    pub had: usize,
    /// How many of those came from clients that also had a connection to another host. For these,
    /// the new owner cannot decide on its own what to do.
    pub entangled: usize,
    /// Number of the failed host's connections whose clients received a reset.
    pub reset: usize,
    /// Time from the failure until the other hosts had taken over its slices.
    pub failover_time: Duration,
    /// Longest time until the reset, from the first segment sent after both the failover and
    /// `timing.reset_after`.
    pub slowest_reset_after_wait: Duration,
    /// Number of clients that waited more than a second for that reset, because one of their
    /// segments arrived while slices were still moving.
    pub late_resets: usize,
    /// Longest time from the failure until the reset. This includes TCP's retransmission backoff.
    pub slowest_reset: Duration,
    /// Number of broken connections on other hosts.
    pub others_broken: usize,
    /// The connections that were opened after the failover.
    pub newcomers: AttemptLog,
}

impl FailoverReport {
    /// Checks that every client of the failed host received a reset, that at most `late` of them
    /// received it late, and that no other connection was broken.
    ///
    /// # Errors
    /// Returns an error that includes the measurements.
    pub fn ensure_clients_reset(&self, late: usize) -> Result<()> {
        ensure!(self.had > 0, "the host had no connections: {self}");
        ensure!(
            self.others_broken == 0,
            "connections of other hosts were broken: {self}"
        );
        ensure!(
            self.reset == self.had,
            "not every client got a reset: {self}"
        );
        ensure!(
            self.late_resets <= late,
            "{} clients got their reset late: {self}",
            self.late_resets
        );
        self.newcomers.ensure_served("after the failover")
    }
}

impl fmt::Display for FailoverReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            had,
            entangled,
            reset,
            others_broken,
            ..
        } = self;
        let seconds = [
            self.failover_time,
            self.slowest_reset_after_wait,
            self.slowest_reset,
        ]
        .map(|span| span.as_secs_f64());
        let [failover, after_segment, after_failure] = seconds;
        write!(
            out,
            "{reset} of {had} connections of the failed host were reset ({entangled} of clients \
             that had another one elsewhere), {others_broken} on other hosts broke; "
        )?;
        write!(
            out,
            "failover took {failover:.2} s; slowest reset {after_segment:.3} s after the first \
             packet since `reset_after`, "
        )?;
        write!(
            out,
            "{after_failure:.2} s after the failure; afterwards: {}",
            self.newcomers
        )
    }
}

/// Builds a cluster from `plan` and cuts the power of its second host under the given traffic. The
/// operations in `before` run first, and after each of them the same clients open another set of
/// connections. At the end, all other agents are restarted.
///
/// # Errors
/// Returns an error if an operation fails, the other hosts do not take over the failed host's
/// slices, or its connections do not terminate within 30 seconds.
pub fn run_host_failure(
    plan: &Plan,
    before: &[Operation],
    traffic: Traffic,
) -> Result<FailoverReport> {
    const VICTIM: u8 = 2;
    let lab = Lab::build(plan)?;
    let mut operator = Operator::prepare(&lab, traffic.seed)?;
    let (crowd, newcomers) = start_traffic(&lab, traffic)?;
    let mut crowds = vec![crowd];
    for what in before {
        operator.perform(*what, None)?;
        crowds.push(ConnectionPool::open_with(lab.clients(), traffic.load)?);
    }
    let all = || crowds.iter().flat_map(ConnectionPool::connections);
    let elsewhere =
        |ip: IpAddr| all().any(|other| other.client.ip() == ip && other.host != Some(VICTIM));
    let entangled = all()
        .filter(|one| one.host == Some(VICTIM) && elsewhere(one.client.ip()))
        .count();
    let died = Instant::now();
    lab.host(VICTIM.into()).power_off()?;
    lab.wait_settled()?;
    let healed = Instant::now();
    let resets_due = healed.max(died + RESET_AFTER);
    let of_victim = || all().filter(|one| one.host == Some(VICTIM));
    lab.wait_until(
        "every client of the failed host has got a reset",
        RECOVERY_TIMEOUT,
        || Ok(of_victim().all(|one| one.ended.is_some())),
    )?;
    // Restarting an agent discards what it has learned about other hosts' connections.
    for host in lab.hosts().iter().filter(|host| host.agent_is_running()) {
        let ended = host.onemac(&["restart"])?;
        ensure!(
            ended.code == 0,
            "{} cannot be restarted: {}",
            host.name(),
            ended.stderr
        );
        lab.wait_settled()?;
    }
    // After this delay, any disruption to the other hosts' connections will have become visible.
    sleep(QUIET_PERIOD);
    for crowd in &crowds {
        let _ = crowd.wait_unbroken("after the failover", RECOVERY_TIMEOUT);
    }
    let victims: Vec<_> = of_victim().filter_map(|one| one.ended).collect();
    let resets = || {
        victims
            .iter()
            .filter(|ended| ended.reason == CloseReason::Reset)
    };
    let broken: usize = crowds
        .iter()
        .map(ConnectionPool::report)
        .map(|report| report.lost() + report.stalled)
        .sum();
    let to = Instant::now();
    Ok(FailoverReport {
        had: victims.len(),
        entangled,
        reset: resets().count(),
        failover_time: healed - died,
        late_resets: victims
            .iter()
            .filter(|ended| ended.delay_after(resets_due) > RESET_DEADLINE)
            .count(),
        slowest_reset_after_wait: victims
            .iter()
            .map(|ended| ended.delay_after(resets_due))
            .max()
            .unwrap_or_default(),
        slowest_reset: resets()
            .map(|ended| ended.at.saturating_duration_since(died))
            .max()
            .unwrap_or_default(),
        others_broken: broken.saturating_sub(victims.len()),
        newcomers: newcomers.wait_until(to)?.between(healed, to),
    })
}

/// The effects of one operation on DNS queries.
#[derive(Clone, Copy, Debug)]
pub struct QueryReport {
    /// The operation that was run.
    pub done: CompletedOperation,
    /// dnsperf's statistics, from just before the operation until just after it.
    pub counts: Counts,
}

impl QueryReport {
    /// Returns whether the operation must not lose any queries.
    #[must_use]
    pub fn must_be_lossless(&self) -> bool {
        matches!(
            self.done.operation.kind(),
            Kind::Drain | Kind::Resume | Kind::Weight | Kind::Reload
        )
    }
}

/// Builds a cluster from `plan` and runs the script's operations on it under the given query rate.
/// Calls `look` with the effects of each operation. Before that, `calm` receives baseline
/// statistics for the same rate without any operation.
///
/// # Errors
/// Returns an error if an operation or a callback fails. The state of every host is then printed.
pub fn run_queries(
    plan: &Plan,
    script: &Script,
    per_second: u32,
    calm: impl FnOnce(Counts) -> Result<()>,
    mut look: impl FnMut(&QueryReport) -> Result<()>,
) -> Result<()> {
    let lab = Lab::build(plan)?;
    let mut operator = Operator::prepare(&lab, script.seed)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    // Warm up first, because the first packets between machines get lost. See `acquaint`.
    Dnsperf::start(&lab, per_second / 10)?.stop()?;
    let undisturbed = Dnsperf::start(&lab, per_second)?;
    sleep(QUIET_PERIOD);
    calm(undisturbed.stop()?)?;
    for what in &script.moves {
        let perf = Dnsperf::start(&lab, per_second)?;
        sleep(QUIET_PERIOD);
        let done = operator.perform(*what, None)?;
        sleep(QUIET_PERIOD);
        let counts = perf.stop()?;
        look(&QueryReport { done, counts }).inspect_err(|_| eprintln!("{}", lab.report()))?;
    }
    Ok(())
}
