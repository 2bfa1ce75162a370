//! Tests hosts that exchange gossip but receive no VIP traffic. Every host reports the problem, and
//! other hosts take over the clients.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::network::frames::{self, mac};
use onemac_test_env::{
    Capture, Frame, Host, Incident, Lab, Netns, PATIENCE, Plan, Verdict, addr, delivery_failures,
    owned_slices, warning_says,
};
use serde_json::Value;

const EVERY: Duration = Duration::from_millis(100);

const LOST: &str = "HOST is not receiving VIP traffic";
const DROPPED: &str = "reaches HOST, but is dropped there before the firewall's input chain";

/// Commands that add a second interface, through which the host can then route all traffic or that
/// of one IP version.
const ADD_UPLINK: &str = "ip link add uplink type veth peer name far; ip link set far up; ip link \
                          set uplink up; ip addr add 203.0.113.9/24 dev uplink; ip addr add \
                          2001:db8:9::9/64 dev uplink nodad;";

/// A delivery fault: the commands that block and unblock a host's client traffic, and the machine
/// to run them on.
struct Cause<'a> {
    host: &'a Host,
    on: &'a Netns,
    begin: String,
    end: String,
    why: &'static str,
}

impl Cause<'_> {
    fn why(&self) -> String {
        self.why.replace("HOST", &self.host.name())
    }
}

/// Injects all the faults at once, checks their effect, and then reverts them.
fn inject_delivery_faults(lab: &Lab, causes: &[Cause]) -> Result<()> {
    let type_in = |commands: fn(&Cause) -> String| {
        causes.iter().try_for_each(|cause| {
            let commands = format!("set -e; {}", commands(cause));
            cause.on.run("sh", &["-c", &commands]).map(drop)
        })
    };
    let why: Vec<String> = causes.iter().map(Cause::why).collect();
    let which: Vec<(&Host, &str)> = causes
        .iter()
        .zip(&why)
        .map(|(cause, why)| (cause.host, why.as_str()))
        .collect();
    lab.delivery_failures(
        &which,
        || type_in(|cause| cause.begin.clone()),
        || type_in(|cause| cause.end.clone()),
    )
}

/// Returns the command that turns flooding of unknown destinations on or off for a host's switch
/// port.
fn flood(host: &Host, on: &str) -> String {
    format!(
        "ip link set {} type bridge_slave flood {on} mcast_flood {on}",
        host.port()
    )
}

/// Returns the command that adds a firewall drop rule which makes no allowance for VIPs.
fn rule(family: &str, chain: &str, rule: &str) -> String {
    format!(
        "nft 'table {family} strict {{ chain {chain} {{ type filter hook {chain} priority 0; \
         {rule} drop; }}; }}'"
    )
}

/// Returns whether `status` shows that `by` receives probes from `of` over both IP versions.
fn receives_probes(status: &Value, by: &Host, of: &Host) -> bool {
    let sees = &status["sees"][by.name()][of.name()];
    sees["v4_ms"].is_u64() && sees["v6_ms"].is_u64()
}

#[test]
#[ignore = "needs root"]
fn hosts_release_slices_until_delivery_recovers() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(5))?;
    let five = lab.host(5);
    let (tap, from) = (Capture::start(five.netns(), "eth0")?, Instant::now());
    wait_until_all_receive_probes(&lab)?;

    lose_inbound_traffic(&lab)?;
    lose_default_routes(&lab)?;
    lose_only_ipv6(&lab)?;
    drop_only_probes(&lab)?;
    lab.wait_settled()?;
    lab.wait_served("now", &["h1", "h2", "h3", "h4", "h5"])?;

    let own: Vec<IpAddr> = lab
        .hosts()
        .iter()
        .flat_map(|host| [host.v4().into(), host.v6().into()])
        .collect();
    let is_probe = |frame: &&Frame| {
        let to = frames::mac_addresses(&frame.data).map(|(_, to)| to);
        let from = frames::addresses(&frame.data).map(|(from, _)| from);
        to == Some(mac(addr::CLUSTER_MAC)) && from.is_some_and(|from| own.contains(&from))
    };
    let probes = tap.stop()?.iter().filter(is_probe).count() as f64;
    let seconds = from.elapsed().as_secs_f64();
    eprintln!("h5 has sent and received {probes} probes in {seconds:.1} s");
    // A host that was delayed sends its next probe sooner, so allow a few extra.
    ensure!(
        probes > 5.0 * seconds && probes < 20.0 * seconds + 50.0,
        "that is not 20 a second"
    );
    Ok(())
}

fn wait_until_all_receive_probes(lab: &Lab) -> Result<()> {
    lab.wait_until("every host knows that all see all", PATIENCE, || {
        for at in lab.hosts() {
            let status = at.status()?;
            for (by, of) in lab
                .hosts()
                .iter()
                .flat_map(|by| lab.hosts().iter().map(move |of| (by, of)))
            {
                let known = by.name() == of.name() || receives_probes(&status, by, of);
                ensure!(
                    known,
                    "{}: {} does not see {}",
                    at.name(),
                    by.name(),
                    of.name()
                );
            }
        }
        Ok(true)
    })?;
    Ok(())
}

fn lose_inbound_traffic(lab: &Lab) -> Result<()> {
    let [one, two, three, four] = [1, 2, 3, 4].map(|number| lab.host(number));
    let switch = lab.switch().netns();
    let policer = format!(
        "nft 'table netdev police {{ chain out {{ type filter hook egress device {} priority 0; \
         ether daddr {} limit rate over 5/second burst 5 packets drop; }}; }}'",
        two.port(),
        addr::CLUSTER_MAC
    );
    let strict = |value: u8| {
        format!("for of in all eth0; do echo {value} >/proc/sys/net/ipv4/conf/$of/rp_filter; done;")
    };
    inject_delivery_faults(
        lab,
        &[
            Cause {
                host: one,
                on: switch,
                begin: flood(one, "off"),
                end: flood(one, "on"),
                why: LOST,
            },
            Cause {
                host: two,
                on: switch,
                begin: policer,
                end: "nft delete table netdev police".into(),
                why: LOST,
            },
            // The firewall treats packets for an address on another interface as spoofed.
            Cause {
                host: three,
                on: three.netns(),
                begin: rule(
                    "inet",
                    "prerouting",
                    "fib daddr . iif type != { local, broadcast, multicast }",
                ),
                end: "nft delete table inet strict".into(),
                why: DROPPED,
            },
            // Replies from the VIP use another interface, so the kernel drops the probes too.
            Cause {
                host: four,
                on: four.netns(),
                begin: format!(
                    "{ADD_UPLINK} ip route add default dev uplink table 100; \
                     ip rule add from {} lookup 100; {}",
                    addr::VIP4,
                    strict(1)
                ),
                end: format!("{} ip rule del lookup 100; ip link del uplink", strict(2)),
                why: DROPPED,
            },
        ],
    )?;
    Ok(())
}

/// Simulate the state after `ip link set eth0 down; ip link set eth0 up`, in which requests
/// arrive but replies cannot be sent.
fn lose_default_routes(lab: &Lab) -> Result<()> {
    let [two, three] = [2, 3].map(|number| lab.host(number));
    let without = |host, version: &str, router: &dyn std::fmt::Display| Cause {
        host,
        on: host.netns(),
        begin: format!("ip {version} route del default"),
        end: format!("ip {version} route add default via {router}"),
        why: DROPPED,
    };
    inject_delivery_faults(
        lab,
        &[
            without(two, "-4", &addr::ROUTER4),
            without(three, "-6", &addr::ROUTER6),
        ],
    )?;
    Ok(())
}

/// A failure that affects only one IP version is enough.
fn lose_only_ipv6(lab: &Lab) -> Result<()> {
    let five = lab.host(5);
    let by_another =
        "ip -6 route replace default dev uplink; ip -6 route add 2001:db8:0:1::/65 dev uplink;";
    let missing = rule("ip6", "prerouting", "fib saddr . iif oif missing");
    let end = "nft delete table ip6 strict; ip link del uplink; ip -6 route add default via";
    inject_delivery_faults(
        lab,
        &[Cause {
            host: five,
            on: five.netns(),
            begin: format!("{ADD_UPLINK} {by_another} {missing}"),
            end: format!("{end} {}", addr::ROUTER6),
            why: DROPPED,
        }],
    )?;
    Ok(())
}

/// The firewall of h1 drops probes, but lets clients in.
fn drop_only_probes(lab: &Lab) -> Result<()> {
    let [one, two] = [1, 2].map(|number| lab.host(number));
    let firewall = rule("inet", "input", "ip daddr 192.0.2.53 udp dport 7946");
    one.netns().run("sh", &["-c", &firewall])?;
    lab.wait_until("all warn of the firewall of h1", PATIENCE, || {
        for at in lab.hosts() {
            let status = at.status()?;
            ensure!(
                warning_says(
                    &status,
                    "vip-traffic-not-received",
                    "a firewall on h1 drops delivery probes"
                ),
                "{}",
                status["warnings"]
            );
        }
        Ok(true)
    })?;
    ensure!(
        delivery_failures(&two.status()?).is_empty() && owned_slices(&one.status()?)? > 150,
        "h1 gave its share up"
    );
    ensure!(one.has_chain("probes")?, "h1 does not trace probes");
    one.netns().run("nft", &["delete table inet strict"])?;
    lab.wait_until("h1 traces probes no more", PATIENCE, || {
        Ok(!one.has_chain("probes")?)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_that_loses_only_ipv6_hands_over_in_two_host_cluster() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    let host = lab.host(2);
    let begin = format!(
        "nft 'table netdev filter {{ chain out {{ type filter hook egress device {} priority 0; \
         ether daddr {} ether type ip6 drop; }}; }}'",
        host.port(),
        addr::CLUSTER_MAC
    );
    let shell = |command| lab.switch().netns().run("sh", &["-c", command]).map(drop);

    let incident =
        Incident::new(&lab, "vip-traffic-not-received", Verdict::Warning).with_failover();
    let repair = || {
        incident.ensure_reported()?;
        shell("nft delete table netdev filter")
    };
    lab.delivery_failures(
        &[(host, &LOST.replace("HOST", "h2"))],
        || shell(&begin),
        repair,
    )?;
    incident.ensure_resolved()
}

/// When probes are lost in one or both directions between two hosts, client frames show which host
/// is still reachable.
#[test]
#[ignore = "needs root"]
fn reachable_host_serves_in_two_host_cluster() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.more = "partition: majority\n".to_owned();
    let lab = Lab::start(&plan)?;
    let (one, two) = (lab.host(1), lab.host(2));
    let switch = lab.switch().netns();
    inject_delivery_faults(
        &lab,
        &[Cause {
            host: two,
            on: switch,
            begin: flood(two, "off"),
            end: flood(two, "on"),
            why: LOST,
        }],
    )?;
    // h2 loses its address and cannot reply. This lasts longer than the interval at which the
    // address is re-read.
    let own = two.v4();
    two.netns()
        .run("ip", &["addr", "del", &format!("{own}/24"), "dev", "eth0"])?;
    let alone =
        || Ok(owned_slices(&one.status()?)? == 1024 && delivery_failures(&one.status()?) == ["h2"]);
    lab.wait_until("h1 to serve alone", PATIENCE, alone)?;
    std::thread::sleep(Duration::from_secs(15));
    lab.wait_until("h1 to serve alone still", PATIENCE, alone)?;
    ensure!(
        warning_says(
            &two.status()?,
            "return-path-lost",
            "eth0 has lost its IPv4 address"
        ),
        "{}",
        two.status()?["warnings"]
    );
    let back = format!(
        "ip addr add {own}/24 dev eth0; ip route replace default via {}",
        addr::ROUTER4
    );
    two.netns().run("sh", &["-c", &back])?;
    lab.wait_settled()?;

    // h2's probes are lost, but clients can still reach it.
    let watch = Prober::new(lab.clients(), 50, 50).watch(EVERY)?;
    let mute = format!(
        "table netdev mute {{ chain in {{ type filter hook ingress device {} priority 0; udp \
         dport 7946 ether daddr {} drop; }}; }}",
        two.port(),
        addr::CLUSTER_MAC
    );
    switch.run("nft", &[&mute])?;
    lab.wait_until("h1 does not see h2", PATIENCE, || {
        Ok(
            !receives_probes(&two.status()?, one, two)
                && !receives_probes(&one.status()?, one, two),
        )
    })?;
    std::thread::sleep(EVERY * 20);
    ensure!(
        delivery_failures(&two.status()?).is_empty(),
        "a host is blind because another one's probes are lost"
    );
    lab.wait_settled()?;
    watch.stop()?.ensure_no_duplicates("through it all")
}
