//! Tests that forwarding guests to another host takes no packet past the host's firewall.

use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::network::frames::{self, Injector, mac};
use onemac_test_env::{Capture, Lab, Netns, PATIENCE, addr, query_udp};

use super::containers::wait_served_by;
use super::support::*;
use crate::host_setup::routed_container;

const GUEST: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 99, 0, 2));

/// Builds a pair whose standby, h2, has a container that is routed without NAT.
fn standby_with_container(track: &str) -> Result<(Lab, Netns)> {
    let lab = Lab::build(&two_host_plan(&format!(
        "{{ name: default, mode: single, hosts: [h1, h2], preempt: true, track: {track} }}"
    )))?;

    let standby = lab.host(2);
    standby.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
    let container = routed_container(&lab, standby)?;
    lab.host(1)
        .netns()
        .ip(&format!("route add {GUEST} via {}", standby.v4()))?;
    Ok((lab, container))
}

fn has_seen(capture: &Capture, text: &[u8]) -> bool {
    capture.count(|frame| frame.data.windows(text.len()).any(|it| it == text)) > 0
}

fn ensure_guest_gets_only_replies(track: &str) -> Result<()> {
    let (lab, container) = standby_with_container(track)?;
    let standby = lab.host(2);
    let _servers = serve(&lab)?;
    wait_served_by(&lab, &container, "h1")?;
    let fragmented = query_udp(&container, GUEST, (VIPS[0], PORT).into(), 3000, PATIENCE)?;
    ensure!(fragmented == ("h1".into(), 3000), "{fragmented:?}");

    // Packets for a port that a local client has used arrive on lo, and all others on onemac0.
    let used_port = "add element netdev onemac local_client_ports { udp . 4001 }";
    standby.netns().run("nft", &[used_port])?;

    let capture = Capture::start(&container, "eth0")?;
    let link = Injector::open(lab.neighbour(), "eth0")?;
    for (source, port, text) in [
        (VIPS[0], 4000, "through the macvlan"),
        (VIPS[0], 4001, "through lo"),
        (addr::NEIGHBOUR4.into(), 4000, "control"),
    ] {
        link.send(&frames::udp_datagram(
            mac(addr::NEIGHBOUR_MAC),
            mac(&standby.mac()),
            (source, PORT),
            (GUEST, port),
            text.as_bytes(),
        ))?;
    }

    lab.wait_until("the control packet", PATIENCE, || {
        Ok(has_seen(&capture, b"control"))
    })?;
    ensure!(!has_seen(&capture, b"through the macvlan"));
    ensure!(!has_seen(&capture, b"through lo"));
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn guest_gets_only_replies_with_conntrack() -> Result<()> {
    ensure_guest_gets_only_replies("always")
}

#[test]
#[ignore = "needs root"]
fn guest_gets_only_replies_without_conntrack() -> Result<()> {
    ensure_guest_gets_only_replies("never")
}

#[test]
#[ignore = "needs root"]
fn prerouting_rules_apply_at_any_priority() -> Result<()> {
    let (lab, container) = standby_with_container("always")?;
    let standby = lab.host(2).netns();
    let published_port = format!(
        "table ip published {{ chain ports {{ type nat hook prerouting priority dstnat; \
         fib daddr type local udp dport {PORT} redirect to :9; }}; }}"
    );
    standby.run("nft", &[&published_port])?;
    let _servers = serve(&lab)?;
    wait_served_by(&lab, &container, "h1")?;

    let routes = standby.ip("route show proto 147 root 0.0.0.0/8")?;
    let placeholder: IpAddr = routes.split('/').next().unwrap_or_default().parse()?;
    let capture = Capture::start(lab.host(1).netns(), "eth0")?;

    for priority in [-105, -100, 0, 1000] {
        let firewall = format!(
            "table ip own {{ chain lan {{ type filter hook prerouting priority {priority}; \
             iifname c0 ip daddr 192.0.2.0/24 drop; }}; }}"
        );
        standby.run("nft", &[&firewall])?;

        for to in [VIPS[0], placeholder] {
            let timeout = Duration::from_millis(300);
            let reply = query_udp(&container, GUEST, (to, PORT).into(), 100, timeout);
            ensure!(reply.is_err(), "{to} replies at priority {priority}");
        }
        standby.run("nft", &["delete table ip own"])?;
    }

    let guest = [10, 99, 0, 2];
    let leaked = capture.count(|frame| {
        frame.data.get(23) == Some(&17) && frame.data.get(26..30) == Some(&guest[..])
    });
    ensure!(leaked == 0, "{leaked} datagrams have reached h1");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn doctor_notes_input_rules_that_miss_the_macvlan_interface() -> Result<()> {
    let hooked = "{ name: default, mode: single, \
                  role_hooks: [{ when: [active], command: [/bin/true] }] }";
    let lab = Lab::build(&two_host_plan(hooked).link("relay"))?;
    let host = lab.host(1);
    let _private = host
        .netns()
        .within(|| Ok(TcpListener::bind("0.0.0.0:4000")?))?;

    let nft = |command: &str| host.netns().run("nft", &[command]);
    let is_noted = |arguments: &[&str]| {
        let report = host
            .onemac(&[&["doctor", "--json"], arguments].concat())?
            .stdout;
        ensure!(report.contains("drops gossip"), "{report}");
        anyhow::Ok(report.contains("whose source is a VIP"))
    };
    let block = |interface| format!("add rule ip own in iifname {interface} tcp dport 4000 drop");

    // This config suits a routed network, and nothing has shown yet that this one is not.
    let file = host.config_path().display().to_string();
    let before_start = [file.as_str(), "--host", "h1"];
    nft("table ip own { chain in { type filter hook input priority 0; }; }")?;
    nft(&block("eth0"))?;
    ensure!(is_noted(&before_start)?, "the rule for eth0 is not noted");
    nft(&block("onemac0"))?;
    ensure!(
        !is_noted(&before_start)?,
        "a rule for onemac0 does not end the note"
    );

    nft("flush chain ip own in")?;
    nft(&block("eth0"))?;
    let _servers = serve(&lab)?;
    lab.wait_until("the note to end on an ordinary network", PATIENCE, || {
        Ok(!is_noted(&[])?)
    })?;
    Ok(())
}
