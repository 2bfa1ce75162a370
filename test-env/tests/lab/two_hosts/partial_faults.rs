//! Tests that the host which can serve more clients is the one that serves, when a fault leaves
//! part of the network working.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::faults::pair::drop_at_switch;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Incident, Lab, Verdict, addr, ensure_on_time, owned_slices, ping_all};

use super::{LEASE, PATIENCE, SCALED_TIMING, clients, owned, plan, wait_served_by, with_logs};

/// Time for the agents to send several probes to the router.
const PROBING: Duration = Duration::from_secs(4);

/// Checks that h1 owns at least this many slices throughout the period.
fn ensure_h1_keeps(lab: &Lab, slices: u64, period: Duration) -> Result<()> {
    let start = Instant::now();
    while start.elapsed() < period {
        let owned = owned_slices(&lab.host(1).status()?)?;
        ensure_on_time!(
            owned >= slices,
            "h1 owns {owned} slices after {:?}",
            start.elapsed()
        );
        sleep(Duration::from_millis(200));
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_without_ipv6_route_takes_over_from_a_failed_server() -> Result<()> {
    let mut plan = plan("unicast", "lease: 3s");
    plan.config.more += "services:\n  - { name: dns, ports: [53], protocols: [udp, tcp], \
                         early_takeover: false, check: { type: dns, query: example.org, \
                         record: TXT, interval: 400ms, timeout: 400ms, fall: 4, rise: 2 } }\n";
    let lab = Lab::start(&plan)?;
    wait_served_by(&lab, &[1, 2], &clients(&lab))?;
    lab.host(1).netns().ip("route del ::/0")?;
    wait_served_by(&lab, &[2], &clients(&lab))?;
    Incident::new(&lab, "return-path-lost", Verdict::Warning)
        .with_failover()
        .ensure_reported()?;

    lab.host(2).kill_nameserver();
    wait_served_by(&lab, &[1], &clients(&lab))?;

    // Now the IPv6 clients are on the host that cannot reply to them.
    lab.wait_until("every host to say CRITICAL", PATIENCE, || {
        for host in lab.hosts() {
            let status = host.onemac(&["status"])?.stdout;
            ensure!(status.starts_with("CRITICAL:"), "{status}");
        }
        Ok(true)
    })
    .map(drop)
}

/// The neighbour stands for another virtual machine on h2's hypervisor.
#[test]
#[ignore = "needs root"]
fn neighbour_behind_failed_uplink_does_not_keep_a_host_serving() -> Result<()> {
    retry_on_disturbance(|| {
        let lab = Lab::start(&plan("unicast", SCALED_TIMING))?;
        let (h2, clients) = (lab.host(2), clients(&lab));
        let replies = ping_all(
            lab.neighbour(),
            &[addr::NEIGHBOUR4.into()],
            h2.v4().into(),
            PATIENCE,
        )?;
        ensure!(
            replies.values().all(|count| *count == 1),
            "the neighbour cannot reach h2"
        );
        let traffic = clients.watch(Duration::from_millis(200))?;
        sleep(PROBING);
        drop_at_switch(&lab, "iifname { router, h1 } oifname { h2, lan }")?;
        wait_served_by(&lab, &[1], &clients)?;
        with_logs(&lab, || ensure_h1_keeps(&lab, 1024, LEASE * 3))?;
        ensure!(owned(h2) == 0, "h2 serves behind the failed uplink");
        traffic
            .stop()?
            .ensure_no_duplicates("behind the failed uplink")
    })
}

#[test]
#[ignore = "needs root"]
fn healthy_host_does_not_yield_to_lossy_peer_behind_silent_router() -> Result<()> {
    retry_on_disturbance(|| {
        let lab = Lab::build(&plan("unicast", SCALED_TIMING))?;
        for host in lab.hosts() {
            let entry = |ip| {
                format!(
                    "neigh replace {ip} lladdr {} dev eth0 nud permanent\n",
                    addr::ROUTER_MAC
                )
            };
            host.netns()
                .ip(&(entry(addr::ROUTER4.to_string()) + &entry(addr::ROUTER6.to_string())))?;
        }
        lab.start_nameservers()?;
        lab.start_agents()?;
        let clients = clients(&lab);
        wait_served_by(&lab, &[1, 2], &clients)?;
        let traffic = clients.watch(Duration::from_millis(200))?;
        sleep(PROBING);
        for (family, probes) in [
            ("arp", "arp operation request"),
            ("ip6", "icmpv6 type nd-neighbor-solicit"),
        ] {
            let chain = format!(
                "chain input {{ type filter hook input priority 0; iifname eth0 {probes} drop; }}"
            );
            lab.router()
                .run("nft", &[&format!("table {family} silent {{ {chain}; }}")])?;
        }
        sleep(PROBING);
        drop_at_switch(&lab, "iifname h2 numgen random mod 100 < 90")?;
        with_logs(&lab, || ensure_h1_keeps(&lab, 512, Duration::from_secs(20)))?;
        traffic
            .stop()?
            .ensure_no_duplicates("while h2 loses frames")
    })
}
