//! Tests that the agent works with any routing policy and leaves it unchanged.

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, addr, client_v4, fetch_tcp, has_warning};

use super::software::{BEHIND_TUNNEL, source_routing, wg_quick};
use super::support::*;
use crate::hardened::send_datagrams;

const CHECKED: &str =
    "{ name: app, ports: [9000], protocols: [tcp, udp], check: { type: tcp, interval: 200ms } }";

fn rules(host: &Host) -> Result<String> {
    shell(host.netns(), "ip -details rule; ip -6 -details rule")
}

fn ensure_reachable(lab: &Lab, host: &Host) -> Result<()> {
    fetch_tcp(
        lab.clients(),
        client_v4(1)[0],
        (host.v4(), PORT).into(),
        1000,
        PATIENCE,
    )
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn default_rule_priority_is_unaffected() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let (host, reference) = (lab.host(1), lab.host(2));
    source_routing(reference)?;
    let expected = rules(reference)?;
    let _servers = serve(&lab)?;
    source_routing(host)?;
    assert_eq!(rules(host)?, expected);
    host.stop_agent()?;
    host.start_agent()?;
    lab.wait_settled()?;
    ensure_reachable(&lab, host)?;
    ensure_drain_is_harmless(&lab)?;
    host.kill_agent();
    command(host, "clean")?;
    assert_eq!(rules(host)?, expected);
    ensure_reachable(&lab, host)
}

#[test]
#[ignore = "needs root"]
fn wg_quick_with_a_default_route_starts_after_the_agent() -> Result<()> {
    let lab = Lab::build(&two_host_plan(CHECKED))?;
    let _servers = serve(&lab)?;
    let _tunnels = wg_quick(&lab, lab.hosts())?;
    for host in lab.hosts() {
        ensure_reachable(&lab, host)?;
        host.netns()
            .run("ping", &["-c", "1", "-w", "20", BEHIND_TUNNEL])?;
    }
    ensure_drain_is_harmless(&lab)?;
    wait_clean(&lab)
}

/// Tailscale puts accepted routes, and the default route of an exit node, into table 52.
#[test]
#[ignore = "needs root"]
fn doctor_names_the_route_that_blocks_a_tunnel() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let host = lab.host(1);
    host.netns()
        .ip("tuntap add tun0 mode tun\nlink set tun0 up\naddr add 100.64.0.1/32 dev tun0")?;
    let _servers = serve(&lab)?;

    for (destination, advice) in [
        ("192.0.2.0/24", Some("--accept-routes=false")),
        ("default", Some("--exit-node=")),
        ("10.9.0.0/16", None),
    ] {
        let route = format!("{destination} dev tun0 table 52");
        host.netns().ip(&format!("route add {route}"))?;
        let report = host.onemac(&["doctor", "--json"])?.stdout;
        host.netns().ip(&format!("route del {route}"))?;

        ensure!(
            report.contains("tunnel tun0") == advice.is_some(),
            "{report}"
        );
        ensure!(advice.is_none_or(|text| report.contains(text)), "{report}");
    }
    Ok(())
}

/// VRF setup guides move the `local` rule after the VRF rules.
#[test]
#[ignore = "needs root"]
fn local_rule_may_be_moved() -> Result<()> {
    let lab = Lab::build(&two_host_plan(CHECKED))?;
    let _servers = serve(&lab)?;
    for host in lab.hosts() {
        shell(
            host.netns(),
            "for v in -4 -6; do ip $v rule add pref 32765 table local; ip $v rule del pref 0; done",
        )?;
        ensure!(
            !rules(host)?.lines().any(|rule| rule.starts_with("0:")),
            "{}",
            rules(host)?
        );
    }
    ensure_drain_is_harmless(&lab)?;
    wait_clean(&lab)
}

#[test]
#[ignore = "needs root"]
fn strict_rp_filter_is_reported_only_if_it_drops_clients() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let host = lab.host(1);
    source_routing(host)?;
    host.netns().sysctl(&[
        ("net.ipv4.conf.eth0.rp_filter", "1"),
        ("net.ipv4.conf.all.rp_filter", "1"),
    ])?;
    host.netns().ip(
        "link add uplink type veth peer name far\nlink set uplink up\nlink set far up\n\
         addr add 10.5.0.2/24 dev uplink\nroute replace default via 10.5.0.1",
    )?;
    let doctor = host.onemac(&[
        "doctor",
        &host.config_path().display().to_string(),
        "--host",
        "h1",
    ])?;
    ensure!(doctor.code == 0, "{}", doctor.stdout);
    let _servers = serve(&lab)?;
    ensure_drain_is_harmless(&lab)?;
    wait_clean(&lab)?;

    // Without the rule, the main table applies. It still has the correct route to the clients, so
    // no packets are lost.
    host.netns().ip(&format!(
        "route add 198.18.0.0/22 via {}\nroute flush table 100\nrule del lookup 100",
        addr::ROUTER4
    ))?;
    ensure_alive(&mut connect_clients(&lab)?)?;
    wait_clean(&lab)?;

    host.netns().ip("route del 198.18.0.0/22")?;
    lab.wait_until("the warning", PATIENCE, || {
        send_datagrams(&lab)?;
        Ok(has_warning(&host.status()?, "reverse-path-filter"))
    })
    .map(drop)
}

/// A VIP is a local address, so a reply from another host fails any strict source address check.
#[test]
#[ignore = "needs root"]
fn local_clients_get_replies_behind_a_reverse_path_rule() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let firewall = "table inet strict { chain prerouting { type filter hook prerouting priority raw;
        icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept; fib saddr . mark . iif oif missing drop; }; }";
    lab.host(1).netns().run("nft", &[firewall])?;
    let _servers = serve(&lab)?;
    ensure_drain_is_harmless(&lab)?;
    command(lab.host(1), "drain")?;
    lab.wait_settled()?;
    VIPS.iter().try_for_each(|vip| {
        lab.host(1)
            .netns()
            .run("ping", &["-c", "1", "-w", "20", &vip.to_string()])
            .map(drop)
    })
}

#[test]
#[ignore = "needs root"]
fn doctor_reports_a_priority_rule_that_affects_local_clients() -> Result<()> {
    let lab = Lab::build(&two_host_plan(&format!("{{ name: app, ports: [{PORT}] }}")))?;
    let _servers = serve(&lab)?;
    let host = lab.host(1);
    for (condition, is_reported) in [("", true), ("oifname != \"lo\"", false)] {
        let rules = format!(
            "table inet qos; delete table inet qos; table inet qos {{ chain shape {{ type filter \
             hook postrouting priority mangle; {condition} tcp dport {PORT} meta priority set \
             0x10010; }}; }}"
        );
        host.netns().run("nft", &[&rules])?;
        let report = host.onemac(&["doctor"])?.stdout;
        ensure!(report.contains("inet qos shape") == is_reported, "{report}");
    }
    Ok(())
}
