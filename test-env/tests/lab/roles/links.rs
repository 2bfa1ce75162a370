//! Tests hosts that lose a tracked link. Sessions must leave such a gateway, instead of staying for
//! `drain_timeout`.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::faults::pair::drop_at_switch;
use onemac_test_env::{Lab, Plan, addr, has_warning, warning_says};

use super::{PATIENCE, PORT, add_uplink, run, set_uplink};

const UPSTREAM: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);

/// A pair of NAT gateways, and a UDP session through h1.
struct Gateways {
    lab: Lab,
    client: UdpSocket,
    server: UdpSocket,
    sent: u32,
}

impl Gateways {
    fn start(keys: &str) -> Result<Self> {
        let mut plan = Plan::hosts(2).lease("3s");
        plan.config.vips = vec![addr::VIP4.into()];
        plan.config.more = format!(
            "router: true\nservices: [{{ name: default, track: sessions, mode: single, preempt: \
             true, {keys} }}]\n"
        );
        let lab = Lab::build(&plan)?;
        for (host, number) in lab.hosts().iter().zip(11..) {
            add_uplink(&lab, host)?;
            host.netns()
                .ip(&format!("addr add 203.0.113.{number}/24 dev uplink"))?;
            host.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
            let nat = "table ip nat { chain out { type nat hook postrouting priority srcnat; \
                       oifname uplink masquerade; }; }";
            host.netns().run("nft", &[nat])?;
        }
        lab.switch()
            .netns()
            .ip(&format!("addr add {UPSTREAM}/24 dev wan"))?;
        lab.neighbour()
            .ip(&format!("route add {UPSTREAM} via {}", addr::VIP4))?;
        let client = lab
            .neighbour()
            .within(|| Ok(UdpSocket::bind((addr::NEIGHBOUR4, 0))?))?;
        let server = lab
            .switch()
            .netns()
            .within(|| Ok(UdpSocket::bind((UPSTREAM, PORT))?))?;
        server.set_read_timeout(Some(Duration::from_millis(200)))?;
        let mut gateways = Gateways {
            lab,
            client,
            server,
            sent: 0,
        };
        gateways.lab.host(1).start_agent()?;
        gateways.wait_for_session("h1")?;
        gateways.lab.host(2).start_agent()?;
        gateways.lab.wait_settled()?;
        Ok(gateways)
    }

    /// Waits until the session passes through this host, and no other, for several datagrams in a
    /// row.
    fn wait_for_session(&mut self, host: &str) -> Result<()> {
        let Gateways {
            lab,
            client,
            server,
            sent,
        } = self;
        let mut in_a_row = 0;
        let passes = || {
            *sent += 1;
            client.send_to(&sent.to_be_bytes(), (UPSTREAM, PORT))?;
            let (mut number, mut hosts) = ([0; 4], BTreeSet::new());
            while let Ok((_, gateway)) = server.recv_from(&mut number) {
                server.send_to(b"reply", gateway)?;
                if number == sent.to_be_bytes() {
                    hosts.insert(gateway.ip().to_string().replace("203.0.113.1", "h"));
                }
            }
            in_a_row = if hosts.iter().eq([host]) {
                in_a_row + 1
            } else {
                0
            };
            ensure!(in_a_row > 0, "it passes through {hosts:?}");
            Ok(in_a_row >= 8)
        };
        lab.wait_until(
            &format!("the session to pass through {host}"),
            PATIENCE,
            passes,
        )
        .map(drop)
    }

    fn survives_lost_uplink(mut self) -> Result<()> {
        set_uplink(&self.lab, self.lab.host(1), "down")?;
        self.wait_for_session("h2")?;
        // When h1 takes its slices back, the session stays where it is, although h1 once knew it.
        set_uplink(&self.lab, self.lab.host(1), "up")?;
        let is_active = || Ok(self.lab.host(1).status()?["services"][0]["role"] == "active");
        self.lab
            .wait_until("h1 to be active again", PATIENCE, is_active)?;
        self.wait_for_session("h2")
    }
}

#[test]
#[ignore = "needs root"]
fn sessions_leave_a_host_that_loses_a_tracked_link() -> Result<()> {
    Gateways::start("track_interfaces: [uplink]")?.survives_lost_uplink()
}

#[test]
#[ignore = "needs root"]
fn sessions_leave_a_gateway_whose_check_fails() -> Result<()> {
    let check = format!(
        "check: {{ type: exec, command: [/usr/bin/ping, -c1, -W1, {UPSTREAM}], user: root, \
         timeout: 1s }}"
    );
    Gateways::start(&check)?.survives_lost_uplink()
}

#[test]
#[ignore = "needs root"]
fn sessions_stay_on_a_drained_gateway_until_it_loses_the_link() -> Result<()> {
    let mut gateways = Gateways::start("track_interfaces: [uplink]")?;
    run(gateways.lab.host(1), &["drain"])?;
    gateways.wait_for_session("h1")?;
    gateways.lab.host(1).netns().ip("link del uplink")?;
    gateways.wait_for_session("h2")
}

/// No host can serve all clients, and the status must not claim that one does.
#[test]
#[ignore = "needs root"]
fn host_without_ipv6_is_said_to_keep_its_clients_while_its_peer_has_no_link() -> Result<()> {
    const CODE: &str = "vip-traffic-not-received";
    let mut plan = Plan::hosts(2);
    plan.config.more += "services: [{ name: default, mode: single, track_interfaces: [uplink] }]\n";
    let lab = Lab::build(&plan)?;
    for host in lab.hosts() {
        add_uplink(&lab, host)?;
    }
    lab.start_agents()?;
    lab.wait_settled()?;

    let wait_for_words = |words: &str| {
        lab.wait_until(words, PATIENCE, || {
            let status = lab.host(2).status()?;
            ensure!(warning_says(&status, CODE, words), "{}", status["warnings"]);
            Ok(true)
        })
    };
    drop_at_switch(&lab, "oifname h1 ether type ip6")?;
    let _clients = Prober::new(lab.clients(), 0, 20).watch(Duration::from_millis(200))?;
    wait_for_words("other hosts are serving its clients")?;

    set_uplink(&lab, lab.host(2), "down")?;
    wait_for_words("h1 keeps the clients of default")?;

    // The hosts notice missing neighbour advertisements within 13 s.
    sleep(Duration::from_secs(20));
    let status = lab.host(2).status()?;
    ensure!(!has_warning(&status, "arp-replies-blocked"), "{status}");
    ensure!(
        !warning_says(&status, CODE, "other hosts are serving"),
        "{status}"
    );
    Ok(())
}
