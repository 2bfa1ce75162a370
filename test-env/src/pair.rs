//! Fault scenarios for a pair of hosts behind an ordinary router. The tests run them against onemac, and
//! `test-env/bench/pair` runs them against both onemac and keepalived.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;

use crate::dns::Prober;
use crate::lab::Lab;
use crate::topology::{addr, neighbour_v4};

/// How long the router is down when it reboots.
const REBOOT: Duration = Duration::from_secs(4);

/// A fault scenario. The host that fails is always h1, which is keepalived's master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// h1 loses power.
    PowerCut,
    /// h1 loses power, and the router replies to only one ping per second.
    RouterLimitsPing,
    /// h1 loses power just after the router has stopped replying to ping.
    RouterStopsPing,
    /// h1 loses power, and the router replies to only one ARP request or neighbour solicitation per second on the
    /// hosts' network.
    RouterLimitsArp,
    /// h1 loses power on a network without a router, just after the only known neighbour was unplugged.
    NeighbourUnplugged,
    /// The router reboots while h1 is down.
    RouterReboots,
    /// The router and h1 lose power together, and only the router returns.
    RouterAndHostFail,
    /// h1 stops receiving.
    StopsReceiving,
    /// h1 stops sending.
    StopsSending,
    /// h1 receives 3 % of its frames.
    ReceivesLittle,
    /// h1 receives only ARP.
    ReceivesOnlyArp,
}

impl Scenario {
    /// All scenarios with their descriptions.
    pub const ALL: [(Scenario, &str); 11] = [
        (Self::PowerCut, "A host loses power"),
        (Self::RouterLimitsPing, "The same, and the router rate-limits ping"),
        (Self::RouterStopsPing, "The same, and the router has stopped answering ping"),
        (Self::RouterLimitsArp, "The same, and the router rate-limits ARP"),
        (Self::NeighbourUnplugged, "The same, with no router, and the only known neighbour unplugged"),
        (Self::RouterReboots, "The router reboots while a host is down"),
        (Self::RouterAndHostFail, "The router and a host fail together, and the router returns"),
        (Self::StopsReceiving, "A host stops receiving"),
        (Self::StopsSending, "A host stops sending"),
        (Self::ReceivesLittle, "A host receives 3 % of its frames"),
        (Self::ReceivesOnlyArp, "A host receives only ARP"),
    ];

    /// Prepares the network before the agents start.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn prepare(self, lab: &Lab) -> Result<()> {
        const LIMIT: &str = "limit rate over 1/second burst 5 packets drop";
        match self {
            Self::RouterLimitsPing => add_router_filter(
                lab,
                "inet",
                &format!("icmp type echo-request {LIMIT}; icmpv6 type echo-request {LIMIT}"),
            ),
            Self::RouterLimitsArp => {
                // On other interfaces, the limit would keep the clients from resolving the router before any fault.
                add_router_filter(lab, "arp", &format!("iifname eth0 arp operation request {LIMIT}"))?;
                add_router_filter(
                    lab,
                    "inet",
                    &format!("iifname eth0 icmpv6 type nd-neighbor-solicit {LIMIT}"),
                )
            }
            Self::NeighbourUnplugged => lab.hosts().iter().try_for_each(|host| {
                let known =
                    format!("neigh replace {} lladdr {} dev eth0 nud stale", addr::ROUTER4, addr::ROUTER_MAC);
                host.netns().ip(&format!("route del default\nroute del ::/0\n{known}")).map(drop)
            }),
            _ => Ok(()),
        }
    }

    /// Returns the clients. On the network without a router they must not send before the fault, or they would be known neighbours.
    #[must_use]
    pub fn clients(self, lab: &Lab) -> Prober {
        match self {
            Self::NeighbourUnplugged => {
                Prober::with_clients(lab.neighbour(), neighbour_v4(10).into_iter().map(Into::into).collect())
            }
            _ => Prober::new(lab.clients(), 10, 0),
        }
    }

    /// Injects the fault. Returns once h2 and the clients' path to it are up, so that clients could be served.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn inject(self, lab: &Lab) -> Result<()> {
        let power_cut = || lab.host(1).power_off();
        let reboot = |first: &dyn Fn() -> Result<()>| {
            lab.switch().set_port("router", false)?;
            first()?;
            sleep(REBOOT);
            lab.switch().set_port("router", true)
        };
        match self {
            Self::PowerCut | Self::RouterLimitsPing | Self::RouterLimitsArp => power_cut(),
            Self::RouterStopsPing => {
                add_router_filter(lab, "inet", "icmp type echo-request drop; icmpv6 type echo-request drop")?;
                power_cut()
            }
            Self::NeighbourUnplugged => lab.switch().set_port("router", false).and_then(|()| power_cut()),
            Self::RouterReboots => {
                power_cut()?;
                sleep(REBOOT);
                reboot(&|| Ok(()))
            }
            Self::RouterAndHostFail => reboot(&power_cut),
            Self::StopsReceiving => drop_at_switch(lab, "oifname h1"),
            Self::StopsSending => drop_at_switch(lab, "iifname h1"),
            Self::ReceivesLittle => drop_at_switch(lab, "oifname h1 numgen random mod 100 >= 3"),
            Self::ReceivesOnlyArp => drop_at_switch(lab, "oifname h1 ether type != arp"),
        }
    }
}

/// Makes the switch drop the frames that match an nft expression.
///
/// # Errors
/// Returns an error if nft rejects the rule.
pub fn drop_at_switch(lab: &Lab, frames: &str) -> Result<()> {
    let rules = format!(
        "table bridge fault {{ chain forward {{ type filter hook forward priority 0; {frames} drop; }}; }}"
    );
    lab.switch().netns().run("nft", &[&rules]).map(drop)
}

fn add_router_filter(lab: &Lab, family: &str, rules: &str) -> Result<()> {
    let table =
        format!("table {family} police {{ chain input {{ type filter hook input priority 0; {rules}; }}; }}");
    lab.router().run("nft", &[&table]).map(drop)
}
