//! The software and the settings that the benchmark compares.

use std::fmt;
use std::fs;
use std::time::Duration;

use anyhow::Result;
use onemac_test_env::measure::watch::{ProblemCounts, logged_since};
use onemac_test_env::{Host, Lab, Plan, Process, Vrrp, addr};

/// A heartbeat interval and a lease, in milliseconds.
pub type Timing = (u32, u32);

const DEFAULT_TIMING: Timing = (100, 800);
const BFD_TIMEOUT: Duration = Duration::from_secs(30);

/// The high-availability software that manages the VIP.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Setup {
    /// One host holds the VIP and sends VRRP advertisements at this interval, in milliseconds. The
    /// second value is the interval of BFD, if it is used.
    Keepalived(u32, Option<u32>),
    /// onemac with `link: unicast`.
    Onemac(Timing),
    /// onemac with `link: relay` and the default timing.
    Relay,
}

impl Setup {
    pub const DEFAULT: Self = Self::Onemac(DEFAULT_TIMING);

    /// 10 ms is the shortest interval that VRRP and keepalived's BFD support, and onemac's shortest
    /// heartbeat.
    pub const ALL: [Self; 11] = [
        Self::Keepalived(1000, None),
        Self::Keepalived(1000, Some(10)),
        Self::Keepalived(100, None),
        Self::Keepalived(100, Some(10)),
        Self::Keepalived(10, None),
        Self::DEFAULT,
        Self::Relay,
        Self::Onemac((50, 250)),
        Self::Onemac((25, 150)),
        Self::Onemac((20, 100)),
        Self::Onemac((10, 50)),
    ];

    pub fn is_onemac(self) -> bool {
        !matches!(self, Self::Keepalived(..))
    }

    /// Returns the interval between heartbeats or advertisements.
    pub fn interval(self) -> Duration {
        let ms = match self {
            Self::Keepalived(interval, _) | Self::Onemac((interval, _)) => interval,
            Self::Relay => DEFAULT_TIMING.0,
        };
        Duration::from_millis(ms.into())
    }

    /// Starts hosts that manage the VIP. Returns the lab and any processes that the hosts run other
    /// than agents.
    pub fn start(self, hosts: u8, dual_stack: bool) -> Result<(Lab, Vec<Process>)> {
        let mut plan = Plan::hosts(hosts).default_timing();
        if !dual_stack {
            plan.config.vips = vec![addr::VIP4.into()];
        }
        match self {
            Self::Onemac((heartbeat, lease)) => {
                plan.config.heartbeat = Some(format!("{heartbeat}ms"));
                plan.config.lease = Some(format!("{lease}ms"));
            }
            Self::Relay => plan = plan.link("relay"),
            Self::Keepalived(..) => {}
        }
        let lab = Lab::build(&plan)?;
        lab.start_responders()?;
        let Self::Keepalived(adverts, bfd_ms) = self else {
            lab.start_agents()?;
            lab.wait_settled()?;
            return Ok((lab, Vec::new()));
        };
        let programs = Vrrp {
            bfd_ms,
            dual_stack,
            ..Vrrp::every(adverts)
        }
        .start(lab.hosts())?;
        if bfd_ms.is_some() {
            let is_up = || Ok(keepalived_log(lab.host(2))?.contains("Entering Up state"));
            lab.wait_until("BFD is up", BFD_TIMEOUT, is_up)?;
        }
        Ok((lab, programs))
    }

    /// Returns how many times a host has taken over or declared a peer down so far, according to
    /// the logs.
    pub fn failovers(self, lab: &Lab) -> Result<usize> {
        let of_host = |host: &Host| -> Result<usize> {
            if !self.is_onemac() {
                return Ok(keepalived_log(host)?
                    .matches("Entering MASTER STATE")
                    .count());
            }
            let mut problems = ProblemCounts::default();
            logged_since(host, 0)?
                .iter()
                .for_each(|line| problems.record_line(line));
            Ok(problems.hosts_down + problems.lease_expiries)
        };
        lab.hosts().iter().map(of_host).sum()
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Keepalived(adverts, None) => {
                write!(out, "keepalived, adverts every {adverts} ms")
            }
            Self::Keepalived(adverts, Some(bfd)) => {
                write!(out, "keepalived, {adverts} ms, BFD {bfd} ms")
            }
            Self::Onemac(DEFAULT_TIMING) => write!(out, "onemac, default timing"),
            Self::Onemac((heartbeat, lease)) => {
                write!(out, "onemac, {heartbeat} ms, lease {lease} ms")
            }
            Self::Relay => write!(out, "onemac, relay, default timing"),
        }
    }
}

fn keepalived_log(host: &Host) -> Result<String> {
    Ok(fs::read_to_string(host.dir().join("keepalived/log"))?)
}
