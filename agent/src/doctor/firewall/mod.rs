//! Checks that the local firewalls accept the required inbound packets and their replies, and that
//! NAT rules see the packets they are meant to translate.

mod catch_all;
pub mod client;
mod drops;
mod interception;
mod notrack;
mod packets;
mod published;
mod search;
mod tracking;
pub mod upgrade;
mod vip_source;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_rules::firewall::{Firewall, Packet};
use onemac_rules::netlink::{self, Netfilter};
use onemac_rules::{HostFirewall, Protocol};
use tokio::task::spawn_blocking;

use self::packets::{ClientPath, Requests, TestPacket};
use self::search::Search;
use super::site::Site;
use super::{Report, listeners};
use crate::kernel::interfaces::link::{Links, ServiceInterface};
use crate::util::error::{Failure, Result};

/// Limits [`Ports::InUse`] for each service and protocol, because the agent repeats its test every
/// minute.
const MAX_PORTS_IN_USE: usize = 64;

/// An interface's index and name.
type Interface = (u32, String);

/// Which ports of each service to test. A director uses all that it lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    All,
    /// The first one, and those on which a server listens. A closed port that nothing uses must not
    /// raise an alarm.
    InUse,
    /// Only those on which a server listens, at every VIP.
    Served,
}

/// Reads the firewall rules and evaluates them for test packets: gossip, client requests and their
/// replies. No packet is sent. Also reports NAT and NOTRACK rules that do not suit the services.
pub async fn check(
    report: &mut Report,
    site: &Site<'_>,
    service: &ServiceInterface,
    links: &Links,
    ports: Ports,
) {
    let (firewall, summary) = match read_in_background().await {
        Ok(read) => read,
        Err(error) => {
            let advice = "run `onemac doctor` as root";
            report.note(
                "the firewall rules were not checked",
                error.to_string(),
                advice,
            );
            return;
        }
    };

    let interface = (service.index, service.name.clone());
    let gossip_interface = match links.by_address(site.host.gossip.ip()).await {
        Ok(Some(link)) => (link.index, link.name),
        _ => interface.clone(),
    };

    let gossip = packets::gossip(site, &gossip_interface);
    let mut requests = Requests::new(site, &interface, &firewall, ports).build();
    requests.retain(|test| !is_forwarded_to_guest(&firewall, test));
    let copies = packets::copies(summary, &requests);
    let replies = packets::replies(site, &interface, &firewall, &requests);

    let why = "docs/reference/firewalls.md lists the ports that must be open";
    let admits_gossip = check_admitted(report, &firewall, &gossip);
    if admits_gossip {
        report.good(
            "no firewall rule on this host drops gossip from the other hosts",
            why,
        );
    }
    let admits_requests = check_admitted(report, &firewall, &requests);
    let admits_copies = check_admitted(report, &firewall, &copies);
    if admits_requests && admits_copies && !requests.is_empty() {
        report.good("no firewall rule on this host blocks a service", why);
    }
    check_admitted(report, &firewall, &replies);

    check_packet_priority(report, &firewall, &requests);
    vip_source::check(report, site, &interface, &firewall);

    let search = Search {
        site,
        interface: &interface,
        firewall: &firewall,
        listening: listeners::Listening::read(),
    };
    published::check(report, &search);
    // The agent's periodic check has no use for notes, and must not open connections.
    if ports == Ports::All {
        catch_all::check(report, &search);
        interception::check(report, &search);
    }

    for fault in notrack::check(&search) {
        let text = fault.text();
        let why = "during a handover, a host accepts only connections that conntrack knows";
        report.bad(text.what, why, text.advice);
        report.notrack_rule.get_or_insert(fault);
    }
}

fn read_rules() -> std::result::Result<(Firewall, HostFirewall), netlink::Error> {
    let mut rules = Netfilter::open()?;
    Ok((rules.firewall()?, rules.host_firewall()?))
}

/// Reading the ruleset can be slow, and must not block the other tasks on this thread.
async fn read_in_background() -> Result<(Firewall, HostFirewall)> {
    let read = spawn_blocking(read_rules).await.map_err(Failure::failed)?;
    read.map_err(Failure::failed)
}

/// Packets for a container's published port are forwarded, so the input rules do not apply to them.
fn is_forwarded_to_guest(firewall: &Firewall, test: &TestPacket) -> bool {
    test.path == ClientPath::Local && is_translated(firewall, &test.packet)
}

/// Whether a DNAT rule applies to this packet when an arbitrary client sends it.
fn is_translated(firewall: &Firewall, packet: &Packet) -> bool {
    let from_client = Packet {
        from: Some(client_address(packet.to)),
        ..packet.clone()
    };
    packet.tracked && firewall.translates(&from_client)
}

/// Returns a client address in the VIP's family that no rule should mention, taken from the
/// documentation ranges (RFC 5737 and 3849).
fn client_address(vip: IpAddr) -> IpAddr {
    match vip {
        IpAddr::V4(_) => Ipv4Addr::new(203, 0, 113, 1).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into(),
    }
}

fn check_packet_priority(report: &mut Report, firewall: &Firewall, requests: &[TestPacket]) {
    if let Some(chain) = requests
        .iter()
        .find_map(|test| firewall.classifying_chain(&test.packet))
    {
        report.note(
            "programs on this host cannot reach the VIP while another host is serving them",
            format!(
                "chain `{chain}` overwrites the packet priority with which onemac tags their \
                 packets"
            ),
            "add `oifname != \"lo\"` to the rule that sets the priority, or `! -o lo` with \
             iptables",
        );
    }
}

/// Reports the packets that the firewall is certain to drop. Returns `true` if there are none.
fn check_admitted(report: &mut Report, firewall: &Firewall, tests: &[TestPacket]) -> bool {
    let missing_rules = drops::missing_rules(firewall, tests);
    let is_open = missing_rules.is_empty();

    for rule in missing_rules {
        report.firewall_fault(rule.text(), rule.fault, rule.why);
    }
    is_open
}

fn config_protocol(protocol: Protocol) -> onemac_config::Protocol {
    match protocol {
        Protocol::Tcp => onemac_config::Protocol::Tcp,
        Protocol::Udp => onemac_config::Protocol::Udp,
    }
}

fn first_of_each_family(vips: &[IpAddr]) -> impl Iterator<Item = IpAddr> {
    let ipv4 = vips.iter().copied().find(IpAddr::is_ipv4);
    let ipv6 = vips.iter().copied().find(IpAddr::is_ipv6);
    ipv4.into_iter().chain(ipv6)
}
