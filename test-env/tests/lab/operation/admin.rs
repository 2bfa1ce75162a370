//! Routine administration, including operator mistakes. Clients must be served whatever an operator
//! does to config files, agents and machines.

use std::net::{IpAddr, Ipv4Addr};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::dns::{Prober, Watch};
use onemac_test_env::clients::tcp::{ConnectionPool, Load};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{
    AgentOptions, ClusterConfig, Host, LAB_LEASE, Lab, PATIENCE, Plan, ensure_on_time,
    owned_slices, run, settled_slices,
};
use serde_json::Value;

/// Longest acceptable unplanned outage. With the default timing, it covers failure detection and a
/// host rejoining.
const GAP: Duration = Duration::from_secs(5);
/// Longer than a joining host waits for peers that it does not hear.
const JOIN_TIME: Duration = LAB_LEASE.saturating_mul(3);

fn start_probing(lab: &Lab) -> Result<Watch> {
    Prober::new(lab.clients(), 40, 0).watch(Duration::from_millis(200))
}

fn open_connections(lab: &Lab) -> Result<ConnectionPool> {
    let load = Load {
        only_v4: true,
        addresses: 60,
        stall_timeout: Duration::from_secs(20),
        ..Load::with_connections(60)
    };
    ConnectionPool::open_with(lab.clients(), load)
}

/// Starts a cluster with a nameserver and an echo server on each host.
fn start_cluster(hosts: u8) -> Result<Lab> {
    start_cluster_with(&Plan::hosts(hosts))
}

fn start_cluster_with(plan: &Plan) -> Result<Lab> {
    let lab = Lab::build(plan)?;
    lab.start_nameservers()?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(lab)
}

fn ensure_output(host: &Host, code: i32, arguments: &[&str], words: &[&str]) -> Result<()> {
    let ended = host.onemac(arguments)?;
    let said = format!("{}{}", ended.stdout, ended.stderr);
    ensure!(
        ended.code == code,
        "{arguments:?} ended with {:?} and said:\n{said}",
        ended.code
    );
    words.iter().try_for_each(|word| {
        ensure!(
            said.contains(word),
            "{arguments:?} did not say {word:?} but:\n{said}"
        );
        Ok(())
    })
}

fn problems(host: &Host) -> Result<String> {
    Ok(host.status()?["problems"].to_string())
}

fn owns(host: &Host) -> u64 {
    host.status()
        .and_then(|status| owned_slices(&status))
        .unwrap_or_default()
}

fn wait_for(lab: &Lab, what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    lab.wait_until(what, PATIENCE, &mut condition).map(drop)
}

/// Returns the configuration with only the named hosts.
fn config_with_hosts(lab: &Lab, names: &[&str]) -> ClusterConfig {
    let mut config = lab.config().clone();
    config
        .hosts
        .retain(|host| names.contains(&host.name.as_str()));
    config
}

/// Fails if a client got duplicate replies, or if queries were lost and a client waited longer than
/// `gap`. A wait without any loss means that the test machine stalled.
fn ensure_served(watch: Watch, what: &str, gap: Duration) -> Result<()> {
    let from = watch.started();
    let log = watch.stop()?;
    log.ensure_no_duplicates(what)?;
    let (silence, client) = log
        .longest_outage(from, Instant::now())
        .context("nobody asked")?;
    ensure_on_time!(
        silence < gap || log.lost() == 0,
        "{what}: {client} waited for {silence:?}; {} of {} lost",
        log.lost(),
        log.queries()
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_with_stale_config_waits() -> Result<()> {
    retry_on_disturbance(starts_with_stale_config)
}

fn starts_with_stale_config() -> Result<()> {
    let lab = start_cluster(3)?;
    let third = lab.host(3);
    ensure!(third.stop_agent()?.success());
    wait_for(&lab, "two hosts to share", || {
        Ok(owns(lab.host(1)) + owns(lab.host(2)) == 1024)
    })?;
    for vip in [None, Some(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 99)))] {
        let mut old = config_with_hosts(&lab, &["h3"]);
        old.vips = vip.map_or(old.vips, |vip| vec![vip]);
        third.write_config(&old)?;
        let (crowd, watch) = (open_connections(&lab)?, start_probing(&lab)?);
        third.start_agent()?;
        wait_for(&lab, "h3 to say why it waits", || {
            let said = problems(third)?;
            Ok(said.contains("config-mismatch")
                && said.contains("h1, h2")
                && said.contains("hosts"))
        })?;
        wait_for(&lab, "the others to name it", || {
            Ok(problems(lab.host(1))?.contains("h3"))
        })?;
        thread::sleep(JOIN_TIME);
        ensure!(
            owns(third) == 0 && !problems(third)?.contains("outside the cluster"),
            "{}",
            third.status()?
        );
        ensure_served(watch, "an old file on h3", Duration::from_secs(1))?;
        crowd.wait_unbroken("an old file on h3", PATIENCE)?;
        ensure!(third.stop_agent()?.success());
    }
    third.write_config(lab.config())?;
    third.start_agent()?;
    lab.wait_settled().map(drop)
}

/// The cluster has been migrated to new machines, and one of the old machines is powered on again.
#[test]
#[ignore = "needs root"]
fn retired_machine_does_not_disrupt_cluster() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(4))?;
    lab.start_nameservers()?;
    for (host, names) in [
        (1, ["h1", "h2"]),
        (2, ["h1", "h2"]),
        (3, ["h3", "h4"]),
        (4, ["h3", "h4"]),
    ] {
        lab.host(host)
            .write_config(&config_with_hosts(&lab, &names))?;
    }
    lab.host(3).start_agent()?;
    lab.host(4).start_agent()?;
    wait_for(&lab, "the new machines to serve", || {
        Ok(owns(lab.host(3)) + owns(lab.host(4)) == 1024)
    })?;
    let watch = start_probing(&lab)?;
    lab.host(1).start_agent()?;
    wait_for(&lab, "it to say why it waits", || {
        Ok(problems(lab.host(1))?.contains("h3, h4"))
    })?;
    thread::sleep(JOIN_TIME);
    ensure!(owns(lab.host(1)) == 0 && problems(lab.host(3))?.contains("h1"));
    ensure_served(watch, "an old machine", GAP)
}

/// The new config file has changes that cannot be applied to a running cluster, so the agents are
/// restarted one at a time.
#[test]
#[ignore = "needs root"]
fn rolling_restart_with_incompatible_config() -> Result<()> {
    let lab = start_cluster_with(&Plan::hosts(3).default_timing())?;
    let watch = start_probing(&lab)?;
    let mut other = lab.config().clone();
    other.slices = 512;
    for host in lab.hosts() {
        host.write_config(&other)?;
        ensure!(host.stop_agent()?.success());
        host.start_agent()?;
        thread::sleep(Duration::from_secs(3));
    }
    wait_for(&lab, "all to serve", || {
        Ok(lab.hosts().iter().map(owns).sum::<u64>() == 512)
    })?;
    ensure_served(watch, "one by one", GAP)
}

#[test]
#[ignore = "needs root"]
fn cluster_recovers_when_stale_host_boots_first() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3))?;
    lab.start_nameservers()?;
    let mut old = lab.config().clone();
    old.vips = vec![IpAddr::V4(Ipv4Addr::new(192, 0, 2, 99))];
    lab.host(3).write_config(&old)?;
    lab.host(3).start_agent()?;
    wait_for(&lab, "h3 to serve", || Ok(owns(lab.host(3)) == 1024))?;
    lab.host(1).start_agent()?;
    lab.host(2).start_agent()?;
    wait_for(&lab, "the right file to win", || {
        let serves = |host| settled_slices(&lab.host(host).status()?);
        Ok(serves(1)? + serves(2)? == 1024 && owns(lab.host(3)) == 0)
    })?;
    Prober::new(lab.clients(), 40, 40)
        .udp()?
        .ensure_answered_once("after the power cut")
}

#[test]
#[ignore = "needs root"]
fn simultaneous_restart_keeps_connections() -> Result<()> {
    let lab = start_cluster(3)?;
    let (crowd, watch) = (open_connections(&lab)?, start_probing(&lab)?);
    lab.hosts()
        .iter()
        .try_for_each(|host| host.signal_agent(Signal::SIGTERM))?;
    for host in lab.hosts() {
        ensure!(
            host.wait_agent_exit(PATIENCE)?.success(),
            "{}",
            host.agent_log(20)
        );
        host.start_agent()?;
    }
    lab.wait_settled()?;
    ensure_served(watch, "all at once", Duration::from_secs(12))?;
    crowd.wait_unbroken("all at once", PATIENCE)
}

#[test]
#[ignore = "needs root"]
fn restart_of_last_live_host_keeps_connections() -> Result<()> {
    let lab = start_cluster(2)?;
    lab.host(2).kill_agent();
    wait_for(&lab, "h1 to serve all", || Ok(owns(lab.host(1)) == 1024))?;
    let crowd = open_connections(&lab)?;
    let began = Instant::now();
    ensure!(lab.host(1).stop_agent()?.success());
    ensure!(
        began.elapsed() < Duration::from_secs(15),
        "it waited for {:?}",
        began.elapsed()
    );
    lab.host(1).start_agent()?;
    wait_for(&lab, "h1 to serve again", || Ok(owns(lab.host(1)) == 1024))?;
    crowd.wait_unbroken("the last one", PATIENCE)
}

#[test]
#[ignore = "needs root"]
fn rejects_reload_that_would_cause_an_outage() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(4).default_timing())?;
    lab.start_nameservers()?;
    let (old, new) = (
        config_with_hosts(&lab, &["h1", "h2"]),
        config_with_hosts(&lab, &["h3", "h4"]),
    );
    let write = |numbers: &[usize], config: &ClusterConfig| {
        numbers
            .iter()
            .try_for_each(|number| lab.host(*number).write_config(config))
    };
    write(&[1, 2], &old)?;
    write(&[3, 4], &new)?;
    lab.host(1).start_agent()?;
    lab.host(2).start_agent()?;
    let all = |one: usize, other: usize| {
        let owned = [one, other].map(|host| owns(lab.host(host)));
        owned[0] + owned[1] == 1024 && !owned.contains(&0)
    };
    wait_for(&lab, "the old hosts to serve", || Ok(all(1, 2)))?;
    let watch = start_probing(&lab)?;
    write(&[1, 2], &new)?;
    for host in [1, 2] {
        ensure_output(
            lab.host(host),
            1,
            &["reload"],
            &["no host would serve", "h3, h4", "--force"],
        )?;
    }
    thread::sleep(Duration::from_secs(2));
    ensure!(all(1, 2), "half a refusal");
    // The new machines start, and wait until the old ones have loaded the new config file.
    lab.host(3).start_agent()?;
    lab.host(4).start_agent()?;
    wait_for(&lab, "the new ones to wait", || {
        Ok(problems(lab.host(3))?.contains("config-mismatch"))
    })?;
    wait_for(&lab, "the old ones to hear them", || {
        Ok(problems(lab.host(1))?.contains("h3") && problems(lab.host(2))?.contains("h3"))
    })?;
    for host in [1, 2] {
        ensure_output(lab.host(host), 0, &["reload"], &["will leave"])?;
    }
    wait_for(&lab, "the new hosts to serve", || Ok(all(3, 4)))?;
    ensure_served(watch, "a move to new machines", GAP)
}

/// The machine is accidentally given the hostname of another configured host.
#[test]
#[ignore = "needs root"]
fn hostname_change_keeps_host_identity() -> Result<()> {
    let lab = start_cluster(2)?;
    let host = lab.host(2);
    ensure!(host.stop_agent()?.success());
    host.start_agent_with(AgentOptions {
        by_machine_name: true,
        ..AgentOptions::default()
    })?;
    lab.wait_settled()?;
    let (connections, run_before) = (open_connections(&lab)?, host.status()?["run"].clone());
    let agent = host.agent_pid().context("no agent runs")?.to_string();
    run("nsenter", &["--uts", "--target", &agent, "hostname", "h1"])?;
    ensure_output(host, 0, &["restart"], &[])?;
    let status = host.status()?;
    ensure!(
        status["host"] == "h2" && status["run"] != run_before,
        "{status}"
    );
    lab.wait_settled()?;
    connections.wait_unbroken("through the restart", PATIENCE)
}

#[test]
#[ignore = "needs root"]
fn renaming_hosts_one_at_a_time_keeps_clients_served() -> Result<()> {
    retry_on_disturbance(renames_hosts)
}

fn renames_hosts() -> Result<()> {
    let lab = start_cluster_with(&Plan::hosts(3).default_timing())?;
    let mut renamed = lab.config().clone();
    renamed
        .hosts
        .iter_mut()
        .for_each(|host| host.name += ".example.org");
    let watch = Prober::new(lab.clients(), 40, 0).watch(Duration::from_millis(100))?;
    for (host, member) in lab.hosts().iter().zip(&renamed.hosts) {
        host.write_config(&renamed)?;
        ensure!(host.stop_agent()?.success());
        host.start_agent_with(AgentOptions {
            name: Some(member.name.clone()),
            ..AgentOptions::default()
        })?;
        thread::sleep(Duration::from_millis(4500));
    }
    wait_for(&lab, "all hosts to serve", || {
        Ok(lab.hosts().iter().all(|host| owns(host) > 0))
    })?;
    ensure_served(
        watch,
        "while the hosts are renamed",
        Duration::from_millis(700),
    )
}

/// h3 is still waiting for its connections to close when the next configuration adds it back.
#[test]
#[ignore = "needs root"]
fn apply_restores_accidentally_removed_host() -> Result<()> {
    let lab = start_cluster(3)?;
    let (connections, file) = (
        open_connections(&lab)?,
        lab.host(1).config_path().display().to_string(),
    );
    lab.host(1)
        .write_config(&config_with_hosts(&lab, &["h1", "h2"]))?;
    ensure_output(
        lab.host(1),
        0,
        &["apply", &file],
        &["removed hosts: h3", "is active"],
    )?;
    // Simulate an unfinished local edit of h2's config file.
    lab.host(2)
        .write_config(&config_with_hosts(&lab, &["h2"]))?;
    lab.host(1).write_config(lab.config())?;
    ensure_output(
        lab.host(1),
        0,
        &["apply", &file],
        &["h3: ", "h2: the config file had local edits", "is active"],
    )?;
    lab.wait_settled()?;
    ensure!(owns(lab.host(3)) > 0);
    connections.wait_unbroken("out and in", PATIENCE)
}

#[test]
#[ignore = "needs root"]
fn drained_host_serves_as_last_resort() -> Result<()> {
    serves_as_last_resort("unicast")
}

#[test]
#[ignore = "needs root"]
fn drained_host_serves_as_last_resort_in_relay_mode() -> Result<()> {
    serves_as_last_resort("relay")
}

fn serves_as_last_resort(link: &str) -> Result<()> {
    let lab = start_cluster_with(&Plan::hosts(2).default_timing().link(link))?;
    let (one, two) = (lab.host(1), lab.host(2));
    ensure_output(one, 0, &["drain"], &["h1"])?;
    wait_for(&lab, "h2 to serve all", || Ok(owns(two) == 1024))?;
    let watch = start_probing(&lab)?;
    two.kill_agent();
    wait_for(&lab, "h1 to serve all", || Ok(owns(one) == 1024))?;
    ensure!(problems(one)?.contains("last-resort"), "{}", one.status()?);
    two.start_agent()?;
    wait_for(&lab, "h2 to take over", || {
        Ok(owns(two) == 1024 && owns(one) == 0)
    })?;
    ensure_served(watch, "a forgotten drain", GAP)
}

#[test]
#[ignore = "needs root"]
fn concurrent_drains_and_reload_cause_no_outage() -> Result<()> {
    let lab = start_cluster(2)?;
    let watch = start_probing(&lab)?;
    let both = || owns(lab.host(1)) + owns(lab.host(2)) == 1024;
    thread::scope(|scope| {
        let drains = lab
            .hosts()
            .iter()
            .map(|host| scope.spawn(|| host.onemac(&["drain"])));
        drains
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|drain| drop(drain.join()));
    });
    thread::sleep(Duration::from_secs(2));
    ensure!(
        both(),
        "{}\n{}",
        lab.host(1).status()?,
        lab.host(2).status()?
    );
    lab.hosts()
        .iter()
        .try_for_each(|host| ensure_output(host, 0, &["resume"], &[]))?;
    // h2 refuses to drain until it learns that h1 is serving again.
    wait_for(&lab, "h2 to be drained", || {
        Ok(lab.host(2).onemac(&["drain"])?.code == 0)
    })?;
    let mut idle = lab.config().clone();
    idle.hosts[0].weight = 0;
    for host in lab.hosts() {
        host.write_config(&idle)?;
        ensure_output(host, 0, &["reload"], &[])?;
    }
    let weight = |status: &Value| status["hosts"][0]["weight"] == 0;
    wait_for(&lab, "the new weights", || {
        Ok(weight(&lab.host(2).status()?) && both())
    })?;
    thread::sleep(Duration::from_secs(1));
    ensure!(both());
    ensure_served(watch, "drains that cross", GAP)
}

/// `metrics` and `on_event` are host-local settings. Hosts that differ in them still form one
/// cluster and still accept cluster-wide changes.
#[test]
#[ignore = "needs root"]
fn host_local_settings_may_differ() -> Result<()> {
    retry_on_disturbance(changes_host_local_settings)
}

fn changes_host_local_settings() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3))?;
    lab.start_nameservers()?;
    let own = "metrics: { listen: \"127.0.0.1:9946\" }\n";
    let write = |host: &Host, own: &str, weight: u32| {
        let mut config = lab.config().clone();
        config.hosts[0].weight = weight;
        config.more = own.to_owned();
        host.write_config(&config)
    };
    write(lab.host(2), own, 1)?;
    lab.start_agents()?;
    lab.wait_settled()?;

    // A change to host-local settings takes effect immediately.
    let watch = start_probing(&lab)?;
    write(lab.host(1), own, 1)?;
    ensure_output(
        lab.host(1),
        0,
        &["reload"],
        &["is active", "only metrics has changed"],
    )?;
    let lives = lab
        .hosts()
        .iter()
        .map(Host::incarnation)
        .collect::<Result<Vec<_>>>()?;
    ensure_output(
        lab.host(1),
        0,
        &["restart"],
        &["without interrupting traffic"],
    )?;
    let heavier = || Ok(lab.hosts().iter().map(owns).eq([512, 256, 256]));
    for (host, own) in lab.hosts().iter().zip([own, own, ""]) {
        write(host, own, 2)?;
        ensure_output(host, 0, &["reload"], &[])?;
    }
    wait_for(&lab, "the new weight", heavier)?;

    // A restarted host rejoins the cluster.
    ensure!(lab.host(3).stop_agent()?.success());
    lab.host(3).start_agent()?;
    wait_for(&lab, "h3 to be back", heavier)?;
    let kept = lab.host(1).incarnation()? == lives[0] && lab.host(2).incarnation()? == lives[1];
    ensure_on_time!(kept, "h1 or h2 has lost its lease");
    ensure_served(
        watch,
        "changes of one host's own keys",
        Duration::from_secs(1),
    )
}
