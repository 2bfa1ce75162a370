//! What a pair has done after an event.

use std::fmt;
use std::time::Duration;

use super::clients::Attempt;
use super::event::HostState;
use super::scripts::Run;

#[derive(Clone, Debug)]
pub struct Outcome {
    /// The index of the host that answers in the end.
    pub answer: Option<usize>,
    /// For how long clients were not served. It means nothing if no host answers in the end.
    pub wait: Duration,
    /// The interfaces on which each host shows the VIP in the end.
    pub interfaces: [Vec<String>; 2],
    /// The notify scripts that each host has started since the event.
    pub runs: [Vec<Run>; 2],
}

impl Outcome {
    pub fn new(
        attempts: &[Attempt],
        hosts: &[HostState; 2],
        interfaces: [Vec<String>; 2],
        runs: [Vec<Run>; 2],
    ) -> Self {
        let answer = attempts.last().and_then(|attempt| attempt.answer);

        // A real server is of no use before `notify_master` has promoted it, or while its check
        // fails. An unhealthy host that keeps the clients is the best that the pair has.
        let is_served = |attempt: &Attempt| match attempt.answer {
            Some(host) => attempt.is_promoted && (hosts[host].is_healthy() || answer == Some(host)),
            None => false,
        };
        let unserved = attempts.iter().filter(|attempt| !is_served(attempt));

        Outcome {
            answer,
            wait: unserved.map(|attempt| attempt.lasted).sum(),
            interfaces,
            runs,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.answer {
            Some(host) => write!(out, "h{} answers, wait {:.1?}", host + 1, self.wait)?,
            None => write!(out, "no host answers")?,
        }

        for (number, interfaces) in (1..).zip(&self.interfaces) {
            if !interfaces.is_empty() {
                write!(out, "; h{number} has the VIP on {}", interfaces.join(", "))?;
            }
        }

        for (number, runs) in (1..).zip(&self.runs) {
            let describe = |run: &Run| format!("{} ({})", run.state, run.details);
            let runs: Vec<String> = runs.iter().map(describe).collect();
            if !runs.is_empty() {
                write!(out, "; h{number} ran {}", runs.join(", "))?;
            }
        }
        Ok(())
    }
}
