//! Tests external changes to a host's interfaces, addresses, sysctls and rules. Either the agent
//! repairs the change, or the host leaves and rejoins automatically. Every client must get exactly
//! one reply.

use std::io::Write;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::numbered::{Clients, Load};
use onemac_test_env::measure::machine::is_user_mode_linux;
use onemac_test_env::{
    BackgroundSender, FdbWatch, Host, Lab, PATIENCE, Plan, addr, has_event, has_warning,
    owned_slices, warning_says,
};
use serde_json::Value;

/// Linux 6.1 refuses to rename an interface that is up.
const RENAME_VIP_INTERFACE: &str = "ip link set onemac0 name mine0 || { ip link set onemac0 down; ip link set onemac0 name mine0; }";

fn start_clients(lab: &Lab) -> Result<Clients> {
    // 2,000 requests per second would overload User Mode Linux. The lower rate there can miss
    // duplicate replies that last under 200 ms.
    let interval_ms = if is_user_mode_linux()? { 200 } else { 40 };
    let load = Load {
        v4: 40,
        v6: 40,
        interval: Duration::from_millis(interval_ms),
    };
    Clients::start(lab.clients(), load)
}

/// A three-host cluster with clients that send numbered requests, and a monitor on the switch's MAC
/// table.
struct Fixture {
    lab: Lab,
    switch: FdbWatch,
    clients: Clients,
}

impl Fixture {
    fn start() -> Result<Self> {
        // The long lease tolerates machine stalls of a second or two.
        let lab = Lab::build(&Plan::hosts(3).lease("3s"))?;
        let switch = lab.switch().watch(lab.dir())?;
        lab.start_responders()?;
        lab.start_agents()?;
        lab.wait_settled()?;
        let clients = start_clients(&lab)?;
        let scene = Self {
            lab,
            switch,
            clients,
        };
        scene.served("at the start", &[1, 2, 3])?;
        Ok(scene)
    }

    /// Waits until all clients get replies, and the replies come from exactly the given hosts.
    fn served(&self, when: &str, by: &[u8]) -> Result<()> {
        let from = Instant::now();
        self.lab.wait_until(
            &format!("{when}, {by:?} answer everybody"),
            PATIENCE,
            || {
                let serving: Vec<u8> = (1..=3)
                    .filter(|&host| self.clients.served_by(host) > 0)
                    .collect();
                ensure!(serving == by, "{serving:?} answer");
                Ok(self.clients.all_answered_since(from))
            },
        )?;
        Ok(())
    }

    /// Fails if a client got duplicate replies outside the given time ranges, or if the switch ever
    /// learned the cluster MAC.
    fn end(mut self, but: &[(Instant, Instant)]) -> Result<()> {
        let sightings = self.switch.changes_for_mac(addr::CLUSTER_MAC)?;
        ensure!(
            sightings.is_empty(),
            "the switch learned the cluster MAC:\n{}",
            sightings.join("\n")
        );
        let results = self.clients.stop()?;
        let began = results.started();
        let excused = |at: Duration| {
            but.iter()
                .any(|(from, to)| (*from..*to).contains(&(began + at)))
        };
        let twice: Vec<String> = results
            .duplicates()
            .iter()
            .filter(|twice| !twice.replies.iter().any(|(_, at)| excused(*at)))
            .map(ToString::to_string)
            .collect();
        eprintln!(
            "{} numbers sent, {} lost, {} answered twice",
            results.sent(),
            results.lost(),
            results.duplicates().len()
        );
        ensure!(
            twice.is_empty(),
            "{} numbers answered twice:\n{}",
            twice.len(),
            twice.join("\n")
        );
        Ok(())
    }

    fn wait(&self, what: &str, condition: impl FnMut() -> Result<bool>) -> Result<()> {
        self.lab.wait_until(what, PATIENCE, condition).map(drop)
    }
}

/// Fails if the host has started a new incarnation.
fn ensure_same_incarnation(host: &Host, life: u64) -> Result<()> {
    ensure!(
        host.incarnation()? == life,
        "{} has begun another life:\n{}",
        host.name(),
        host.agent_log(1000)
    );
    Ok(())
}

fn warns(host: &Host, code: &str) -> Result<bool> {
    Ok(has_warning(&host.status()?, code))
}

fn warns_that(host: &Host, code: &str, words: &str) -> Result<bool> {
    Ok(warning_says(&host.status()?, code, words))
}

fn is_joining(host: &Host) -> Result<bool> {
    let status = host.status()?;
    Ok(status["state"] == "joining")
}

/// Returns the state of the VIP interface that the agent must restore: addresses, flags, MTU and
/// sysctls.
fn vip_interface_state(host: &Host) -> Result<String> {
    let netns = host.netns();
    let json: Value =
        serde_json::from_str(&netns.run("ip", &["-j", "addr", "show", "dev", "onemac0"])?)?;
    let device = &json[0];
    let addresses: Vec<String> = device["addr_info"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|a| {
            format!(
                "{}/{} {} {}",
                a["local"], a["prefixlen"], a["deprecated"], a["tentative"]
            )
        })
        .collect();
    let settings = "cd /proc/sys/net; for s in ipv4/conf/eth0/arp_ignore \
                    ipv4/conf/eth0/arp_announce ipv4/conf/onemac0/*rp_* \
                    ipv4/conf/onemac0/forwarding ipv4/conf/onemac0/proxy_arp \
                    ipv6/conf/onemac0/accept_* ipv6/conf/onemac0/addr_gen_mode \
                    ipv6/conf/onemac0/d*; do echo $s $(cat $s); done";
    let settings = netns.run("sh", &["-c", settings])?;
    Ok(format!(
        "{} {} {addresses:?}\n{settings}",
        device["flags"], device["mtu"]
    ))
}

#[test]
#[ignore = "needs root"]
fn external_changes_to_vip_interface_are_repaired() -> Result<()> {
    let scene = Fixture::start()?;
    let blows = [
        // `ip` reports a failure if the agent restores the addresses before it has finished.
        "ip addr flush dev onemac0 || true",
        "ip -6 addr flush dev onemac0 || true",
        "ip link set onemac0 down",
        "ip link set onemac0 down; ip link set onemac0 up",
        "ip link del onemac0",
        RENAME_VIP_INTERFACE,
        "ip addr add 10.9.9.9/32 dev onemac0",
        "ip addr del 192.0.2.53/32 dev onemac0; ip addr add 192.0.2.53/24 dev onemac0",
        "ip link set onemac0 mtu 1300",
        "ip link set onemac0 arp off",
        "ip link set eth0 mtu 1400; ip link set eth0 mtu 1500",
        // The kernel uses the larger of the `all` and per-interface values.
        "cd /proc/sys/net/ipv4/conf; echo 1 > all/rp_filter; cd onemac0; echo 1 > rp_filter; echo \
         0 > arp_ignore; echo 1 > forwarding",
        "cd /proc/sys/net/ipv4/conf/eth0; echo 0 > arp_ignore; echo 0 > arp_announce",
        "cd /proc/sys/net/ipv6/conf/onemac0; echo 1 > disable_ipv6; echo 0 > disable_ipv6; echo 1 \
         > accept_ra",
        "cd /proc/sys/net/ipv6/conf/onemac0; echo 1 > disable_ipv6; echo 0 > addr_gen_mode",
        "echo 0 > /proc/sys/net/ipv6/conf/onemac0/addr_gen_mode",
    ];
    let hosts = scene.lab.hosts();
    let before = hosts
        .iter()
        .map(|h| Ok((h.incarnation()?, vip_interface_state(h)?)))
        .collect::<Result<Vec<_>>>()?;
    for (blow, n) in blows.iter().zip((0..3).cycle()) {
        let (host, (_, whole)) = (&hosts[n], &before[n]);
        let strike = || host.netns().run("sh", &["-c", blow]);
        if *blow == RENAME_VIP_INTERFACE {
            // The agent would bring the interface up again before it has been renamed.
            host.with_agent_paused(strike)?;
        } else {
            strike()?;
        }
        // Wait longer than the agent's check interval, so that any delayed change becomes visible.
        sleep(Duration::from_millis(1500));
        scene.wait(&format!("{} is whole after `{blow}`", host.name()), || {
            let now = vip_interface_state(host)?;
            ensure!(now == *whole, "wanted {whole}\nfound {now}");
            Ok(true)
        })?;
        scene.served(blow, &[1, 2, 3])?;
    }
    for (host, (life, _)) in hosts.iter().zip(&before) {
        let log = std::fs::read_to_string(host.agent_log_path())?;
        ensure_same_incarnation(host, *life)?;
        ensure!(
            log.contains("restored what another program"),
            "{} does not tell:\n{log}",
            host.name()
        );
    }
    scene.end(&[])
}

#[test]
#[ignore = "needs root"]
fn host_releases_slices_during_persistent_interference() -> Result<()> {
    let scene = Fixture::start()?;
    let host = scene.lab.host(2);
    let from = Instant::now();
    let stop = Arc::new(AtomicBool::new(false));
    let enemy = {
        let (stop, netns) = (Arc::clone(&stop), host.netns().clone());
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let _ = netns.run("ip", &["link", "del", "onemac0"]);
                sleep(Duration::from_millis(50));
            }
        })
    };
    scene.wait("h2 is out and tells why", || {
        Ok(is_joining(host)? && warns(host, "rules-overwritten")?)
    })?;
    scene.served("while h2 is fought", &[1, 3])?;
    eprintln!("the others serve its clients after {:.1?}", from.elapsed());
    // h2 may start a new incarnation at any moment.
    scene.wait("all say why h2 serves nobody", || {
        for host in scene.lab.hosts() {
            let why = &host.status()?["hosts"][1]["services"]["default"]["why"];
            ensure!(
                why == "the host is joining",
                "{} says of h2: {why}",
                host.name()
            );
        }
        Ok(true)
    })?;
    stop.store(true, Ordering::Relaxed);
    ensure!(enemy.join().is_ok(), "the enemy panicked");
    scene.lab.wait_settled()?;
    scene.served("after the fight", &[1, 2, 3])?;
    scene.wait("the warning to end", || {
        Ok(!warns(host, "rules-overwritten")?)
    })?;
    scene.end(&[])
}

/// A running `nft` process that owns the table, so the kernel rejects changes from any other
/// process.
struct Owner(Child);

impl Owner {
    fn take(host: &Host) -> Result<Self> {
        let mut child = host
            .netns()
            .command("nft")
            .arg("-i")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()?;
        let input = child.stdin.as_mut().context("nft has no input")?;
        // A single line is a single transaction, so the agent cannot intervene between the two
        // commands.
        input.write_all(b"flush ruleset; add table netdev onemac { flags owner; }\n")?;
        Ok(Self(child))
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs root"]
fn vip_interface_goes_down_if_rules_cannot_be_restored() -> Result<()> {
    let scene = Fixture::start()?;
    let host = scene.lab.host(2);
    let from = Instant::now();
    let owner = Owner::take(host)?;
    scene.wait("the shared device is down", || {
        Ok(host
            .netns()
            .run("ip", &["link", "show", "dev", "onemac0"])?
            .contains("state DOWN"))
    })?;
    // No rules filter packets between the loss of the ruleset and the VIP interface being taken
    // down.
    let closed = Instant::now();
    scene.wait("h2 tells why it is out", || {
        Ok(is_joining(host)? && warns(host, "rules-not-installed")?)
    })?;
    scene.served("while h2 has no rules", &[1, 3])?;
    // If the VIP stayed on an interface that is down, the kernel would still reply for it on every
    // other interface.
    let local = host
        .netns()
        .run("ip", &["route", "show", "table", "local"])?;
    ensure!(
        !local.contains(&addr::VIP4.to_string()),
        "h2 still has the shared address:\n{local}"
    );
    // Wait longer than a lease. Probes that are missed now must not count against the host after
    // the repair.
    sleep(Duration::from_secs(4).saturating_sub(from.elapsed()));
    drop(owner);
    scene.lab.wait_settled()?;
    scene.served("with its rules again", &[1, 2, 3])?;
    scene.wait("h2 receives probes", || {
        Ok(host.status()?["hosts"][0]["seen_ms"]["v4"]
            .as_u64()
            .is_some_and(|ms| ms < 1000))
    })?;
    for code in ["rules-not-installed", "rules-overwritten", "data-path-down"] {
        ensure!(!warns(host, code)?, "{}", host.status()?["warnings"]);
    }
    let events = host.events()?;
    ensure!(!has_event(&events, "unreached"), "{events:?}");
    scene.end(&[(from, closed)])
}

/// Renames the interface while it is up. Linux 6.1 refuses that, so there it goes down meanwhile.
fn rename_service_interface(host: &Host, from: &str, to: &str) -> Result<()> {
    let rename = format!("link set {from} name {to}");
    if host.netns().ip(&rename).is_ok() {
        return Ok(());
    }

    // An agent that saw the interface down would leave the cluster, as it should.
    host.with_agent_paused(|| {
        let address = host.v6();
        host.netns().ip(&format!(
            "link set {from} down\n{rename}\nlink set {to} up\n\
             addr replace {address}/64 dev {to} nodad"
        ))?;
        host.restore_routes_via(to)
    })
}

#[test]
#[ignore = "needs root"]
fn follows_renamed_service_interface() -> Result<()> {
    let scene = Fixture::start()?;
    let host = scene.lab.host(2);
    let chatter = BackgroundSender::start(host);
    let life = host.incarnation()?;
    for (from, to) in [
        ("eth0", "lan0"),
        ("lan0", "lan1"),
        ("lan1", "eth0"),
        ("eth0", "lan0"),
    ] {
        rename_service_interface(host, from, to)?;
        scene.wait(&format!("the rules are for {to}"), || {
            let rules = host.netns().run("nft", &["list", "ruleset"])?;
            Ok(rules.contains(&format!("device \"{to}\""))
                && !rules.contains(&format!("device \"{from}\"")))
        })?;
        host.restore_routes_via(to)?;
        scene.served(&format!("as {to}"), &[1, 2, 3])?;
        scene.wait("the status tells the name", || match to {
            "eth0" => Ok(!warns(host, "interface-missing")?),
            _ => warns_that(host, "interface-missing", &format!("is now called {to}")),
        })?;
    }
    let before = chatter.sent();
    scene.wait("frames go on", || Ok(chatter.sent() > before + 20))?;
    drop(chatter);
    let flushed = Instant::now();
    host.netns().run("nft", &["flush", "ruleset"])?;
    scene.wait("the rules are back", || {
        Ok(host
            .netns()
            .run("nft", &["list", "ruleset"])?
            .contains("device \"lan0\""))
    })?;
    let flushed = (flushed, Instant::now());
    scene.served("after the rules were flushed", &[1, 2, 3])?;
    let reload = host.onemac(&["reload"])?;
    ensure!(reload.code == 0, "{reload:?}");
    ensure_same_incarnation(host, life)?;
    // A restarted agent also finds the renamed interface.
    host.kill_agent();
    host.start_agent()?;
    scene.lab.wait_settled()?;
    scene.served("after the agent was killed", &[1, 2, 3])?;
    ensure!(
        warns_that(host, "interface-missing", "is now called lan0")?,
        "{}",
        host.status()?["warnings"]
    );
    // Update the configuration on all hosts to use the new name.
    let mut config = scene.lab.config().clone();
    config.hosts[1].interface = "lan0".to_owned();
    for host in scene.lab.hosts() {
        host.write_config(&config)?;
        let reload = host.onemac(&["reload"])?;
        ensure!(reload.code == 0, "{reload:?}");
    }
    scene.lab.wait_settled()?;
    scene.wait("the status has nothing to tell", || {
        Ok(!warns(host, "interface-missing")?)
    })?;
    scene.served("with the new definition", &[1, 2, 3])?;
    ensure!(host.stop_agent()?.success(), "{}", host.agent_log(20));
    let announce = host
        .netns()
        .run("cat", &["/proc/sys/net/ipv4/conf/lan0/arp_announce"])?;
    ensure!(
        announce.trim() == "0",
        "the settings of the renamed device were not put back"
    );
    scene.end(&[flushed])
}

#[test]
#[ignore = "needs root"]
fn host_leaves_while_service_interface_is_missing_or_down() -> Result<()> {
    let scene = Fixture::start()?;
    let host = scene.lab.host(2);
    for same_index in [false, true] {
        let link = host
            .netns()
            .run("ip", &["-o", "link", "show", "dev", "eth0"])?;
        let index = link
            .split(':')
            .next()
            .filter(|_| same_index)
            .map(str::parse)
            .transpose()?;
        host.remove_nic()?;
        scene.wait("h2 tells that its device is gone", || {
            Ok(is_joining(host)? && warns_that(host, "data-path-down", "eth0 has disappeared")?)
        })?;
        scene.served("without the card of h2", &[1, 3])?;
        host.add_nic(index)?;
        scene.lab.wait_settled()?;
        scene.served("with a new card in h2", &[1, 2, 3])?;
        let beacons = |host: &Host, of: &str| -> Result<bool> {
            let status = host.status()?;
            let row = status["hosts"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|row| row["name"] == of);
            Ok(row
                .and_then(|row| row["wire_ms"].as_u64())
                .is_some_and(|ms| ms < 1000))
        };
        scene.wait("reports go over the service wire both ways", || {
            Ok(beacons(host, "h1")? && beacons(scene.lab.host(1), "h2")?)
        })?;
        ensure!(
            !warns(host, "data-path-down")?,
            "{}",
            host.status()?["warnings"]
        );
    }
    host.netns().ip("link set eth0 down")?;
    scene.wait("h2 tells that its device is down", || {
        Ok(is_joining(host)? && warns_that(host, "data-path-down", "eth0 is down")?)
    })?;
    scene.served("while the card of h2 is down", &[1, 3])?;
    host.netns().ip(&format!(
        "link set eth0 up\naddr replace {}/64 dev eth0 nodad",
        host.v6()
    ))?;
    host.restore_routes_via("eth0")?;
    scene.lab.wait_settled()?;
    scene.served("with the card of h2 up", &[1, 2, 3])?;
    scene.end(&[])
}

#[test]
#[ignore = "needs root"]
fn handles_mac_and_mtu_changes_on_service_interface() -> Result<()> {
    let scene = Fixture::start()?;
    let (host, life) = (scene.lab.host(2), scene.lab.host(2).incarnation()?);
    let new = "02:00:00:00:99:02";
    host.netns().ip(&format!("link set eth0 address {new}"))?;
    scene.wait("the mask is the new address", || {
        let rules = host
            .netns()
            .run("nft", &["list", "table", "netdev", "onemac"])?;
        Ok(rules.contains(&format!("ether saddr set {new}")) && !rules.contains(&host.mac()))
    })?;
    scene.served("with another MAC address", &[1, 2, 3])?;
    ensure_same_incarnation(host, life)?;
    // During planned moves, packets that still reach the old owner are relayed to the new MAC
    // address.
    let others = start_clients(&scene.lab)?;
    for order in ["drain", "resume"] {
        let done = scene.lab.host(1).onemac(&[order])?;
        ensure!(done.code == 0, "{done:?}");
        scene.lab.wait_settled()?;
        let by: &[u8] = if order == "drain" {
            &[2, 3]
        } else {
            &[1, 2, 3]
        };
        scene.served(order, by)?;
    }
    let results = others.stop()?;
    results.ensure_no_duplicates("in planned moves")?;
    // Tolerate one lost request in ten thousand, as in secret.rs.
    ensure!(
        results.lost() * 10_000 <= results.sent(),
        "{} of {} numbers lost in planned moves",
        results.lost(),
        results.sent()
    );
    let mtu = |wanted: &str| {
        scene.wait(&format!("onemac0 has MTU {wanted}"), || {
            let link = host
                .netns()
                .run("ip", &["link", "show", "dev", "onemac0"])?;
            Ok(link.contains(&format!("mtu {wanted} ")))
        })
    };
    for size in ["1400", "1500", "9000", "1500"] {
        host.netns().ip(&format!("link set eth0 mtu {size}"))?;
        mtu(size)?;
        scene.served(&format!("with MTU {size}"), &[1, 2, 3])?;
    }
    ensure_same_incarnation(host, life)?;
    // This MTU is too small for IPv6.
    host.netns().ip("link set eth0 mtu 1200")?;
    let is_blind = || Ok(host.status()?["hosts"][1]["blind"] == true);
    scene.wait("h2 has no IPv6", is_blind)?;
    scene.served("with MTU 1200", &[1, 3])?;
    host.netns().ip("link set eth0 mtu 1500")?;
    host.netns()
        .sysctl(&[("net.ipv6.conf.eth0.disable_ipv6", "1")])?;
    scene.wait("h2 tells that IPv6 is off", || {
        warns_that(host, "ipv6-unavailable", "IPv6 is disabled on eth0")
    })?;
    scene.served("without IPv6", &[1, 3])?;
    host.netns()
        .sysctl(&[("net.ipv6.conf.eth0.disable_ipv6", "0")])?;
    host.netns()
        .ip(&format!("addr replace {}/64 dev eth0 nodad", host.v6()))?;
    host.restore_routes_via("eth0")?;
    scene.lab.wait_settled()?;
    scene.served("with MTU 1500 again", &[1, 2, 3])?;
    // While its addresses and routes were missing, the host could not reply and had to release its
    // slices again.
    scene.wait("h2 owns its share again", || {
        Ok(owned_slices(&host.status()?)? > 0)
    })?;
    scene.end(&[])
}
