//! Checks that the local firewalls accept the required inbound packets and their replies, and that
//! NAT rules see the packets they are meant to translate.
//!
//! A chain is reported only if it is certain to drop gossip, a service or its replies. The test
//! cannot read iptables-legacy rules, or judge rules that match on marks or address types. On a
//! `nat` director with the `nft` engine, it follows the clients' requests through the forward
//! chains, but not the replies.
//!
//! A container with a newer nft can add a rule that the host's libnftnl cannot parse. That can
//! prevent the whole test, which `onemac doctor` then reports. The agent assumes that such a rule
//! can drop packets and needs conntrack.

mod catch_all;
pub mod client;
mod drops;
mod forwarded;
mod interception;
mod notrack;
mod packets;
mod published;
mod search;
mod tracking;
mod unused;
mod vip_source;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_config::Mode;
use onemac_rules::firewall::{Firewall, Packet};
use onemac_rules::netlink::{self, Netfilter};
use onemac_rules::{HostFirewall, Protocol};
use tokio::task::spawn_blocking;

use self::drops::MissingRule;
use self::packets::{ClientPath, Requests, TestPacket};
use self::search::Search;
use super::site::Site;
use super::{Report, listeners};
use crate::kernel::interfaces::link::{Links, ServiceInterface};
use crate::observe::conditions::{Text, Traffic};

/// Limits [`Ports::InUse`] for each service and protocol, because the agent repeats its test every
/// minute.
const MAX_PORTS_IN_USE: usize = 64;

const RETRY_ADVICE: &str = "run `onemac doctor` again";

/// An interface's index and name.
type Interface = (u32, String);

/// Which ports of each service to test. A director uses all that it lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    All,
    /// The first one, and those on which a server listens. A closed port that nothing uses must not
    /// raise an alarm.
    InUse,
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
    let routes = forwarded::routes(site).await;
    let read_rules = if routes.is_empty() {
        Netfilter::firewall
    } else {
        Netfilter::firewall_with_forward_chains
    };
    let (firewall, summary) = match read_in_background(read_rules).await {
        Ok(read) => read,
        Err(Text { what: why, advice }) => {
            report.note("the firewall rules were not checked", why, advice);
            return;
        }
    };

    let interface = (service.index, service.name.clone());
    let gossip_interface = match links.by_address(site.host.gossip.ip()).await {
        Ok(Some(link)) => (link.index, link.name),
        _ => interface.clone(),
    };

    let search = Search {
        site,
        interface: &interface,
        firewall: &firewall,
        listening: listeners::Listening::read(),
    };

    let gossip = packets::gossip(site, &gossip_interface);
    let mut requests = Requests::new(site, &interface, &firewall, ports).build();
    requests.retain(|test| !is_forwarded_to_guest(&firewall, test));
    check_packet_priority(report, &firewall, &requests);
    set_unused_services_aside(report, &search, ports, &mut requests);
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
    let forward_rules = forwarded::missing_rules(site.config, &firewall, &routes, &requests);
    let admits_forwarded = report_missing(report, forward_rules);
    if admits_requests && admits_copies && admits_forwarded && !requests.is_empty() {
        report.good("no firewall rule on this host blocks a service", why);
    }
    check_admitted(report, &firewall, &replies);

    vip_source::check(report, site, &interface, &firewall);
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

/// Reading the ruleset can be slow, and must not block the other tasks on this thread.
async fn read_in_background(
    read_rules: fn(&mut Netfilter) -> Result<Firewall, netlink::Error>,
) -> Result<(Firewall, HostFirewall), Text> {
    let read = spawn_blocking(move || {
        let mut rules = Netfilter::open()?;
        Ok::<_, netlink::Error>((read_rules(&mut rules)?, rules.host_firewall()?))
    });

    let (what, advice) = match read.await {
        Ok(Ok(rules)) => return Ok(rules),
        Ok(Err(error)) => (error.to_string(), advice_on(&error).into()),
        Err(error) => (error.to_string(), RETRY_ADVICE.into()),
    };
    Err(Text { what, advice })
}

/// Returns what to do if the rules cannot be read.
fn advice_on(error: &netlink::Error) -> &'static str {
    match error {
        netlink::Error::NotPermitted { .. } => "run `onemac doctor` as root",
        netlink::Error::MalformedReply { .. } => {
            "upgrade libnftnl, or remove the rule that a newer nft has added, perhaps from a \
             container; until then, the status cannot warn about a closed port"
        }
        _ => RETRY_ADVICE,
    }
}

/// Removes the requests to services that nothing serves. Their closed ports get only a note.
fn set_unused_services_aside(
    report: &mut Report,
    search: &Search<'_>,
    ports: Ports,
    requests: &mut Vec<TestPacket>,
) {
    let mut unused = unused::services(search);

    // Before the agent's first start, the servers may not be running yet. A service that only chooses
    // a host needs `mode: single`, so any other is taken to have one.
    if ports == Ports::All && search.site.agent.is_none() {
        let config = search.site.config;
        unused.retain(|name| {
            config
                .service(name)
                .is_some_and(|it| it.mode == Mode::Single)
        });
    }

    let is_unused = |test: &mut TestPacket| match &test.traffic {
        Traffic::Requests { service } => unused.contains(service),
        _ => false,
    };
    let removed = Vec::from_iter(requests.extract_if(.., is_unused));

    for rule in drops::missing_rules(search.firewall, &removed) {
        let text = rule.text();
        report.note(
            text.what,
            "the service has no check and nothing listens on its ports, so the status does not warn",
            format!("if the service is meant for clients, {}", text.advice),
        );
    }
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
    report_missing(report, drops::missing_rules(firewall, tests))
}

/// Returns `true` if there is nothing to report.
fn report_missing(report: &mut Report, missing_rules: Vec<MissingRule>) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_privilege_calls_for_root() {
        let what = || "list the rules".to_owned();

        let refused = advice_on(&netlink::Error::NotPermitted { what: what() });
        assert!(refused.contains("as root"), "{refused}");

        let unparsable = advice_on(&netlink::Error::MalformedReply { what: what() });
        assert!(unparsable.starts_with("upgrade libnftnl"), "{unparsable}");

        let lost = advice_on(&netlink::Error::NoReply { what: what() });
        assert_eq!(lost, RETRY_ADVICE);
    }
}
