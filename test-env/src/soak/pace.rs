//! Throttles the soak test, so that a run of several hours leaves CPU time for other work.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::sys::resource::{UsageWho, getrusage};

use crate::lab::Lab;
use crate::measure::watch::CpuUsage;

const STEP: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Throttle<'a> {
    lab: &'a Lab,
    began: Instant,
    /// CPU time that had been used at the start of the run.
    before: Duration,
    /// Limit on the average usage, as a fraction of one CPU.
    most: f64,
}

impl<'a> Throttle<'a> {
    pub(super) fn new(lab: &'a Lab, most: f64) -> Result<Self> {
        Ok(Self {
            lab,
            began: Instant::now(),
            before: cpu_time(lab)?,
            most,
        })
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Returns the run's average usage so far, as a fraction of one CPU.
    pub(super) fn share(&self) -> Result<f64> {
        let spent = cpu_time(self.lab)?.saturating_sub(self.before);
        Ok(spent.as_secs_f64() / self.elapsed().as_secs_f64())
    }

    /// Sleeps until the average CPU usage is within the limit, or at most until `until`.
    pub(super) fn pause(&self, until: Instant) -> Result<()> {
        sleep(STEP);
        while Instant::now() < until && self.share()? > self.most {
            sleep(STEP);
        }
        Ok(())
    }
}

/// Returns the total CPU time of this process, its terminated children and the running agents.
fn cpu_time(lab: &Lab) -> Result<Duration> {
    let mut sum = Duration::ZERO;
    for who in [UsageWho::RUSAGE_SELF, UsageWho::RUSAGE_CHILDREN] {
        let usage = getrusage(who)?;
        for time in [usage.user_time(), usage.system_time()] {
            sum += Duration::from_secs(time.tv_sec().cast_unsigned());
            sum += Duration::from_micros(time.tv_usec().cast_unsigned());
        }
    }
    for host in lab.hosts().iter().filter(|host| host.agent_is_running()) {
        sum += CpuUsage::for_agent(host)?.ran;
    }
    Ok(sum)
}
