//! The situations that the benchmark measures.

use clap::ValueEnum;
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Case {
    Surge,
    SlowOfFour,
    SlowOfTwo,
    HeavyClients,
    Equal,
    /// One host of four is slow, and a fast host loses power while the shares are changing.
    PowerCut,
}

/// A period with a constant request rate.
pub struct Phase {
    pub name: &'static str,
    pub seconds: u64,
    /// The request rate, relative to the capacity of all servers.
    pub load: f64,
}

impl Phase {
    fn new(name: &'static str, seconds: u64, load: f64) -> Self {
        Self {
            name,
            seconds,
            load,
        }
    }
}

impl Case {
    /// Returns each server's CPU quota, in percent of one CPU.
    pub fn quotas(self) -> &'static [u32] {
        match self {
            Self::Surge | Self::HeavyClients | Self::Equal => &[4, 4, 4, 4],
            Self::SlowOfFour | Self::PowerCut => &[6, 6, 6, 2],
            Self::SlowOfTwo => &[6, 2],
        }
    }

    pub fn clients(self) -> u16 {
        if self == Self::HeavyClients { 8 } else { 1000 }
    }

    pub fn phases(self) -> Vec<Phase> {
        match self {
            Self::Surge => vec![
                Phase::new("surge", 90, 3.0),
                Phase::new("recovering", 10, 0.6),
                Phase::new("after", 20, 0.6),
            ],
            Self::SlowOfFour | Self::SlowOfTwo | Self::HeavyClients => vec![
                Phase::new("adapting", 60, 0.75),
                Phase::new("settled", 30, 0.75),
            ],
            Self::Equal => vec![Phase::new("steady", 600, 0.6)],
            Self::PowerCut => vec![
                Phase::new("adapting", 12, 0.75),
                Phase::new("after", 10, 0.75),
            ],
        }
    }
}
