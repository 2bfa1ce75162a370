//! The faults, and the series of them that a seed selects.

use std::ops::Range;
use std::time::Duration;

use clap::ValueEnum;
use onemac_test_env::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    ShortPause,
    ShortInterruption,
    Pause,
    TwoStalls,
    Loss,
    RouterReboot,
    LongPause,
    LongInterruption,
    Cable,
    Crash,
    ServerFailure,
    PowerCut,
}

impl Kind {
    pub fn description(self) -> &'static str {
        match self {
            Self::ShortPause => "Short pause",
            Self::ShortInterruption => "Short network interruption",
            Self::Pause => "Pause",
            Self::TwoStalls => "Two stalls in a row",
            Self::Loss => "15 % packet loss",
            Self::RouterReboot => "Router reboot",
            Self::LongPause => "Long pause",
            Self::LongInterruption => "Long network interruption",
            Self::Cable => "Unplugged cable",
            Self::Crash => "Crash of onemac or keepalived",
            Self::ServerFailure => "Server failure",
            Self::PowerCut => "Power cut",
        }
    }

    /// Returns the range of times from the fault to its repair.
    pub fn length_ms(self) -> Range<usize> {
        match self {
            Self::ShortPause | Self::ShortInterruption => 200..400,
            Self::Pause => 400..800,
            Self::TwoStalls => 800..1000,
            Self::Crash => 100..2000,
            Self::LongPause | Self::LongInterruption => 1000..5000,
            Self::RouterReboot | Self::Cable | Self::ServerFailure | Self::PowerCut => 4000..10_000,
            Self::Loss => 20_000..30_000,
        }
    }

    /// Returns whether a failover is needless: the fault is over within a second, TCP survives it,
    /// or it affects both hosts alike.
    pub fn needs_no_failover(self) -> bool {
        self.length_ms().end <= 1000 || matches!(self, Self::Loss | Self::RouterReboot)
    }
}

#[derive(Debug)]
pub struct Fault {
    pub kind: Kind,
    /// Whether it hits the host that serves the first client, or the other one. Choosing the host
    /// by name would favour a pair whose service happens to be elsewhere.
    pub hits_serving_host: bool,
    /// A wait before the fault, so that it falls anywhere between two heartbeats or advertisements.
    pub delay: Duration,
    pub length: Duration,
}

/// Returns rounds in which each kind of fault hits the serving host and the other one, in random
/// order.
pub fn generate(seed: u64, rounds: u16, kinds: &[Kind]) -> Vec<Fault> {
    let (mut rng, mut series) = (Rng::new(seed), Vec::new());
    for _ in 0..rounds {
        let mut left: Vec<_> = kinds
            .iter()
            .flat_map(|&kind| [(kind, true), (kind, false)])
            .collect();
        while !left.is_empty() {
            let (kind, hits_serving_host) = left.swap_remove(rng.below(left.len()));
            let [delay, length] = [0..1000, kind.length_ms()]
                .map(|ms| Duration::from_millis((ms.start + rng.below(ms.len())) as u64));
            series.push(Fault {
                kind,
                hits_serving_host,
                delay,
                length,
            });
        }
    }
    series
}
