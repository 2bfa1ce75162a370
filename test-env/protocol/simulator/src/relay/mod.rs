//! The settings and the packet model of runs with `link: relay`, and a series of single events. Each
//! of its runs does one thing to one host of a converged cluster and then undoes it, which allows
//! tighter bounds than random faults do.
//! No packet may be lost in a planned operation of that series, and a failover may take at most
//! 100 ms longer than with flooding, plus the time until the router follows.
//!
//! In the other runs, a seed has the same hosts, faults and operator actions as with flooding. It
//! also selects one or two IPv4 VIPs, and in one run of ten a router that ignores gratuitous ARP. A
//! SYN for each VIP and slice is traced from the router's neighbour cache, and a slice counts as
//! served only if those packets reach its owner. The bounds are those of flooding, except that a
//! fault on a receiver may cost its VIP one failover, `stop_timeout` may end the relaying early,
//! and the known outages of relay mode are excused. The series of edits and of previews run in
//! relay mode too. The series of overload does not, because it has no network.
//!
//! The model assumes that:
//! - traced packets take no time to travel, and only a link that loses everything drops them;
//! - the packets of established connections need not be traced;
//! - without a router, clients keep sending ARP requests while no host answers for a VIP;
//! - a foreign owner of a VIP answers the hosts' probes, but not the router;
//! - the bystander, which two runs of three have, uses only IPv4 and never fails.

mod check;
pub(crate) mod reach;
pub mod receivers;
pub(crate) mod trace;

use std::net::{IpAddr, Ipv4Addr};

use onemac_core::node::Partition;

use self::check::RelayChecker;
use crate::check::Checks;
use crate::clock::{MS, SimTime};
use crate::config::Config;
use crate::convergence::{describe_divergence, is_converged};
use crate::fault::{AdminCommand, Fault};
use crate::rng::{SimRng, stream};
use crate::scenarios;
use crate::world::{ENTRY_LIFETIME, Severity, Violation, World, max_hold_down};

/// The IPv4 VIPs of a relay run. There are two, so that different hosts receive them.
pub const VIPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 53)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 54)),
];
/// The longest pause between two announcements, with a margin for a slow clock and a late timer.
const ANNOUNCEMENT_GAP: SimTime = 4400 * MS;
/// How long a router may ignore announcements after a failure and still receive the last one.
const LAST_ANNOUNCEMENT: SimTime = 8000 * MS;

/// The settings of a relay run.
#[derive(Clone, Copy, Debug, Default)]
pub struct RelayMode {
    /// A part of relay mode to disable, if any.
    pub mutation: Option<Mutation>,
    /// Whether each VIP has a service with all of its ports, as after the import of VRRP instances.
    pub has_service_per_vip: bool,
    /// Whether the cluster has only the first of [`VIPS`].
    pub has_one_ipv4_vip: bool,
    /// Whether `vips` is empty, and the first service has the VIPs in its `addresses` instead.
    pub lacks_vips: bool,
    /// Whether the router ignores all gratuitous ARP.
    pub router_ignores_announcements: bool,
    /// Whether the network drops the packets that a host sends with a client's address.
    pub has_source_filter: bool,
    /// What else is on the hosts' network.
    pub bystander: Bystander,
}

/// A machine on the hosts' network that is neither the router nor a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Bystander {
    /// There is none.
    #[default]
    None,
    /// The hosts know it, and it only replies.
    Known,
    /// They do not know it, but it sends a broadcast every few seconds.
    Talkative,
}

impl Config {
    pub(crate) fn lacks_vips(&self) -> bool {
        self.relay.is_some_and(|relay| relay.lacks_vips)
    }

    pub(crate) fn bystander(&self) -> Bystander {
        self.relay.map_or(Bystander::None, |relay| relay.bystander)
    }

    pub(crate) fn has_bystander_behind_uplink(&self) -> bool {
        self.bystander() != Bystander::None && self.has_noisy_neighbour()
    }
}

/// A way to break relay mode, to verify that the checks notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// No gratuitous ARP is sent.
    NoAnnouncements,
    /// An agent exits as soon as it has left.
    NoLingering,
    /// An agent keeps answering after its lease has expired.
    NoLeaseCheck,
    /// A kernel does not recognise the frames that another host has relayed.
    RelayTwice,
    /// A joining host installs its routes only after it has accepted incoming slices.
    LateRoutes,
    /// The copies of a SYN for previous owners look like the original.
    UntaggedCopies,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    Drain,
    Stop,
    Restart,
    PowerCut,
    Crash,
    Pause,
}

/// Executes the run for a seed. Returns the trace, which is empty unless `with_trace` is set, and
/// the first violation.
pub fn run(
    seed: u64,
    hosts: Option<usize>,
    mutation: Option<Mutation>,
    with_trace: bool,
) -> (Vec<String>, Option<Violation>) {
    use Scenario::{Crash, Drain, Pause, PowerCut, Restart, Stop};

    let mut rng = SimRng::new(seed, stream::RELAY_RUN);
    let hosts = hosts.unwrap_or(rng.pick(&[2, 4]));
    let config = Config {
        seed,
        relay: Some(RelayMode {
            mutation,
            ..RelayMode::default()
        }),
        drift_ppm: rng.pick(&[0, 500]),
        reads_together: rng.chance(800),
        ..scenarios::config(hosts, Partition::Serve)
    };

    let mut run = Run::new(config);
    run.world.trace = with_trace.then(Vec::new);

    let scenario = rng.pick(&[
        Drain, Stop, Stop, Restart, PowerCut, PowerCut, PowerCut, Crash, Pause,
    ]);
    let mut violation = run.execute(scenario, &mut rng).err();
    if let Some(violation) = &mut violation {
        violation.text = format!("{scenario:?}, {hosts} hosts: {}", violation.text);
    }
    (run.world.trace.unwrap_or_default(), violation)
}

struct Run {
    world: World,
    checker: RelayChecker,
}

impl Run {
    fn new(config: Config) -> Self {
        let checks = Checks::new(&config, &[]);
        Run {
            world: World::new(config, &[], checks),
            checker: RelayChecker::default(),
        }
    }

    /// Runs until the new cluster serves every client.
    fn form_cluster(&mut self) -> Result<(), Violation> {
        self.checker.excused_until = SimTime::MAX;
        self.settle(|_| true)
    }

    fn execute(&mut self, scenario: Scenario, rng: &mut SimRng) -> Result<(), Violation> {
        self.form_cluster()?;
        self.advance(rng.between(2000, 10_000) * MS, |_, _| false)?;

        // Most runs pick the host that receives the first VIP.
        let any_host = rng.index(self.world.hosts.len());
        let host = match self.world.answering_hosts(VIPS[0]).first() {
            Some(&receiver) if rng.chance(700) => receiver,
            _ => any_host,
        };
        self.ignore_announcements(rng.pick(&[0, 0, 0, 1500, 3000, 7000, 60_000]) * MS);
        self.play(scenario, host)?;

        self.advance(3000 * MS, |_, _| false)?;
        self.settle(|world| {
            VIPS.iter()
                .all(|vip| world.answering_hosts(*vip).len() == 1)
        })
    }

    /// Makes the router ignore gratuitous ARP for a while, and excuses the outage that this causes.
    fn ignore_announcements(&mut self, duration: SimTime) {
        let outage = match duration {
            0 => 0,
            1..LAST_ANNOUNCEMENT => duration + ANNOUNCEMENT_GAP,
            _ => ENTRY_LIFETIME + 200 * MS,
        };

        self.world.neighbours.ignores_until = self.world.now + duration;
        self.checker.excused_until = self.world.now + outage;
    }

    fn play(&mut self, scenario: Scenario, host: usize) -> Result<(), Violation> {
        self.checker.is_planned = matches!(
            scenario,
            Scenario::Drain | Scenario::Stop | Scenario::Restart
        );

        match scenario {
            Scenario::Restart => {
                self.checker.receivers = Some(VIPS.map(|vip| self.world.answering_hosts(vip)));
                self.world.inject_fault(Fault::Restart { host });
            }
            Scenario::Pause => self.world.inject_fault(Fault::Pause {
                host,
                ms: 2000,
                kernel_continues: true,
            }),
            Scenario::Drain => {
                self.command(host, AdminCommand::Drain);
                self.advance(3000 * MS, |_, _| false)?;
                self.command(host, AdminCommand::Resume);
            }
            Scenario::Stop => self.remove_and_start(host, Fault::Leave { host })?,
            Scenario::PowerCut => self.remove_and_start(host, Fault::PowerCut { host })?,
            Scenario::Crash => self.remove_and_start(host, Fault::Kill { host })?,
        }
        Ok(())
    }

    fn command(&mut self, host: usize, command: AdminCommand) {
        self.world.inject_fault(Fault::Command { host, command });
    }

    fn remove_and_start(&mut self, host: usize, fault: Fault) -> Result<(), Violation> {
        self.world.inject_fault(fault);
        self.settle(|world| world.hosts[host].node.is_none())?;
        self.advance(500 * MS, |_, _| false)?;

        self.checker.is_planned = true;
        self.world.inject_fault(Fault::boot(host));
        Ok(())
    }

    /// Runs until the cluster has converged, every client is served and `is_done` holds.
    fn settle(&mut self, is_done: impl Fn(&World) -> bool) -> Result<(), Violation> {
        let has_settled = self.advance(max_hold_down(), |world, serves_all| {
            serves_all && is_done(world) && is_converged(world)
        })?;
        if has_settled {
            return Ok(());
        }

        let world = &self.world;
        let text = describe_divergence(world);
        Err(world.violation(Severity::PermanentOutage, "the cluster settles", text))
    }

    /// Runs for `time` or until `is_done`, which is also told whether every client is served.
    fn advance(
        &mut self,
        time: SimTime,
        is_done: impl Fn(&World, bool) -> bool,
    ) -> Result<bool, Violation> {
        let Run { world, checker } = self;
        let mut result = Ok(());

        let ended = world.run(world.now + time, |world| {
            result = checker.check(world);
            result.is_err() || is_done(world, checker.serves_all)
        })?;
        result.map(|()| ended)
    }
}
