//! Counts of the connections that a host has stopped waiting for.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use crate::util::names::pluralize;

/// The connections that a host's current agent has given up at `drain_timeout`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GivenUp {
    /// Whether the agent is closing connections that it has not counted yet.
    pub in_progress: bool,
    pub services: GivenUpByService,
}

pub type GivenUpByService = BTreeMap<String, GivenUpCount>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GivenUpCount {
    pub closed: u64,
    /// Forwarded connections, UDP sessions, and sockets that the kernel cannot close.
    ///
    /// While conntrackd runs, forwarded connections are not counted, because their entries are
    /// kept.
    pub left_open: u64,
}

impl GivenUp {
    /// Returns the count for one service, or for all.
    pub fn total(&self, service: Option<&str>) -> GivenUpCount {
        let mut total = GivenUpCount::default();
        for (name, count) in &self.services {
            if service.is_none_or(|service| service == name) {
                total += *count;
            }
        }
        total
    }
}

impl GivenUpCount {
    /// Returns the increase since `earlier`. A lower count comes from a restarted agent.
    pub fn since(self, earlier: Self) -> Self {
        let increase = |now: u64, before| now.checked_sub(before).unwrap_or(now);
        GivenUpCount {
            closed: increase(self.closed, earlier.closed),
            left_open: increase(self.left_open, earlier.left_open),
        }
    }
}

impl AddAssign for GivenUpCount {
    fn add_assign(&mut self, other: Self) {
        self.closed += other.closed;
        self.left_open += other.left_open;
    }
}

/// Continues a sentence whose subject is the host.
impl fmt::Display for GivenUpCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let closed = format!("closed {}", pluralize(self.closed, "connection"));
        let left_open = format!(
            "stopped waiting for {} that it cannot close",
            pluralize(self.left_open, "connection")
        );

        match (self.closed, self.left_open) {
            (_, 0) => f.write_str(&closed),
            (0, _) => f.write_str(&left_open),
            _ => write!(f, "{closed} and {left_open}"),
        }
    }
}
