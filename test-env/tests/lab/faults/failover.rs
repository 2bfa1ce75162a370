//! Tests failover as hosts fail and return. No client ever gets duplicate replies, and all clients
//! are served again afterwards.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::dns::{Log, Prober};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{
    ArrivalCounters, LAB_LEASE, Lab, PATIENCE, Plan, addr, ensure_on_time, owned_slices,
};

const EVERY: Duration = Duration::from_millis(100);

fn prober(lab: &Lab) -> Prober {
    Prober::new(lab.clients(), 100, 100)
}

/// Returns how many of the queries that were sent after `time` got a reply.
fn answered_after(log: &Log, time: Instant) -> usize {
    let queries = log.clients.iter().flat_map(|client| &client.queries);
    queries
        .filter(|query| query.sent > time && !query.replies.is_empty())
        .count()
}

/// A failover takes one expiry. A busy machine can delay a single failover, but a delay in the
/// agent would show in all of them, so the best of a few is held to a tight bound.
fn fails_over_in_time(plan: &Plan) -> Result<()> {
    const TRIES: usize = 4;
    const HEARTBEAT: Duration = Duration::from_millis(100);

    // After the expiry, the hosts get two heartbeats to agree, and a client has to ask again.
    let expiry = LAB_LEASE + LAB_LEASE / 16 + Duration::from_millis(20);
    let bound = expiry + HEARTBEAT * 2 + EVERY;

    let mut plan = plan.clone();
    plan.config.heartbeat = Some(format!("{}ms", HEARTBEAT.as_millis()));

    let mut best = Duration::MAX;
    for _ in 0..TRIES {
        best = best.min(failover_time(&plan)?);
        if best <= bound {
            break;
        }
    }

    ensure_on_time!(
        best <= bound,
        "the best of {TRIES} failovers took {best:?}, with an expiry of {expiry:?}"
    );
    Ok(())
}

/// Measures one failover. Its bound leaves room for a busy machine, but not for a second timeout.
fn failover_time(plan: &Plan) -> Result<Duration> {
    let lab = Lab::start(plan)?;
    let watch = Prober::new(lab.clients(), 20, 20).watch(EVERY)?;
    sleep(EVERY * 3);
    lab.host(1).power_off()?;
    let cut = Instant::now();
    lab.wait_settled()?;
    // A client that is interrupted again soon afterwards has not recovered.
    sleep(LAB_LEASE / 2);
    let log = watch.stop_when_served()?;
    log.ensure_no_duplicates("during the failover")?;
    let (time, affected) = log
        .recovery_time(cut)
        .context("some clients were never served again")?;
    ensure!(affected > 0, "h1 had no clients");
    ensure_on_time!(
        time < LAB_LEASE * 3 / 2,
        "the failover took {time:?}, with a lease of {LAB_LEASE:?}"
    );
    Ok(time)
}

#[test]
#[ignore = "needs root"]
fn takes_one_lease_in_a_pair() -> Result<()> {
    retry_on_disturbance(|| fails_over_in_time(&Plan::hosts(2)))
}

#[test]
#[ignore = "needs root"]
fn takes_one_lease_in_relay_mode() -> Result<()> {
    retry_on_disturbance(|| fails_over_in_time(&Plan::hosts(2).link("relay")))
}

#[test]
#[ignore = "needs root"]
fn takes_one_lease_with_three_hosts() -> Result<()> {
    retry_on_disturbance(|| fails_over_in_time(&Plan::hosts(3)))
}

#[test]
#[ignore = "needs root"]
fn failover_and_failback_after_power_loss() -> Result<()> {
    power_cut("unicast")
}

#[test]
#[ignore = "needs root"]
fn failover_and_failback_in_multicast_modes() -> Result<()> {
    addr::MULTICAST_MODES.into_iter().try_for_each(power_cut)
}

#[test]
#[ignore = "needs root"]
fn failover_and_failback_in_relay_mode() -> Result<()> {
    power_cut("relay")
}

fn power_cut(link: &str) -> Result<()> {
    let lab = Lab::start(&Plan::hosts(4).link(link))?;
    let before = lab.wait_served("before", &["h1", "h2", "h3", "h4"])?;
    let watch = prober(&lab).watch(EVERY)?;
    sleep(EVERY * 3);

    let cut = Instant::now();
    lab.host(2).power_off()?;
    lab.wait_settled()?;
    let log = watch.stop_when_served()?;
    log.ensure_no_duplicates("during the healing")?;
    let (time, hit) = log
        .recovery_time(cut)
        .context("some clients were never served again")?;
    eprintln!("{hit} clients lost queries; the last was served again after {time:?}");
    // Clients of the other hosts stay where they are, except for the few slices that move to keep
    // the shares even.
    let after = lab.wait_served("without h2", &["h1", "h3", "h4"])?;
    let moved: Vec<_> = prober(&lab)
        .clients()
        .iter()
        .filter(|client| before.server_of(**client) != Some("h2"))
        .filter(|client| before.server_of(**client) != after.server_of(**client))
        .copied()
        .collect();
    ensure!(
        moved.len() <= 10,
        "of 200 clients these moved without need: {moved:?}"
    );

    let watch = prober(&lab).watch(EVERY)?;
    lab.host(2).power_on()?;
    lab.wait_settled()?;
    watch
        .stop_after_rounds(5)?
        .ensure_no_duplicates("during the return")?;
    let back = lab.wait_served("after the return", &["h1", "h2", "h3", "h4"])?;
    for client in prober(&lab).clients() {
        assert_eq!(
            before.server_of(*client),
            back.server_of(*client),
            "{client}: the shares are as they were"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn failover_works_with_short_timings() -> Result<()> {
    let mut plan = Plan::hosts(4);
    plan.config.heartbeat = Some("50ms".to_owned());
    plan.config.lease = Some("250ms".to_owned());
    let lab = Lab::start(&plan)?;
    // Keep the client load low, because an agent that waits 250 ms for a CPU correctly starts a new
    // incarnation.
    let watch = Prober::new(lab.clients(), 20, 20).watch(EVERY * 2)?;
    lab.host(2).power_off()?;
    lab.wait_settled()?;
    lab.host(2).power_on()?;
    lab.wait_settled()?;
    // A busy machine can delay an agent for longer than this short lease. Its clients then get no
    // replies for a while, which is acceptable, but duplicate replies never are.
    lab.wait_until("everybody is served by all hosts", PATIENCE, || {
        let log = prober(&lab).udp()?;
        log.ensure_answered_once("after the return")?;
        Ok(log.shares().len() == 4)
    })?;
    watch.stop()?.ensure_no_duplicates("through it all")
}

#[test]
#[ignore = "needs root"]
fn survives_loss_of_all_but_one_host() -> Result<()> {
    lose_all_but_one_host("unicast")
}

#[test]
#[ignore = "needs root"]
fn survives_loss_of_all_but_one_host_in_relay_mode() -> Result<()> {
    lose_all_but_one_host("relay")
}

fn lose_all_but_one_host(link: &str) -> Result<()> {
    let lab = Lab::start(&Plan::hosts(4).link(link))?;
    let watch = prober(&lab).watch(EVERY)?;
    lab.host(1).power_off()?;
    lab.host(3).power_off()?;
    lab.wait_settled()?;
    lab.wait_served("without h1 and h3", &["h2", "h4"])?;
    lab.host(4).power_off()?;
    lab.wait_settled()?;
    lab.wait_served("with h2 alone", &["h2"])?;
    for number in [1, 3, 4] {
        lab.host(number).power_on()?;
    }
    lab.wait_settled()?;
    watch.stop()?.ensure_no_duplicates("through it all")?;
    lab.wait_served("after the return", &["h1", "h2", "h3", "h4"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn cluster_starts_and_stops_under_load() -> Result<()> {
    start_and_stop_under_load("unicast")
}

#[test]
#[ignore = "needs root"]
fn cluster_starts_and_stops_under_load_in_relay_mode() -> Result<()> {
    start_and_stop_under_load("relay")
}

fn start_and_stop_under_load(link: &str) -> Result<()> {
    let lab = Lab::build(&Plan::hosts(4).link(link))?;
    lab.start_nameservers()?;
    let watch = prober(&lab).watch(EVERY)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    sleep(EVERY * 5);
    // Stop the agents gracefully one at a time. Each hands its slices over to the remaining hosts.
    for number in 1..=3 {
        let status = lab.host(number).stop_agent()?;
        ensure!(
            status.success(),
            "{status}:\n{}",
            lab.host(number).agent_log(20)
        );
        lab.wait_settled()?;
    }
    lab.wait_served("with h4 alone", &["h4"])?;
    lab.host(4).stop_agent()?;
    // The last host's kernel keeps serving until the lease expires, in case the agent is restarted
    // immediately.
    let quiet = Instant::now() + LAB_LEASE + EVERY * 2;
    sleep(quiet.saturating_duration_since(Instant::now()));
    let log = watch.stop_after_rounds(10)?;
    log.ensure_no_duplicates("through it all")?;
    assert_eq!(
        answered_after(&log, quiet),
        0,
        "queries answered although no agent runs"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn graceful_stop_hands_over_with_minimal_loss() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    let watch = prober(&lab).watch(EVERY)?;
    sleep(EVERY * 3);
    let from = Instant::now();
    ensure!(
        lab.host(1).stop_agent()?.success(),
        "{}",
        lab.host(1).agent_log(20)
    );
    lab.wait_settled()?;
    let log = watch.stop_when_served()?;
    log.ensure_no_duplicates("during the hand-over")?;
    let (silence, client) = log
        .longest_outage(from, Instant::now())
        .context("no clients")?;
    eprintln!("longest silence {silence:?} at {client}");
    // This check does not depend on machine speed. Failover by lease expiry would cost every client
    // of h1 about thirty consecutive queries, whereas a handover costs a few at most.
    let hit = log
        .recovery_time(from)
        .context("some clients were never served again")?
        .1;
    let lost = log
        .clients
        .iter()
        .flat_map(|client| &client.queries)
        .filter(|query| query.replies.is_empty())
        .count();
    ensure!(
        lost <= hit.max(1) * 5,
        "{lost} queries lost by {hit} clients"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_fences_itself_when_agent_is_killed_or_stopped() -> Result<()> {
    // Use a single host, so that no other host can be the reason why traffic stops.
    let lab = Lab::start(&Plan::hosts(1))?;
    let host = lab.host(1);
    type Blow = fn(&onemac_test_env::Host) -> Result<()>;
    let kill: Blow = |host| {
        host.kill_agent();
        Ok(())
    };
    let stop: Blow = |host| host.signal_agent(Signal::SIGSTOP);
    let inside = ArrivalCounters::start(host.netns(), "eth0")?;
    for (what, blow) in [("SIGSTOP", stop), ("SIGKILL", kill)] {
        lab.wait_served("before", &["h1"])?;
        let watch = prober(&lab).watch(EVERY)?;
        sleep(EVERY * 3);
        blow(host)?;
        let fenced = Instant::now() + LAB_LEASE * 5 / 4;
        // A brief gap in accepted packets proves nothing.
        let mut last = (inside.passed_prerouting()?, Instant::now());
        lab.wait_until(&format!("nothing passes after {what}"), PATIENCE, || {
            let now = inside.passed_prerouting()?;
            if now != last.0 {
                last = (now, Instant::now());
            }
            Ok(last.1.elapsed() > Duration::from_secs(2))
        })?;
        let log = watch.stop()?;
        log.ensure_no_duplicates(what)?;
        ensure!(
            answered_after(&log, fenced) == 0,
            "{what}: the host served for longer than its lease"
        );
        let links = host
            .netns()
            .run("ip", &["link", "show", "up", "dev", "onemac0"])?;
        ensure!(
            links.contains("onemac0"),
            "the device went, so this shows nothing about the lease"
        );
        if what == "SIGSTOP" {
            host.signal_agent(Signal::SIGCONT)?;
        } else {
            host.start_agent()?;
        }
        lab.wait_settled()?;
    }
    lab.wait_served("at the end", &["h1"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn resumed_agent_causes_no_duplicate_replies() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3).default_timing())?;
    let watch = prober(&lab).watch(Duration::from_millis(50))?;
    // The pauses are shorter than the lease, about as long, longer, and much longer than the
    // expiry. The hosts take turns, because one that keeps pausing is held down for longer each
    // time.
    for (pause_ms, host) in [300, 700, 800, 900, 1000, 1200, 3000]
        .into_iter()
        .zip(lab.hosts().iter().cycle())
    {
        host.signal_agent(Signal::SIGSTOP)?;
        sleep(Duration::from_millis(pause_ms));
        host.signal_agent(Signal::SIGCONT)?;
        lab.wait_settled()?;
        // After a pause of almost a full lease, the host may still have to start a new incarnation.
        let back = format!("it owns its share again after {pause_ms} ms");
        lab.wait_until(&back, PATIENCE, || Ok(owned_slices(&host.status()?)? > 0))?;
        lab.wait_settled()?;
    }
    watch.stop()?.ensure_no_duplicates("through all pauses")?;
    lab.wait_served("at the end", &["h1", "h2", "h3"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn restart_after_kill_causes_no_duplicate_replies() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    let watch = prober(&lab).watch(EVERY)?;
    for _ in 0..3 {
        lab.host(3).kill_agent();
        lab.host(3).forget_short_runs();
        lab.host(3).start_agent()?;
        lab.wait_settled()?;
    }
    watch.stop()?.ensure_no_duplicates("through three kills")?;
    lab.wait_served("at the end", &["h1", "h2", "h3"])?;
    Ok(())
}
