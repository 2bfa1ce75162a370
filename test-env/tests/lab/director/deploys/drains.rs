//! Tests `onemac backend drain` and `onemac backend resume`.

use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use onemac_test_env::PATIENCE;

use super::site::{self, DIRECT, DNS, Resolvers, SNAT, WEB, onemac, service};

#[test]
#[ignore = "needs root"]
fn drain_names_remaining_clients_and_moves_them_on_request() -> Result<()> {
    let persistent = format!("{SNAT}, persistence: 300s");
    let (lab, _machines) = site::start(&[service(WEB, &persistent, 2), service(DNS, SNAT, 2)])?;
    let resolvers = Resolvers::open(&lab, 40)?;
    let before = resolvers.query(PATIENCE)?;
    let udp = before.iter().filter(|server| *server == "s1").count();
    let persistent = site::connect(&lab, 40)?.connections_to("s1");

    let output = onemac(&lab, 1, "backend drain s1 --wait --timeout 1m")?;
    ensure!(
        output.contains(&format!(" {udp} UDP clients (")),
        "{udp}: {output}"
    );
    ensure!(
        output.contains(&format!(" {persistent} persistent clients (")),
        "{persistent}: {output}"
    );
    ensure!(resolvers.query(PATIENCE)? == before);
    ensure!(site::connect(&lab, 40)?.connections_to("s1") == persistent);

    onemac(
        &lab,
        2,
        "backend drain s1 --move-clients --wait --timeout 1m",
    )?;
    ensure!(resolvers.query(PATIENCE)? == ["s2"; 40]);
    ensure!(site::connect(&lab, 40)?.connections_to("s1") == 0);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn wait_fails_after_the_timeout_or_when_the_server_is_removed() -> Result<()> {
    let (lab, _machines) = site::start(&[service(WEB, DIRECT, 2)])?;
    let mut browsers = site::connect(&lab, 40)?;

    let output = lab.host(1).onemac(&[
        "backend",
        "drain",
        "s1",
        "--move-clients",
        "--wait",
        "--timeout",
        "10s",
    ])?;
    ensure!(
        output.code == 1 && output.stderr.contains("timed out"),
        "{output:?}"
    );
    browsers.request()?;

    onemac(&lab, 1, "backend resume s1")?;
    site::wait_for_entries(&lab, "s1", |entry| entry["weight"] == 1)?;
    thread::scope(|scope| {
        let drain = scope.spawn(|| {
            lab.host(1)
                .onemac(&["backend", "drain", "s1", "--wait", "--timeout", "1m"])
        });
        site::wait_for_entries(&lab, "s1", |entry| entry["weight"] == 0)?;
        onemac(&lab, 2, "backend remove s1")?;

        let output = drain.join().map_err(|_| anyhow!("the drain panicked"))??;
        ensure!(
            output.code == 1 && output.stderr.contains("no longer drained"),
            "{output:?}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn resume_does_not_call_a_server_healthy_that_has_just_failed() -> Result<()> {
    let (lab, mut machines) = site::start(&[service(WEB, DIRECT, 2)])?;
    onemac(&lab, 1, "backend drain s1")?;
    machines[0].stop()?;

    let output = lab
        .host(1)
        .onemac(&["backend", "resume", "s1", "--wait", "--timeout", "3s"])?;
    ensure!(
        output.code == 1 && output.stderr.contains("timed out"),
        "{output:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn resume_on_another_director_ramps_to_the_earlier_weight() -> Result<()> {
    let (lab, _machines) = site::start(&[service(WEB, &format!("{DIRECT}, slow_start: 1h"), 3)])?;
    onemac(&lab, 1, "backend weight s1 2")?;
    onemac(&lab, 1, "backend drain s1")?;
    site::wait_for_entries(&lab, "s1", |entry| entry["weight"] == 0)?;

    // Only the saved state can tell the restarted agent the weight.
    lab.host(1).power_off()?;
    lab.wait_settled()?;
    onemac(&lab, 2, "restart")?;
    lab.wait_settled()?;
    let output = onemac(&lab, 2, "backend resume s1 --wait --timeout 1m")?;
    ensure!(
        output.contains("s1 at 192.0.2.151 in web with weight 2"),
        "{output}"
    );

    // The first step is 18 of 200 clients, and the full share is 100.
    lab.wait_until("the first step of the ramp", PATIENCE, || {
        let share = site::connect(&lab, 200)?.connections_to("s1");
        ensure!((1..45).contains(&share), "s1 has {share} clients");
        Ok(true)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn resume_sends_no_client_to_a_server_that_listens_late() -> Result<()> {
    let (lab, mut machines) = site::start(&[service(WEB, DIRECT, 2)])?;
    onemac(&lab, 1, "backend drain s1")?;
    site::wait_for_entries(&lab, "s1", |entry| entry["weight"] == 0)?;
    machines[0].stop()?;

    thread::scope(|scope| {
        let resume = scope.spawn(|| onemac(&lab, 1, "backend resume s1 --wait --timeout 1m"));
        for _ in 0..15 {
            site::connect(&lab, 20)?;
            thread::sleep(Duration::from_millis(200));
        }

        machines[0].start(&lab)?;
        resume.join().map_err(|_| anyhow!("the resume panicked"))?
    })?;

    lab.wait_until("clients to return", PATIENCE, || {
        Ok(site::connect(&lab, 20)?.connections_to("s1") > 0)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn drain_names_pooled_connections_that_the_server_has_closed() -> Result<()> {
    let (lab, mut machines) = site::start(&[service(WEB, DIRECT, 2)])?;
    site::wait_until_both_direct(&lab)?;
    let pool = site::connect(&lab, 20)?;
    ensure!(pool.connections_to("s1") > 0);
    machines[0].stop()?;

    let output = lab
        .host(1)
        .onemac(&["backend", "drain", "s1", "--wait", "--timeout", "12s"])?;
    let idle_times: Vec<u32> = output
        .stderr
        .lines()
        .filter_map(|line| {
            line.split_once(", idle for ")?
                .1
                .strip_suffix(" s")?
                .parse()
                .ok()
        })
        .collect();
    ensure!(idle_times.len() == pool.connections_to("s1"), "{output:?}");
    ensure!(!idle_times.contains(&0), "{output:?}");
    Ok(())
}
