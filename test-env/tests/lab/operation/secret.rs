//! Tests secret rotation in a running cluster. No request is lost, no connection breaks and no
//! client moves. The hosts report any host that missed the rotation.

use std::collections::BTreeMap;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::numbered::{self, Clients};
use onemac_test_env::clients::tcp::{ConnectionPool, Load};
use onemac_test_env::measure::machine::{is_user_mode_linux, retry_on_disturbance};
use onemac_test_env::{
    CommandOutput, Host, Lab, PATIENCE, Plan, ensure_on_time, has_warning, owned_slices, run,
};
use serde_json::Value;

const SETTLE_TIME: Duration = Duration::from_millis(500);

/// Returns a plan with a lease long enough to survive a stall of a second or two.
fn plan_with_long_lease(hosts: u8) -> Plan {
    Plan::hosts(hosts).lease("3s")
}

fn secret_of(host: &Host) -> Result<String> {
    fs::read_to_string(host.dir().join("secret.key")).context("no secret")
}

/// Runs `onemac keygen` with the given option on a host's secret file, as an operator would.
fn keygen(host: &Host, option: &str) -> Result<String> {
    let file = host.dir().join("secret.key").display().to_string();
    run(
        &host.binary_path()?.display().to_string(),
        &["keygen", option, &file],
    )
}

/// Copies the secret of one host to another.
fn copy(from: &Host, to: &Host) -> Result<()> {
    to.write_secret(secret_of(from)?.trim_end(), 0o600)
}

fn reload(host: &Host) -> Result<CommandOutput> {
    let ended = host.onemac(&["reload"])?;
    ensure!(
        ended.code == 0,
        "reload on {}: {}{}",
        host.name(),
        ended.stdout,
        ended.stderr
    );
    Ok(ended)
}

fn ensure_refused(host: &Host, words: &[&str]) -> Result<()> {
    let ended = host.onemac(&["reload"])?;
    ensure!(
        ended.code == 2,
        "reload on {} was not refused: {ended:?}",
        host.name()
    );
    for word in words {
        ensure!(
            ended.stderr.contains(word),
            "it does not say {word:?}: {}",
            ended.stderr
        );
    }
    Ok(())
}

/// Returns the names of the secrets that a host accepts.
fn accepts(host: &Host) -> Result<Vec<String>> {
    let status = host.status()?;
    Ok(status["secrets"]
        .as_array()
        .context("no secrets")?
        .iter()
        .map(text)
        .collect())
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn warnings(host: &Host) -> Result<String> {
    Ok(host.status()?["warnings"].to_string())
}

/// Waits until each of the given hosts shows warnings that contain all the given strings.
fn wait_warned<'a>(
    lab: &Lab,
    hosts: impl IntoIterator<Item = &'a Host>,
    words: &[&str],
) -> Result<()> {
    for host in hosts {
        lab.wait_until(&format!("{} says {words:?}", host.name()), PATIENCE, || {
            let told = warnings(host)?;
            Ok(words.iter().all(|word| told.contains(word)))
        })?;
    }
    Ok(())
}

/// Waits until no host warns of a rotation in progress.
fn wait_done(lab: &Lab, hosts: &[Host]) -> Result<()> {
    for host in hosts {
        let what = format!("{} says no more of a change", host.name());
        lab.wait_until(&what, PATIENCE, || {
            let status = host.status()?;
            let codes = ["secret-rotation", "secret-mismatch", "secret-reused"];
            Ok(!codes.iter().any(|code| has_warning(&status, code)))
        })?;
    }
    Ok(())
}

/// Returns the owner of each slice and the incarnation of each host.
fn owners(lab: &Lab) -> Result<(Value, BTreeMap<String, u64>)> {
    let slices = lab.host(1).onemac(&["slices", "--json"])?;
    let lives = lab
        .hosts()
        .iter()
        .map(|host| Ok((host.name(), host.incarnation()?)));
    Ok((
        serde_json::from_str(&slices.stdout)?,
        lives.collect::<Result<_>>()?,
    ))
}

/// Returns the slice and owner for a few sample clients.
fn slices(lab: &Lab, host: &Host) -> Result<Vec<(Value, Value)>> {
    let clients = [
        "198.18.0.1",
        "198.18.0.77",
        "198.18.3.9",
        "2001:db8:100::1",
        "2001:db8:100::42",
    ];
    let slice = |client: &&str| {
        let ended = host.onemac(&["owner", client, "--json"])?;
        let said: Value = serde_json::from_str(&ended.stdout)
            .with_context(|| format!("{}: {ended:?}", lab.prefix()))?;
        Ok((said["slice"].clone(), said["owner"].clone()))
    };
    clients.iter().map(slice).collect()
}

/// The old secret may be compromised, so no host may accept it any longer. Each host is restarted
/// with only the new one.
#[test]
#[ignore = "needs root"]
fn hosts_with_different_secrets_never_serve_together() -> Result<()> {
    let lab = Lab::build(&plan_with_long_lease(3))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let start_anew = |host: &Host| {
        host.stop_agent()?;
        host.write_secret(&"5e".repeat(32), 0o600)?;
        host.start_agent()
    };
    for host in &lab.hosts()[..2] {
        start_anew(host)?;
        wait_warned(&lab, [host], &["using a different cluster secret"])?;
    }
    // Wait longer than any host listens for peers at startup.
    sleep(Duration::from_secs(10));
    let owned = lab
        .hosts()
        .iter()
        .map(|host| owned_slices(&host.status()?))
        .collect::<Result<Vec<_>>>()?;
    ensure!(owned == [0, 0, 1024], "{owned:?}");
    start_anew(lab.host(3))?;
    lab.settles_within(PATIENCE)
}

#[test]
#[ignore = "needs root"]
fn rotation_does_not_affect_clients() -> Result<()> {
    retry_on_disturbance(rotate_under_load)
}

fn rotate_under_load() -> Result<()> {
    // 3,000 requests per second would overload User Mode Linux.
    let slowdown = if is_user_mode_linux()? { 5 } else { 1 };
    let numbered_load = numbered::Load {
        v4: 50,
        v6: 50,
        interval: Duration::from_millis(50) * slowdown,
    };
    let connection_load = Load {
        addresses: 50,
        interval: Load::DEFAULT.interval * slowdown,
        ..Load::with_connections(100)
    };

    let lab = Lab::build(&plan_with_long_lease(4))?;
    lab.start_responders()?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    // Warm up first, because the first packets are lost while the machines resolve each other's
    // addresses.
    let started = Instant::now();
    let first = Clients::start(lab.clients(), numbered_load)?;
    lab.wait_until("every client is served", PATIENCE, || {
        Ok(first.all_answered_since(started))
    })?;
    first.stop()?;
    let crowd = ConnectionPool::open_with(lab.clients(), connection_load)?;
    let clients = Clients::start(lab.clients(), numbered_load)?;
    sleep(SETTLE_TIME);

    let before = owners(&lab)?;
    let places = slices(&lab, lab.host(1))?;
    let old = accepts(lab.host(1))?;
    ensure!(old.len() == 1, "{old:?}");

    let new = add_new_secret(&lab, &old)?;

    drop_old_secret(&lab)?;
    for host in lab.hosts() {
        ensure!(
            accepts(host)? == [new.as_str()],
            "{} accepts {:?}",
            host.name(),
            accepts(host)?
        );
        ensure!(
            slices(&lab, host)? == places,
            "clients have changed slices at {}",
            host.name()
        );
    }
    ensure!(
        owners(&lab)? == before,
        "slices have moved, or a host has begun anew"
    );
    lab.wait_settled()?;

    let report = crowd.close()?;
    ensure!(
        report.lost() == 0 && report.alive == 0 && report.sent == report.answered,
        "{report}"
    );
    let results = clients.stop()?;
    results.ensure_no_duplicates("a change of the secret")?;
    ensure_on_time!(
        results.lost() == 0,
        "{} of {} numbers were lost",
        results.lost(),
        results.sent()
    );
    Ok(())
}

/// Add the new secret on one host, then copy it to the others one at a time.
fn add_new_secret(lab: &Lab, old: &[String]) -> Result<String> {
    let said = keygen(lab.host(1), "--add")?;
    ensure!(
        said.contains("onemac reload") && said.contains("--drop"),
        "{said}"
    );
    let mut both = Vec::new();
    for (number, host) in (1..).zip(lab.hosts()) {
        if number > 1 {
            copy(lab.host(1), host)?;
        }
        match number % 2 {
            0 => host.signal_agent(Signal::SIGHUP)?,
            _ => drop(reload(host)?),
        }
        lab.wait_until("both are accepted", PATIENCE, || {
            Ok(accepts(host)?.len() == 2)
        })?;
        both = accepts(host)?;
        ensure!(
            both[1] == old[0] && said.contains(&both[0]),
            "{both:?} {old:?} {said}"
        );
        if number < 4 {
            let missing = (number + 1..=4)
                .map(|n| format!("h{n}"))
                .collect::<Vec<_>>()
                .join(", ");
            wait_warned(
                lab,
                [lab.host(1)],
                &[&format!("{} has not been loaded on {missing}", both[0])],
            )?;
            wait_warned(lab, [lab.host(4)], &["copy the secret file from h1"])?;
        }
        sleep(SETTLE_TIME);
    }
    let new = &both[0];
    wait_warned(
        lab,
        lab.hosts(),
        &[&format!("all running hosts use {new}"), "keygen --drop"],
    )?;
    let heard = lab.host(2).status()?["hosts"][2]["secret"].clone();
    ensure!(
        heard == new.as_str(),
        "h3 is heard by {heard} and not by {new}"
    );
    Ok(new.clone())
}

/// Remove the old secret in the same way.
fn drop_old_secret(lab: &Lab) -> Result<()> {
    keygen(lab.host(3), "--drop")?;
    for number in [3, 1, 4, 2] {
        if number != 3 {
            copy(lab.host(3), lab.host(number))?;
        }
        reload(lab.host(number))?;
        sleep(SETTLE_TIME);
    }
    wait_done(lab, lab.hosts())?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rejects_secret_change_that_would_isolate_host() -> Result<()> {
    // The lease must be long enough for a killed agent to restart and for its reports to arrive.
    let lab = Lab::build(&Plan::hosts(3).lease("10s"))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let (first, second, third) = (lab.host(1), lab.host(2), lab.host(3));
    let plain = secret_of(first)?;
    let before = owners(&lab)?;

    // Errors for invalid files include the line numbers.
    let other = "ab".repeat(32);
    for (wrong, words) in [
        (
            "xyz".to_owned(),
            &["secret.key", "line 1", "64 hex digits"][..],
        ),
        (
            format!("{plain}{other}"),
            &["line 2", "second secret", "seed", "keygen --add"],
        ),
        (format!("{plain}{plain}"), &["lines 1 and 2", "same secret"]),
        // Replacing the only secret would change the seed.
        (other.clone(), &["seed", "nothing was changed"]),
    ] {
        first.write_secret(&wrong, 0o600)?;
        ensure_refused(first, words)?;
    }
    first.write_secret(plain.trim(), 0o644)?;
    ensure_refused(first, &["chmod 600"])?;
    first.write_secret(plain.trim(), 0o600)?;
    ensure!(reload(first)?.stdout.contains("has not changed"));

    // Dropping the old secret is refused while the other hosts do not have the new one.
    keygen(first, "--add")?;
    ensure!(keygen(first, "--add").is_err(), "a third secret was added");
    reload(first)?;
    keygen(first, "--drop")?;
    ensure_refused(
        first,
        &["cut this host off from h2, h3", "nothing was changed"],
    )?;
    let restart = first.onemac(&["restart"])?;
    ensure!(
        restart.code == 2 && restart.stderr.contains("keeps running"),
        "{restart:?}"
    );
    ensure!(accepts(first)?.len() == 2, "{:?}", accepts(first)?);
    let new = accepts(first)?[0].clone();

    // Two operators start a rotation on different hosts at the same time. The hosts can still
    // communicate with the old secret, and each reports its rotation.
    keygen(second, "--add")?;
    reload(second)?;
    wait_warned(
        &lab,
        [first],
        &[&format!("{new} has not been loaded on h2, h3")],
    )?;
    keygen(second, "--drop")?;
    ensure_refused(second, &["cut this host off from h1, h3"])?;

    // In the middle of the rotation, one agent is restarted and another crashes.
    let alone = secret_of(first)?;
    first.write_secret(&format!("{alone}{plain}"), 0o600)?;
    copy(first, second)?;
    copy(first, third)?;
    reload(first)?;
    let restarted = second.onemac(&["restart"])?;
    ensure!(
        restarted.code == 0 && restarted.stdout.contains("without interrupting traffic"),
        "{restarted:?}"
    );
    third.kill_agent();
    third.start_agent()?;
    lab.wait_settled()?;
    wait_warned(
        &lab,
        lab.hosts(),
        &[&format!("all running hosts use {new}")],
    )?;
    for host in lab.hosts() {
        host.write_secret(alone.trim_end(), 0o600)?;
        reload(host)?;
    }
    wait_done(&lab, lab.hosts())?;
    second.kill_agent();
    second.start_agent()?;
    lab.wait_settled()?;
    ensure!(
        owners(&lab)? == before,
        "slices have moved, or a host has begun anew"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_that_missed_rotation_is_excluded_until_updated() -> Result<()> {
    let lab = Lab::build(&plan_with_long_lease(4))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let (late, old) = (lab.host(4), secret_of(lab.host(4))?);
    let status = late.stop_agent()?;
    ensure!(status.success(), "{status}: {}", late.agent_log(20));
    lab.wait_settled()?;
    let others = &lab.hosts()[..3];
    keygen(lab.host(1), "--add")?;
    for host in others {
        if host.name() != "h1" {
            copy(lab.host(1), host)?;
        }
        reload(host)?;
    }
    wait_warned(
        &lab,
        others,
        &["all running hosts use", "copy it to h4 (currently down)"],
    )?;
    // While both secrets are accepted, a host with the old file can join and receive messages from
    // all the others.
    late.start_agent()?;
    lab.wait_settled()?;
    wait_warned(&lab, others, &["has not been loaded on h4"])?;
    keygen(lab.host(1), "--drop")?;
    ensure_refused(lab.host(1), &["cut this host off from h4"])?;
    ensure!(late.stop_agent()?.success());
    lab.wait_settled()?;
    for host in others {
        if host.name() != "h1" {
            copy(lab.host(1), host)?;
        }
        reload(host)?;
    }
    wait_done(&lab, others)?;

    late.start_agent()?;
    wait_warned(
        &lab,
        [late],
        &[
            "using a different cluster secret",
            "this host is not serving",
        ],
    )?;
    wait_warned(
        &lab,
        others,
        &["messages from h4 fail authentication", "secret"],
    )?;
    ensure!(owned_slices(&late.status()?)? == 0);
    let served: u64 = others
        .iter()
        .map(|host| owned_slices(&host.status()?))
        .sum::<Result<u64>>()?;
    ensure!(served == 1024, "the rest serve {served} slices");
    // The right secret with the wrong seed is not accepted.
    let new = secret_of(lab.host(1))?;
    let seedless = new.lines().last().context("an empty file")?.to_owned();
    late.write_secret(&seedless, 0o600)?;
    ensure_refused(late, &["seed"])?;
    ensure!(late.stop_agent()?.success());
    late.start_agent()?;
    wait_warned(
        &lab,
        [late],
        &["a different configuration", "this host is not serving"],
    )?;
    ensure!(owned_slices(&late.status()?)? == 0);
    ensure!(late.stop_agent()?.success());
    late.write_secret(old.trim(), 0o600)?;
    late.start_agent()?;
    wait_warned(&lab, [late], &["using a different cluster secret"])?;
    copy(lab.host(1), late)?;
    reload(late)?;
    lab.wait_settled()?;
    Ok(())
}
