//! Finds the ports that an upgrade from 0.11.0 would close. That release forwards a director's
//! clients before the input rules, and hides UDP from conntrack.

use onemac_config::Method;
use onemac_rules::HostFirewall;
use onemac_rules::firewall::{Firewall, Outcome, Packet};

use super::packets::{self, ClientPath, Requests, TestPacket};
use super::tracking::is_tracked_behind;
use super::{Ports, drops, is_forwarded_to_guest, read_rules};
use crate::control::messages::Status;
use crate::doctor::Site;
use crate::observe::conditions::{Text, Traffic};
use crate::util::error::Result;

/// Whether this agent is of the release whose clients can bypass the firewall.
pub fn bypasses_firewall(agent: &Status) -> bool {
    agent.process.version.starts_with("0.11.")
}

/// Returns the rules that the firewall needs before this release replaces such an agent.
pub fn rules_needed_for_upgrade(site: &Site<'_>, interface: &str) -> Result<Vec<Text>> {
    let index = nix::net::if_::if_nametoindex(interface).map_err(cannot!("find {interface}"))?;
    let interface = (index, interface.to_owned());
    let (firewall, summary) = read_rules().map_err(cannot!("read the firewall's rules"))?;

    let mut requests = Requests::new(site, &interface, &firewall, Ports::Served).build();
    requests.retain(|test| {
        is_admitted_today(site, &firewall, test) && !is_forwarded_to_guest(&firewall, test)
    });
    requests.extend(packets::copies(summary, &requests));

    let rules = drops::missing_rules(&firewall, &requests);
    Ok(rules.iter().map(drops::MissingRule::text).collect())
}

fn is_admitted_today(site: &Site<'_>, firewall: &Firewall, test: &TestPacket) -> bool {
    let outcome = match (test.path, &test.traffic) {
        (ClientPath::Director(Method::Nat), _) => firewall.evaluate_before_dnat(&test.packet),
        (ClientPath::Local, Traffic::Requests { service }) => {
            let protocol = test.packet.protocol;
            firewall.evaluate(&Packet {
                tracked: is_tracked_behind(HostFirewall::default(), site.config, service, protocol),
                ..test.packet.clone()
            })
        }
        _ => Outcome::Passes,
    };
    !matches!(outcome, Outcome::Dropped { .. })
}
