//! Tests cases in which onemac cannot or must not run. It must print a clear message, exit with the
//! right code and leave no partial setup behind.

use std::os::unix::fs::chown;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::measure::inventory::without_transient_chains;
use onemac_test_env::{
    Host, Lab, PATIENCE, Plan, Snapshot, addr, binary, has_warning, known_phrase, owned_slices,
    settled_slices,
};
use serde_json::Value;

/// Fails if the host has any trace of an agent, or any other change.
fn ensure_untouched(host: &Host, before: &Snapshot) -> Result<()> {
    let rules = host.netns().run("nft", &["list", "ruleset"])?;
    ensure!(rules.trim().is_empty(), "rules were left:\n{rules}");
    let links = host.netns().run("ip", &["-o", "link", "show"])?;
    ensure!(!links.contains("onemac0"), "a device was left:\n{links}");
    ensure!(
        !host.run_dir().join("sock").exists(),
        "a control socket was left"
    );
    before.ensure_same(&Snapshot::take(host.netns())?, "after the refusal")
}

/// Starts an agent that is expected to refuse to run. Fails unless it exits with `code`, prints all
/// the given strings and leaves nothing behind.
fn ensure_refuses(host: &Host, code: i32, words: &[&str]) -> Result<()> {
    let before = Snapshot::take(host.netns())?;
    host.start_agent()?;
    let status = host.wait_agent_exit(PATIENCE)?;
    let said = host.agent_log(50);
    ensure!(
        status.code() == Some(code),
        "ended with {status} instead of {code}, and said:\n{said}"
    );
    for word in words {
        ensure!(said.contains(word), "did not say {word:?} but:\n{said}");
    }
    ensure!(!said.contains(known_phrase("panicked")), "{said}");
    ensure_untouched(host, &before)
}

#[test]
#[ignore = "needs root"]
fn rejects_missing_interface() -> Result<()> {
    let mut plan = Plan::hosts(1);
    plan.config.hosts[0].interface = "eth7".to_owned();
    let lab = Lab::build(&plan)?;
    ensure_refuses(lab.host(1), 1, &["eth7"])
}

#[test]
#[ignore = "needs root"]
fn rejects_interface_that_is_a_bridge_port() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    // An interface can have only one receive handler. The agent detects the conflict only after it
    // has installed its rules.
    host.netns()
        .ip("link add br9 type bridge\nlink set eth0 master br9")?;
    ensure_refuses(host, 1, &["onemac0", "bridge"])
}

#[test]
#[ignore = "needs root"]
fn rejects_foreign_interface_named_onemac0() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    host.netns()
        .ip("link add onemac0 type veth peer name other\nlink set onemac0 up")?;

    // Linux 6.1 can take a second to update a new interface's operational state.
    lab.wait_until("the interface has no carrier", PATIENCE, || {
        let link = host.netns().ip("link show onemac0")?;
        Ok(link.contains("NO-CARRIER"))
    })?;

    let before = host.netns().run("ip", &["link"])?;
    host.start_agent()?;
    let status = host.wait_agent_exit(PATIENCE)?;
    let said = host.agent_log(20);
    ensure!(
        status.code() == Some(1) && said.contains("onemac0"),
        "ended with {status} and said:\n{said}"
    );
    assert_eq!(before, host.netns().run("ip", &["link"])?);
    let rules = host.netns().run("nft", &["list", "ruleset"])?;
    ensure!(rules.trim().is_empty(), "rules were left:\n{rules}");
    let clean = host.onemac(&["clean"])?;
    assert_eq!(before, host.netns().run("ip", &["link"])?, "{clean:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rejects_vip_already_configured_on_host() -> Result<()> {
    for (address, device) in [
        ("192.0.2.53/32", "lo"),
        ("192.0.2.53/24", "eth0"),
        ("2001:db8:0:1::53/64", "eth0"),
    ] {
        let lab = Lab::build(&Plan::hosts(1))?;
        let host = lab.host(1);
        host.netns()
            .ip(&format!("addr add {address} dev {device}"))?;
        let words = [address.split('/').next().unwrap_or_default(), device];
        ensure_refuses(host, 1, &words).with_context(|| format!("{address} on {device}"))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn refuses_to_run_without_root() -> Result<()> {
    const NOBODY: u32 = 65534;
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    // All files belong to `nobody`, so that only the network privileges are missing.
    for path in [
        host.dir().to_owned(),
        host.run_dir(),
        host.config_path(),
        host.dir().join("secret.key"),
    ] {
        chown(&path, Some(NOBODY), Some(NOBODY))?;
    }
    let program = lab.dir().join("onemac");
    std::fs::copy(binary()?, &program)?;
    let before = Snapshot::take(host.netns())?;
    for (command, code) in [("run", 1), ("clean", 1), ("run", 2)] {
        if code == 2 {
            // An unreadable secret must not be reported as missing.
            chown(host.dir().join("secret.key"), Some(0), Some(0))?;
        }
        let mut process = host.netns().command("timeout");
        process.args([
            "-k",
            "1",
            "20",
            "setpriv",
            "--reuid=65534",
            "--regid=65534",
            "--clear-groups",
        ]);
        process.arg(&program).arg(command);
        if command == "run" {
            process
                .args(["--host", "h1", "--config"])
                .arg(host.config_path());
        }
        let output = process.arg("--run-dir").arg(host.run_dir()).output()?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(
            output.status.code() == Some(code),
            "{command} ended with {} and said:\n{said}",
            output.status
        );
        ensure!(
            said.contains("root") || said.contains("CAP_NET_ADMIN"),
            "{command} said:\n{said}"
        );
        ensure_untouched(host, &before).context(command)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rejects_vip_in_use_on_segment() -> Result<()> {
    for vip in [
        format!("{}/24", addr::VIP4),
        format!("{}/64 nodad", addr::VIP6),
    ] {
        let lab = Lab::build(&Plan::hosts(1))?;
        lab.neighbour().ip(&format!("addr add {vip} dev eth0"))?;
        let address = vip.split('/').next().unwrap_or_default();
        ensure_refuses(lab.host(1), 1, &[address, addr::NEIGHBOUR_MAC])?;
        // The agent starts normally once the foreign host has given up the address.
        lab.neighbour().ip(&format!(
            "addr del {} dev eth0",
            vip.trim_end_matches(" nodad")
        ))?;
        lab.host(1).start_agent()?;
        lab.wait_settled()?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rejects_second_agent_on_same_host() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    let host = lab.host(1);
    let chains = || {
        host.netns()
            .run("nft", &["list", "chains"])
            .map(|all| without_transient_chains(&all))
    };
    let rules = chains()?;
    for run_dir in [host.run_dir(), host.dir().join("run2")] {
        let mut second = host.netns().command("timeout");
        second.args(["-k", "1", "20"]).arg(binary()?);
        second
            .args(["run", "--host", "h1", "--config"])
            .arg(host.config_path());
        let output = second.arg("--run-dir").arg(&run_dir).output()?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(
            output.status.code() == Some(1),
            "ended with {} and said:\n{said}",
            output.status
        );
        ensure!(said.contains("another"), "said:\n{said}");
    }
    // The first agent is still running, responding and serving.
    assert_eq!(rules, chains()?);
    lab.wait_settled()?;
    let clean = host.onemac(&["clean"])?;
    ensure!(clean.code == 1, "clean under a running agent: {clean:?}");
    lab.wait_settled()?;
    Prober::new(lab.clients(), 50, 50)
        .udp()?
        .ensure_answered_once("UDP")
}

/// The host itself and its containers may share `/run`.
#[test]
#[ignore = "needs root"]
fn rejects_run_dir_of_agent_in_another_namespace() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let (first, other) = (lab.host(1), lab.host(2));
    first.start_agent()?;
    lab.wait_until("the agent to answer", PATIENCE, || {
        Ok(first.status().is_ok())
    })?;
    for command in [&["run", "--host", "h2", "--config"][..], &["clean"]] {
        let mut second = other.netns().command("timeout");
        second.args(["-k", "1", "20"]).arg(binary()?).args(command);
        if command.len() > 1 {
            second.arg(other.config_path());
        }
        let output = second.arg("--run-dir").arg(first.run_dir()).output()?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(
            output.status.code() == Some(1),
            "{command:?} ended with {} and said:\n{said}",
            output.status
        );
        ensure!(
            said.contains("another") && said.contains("--run-dir"),
            "said:\n{said}"
        );
        first
            .status()
            .context("the first agent no longer answers")?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rejects_insecure_invalid_or_missing_secret() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    let good = std::fs::read_to_string(host.dir().join("secret.key"))?;
    for mode in [0o644, 0o640, 0o604] {
        host.write_secret(good.trim(), mode)?;
        ensure_refuses(host, 2, &["secret.key", "chmod"])?;
    }
    host.write_secret("short", 0o600)?;
    ensure_refuses(host, 2, &["secret.key", "64 hex digits"])?;
    std::fs::remove_file(host.dir().join("secret.key"))?;
    ensure_refuses(host, 2, &["secret.key", "keygen"])
}

#[test]
#[ignore = "needs root"]
fn rejects_invalid_config_or_host_name() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);
    let mut config = lab.config().clone();
    config.more = "slizes: 3\n".to_owned();
    host.write_config(&config)?;
    ensure_refuses(host, 2, &["slizes", "slices"])?;
    config.more.clear();
    config.hosts[0].name = "other".to_owned();
    host.write_config(&config)?;
    ensure_refuses(host, 2, &["h1", "other"])?;
    // Give this host another host's name, whose gossip address it does not have.
    config.hosts[0].name = "h2".to_owned();
    config.hosts[1].name = "h1".to_owned();
    host.write_config(&config)?;
    ensure_refuses(host, 1, &["192.0.2.12"])
}

/// With that setting, a socket can be bound to any address.
#[test]
#[ignore = "needs root"]
fn lost_gossip_address_is_noticed_despite_nonlocal_bind() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    let host = lab.host(2);
    host.netns().sysctl(&[("net.ipv4.ip_nonlocal_bind", "1")])?;
    host.netns().ip("address flush dev eth0 to 0.0.0.0/0")?;

    // The clients move, so the loss is no reason for CRITICAL.
    lab.wait_until("the warning", PATIENCE, || {
        let status = host.onemac(&["status"])?.stdout;
        ensure!(status.starts_with("WARNING:"), "{status}");
        Ok(has_warning(&host.status()?, "gossip-address-missing"))
    })?;

    let restart = host.onemac(&["restart"])?;
    ensure!(
        restart.code == 1 && restart.stderr.contains("no longer has its gossip address"),
        "{restart:?}"
    );

    host.stop_agent()?;
    ensure_refuses(host, 1, &["not configured on this host"])
}

/// Returns all problems in a status as a single string.
fn problems(status: &Value) -> String {
    status["problems"].to_string()
}

/// Checks that one of three hosts stays out of the cluster, that all hosts report the reason, and
/// that the other two serve all slices.
fn ensure_excluded(lab: &Lab, apart: usize, reason: &str) -> Result<()> {
    let outsider = lab.host(apart);
    let name = outsider.name();
    lab.wait_until(
        "the host that is apart says why and holds nothing",
        PATIENCE,
        || {
            let status = outsider.status()?;
            ensure!(
                problems(&status).contains(reason),
                "problems: {}",
                problems(&status)
            );
            ensure!(
                owned_slices(&status)? == 0,
                "it owns {}",
                status["services"]
            );
            ensure!(status["state"] != "serving", "it is {}", status["state"]);
            Ok(true)
        },
    )?;
    lab.wait_until("the others serve all and name it", PATIENCE, || {
        let mut owned = 0;
        for host in lab.hosts().iter().filter(|host| host.name() != name) {
            let status = host.status()?;
            owned += settled_slices(&status)?;
            let told = problems(&status);
            ensure!(
                told.contains(reason) && told.contains(&name),
                "{} tells of problems {told}",
                host.name()
            );
        }
        Ok(owned == u64::from(lab.config().slices))
    })?;
    let log = Prober::new(lab.clients(), 60, 60).udp()?;
    log.ensure_answered_once("UDP")?;
    ensure!(
        !log.shares().contains_key(&name),
        "{name} serves: {:?}",
        log.shares()
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_with_wrong_secret_is_excluded() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3))?;
    let good = std::fs::read_to_string(lab.host(2).dir().join("secret.key"))?;
    lab.host(2).write_secret(&"ab".repeat(32), 0o600)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    ensure_excluded(&lab, 2, "secret-mismatch")?;
    lab.host(2).write_secret(good.trim(), 0o600)?;
    ensure!(
        lab.host(2).stop_agent()?.success(),
        "{}",
        lab.host(2).agent_log(20)
    );
    lab.host(2).start_agent()?;
    lab.wait_settled()?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_with_different_config_is_excluded() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3))?;
    let mut other = lab.config().clone();
    other.hosts[0].weight = 7;
    lab.host(3).write_config(&other)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    ensure_excluded(&lab, 3, "config-mismatch")?;
    lab.host(3).write_config(lab.config())?;
    ensure!(
        lab.host(3).stop_agent()?.success(),
        "{}",
        lab.host(3).agent_log(20)
    );
    lab.host(3).start_agent()?;
    lab.wait_settled()?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn commands_report_missing_agent() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    for command in [
        &["status"][..],
        &["status", "--json"],
        &["slices"],
        &["owner", "198.18.0.1"],
    ] {
        let ended = lab.host(1).onemac(command)?;
        ensure!(ended.code == 3, "{command:?}: {ended:?}");
        ensure!(
            ended.stdout.is_empty() && ended.stderr.contains("agent"),
            "{command:?}: {ended:?}"
        );
    }
    Ok(())
}
