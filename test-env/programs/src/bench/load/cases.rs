//! The situations that the benchmark measures.

use std::time::Duration;

use clap::ValueEnum;
use serde::Serialize;

use super::servers::{NORMAL_SPEED, Page, Server};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Case {
    Healthy,
    /// dnsdist's socket filter drops the queries of one client.
    BlockedClient,
    /// One host's pages wait for a second, and then fail.
    LostDatabase,
    /// One host's pages take a second.
    VerySlowPages,
    /// One host's pages take three times as long, so its check passes once its queue is empty.
    SlowPages,
    /// The pages of all hosts take 1.5 s, which leaves them about a third of their capacity to spare.
    SlowDatabase,
    /// The same, but one host's pages fail for the first seconds, as during a restart.
    SlowRestart,
    HungThread,
    /// One host is half as fast as the others, which cannot carry its clients.
    SlowButNeeded,
    /// One client sends more than any host can answer.
    RunawayClient,
    Surge,
    SlowOfFour,
    SlowOfTwo,
    HeavyClients,
    Equal,
    /// One host of four is slow, and a fast host loses power while the shares are changing.
    PowerCut,
}

/// What happens after the first phase, by default to the first host.
#[derive(Clone, Copy)]
pub enum Fault {
    PowerCut,
    HungThread,
    Pages(Page),
    /// All hosts get this page, but the first one returns errors for a while before that.
    AllPages {
        page: Page,
        errors_for: Duration,
    },
}

/// A period with a constant request rate.
pub struct Phase {
    pub name: &'static str,
    pub seconds: u64,
    /// The request rate, relative to the capacity of all servers before any fault.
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

    fn around_fault(load: f64) -> Vec<Self> {
        vec![
            Self::new("before", 5, load),
            Self::new("fault", 30, load),
            Self::new("later", 60, load),
        ]
    }
}

impl Case {
    pub fn scenarios(self) -> Vec<Scenario> {
        use Server::*;

        let clusters: &[(u8, &[Server])] = match self {
            Self::Healthy => &[
                (3, &[Dns, Unbound, Bind, Dnsdist, Php, Apache, Haproxy]),
                (2, &[Dns, Php]),
            ],
            Self::BlockedClient => &[(3, &[Dnsdist])],
            Self::LostDatabase => &[(3, &[Apache])],
            Self::VerySlowPages => &[(3, &[Php]), (2, &[Php])],
            Self::SlowPages => &[(3, &[Php])],
            Self::SlowDatabase | Self::SlowRestart => &[(3, &[Php, Apache]), (2, &[Php, Apache])],
            Self::HungThread => &[(3, &[Unbound])],
            Self::SlowButNeeded => &[(3, &[Dns, Php]), (2, &[Dns, Php])],
            Self::RunawayClient => &[(3, &[Dns])],
            Self::Surge => &[
                (4, &[Dns, Web]),
                (3, &[Unbound, Bind, Dnsdist, Php, Apache, Haproxy]),
                (3, &[LimitConn, LimitConnAccepted, HaproxyPriority]),
                (2, &[Dns, Php]),
            ],
            Self::SlowOfTwo => &[(2, &[Dns, Web])],
            Self::SlowOfFour | Self::HeavyClients | Self::Equal | Self::PowerCut => {
                &[(4, &[Dns, Web])]
            }
        };

        let mut scenarios = Vec::new();
        for &(hosts, servers) in clusters {
            for &server in servers {
                scenarios.push(Scenario {
                    case: self,
                    server,
                    hosts,
                });
            }
        }
        scenarios
    }

    pub fn phases(self) -> Vec<Phase> {
        match self {
            Self::Healthy => vec![Phase::new("idle", 15, 0.02), Phase::new("half", 20, 0.5)],
            Self::BlockedClient => vec![Phase::new("steady", 20, 0.2)],
            Self::LostDatabase | Self::VerySlowPages => Phase::around_fault(0.3),
            Self::SlowPages => Phase::around_fault(0.5),
            Self::SlowDatabase | Self::SlowRestart => vec![
                Phase::new("before", 5, 0.042),
                Phase::new("fault", 20, 0.042),
                Phase::new("later", 60, 0.042),
            ],
            Self::HungThread => Phase::around_fault(0.1),
            Self::SlowButNeeded => vec![Phase::new("early", 60, 0.9), Phase::new("later", 90, 0.9)],
            Self::RunawayClient => vec![Phase::new("early", 60, 0.1), Phase::new("later", 60, 0.1)],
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

    pub fn fault(self) -> Option<Fault> {
        let pages = |wait_ms, status| Fault::Pages(Page { wait_ms, status });
        let slow_database = |errors_for| Fault::AllPages {
            page: Page {
                wait_ms: 1500,
                status: 200,
            },
            errors_for,
        };

        match self {
            Self::LostDatabase => Some(pages(1000, 500)),
            Self::VerySlowPages => Some(pages(1000, 200)),
            Self::SlowPages => Some(pages(300, 200)),
            Self::SlowDatabase => Some(slow_database(Duration::ZERO)),
            Self::SlowRestart => Some(slow_database(Duration::from_secs(4))),
            Self::HungThread => Some(Fault::HungThread),
            Self::PowerCut => Some(Fault::PowerCut),
            _ => None,
        }
    }

    /// Returns the load of a further client, whose requests are left out of the results.
    pub fn rogue_load(self) -> Option<f64> {
        match self {
            Self::BlockedClient => Some(0.2),
            Self::RunawayClient => Some(0.8),
            _ => None,
        }
    }
}

/// A case with one kind of server and one size of cluster.
#[derive(Clone, Copy, Serialize)]
pub struct Scenario {
    pub case: Case,
    pub server: Server,
    pub hosts: u8,
}

impl Scenario {
    /// Returns the speed of each host's server. See [`NORMAL_SPEED`].
    pub fn speeds(self) -> Vec<u32> {
        let (others, last) = match self.case {
            Case::SlowOfFour | Case::SlowOfTwo | Case::PowerCut => (6, 2),
            Case::SlowButNeeded => (NORMAL_SPEED, NORMAL_SPEED / 2),
            // Their replies are so cheap that the clients could not send a surge otherwise.
            _ if matches!(self.server, Server::Unbound | Server::Bind) => (2, 2),
            _ => (NORMAL_SPEED, NORMAL_SPEED),
        };

        let mut speeds = vec![others; usize::from(self.hosts) - 1];
        speeds.push(last);
        speeds
    }

    /// Returns the number of PHP processes on each host.
    pub fn workers(self) -> u32 {
        match self.case {
            // The checks and retries at two VIPs would keep five busy by themselves.
            Case::SlowDatabase | Case::SlowRestart => 24,
            // Debian's default for PHP-FPM.
            _ => 5,
        }
    }

    pub fn clients(self) -> u16 {
        match self.case {
            Case::HeavyClients => 8,
            Case::RunawayClient => 90,
            _ if self.has_waiting_clients() => 100 * u16::from(self.hosts),
            _ => 1000,
        }
    }

    /// Returns whether a client skips its requests while it waits for a reply. PHP-FPM's queue is so
    /// long that otherwise every reply would come too late, even in the control.
    pub fn has_waiting_clients(self) -> bool {
        self.server == Server::Php && matches!(self.case, Case::Surge | Case::SlowButNeeded)
    }
}
