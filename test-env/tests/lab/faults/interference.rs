//! Tests with other machines on the same segment. No machine outside the cluster can stop it from
//! serving, and every host identifies the machine that prevents clients from getting replies.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::network::frames;
use onemac_test_env::{
    AgentOptions, Capture, Direction, Host, LAB_LEASE, Lab, PATIENCE, Plan, TrafficClass, addr,
    ensure_on_time, has_warning, known_phrase, owned_slices, warning_says,
};

const EVERY: Duration = Duration::from_millis(100);
const OTHER_SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const OTHER_VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 99);

/// Two clusters of two machines each, in one lab. The hosts of both are named h1 and h2.
struct TwoClusters {
    lab: Lab,
}

impl TwoClusters {
    /// Starts the first cluster and configures the second with the given VIPs. The second uses
    /// `secret` if given, and otherwise the first cluster's secret.
    fn start(vips: Vec<IpAddr>, secret: Option<&str>) -> Result<Self> {
        let lab = Lab::build(&Plan::hosts(4))?;
        let mut first = lab.config().clone();
        let mut other = first.clone();
        first.hosts.truncate(2);
        other.hosts.drain(..2);
        other.vips = vips;
        for (number, member) in (1..).zip(&mut other.hosts) {
            member.name = format!("h{number}");
        }
        for host in &lab.hosts()[..2] {
            host.write_config(&first)?;
        }
        for host in &lab.hosts()[2..] {
            let text = other.to_string().replace("cluster: lab", "cluster: copy");
            fs::write(host.config_path(), text)?;
            if let Some(secret) = secret {
                host.write_secret(secret, 0o600)?;
            }
        }
        lab.start_nameservers()?;
        lab.hosts()[..2].iter().try_for_each(Host::start_agent)?;
        let beside = Self { lab };
        beside.wait_served("the first cluster", &beside.lab.hosts()[..2])?;
        Ok(beside)
    }

    fn start_other(&self) -> Result<()> {
        for (number, host) in (1..).zip(&self.lab.hosts()[2..]) {
            let name = Some(format!("h{number}"));
            host.start_agent_with(AgentOptions {
                name,
                ..AgentOptions::default()
            })?;
        }
        Ok(())
    }

    /// Waits until these hosts own all slices of their cluster.
    fn wait_served(&self, what: &str, hosts: &[Host]) -> Result<()> {
        let served = || {
            let owned = hosts
                .iter()
                .map(|host| owned_slices(&host.status()?))
                .sum::<Result<u64>>()?;
            ensure!(owned == 1024, "{owned} slices are owned");
            Ok(true)
        };
        self.lab.wait_until(what, PATIENCE, served).map(drop)
    }
}

fn incarnations(hosts: &[Host]) -> Result<Vec<u64>> {
    hosts.iter().map(Host::incarnation).collect()
}

/// `/etc/onemac` was copied to set up a test cluster, which has a different name and addresses but
/// the same secret and host names. The second iteration uses a separate secret.
#[test]
#[ignore = "needs root"]
fn foreign_cluster_with_same_host_names_is_harmless() -> Result<()> {
    retry_on_disturbance(serves_beside_foreign_cluster)
}

fn serves_beside_foreign_cluster() -> Result<()> {
    for secret in [None, Some(OTHER_SECRET)] {
        let beside = TwoClusters::start(vec![OTHER_VIP.into()], secret)?;
        let lab = &beside.lab;
        let (ours, theirs) = lab.hosts().split_at(2);
        let before = incarnations(ours)?;
        let watch = Prober::new(lab.clients(), 50, 50).watch(EVERY)?;
        beside.start_other()?;
        beside.wait_served("the other cluster", theirs)?;
        sleep(Duration::from_secs(3));
        let log = watch.stop()?;
        log.ensure_no_duplicates("beside another cluster")?;
        ensure_on_time!(
            log.lost() * 100 <= log.queries(),
            "{} of {} queries were lost",
            log.lost(),
            log.queries()
        );
        ensure_on_time!(incarnations(ours)? == before, "a host has begun anew");

        // One host fails and the other one's agent is restarted. It must not wait for the foreign
        // cluster.
        ours[1].kill_agent();
        ensure!(ours[0].stop_agent()?.success());
        ours[0].start_agent()?;
        beside.wait_served("one host alone", &ours[..1])?;
        beside.wait_served("the other cluster still", theirs)?;
    }
    Ok(())
}

/// New machines are replacing old ones. They have the same VIP but a different secret.
#[test]
#[ignore = "needs root"]
fn new_cluster_waits_while_vip_is_in_use() -> Result<()> {
    retry_on_disturbance(replaces_old_cluster)
}

fn replaces_old_cluster() -> Result<()> {
    let beside = TwoClusters::start(
        vec![addr::VIP4.into(), addr::VIP6.into()],
        Some(OTHER_SECRET),
    )?;
    let lab = &beside.lab;
    let (old, new) = lab.hosts().split_at(2);
    let watch = Prober::new(lab.clients(), 50, 50).watch(EVERY)?;
    beside.start_other()?;
    lab.wait_until("the new hosts say for whom they wait", PATIENCE, || {
        for host in new {
            let status = host.status()?;
            let waits = old
                .iter()
                .any(|old| warning_says(&status, "vip-conflict", &old.mac()));
            ensure!(
                waits && warning_says(&status, "vip-conflict", "is already answering for the VIP"),
                "{}",
                status["warnings"]
            );
        }
        Ok(true)
    })?;
    // Wait for longer than the listening period of a joining host.
    sleep(LAB_LEASE * 3);
    for host in new {
        ensure!(owned_slices(&host.status()?)? == 0, "{}", lab.report());
    }
    let log = watch.stop()?;
    log.ensure_no_duplicates("while two clusters have the address")?;
    ensure_on_time!(
        log.lost() * 100 <= log.queries(),
        "{} of {} queries were lost",
        log.lost(),
        log.queries()
    );
    for host in old {
        ensure!(host.stop_agent()?.success());
    }
    beside.wait_served("the new cluster, once the old one has gone", new)
}

/// Starts two single-host clusters with the same VIPs. h1 serves, and h2 waits for it.
fn start_waiting_host(plan: &Plan) -> Result<Lab> {
    let lab = Lab::build(plan)?;
    let (old, new) = (lab.host(1), lab.host(2));
    for (host, cluster) in [(old, "cluster: old"), (new, "cluster: new")] {
        let mut alone = lab.config().clone();
        alone.hosts.retain(|member| member.name == host.name());
        fs::write(
            host.config_path(),
            alone.to_string().replace("cluster: lab", cluster),
        )?;
    }
    new.write_secret(OTHER_SECRET, 0o600)?;
    old.start_agent()?;
    lab.wait_until("the old one serves", PATIENCE, || {
        Ok(owned_slices(&old.status()?)? > 0)
    })?;
    new.start_agent()?;
    lab.wait_until("the new one waits", PATIENCE, || {
        Ok(warning_says(
            &new.status()?,
            "vip-conflict",
            "is already answering for the VIP",
        ))
    })?;
    Ok(lab)
}

/// The waiting host asks only for the VIP that is answered, so it must not wait for a result for
/// the other one.
#[test]
#[ignore = "needs root"]
fn host_with_two_ipv4_vips_serves_once_they_are_free() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.vips = vec![addr::VIP4.into(), OTHER_VIP.into()];
    let lab = start_waiting_host(&plan)?;
    ensure!(lab.host(1).stop_agent()?.success());
    lab.wait_until("the new one serves", PATIENCE, || {
        Ok(owned_slices(&lab.host(2).status()?)? > 0)
    })
    .map(drop)
}

/// A host that serves alone sends no unsolicited replies, so none are queued in the stalled agent's
/// socket.
#[test]
#[ignore = "needs root"]
fn stalled_agent_keeps_waiting_while_vip_is_in_use() -> Result<()> {
    let lab = start_waiting_host(&Plan::hosts(2).lease("3s"))?;
    let new = lab.host(2);
    for _ in 0..3 {
        new.signal_agent(Signal::SIGSTOP)?;
        sleep(EVERY * 12);
        new.signal_agent(Signal::SIGCONT)?;
        sleep(EVERY * 5);
        ensure!(new.status()?["state"] == "joining", "{}", new.agent_log(20));
    }
    Ok(())
}

fn wait_all_warn(lab: &Lab, code: &str, words: &[&str]) -> Result<()> {
    let told = lab.wait_until(&format!("all hosts warn of {words:?}"), PATIENCE, || {
        for host in lab.hosts() {
            let status = host.status()?;
            for word in words {
                ensure!(
                    warning_says(&status, code, word),
                    "{}: {}",
                    host.name(),
                    status["warnings"]
                );
            }
        }
        Ok(true)
    })?;
    eprintln!("all hosts have warned of {words:?} after {told:.1?}");
    Ok(())
}

fn wait_no_warning(lab: &Lab, code: &str) -> Result<()> {
    let ended = || Ok(!has_warning(&lab.host(1).status()?, code));
    lab.wait_until("nobody warns any more", PATIENCE, ended)
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn all_hosts_report_vip_conflict() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    for vip in [format!("{}/32", addr::VIP4), format!("{}/128", addr::VIP6)] {
        lab.neighbour().ip(&format!("addr add {vip} dev eth0"))?;
        wait_all_warn(
            &lab,
            "vip-conflict",
            &[
                addr::NEIGHBOUR_MAC,
                vip.split('/').next().unwrap_or_default(),
            ],
        )?;
        ensure!(lab.host(1).status()?.to_string().contains("cold start"));
        lab.neighbour().ip(&format!("addr del {vip} dev eth0"))?;
        wait_no_warning(&lab, "vip-conflict")?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn advice_after_a_failed_cold_start_serves_the_other_vips() -> Result<()> {
    let mut plan = Plan::hosts(1).lease("3s");
    plan.config.vips.push(OTHER_VIP.into());
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    lab.neighbour()
        .ip(&format!("addr add {OTHER_VIP}/32 dev eth0"))?;

    host.start_agent()?;
    ensure!(host.wait_agent_exit(PATIENCE)?.code() == Some(1));
    let log = host.agent_log(10);
    ensure!(
        log.contains(&format!("remove {OTHER_VIP} from `vips`")),
        "{log}"
    );

    let mut config = lab.config().clone();
    config.vips.pop();
    host.write_config(&config)?;
    host.start_agent()?;
    lab.wait_settled().map(drop)
}

#[test]
#[ignore = "needs root"]
fn removing_a_vip_ends_the_warning_about_its_arp_replies() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.vips.push(OTHER_VIP.into());
    // h1 sends the requests, and h2 must be the one to reply.
    plan.config.hosts[0].weight = 0;
    let lab = Lab::start(&plan)?;

    let inspect = format!(
        "table bridge inspection {{ chain forward {{ type filter hook forward priority 0; arp \
         saddr ip {OTHER_VIP} drop; }}; }}"
    );
    lab.switch().netns().run("nft", &[&inspect])?;
    wait_all_warn(
        &lab,
        "arp-replies-blocked",
        &["ARP replies from h2 do not reach"],
    )?;

    let mut config = lab.config().clone();
    config.vips.pop();
    // h1 comes last, because a probe between the two hosts' switches would reset its results.
    for host in lab.hosts().iter().rev() {
        host.write_config(&config)?;
        ensure!(host.onemac(&["reload"])?.code == 0);
    }
    lab.wait_settled()?;
    wait_no_warning(&lab, "arp-replies-blocked")
}

/// Such a neighbour, for example a node with a pod network, may be cut off together with the host.
#[test]
#[ignore = "needs root"]
fn next_hop_of_a_specific_route_is_not_probed_as_a_router() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1).lease("3s"))?;
    let next_hops = [201, 202, 203, 204].map(|last| Ipv4Addr::new(192, 0, 2, last));
    for (subnet, hop) in next_hops.iter().enumerate() {
        lab.neighbour().ip(&format!("addr add {hop}/32 dev eth0"))?;
        lab.host(1)
            .netns()
            .ip(&format!("route add 10.244.{subnet}.0/24 via {hop}"))?;
    }

    let capture = Capture::start(lab.host(1).netns(), "eth0")?;
    lab.start_agents()?;
    lab.wait_until("the router has been probed repeatedly", PATIENCE, || {
        Ok(count_arp_for(&capture, &[addr::ROUTER4]) >= 4)
    })?;
    ensure!(
        count_arp_for(&capture, &next_hops) == 0,
        "a neighbour was probed"
    );
    Ok(())
}

fn count_arp_for(capture: &Capture, targets: &[Ipv4Addr]) -> usize {
    capture.count(|frame| frames::arp(&frame.data).is_some_and(|arp| targets.contains(&arp.target)))
}

/// Running agents watch only the first eight VIPs, so this depends on the probes of `doctor` and of
/// the reload.
#[test]
#[ignore = "needs root"]
fn added_vip_that_is_in_use_is_reported_and_not_announced() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.vips = (53..61)
        .map(|last| Ipv4Addr::new(192, 0, 2, last).into())
        .collect();
    let lab = Lab::start(&plan)?;
    lab.neighbour()
        .ip(&format!("addr add {OTHER_VIP}/32 dev eth0"))?;
    let capture = Capture::start(lab.neighbour(), "eth0")?;
    let (mut config, file) = (lab.config().clone(), lab.dir().join("new.yaml"));
    config.vips.push(OTHER_VIP.into());
    fs::write(&file, config.to_string())?;
    let applied = lab
        .host(1)
        .onemac(&["apply", "--force", &file.display().to_string()])?;
    ensure!(applied.code == 0, "{applied:?}");
    let count_arp = |sender: Ipv4Addr| {
        capture.count(|frame| {
            let arp = frames::arp(&frame.data).filter(|_| !frame.outgoing);
            arp.is_some_and(|arp| (arp.sender, arp.target) == (sender, OTHER_VIP))
        })
    };
    let has_probed = || Ok(count_arp(Ipv4Addr::UNSPECIFIED) + count_arp(OTHER_VIP) > 0);
    lab.wait_until("an ARP frame for the new VIP", PATIENCE, has_probed)?;
    let doctor = lab.host(1).onemac(&["doctor"])?;
    ensure!(
        doctor
            .stdout
            .contains(&format!("VIP {OTHER_VIP} is already used by")),
        "{doctor:?}"
    );
    ensure!(
        count_arp(OTHER_VIP) == 0,
        "the cluster has announced another machine's address"
    );
    Ok(())
}

/// Simulates a switch port with dynamic ARP inspection, or a hypervisor's packet filter.
#[test]
#[ignore = "needs root"]
fn peer_takes_over_when_arp_replies_are_dropped() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    let owner = lab
        .host(1)
        .onemac(&["owner", &addr::ROUTER4.to_string()])?
        .stdout;
    let owner = lab
        .hosts()
        .iter()
        .find(|host| owner.contains(&host.name()))
        .map_or("h1".into(), Host::name);
    let inspect = format!(
        "table bridge inspection {{ chain forward {{ type filter hook forward priority 0; iifname \
         {owner} arp saddr ether {} drop; }}; }}",
        addr::CLUSTER_MAC
    );
    lab.switch().netns().run("nft", &[&inspect])?;
    wait_all_warn(
        &lab,
        "arp-replies-blocked",
        &[
            &format!("ARP replies from {owner} do not reach"),
            "is replying on its behalf",
        ],
    )?;
    lab.router()
        .ip(&format!("neigh flush to {} dev eth0", addr::VIP4))?;
    Prober::new(lab.clients(), 50, 0)
        .udp()?
        .ensure_answered_once("UDP")?;
    lab.switch()
        .netns()
        .run("nft", &["delete table bridge inspection"])?;
    wait_no_warning(&lab, "arp-replies-blocked")
}

/// The router has a static entry or has learned the MAC address from data traffic, so only one host
/// receives the packets.
#[test]
#[ignore = "needs root"]
fn all_hosts_report_router_bypassing_cluster_mac() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    for vip in [IpAddr::from(addr::VIP4), addr::VIP6.into()] {
        let entry = format!("{vip} lladdr {} dev eth0", lab.host(1).mac());
        lab.router()
            .ip(&format!("neigh replace {entry} nud permanent"))?;
        let clients = if vip.is_ipv4() { (50, 0) } else { (0, 50) };
        let watch = Prober::new(lab.clients(), clients.0, clients.1).watch(EVERY)?;
        wait_all_warn(
            &lab,
            "misdirected-traffic",
            &["sends VIP traffic to this host's own MAC address"],
        )?;
        watch.stop()?.ensure_no_duplicates("while h1 relays")?;
        lab.router().ip(&format!("neigh del {vip} dev eth0"))?;
        wait_no_warning(&lab, "misdirected-traffic")?;
    }
    // Packets that hosts relay to each other while slices move must not trigger the warning.
    let _watch = Prober::new(lab.clients(), 50, 50).watch(EVERY)?;
    for command in ["drain", "resume"] {
        ensure!(lab.host(1).onemac(&[command])?.code == 0);
        lab.wait_settled()?;
        ensure!(lab.hosts().iter().all(|host| {
            host.status()
                .is_ok_and(|s| !has_warning(&s, "misdirected-traffic"))
        }));
    }
    Ok(())
}

/// Gossip still works, and most client packets still get through.
#[test]
#[ignore = "needs root"]
fn all_hosts_report_partial_packet_loss() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    lab.switch().inject_loss(
        &lab.host(2).port(),
        Direction::From,
        TrafficClass::Frames,
        30,
    )?;
    wait_all_warn(
        &lab,
        "packet-loss",
        &["some packets sent by h2 are being lost"],
    )?;
    lab.switch().clear_loss()?;
    wait_no_warning(&lab, "packet-loss")?;
    // Simulate a switch port whose MTU is too small.
    let port = "table bridge port { chain forward { type filter hook forward priority 0; iifname \
                h2 meta length > 1450 drop; }; }";
    lab.switch().netns().run("nft", &[port])?;
    wait_all_warn(
        &lab,
        "packet-loss",
        &["full-size packets sent by h2 are being lost"],
    )
}

/// Each host of a pair misses the other one's probes, and only the router's replies show whose link
/// is at fault.
#[test]
#[ignore = "needs root"]
fn pair_blames_only_the_lossy_link() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    for direction in [Direction::From, Direction::To] {
        lab.switch()
            .inject_loss(&lab.host(2).port(), direction, TrafficClass::Frames, 25)?;
    }
    wait_all_warn(
        &lab,
        "packet-loss",
        &[
            "some packets sent by h2 are being lost",
            "some packets sent to this host are being lost",
        ],
    )?;

    let blames_h1 = format!("{}h1", known_phrase(" packets sent by "));
    for host in lab.hosts() {
        let status = host.status()?;
        ensure!(
            !warning_says(&status, "packet-loss", &blames_h1),
            "{}: {}",
            host.name(),
            status["warnings"]
        );
    }
    Ok(())
}

/// An agent on a busy machine sends its probes late. This must not be reported as packet loss.
#[test]
#[ignore = "needs root"]
fn agent_stall_is_not_reported_as_packet_loss() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3).lease("10s"))?;
    for _ in 0..5 {
        lab.host(2).signal_agent(Signal::SIGSTOP)?;
        sleep(EVERY * 9);
        lab.host(2).signal_agent(Signal::SIGCONT)?;
        sleep(EVERY * 3);
    }
    for host in lab.hosts() {
        let status = host.status()?;
        for code in ["packet-loss", "heartbeats-unacknowledged"] {
            ensure!(!has_warning(&status, code), "{}", status["warnings"]);
        }
    }
    Ok(())
}

/// IPv4 service is unaffected, even if the agents start with IPv6 already disabled.
#[test]
#[ignore = "needs root"]
fn hosts_without_ipv6_serve_ipv4() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    for host in lab.hosts() {
        host.netns()
            .sysctl(&[("net.ipv6.conf.eth0.disable_ipv6", "1")])?;
    }
    for restarts in [false, true] {
        if restarts {
            for host in lab.hosts() {
                ensure!(host.stop_agent()?.success());
                host.start_agent()?;
            }
        }
        wait_all_warn(&lab, "ipv6-unavailable", &["IPv6 is disabled on eth0"])?;
        lab.wait_settled()?;
        Prober::new(lab.clients(), 50, 0)
            .udp()?
            .ensure_answered_once("UDP over IPv4")?;
    }
    Ok(())
}

/// One link of a link aggregation group has failed. The hosts can reach each other, but traffic
/// between one host and the router is lost in one direction.
#[test]
#[ignore = "needs root"]
fn all_hosts_report_host_cut_off_from_router() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    let why = format!("router {} is not responding reliably to h2", addr::ROUTER4);
    for (from, to) in [("router", "h2"), ("h2", "router")] {
        let cut = format!(
            "table bridge bundle {{ chain forward {{ type filter hook forward priority 0; iifname \
             {from} oifname {to} drop; }}; }}"
        );
        lab.switch().netns().run("nft", &[&cut])?;
        wait_all_warn(&lab, "gateway-unreachable", &[&why])?;
        let served = || {
            Prober::new(lab.clients(), 50, 50)
                .udp()?
                .ensure_answered_once("behind the router")?;
            Ok(true)
        };
        lab.wait_until("the other host to serve all clients", PATIENCE, served)?;
        lab.switch()
            .netns()
            .run("nft", &["delete table bridge bundle"])?;
        wait_no_warning(&lab, "gateway-unreachable")?;
        lab.wait_settled()?;
    }
    Ok(())
}
