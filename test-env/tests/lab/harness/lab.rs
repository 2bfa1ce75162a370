//! Tests of the lab itself: it works without an agent, leaves nothing behind, and never retries a
//! safety failure.

use std::cell::Cell;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context, Result, bail, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::measure::machine::{RETRY_LOG, retry_on_disturbance};
use onemac_test_env::network::frames::{Injector, arp_request, mac};
use onemac_test_env::{
    Capture, LAB_LEASE, Lab, LossOrDelay, PATIENCE, Plan, SafetyViolation, addr, client_v4,
    client_v6, fetch_tcp, ping_all, run,
};

/// Set in the child process that runs the test body.
const CHILD: &str = "ONEMAC_RETRY_TEST_CHILD";
const INTERVAL: Duration = Duration::from_millis(50);

#[test]
#[ignore = "needs root"]
fn host_is_reachable_and_switch_learns_its_mac() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(2);
    let _server = host.start_server(9000)?;
    let tap = Capture::start(lab.clients(), "eth0")?;
    for (client, server) in [
        (client_v4(1)[0], host.v4().into()),
        (client_v6(1)[0], host.v6().into()),
    ] {
        let replies = ping_all(lab.clients(), &[client], server, PATIENCE)?;
        assert_eq!(replies[&client], 1, "{client} pinging {server}");
        assert_eq!(
            fetch_tcp(
                lab.clients(),
                client,
                (server, 9000).into(),
                200_000,
                PATIENCE
            )?,
            "h2"
        );
    }
    assert!(!tap.stop()?.is_empty());
    assert_eq!(lab.switch().learned_port(&host.mac())?, Some(host.port()));
    assert_eq!(lab.switch().learned_port(addr::CLUSTER_MAC)?, None);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn capture_stops_during_steady_traffic() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    let injector = Injector::open(host.netns(), "eth0")?;
    let frame = arp_request(mac(&host.mac()), host.v4(), addr::ROUTER4);

    let capture = Capture::start(host.netns(), "eth0")?;
    injector.send(&frame)?;
    let stopping = thread::spawn(|| capture.stop());

    let deadline = Instant::now() + PATIENCE;
    while !stopping.is_finished() {
        ensure!(Instant::now() < deadline, "the capture has not stopped");
        injector.send(&frame)?;
        thread::sleep(Duration::from_millis(1));
    }

    let captured = stopping.join().expect("the capture has panicked")?;
    assert!(captured.iter().any(|captured| captured.data == frame));
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn fdb_watch_detects_briefly_learned_mac() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let mut watch = lab.switch().watch(lab.dir())?;
    let unknown_mac = "02:00:00:00:99:99";
    assert!(watch.changes_for_mac(unknown_mac)?.is_empty());
    let frame = arp_request(mac(unknown_mac), "192.0.2.99".parse()?, addr::VIP4);
    Injector::open(lab.neighbour(), "eth0")?.send(&frame)?;
    lab.wait_until("the switch learns the MAC address", PATIENCE, || {
        Ok(lab.switch().learned_port(unknown_mac)?.is_some())
    })?;
    lab.switch().netns().ip("link set lan down")?;
    assert_eq!(lab.switch().learned_port(unknown_mac)?, None);
    assert!(!watch.changes_for_mac(unknown_mac)?.is_empty());
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn lab_cleans_up_on_drop() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    lab.start_nameservers()?;
    let (prefix, dir) = (lab.prefix().to_owned(), lab.dir().to_owned());
    assert!(dir.exists() && Path::new(&format!("/run/netns/{prefix}h1")).exists());
    drop(lab);
    let left: Vec<_> = fs::read_dir("/run/netns")?
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        .collect();
    assert!(left.is_empty() && !dir.exists(), "{left:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn power_cycle_resets_host_state() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    let client = client_v4(1)[0];
    host.netns().run("nft", &["add", "table", "ip", "left"])?;
    host.power_off()?;
    assert_eq!(
        ping_all(
            lab.clients(),
            &[client],
            host.v4().into(),
            Duration::from_millis(300)
        )?[&client],
        0
    );
    // Without a binary under test, this fails when it starts the agent. Only the boot before that
    // matters here.
    let _ = host.power_on();
    assert!(
        !host
            .netns()
            .run("nft", &["list", "tables"])?
            .contains("left")
    );
    lab.wait_until("the host answers again", PATIENCE, || {
        Ok(ping_all(
            lab.clients(),
            &[client],
            host.v4().into(),
            Duration::from_millis(300),
        )?[&client]
            == 1)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn duplicate_reply_fails_during_a_stall() -> Result<()> {
    expect_retries(0, || {
        let lab = start_lab()?;
        // Every other query is lost as well, which on its own would allow a retry.
        inject(
            &lab,
            "udp dport 53 numgen inc mod 2 == 0 drop; udp dport 53 dup to h1",
        )?;
        let prober = Prober::new(lab.clients(), 5, 0);
        let checked = retry_on_disturbance(|| {
            let watch = prober.watch(INTERVAL)?;
            stall()?;
            watch.stop()?.ensure_answered_once("with duplicates")
        });
        let unchecked = retry_on_disturbance::<()>(|| {
            let _watch = prober.watch(INTERVAL)?;
            stall()?;
            Err(LossOrDelay("a lease expired before the test checked for duplicates".into()).into())
        });
        for result in [checked, unchecked] {
            let error = result.err().context("the duplicates went unnoticed")?;
            ensure!(error.is::<SafetyViolation>(), "{error:#}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn loss_during_a_stall_is_retried_and_counted() -> Result<()> {
    expect_retries(1, || {
        let lab = start_lab()?;
        inject(&lab, "udp dport 53 numgen inc mod 2 == 0 drop")?;
        let first = Cell::new(true);
        retry_on_disturbance(|| {
            if !first.replace(false) {
                return Ok(());
            }
            let watch = Prober::new(lab.clients(), 5, 0).watch(INTERVAL)?;
            stall()?;
            watch.stop()?.ensure_answered_once("with loss")
        })
    })
}

#[test]
fn other_errors_are_not_retried_during_a_stall() -> Result<()> {
    expect_retries(0, || {
        let result = retry_on_disturbance::<()>(|| {
            stall()?;
            bail!("two hosts own the same slice")
        });
        ensure!(result.is_err_and(|error| error.to_string().contains("two hosts")));
        Ok(())
    })
}

/// Runs `body` in a child process and counts its retries. A child is needed because [`stall`] would
/// also stop the other tests in this process.
fn expect_retries(expected: usize, body: impl FnOnce() -> Result<()>) -> Result<()> {
    if env::var_os(CHILD).is_some() {
        return body();
    }
    let test = std::thread::current()
        .name()
        .context("the test's thread has no name")?
        .to_owned();
    let log = env::temp_dir().join(format!("onemac-retries-{}-{test}", std::process::id()));
    fs::write(&log, "")?;
    let mut child = Command::new(env::current_exe()?);
    let output = child
        .args(["--include-ignored", "--exact", &test])
        .env(CHILD, "1")
        .env(RETRY_LOG, &log)
        .output()?;
    let retries = fs::read_to_string(&log)?;
    fs::remove_file(&log)?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(
        output.status.success() && text.contains("1 passed"),
        "{text}"
    );
    ensure!(
        retries.lines().count() == expected,
        "expected {expected} retries, got:\n{retries}"
    );
    Ok(())
}

/// Starts a single host and waits until its VIP responds.
fn start_lab() -> Result<Lab> {
    let lab = Lab::start(&Plan::hosts(1).lease("10s"))?;
    ensure!(
        Prober::new(lab.clients(), 5, 0)
            .udp()?
            .unserved()
            .is_empty(),
        "the VIP does not answer"
    );
    Ok(lab)
}

/// Applies nftables rules to the frames that the router sends into the switch.
fn inject(lab: &Lab, rules: &str) -> Result<()> {
    let table = format!(
        "table netdev inject {{ chain in {{ type filter hook ingress device router priority 0; \
         {rules}; }}; }}"
    );
    lab.switch().netns().run("nft", &[&table]).map(drop)
}

/// Stops the whole process for one second, including the threads that measure stalls. Clients run
/// before and after the stall.
fn stall() -> Result<()> {
    run(
        "sh",
        &[
            "-c",
            "sleep 1; kill -STOP $PPID; sleep 1; kill -CONT $PPID; sleep 0.5",
        ],
    )
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn watch_goes_on_until_every_client_is_served() -> Result<()> {
    const FIREWALL: &str =
        "table inet test { chain in { type filter hook input priority 0; udp dport 53 drop; }; }";

    let lab = Lab::start(&Plan::hosts(1))?;
    let netns = lab.host(1).netns();
    netns.run("nft", &[FIREWALL])?;
    let blocked = Instant::now();

    let watch = Prober::new(lab.clients(), 20, 20).watch(INTERVAL)?;
    let log = thread::scope(|scope| {
        let stopping = scope.spawn(|| watch.stop_when_served());
        thread::sleep(LAB_LEASE / 4);
        netns.run("nft", &["delete table inet test"])?;
        stopping.join().expect("the watch has panicked")
    })?;

    ensure!(log.all_served_since(blocked), "{:?}", log.unserved());
    log.recovery_time(blocked)
        .context("the log ends with lost queries")?;
    Ok(())
}
