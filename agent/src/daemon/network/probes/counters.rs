//! Reads the kernel's probe counters without blocking the event loop.

use std::time::Duration;

use onemac_core::delivery::PerVersion;
use onemac_core::time::Time;
use onemac_decisions::delivery::{CounterReading, ProbeAges, WantedEvidence};
use onemac_rules::ProbeArrivals;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::kernel::netfilter::{Netfilter, Traces};

/// Interval at which the counters are read while they are wanted.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Counters {
    pending: Option<(Time, oneshot::Receiver<Option<Traces>>)>,
    latest: Option<CounterReading>,
}

impl Counters {
    /// Returns the latest reading, and requests the next one for as long as the counters are
    /// wanted.
    pub(super) fn poll(
        &mut self,
        now: Time,
        wanted: WantedEvidence,
        netfilter: &Netfilter,
    ) -> Option<CounterReading> {
        if let Some((at, reply)) = &mut self.pending {
            match reply.try_recv() {
                Ok(Some(traces)) => self.latest = Some(reading(*at, traces)),
                Ok(None) | Err(TryRecvError::Closed) => {}
                Err(TryRecvError::Empty) => return self.latest,
            }
            self.pending = None;
        }

        let is_stale = self
            .latest
            .is_none_or(|latest| now.since(latest.at) >= POLL_INTERVAL);
        if !wanted.counters {
            self.latest = None;
        } else if is_stale {
            self.pending = Some((now, netfilter.probe_counters(wanted.trace)));
        }
        self.latest
    }
}

fn reading(at: Time, Traces { probed, traced_for }: Traces) -> CounterReading {
    let [v4, v6] = probed.map(|ProbeArrivals { interface, input }| ProbeAges { interface, input });
    CounterReading {
        at,
        ages: PerVersion { v4, v6 },
        traced_for,
    }
}
