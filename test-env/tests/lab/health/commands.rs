//! Tests that root runs no script that another user can change, and that what a command prints
//! stays on its host.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::servers::web::HttpClients;
use onemac_test_env::{
    Host, Lab, PATIENCE, Plan, RealServer, client_v4, has_warning, warning_says,
};

use super::cluster::{owned_per_host, service_status};

const NOBODY: u32 = 65534;
const REFUSED: &str = "script-refused";
/// The timeout includes the examination of the script, which is slow on a loaded machine.
const TIMING: &str = "interval: 500ms, timeout: 30s, fall: 2";
/// Enough for a check to fail, if its refusals counted as failures.
const OBSERVATION: Duration = Duration::from_secs(3);
const METRICS: &str = "127.0.0.1:9946";

fn write_script(host: &Host, name: &str, code: &str) -> Result<PathBuf> {
    let file = host.dir().join(name);
    fs::write(&file, format!("#!/bin/sh\n{code}\n"))?;
    fs::set_permissions(&file, Permissions::from_mode(0o755))?;
    Ok(file)
}

fn configure(lab: &Lab, more: &str) -> Result<()> {
    let mut config = lab.config().clone();
    config.more = more.into();
    lab.hosts()
        .iter()
        .try_for_each(|host| host.write_config(&config))
}

fn root_check(script: &Path) -> String {
    let script = script.display();
    format!("{{ type: exec, command: [{script}], user: root, {TIMING} }}")
}

fn wait_for_health(lab: &Lab, is_healthy: bool) -> Result<()> {
    lab.wait_until("the health of the service", PATIENCE, || {
        Ok(service_status(lab.host(1), "db")?["healthy"] == is_healthy)
    })?;
    Ok(())
}

fn wait_for_refusal(lab: &Lab, script: &Path) -> Result<()> {
    let remedy = format!("chown -h root '{}'", script.display());
    lab.wait_until("the warning", PATIENCE, || {
        Ok(lab.host(1).status()?["warnings"]
            .to_string()
            .contains(&remedy))
    })?;
    Ok(())
}

fn ensure_stays_healthy(host: &Host) -> Result<()> {
    sleep(OBSERVATION);
    for name in ["db", "mail"] {
        let service = service_status(host, name)?;
        ensure!(service["healthy"] == true, "{service}");
    }
    let service = service_status(host, "web")?;
    ensure!(service["backends"][0]["healthy"] == true, "{service}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn refused_check_keeps_its_result_until_a_fresh_start() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1).lease("10s"))?;
    let host = lab.host(1);
    let check = write_script(host, "check", "true")?;
    let keys = root_check(&check);
    let active_only = keys.replace("user:", "active_only: true, start_period: 1s, user:");
    let more = format!(
        "services:\n\
         - {{ name: db, ports: [5432], check: {keys} }}\n\
         - {{ name: mail, ports: [25], mode: single, check: {active_only} }}\n\
         - {{ name: web, ports: [80], backends: {{ method: nat, check: {keys}, \
              servers: [{{ address: local }}] }} }}\n"
    );
    configure(&lab, &more)?;
    host.start_agent()?;
    wait_for_health(&lab, true)?;
    lab.wait_settled()?;
    // This also gives the `active_only` check time for its first run.
    ensure_stays_healthy(host)?;

    chown(&check, Some(NOBODY), None)?;
    wait_for_refusal(&lab, &check)?;
    write_script(host, "check", "touch \"$0.ran\"; false")?;
    ensure_stays_healthy(host)?;

    let config = host.config_path().display().to_string();
    for command in [&["reload"][..], &["restart"], &["apply", &config]] {
        let reply = host.onemac(command)?;
        ensure!(
            reply.code == 1 && reply.stderr.contains("`user: nobody`"),
            "{command:?}: {}",
            reply.stderr
        );
    }

    // The next agent resumes, and has no result of its own.
    let incarnation = host.incarnation()?;
    host.kill_agent();
    host.start_agent()?;
    wait_for_refusal(&lab, &check)?;
    ensure!(
        host.incarnation()? == incarnation,
        "the agent did not resume"
    );
    ensure_stays_healthy(host)?;

    host.kill_agent();
    lab.wait_until("the lease to expire", PATIENCE, || Ok(!host.has_lease()?))?;
    host.start_agent()?;
    lab.wait_until("the check to count as failed", PATIENCE, || {
        let why = service_status(host, "db")?["why"].to_string();
        Ok(why.contains("not run as root"))
    })?;
    ensure!(!host.dir().join("check.ran").exists(), "root ran it");

    write_script(host, "check", "true")?;
    chown(&check, Some(0), None)?;
    wait_for_health(&lab, true)?;
    lab.wait_until("the warning to end", PATIENCE, || {
        Ok(!has_warning(&host.status()?, REFUSED))
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn one_host_serves_if_a_check_without_a_result_is_refused_on_all() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let check = write_script(lab.host(1), "check", "touch \"$0.ran\"")?;
    chown(&check, Some(NOBODY), None)?;
    let keys = root_check(&check);
    let more = format!(
        "services: [{{ name: db, ports: [5432], mode: single, all_failed: silent, check: {keys} }}]\n"
    );
    configure(&lab, &more)?;
    lab.start_agents()?;

    let mut standby = lab.host(2);
    lab.wait_until("one host to serve", PATIENCE, || {
        let owned = owned_per_host(&lab, "db")?;
        standby = lab.host(if owned[0] == 0 { 1 } else { 2 });

        let why = service_status(standby, "db")?["why"].to_string();
        Ok(owned != [0, 0] && why.contains("not run as root"))
    })?;

    for host in lab.hosts() {
        if host.name() != standby.name() {
            host.stop_agent()?;
        }
    }
    lab.wait_until("the other host to serve", PATIENCE, || {
        Ok(service_status(standby, "db")?["owned"].as_u64() > Some(0))
    })?;
    ensure!(!check.with_extension("ran").exists(), "root ran it");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn one_director_serves_if_a_server_check_without_a_result_is_refused_on_all() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let server = RealServer::start(&lab, 1)?;
    server.assign_vips()?;

    let check = write_script(lab.host(1), "check", "touch \"$0.ran\"")?;
    chown(&check, Some(NOBODY), None)?;
    let keys = root_check(&check);
    let address = server.v4();
    let more = format!(
        "services: [{{ name: web, ports: [80], all_failed: silent, backends: {{ method: direct, \
         engine: nft, check: {keys}, servers: [{{ address: {address} }}] }} }}]\n"
    );
    configure(&lab, &more)?;
    lab.start_agents()?;

    let wait_for_clients = || {
        lab.wait_until("clients to reach the server", PATIENCE, || {
            let clients = HttpClients::connect_from_addresses(lab.clients(), client_v4(8), 80)?;
            Ok(clients.connections_to("s1") > 0)
        })
    };
    let mut serving = lab.host(1);
    lab.wait_until("exactly one director to serve", PATIENCE, || {
        let owned = owned_per_host(&lab, "web")?;
        serving = lab.host(if owned[0] == 0 { 2 } else { 1 });
        Ok(owned != [0, 0] && owned.contains(&0))
    })?;
    wait_for_clients()?;

    serving.stop_agent()?;
    wait_for_clients()?;
    ensure!(!check.with_extension("ran").exists(), "root ran it");

    // This agent finds the server stored as unhealthy.
    serving.start_agent()?;
    for host in lab.hosts() {
        if host.name() != serving.name() {
            host.stop_agent()?;
        }
    }
    wait_for_clients()?;

    write_script(lab.host(1), "check", "false")?;
    chown(&check, Some(0), None)?;
    lab.wait_until("the failed server to end the service", PATIENCE, || {
        Ok(service_status(serving, "web")?["owned"] == 0)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn hook_may_run_a_script_as_its_owner() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    let script = write_script(host, "start", "id -u")?;
    chown(&script, Some(NOBODY), None)?;
    fs::set_permissions(host.dir(), Permissions::from_mode(0o755))?;

    let code = format!(
        "setpriv --reuid {NOBODY} sh -c \"cd /; {}\" >\"$0.ran\"",
        script.display()
    );
    let hook = write_script(host, "hook", &code)?;
    let hooks = format!("[{{ when: [active], command: [{}] }}]", hook.display());
    let more =
        format!("services: [{{ name: db, ports: [5432], mode: single, role_hooks: {hooks} }}]\n");
    configure(&lab, &more)?;
    host.start_agent()?;

    lab.wait_until("the script to run as its owner", PATIENCE, || {
        Ok(fs::read_to_string(hook.with_extension("ran"))?.trim() == NOBODY.to_string())
    })?;
    ensure!(!has_warning(&host.status()?, REFUSED));
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn hooks_that_another_user_can_change_are_refused() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    let names = ["active", "stopped", "event"];
    for name in names {
        let script = write_script(host, name, "touch \"$0.ran\"")?;
        chown(script, Some(NOBODY), None)?;
    }

    let directory = host.dir().display();
    let hook = |role: &str| format!("{{ when: [{role}], command: [{directory}/{role}] }}");
    let hooks = ["active", "stopped"].map(hook).join(", ");
    let more = format!(
        "on_event: [{directory}/event]\n\
         services: [{{ name: db, ports: [5432], mode: single, role_hooks: [{hooks}] }}]\n"
    );
    configure(&lab, &more)?;
    host.start_agent()?;

    // This hook is not due yet.
    wait_for_refusal(&lab, &host.dir().join("stopped"))?;
    for code in ["role-hook-failed", "event-hook-failed"] {
        lab.wait_until(code, PATIENCE, || {
            Ok(warning_says(&host.status()?, code, "not run as root"))
        })?;
    }

    host.stop_agent()?;
    for name in names {
        let evidence = host.dir().join(format!("{name}.ran"));
        ensure!(!evidence.exists(), "root ran the `{name}` hook");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn apply_is_refused_for_the_script_of_another_host() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let script = write_script(lab.host(1), "event", "true")?;
    configure(&lab, &format!("on_event: [{}]\n", script.display()))?;
    lab.start_agents()?;
    lab.wait_settled()?;

    // The agents share their files, so the command runs where the script is not exposed.
    chown(&script, Some(NOBODY), None)?;
    let host = lab.host(1);
    let output = host
        .netns()
        .command("unshare")
        .args([
            "--mount",
            "sh",
            "-ec",
            "mount --bind /bin/true \"$0\"; exec \"$@\"",
        ])
        .args([&script, &host.binary_path()?])
        .arg("apply")
        .arg(host.config_path())
        .arg("--run-dir")
        .arg(host.run_dir())
        .output()?;

    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && message.contains("h2") && message.contains("chown"),
        "{output:?}"
    );
    Ok(())
}

/// Returns everything that a host shows to others.
fn published_by(host: &Host) -> Result<String> {
    let mut text = String::new();
    for path in ["/", "/status.json", "/events.json", "/metrics"] {
        let url = format!("http://{METRICS}{path}");
        text += &host
            .netns()
            .run("curl", &["-sSf", "--noproxy", "*", &url])?;
    }
    Ok(text)
}

#[test]
#[ignore = "needs root"]
fn output_of_commands_stays_on_its_host() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let (failing, peer) = (lab.host(1), lab.host(2));

    // Only the first host's agent has this address.
    let condition = format!("grep -qwF {} /proc/net/fib_trie", failing.v4());
    let kinds = ["check", "server", "hook", "event"];
    for kind in kinds {
        let code = format!("if {condition}; then echo secret-{kind}; exit 7; fi");
        write_script(failing, kind, &code)?;
    }

    let directory = failing.dir().display();
    let check = root_check(&failing.dir().join("check"));
    let passing = root_check(Path::new("/bin/true"));
    let server_check = root_check(&failing.dir().join("server"));
    let more = format!(
        "metrics: {{ listen: '{METRICS}' }}\non_event: [{directory}/event]\nservices:\n\
         - {{ name: db, ports: [5432], check: [{passing}, {check}] }}\n\
         - {{ name: web, ports: [80], backends: {{ method: nat, check: {server_check}, \
              servers: [{{ address: local }}] }} }}\n\
         - {{ name: jobs, ports: [81], mode: single, \
              role_hooks: [{{ when: [active, standby], command: [{directory}/hook] }}] }}\n"
    );
    configure(&lab, &more)?;
    for host in lab.hosts() {
        host.start_agent()?;
    }

    for kind in kinds {
        let output = format!("secret-{kind}");
        lab.wait_until(&format!("{output} on its host"), PATIENCE, || {
            let warnings = failing.status()?["warnings"].to_string();
            Ok(
                warnings.contains(&format!("exited with status 7: {output}"))
                    && failing.agent_log(1000).contains(&output),
            )
        })?;
    }
    lab.wait_until("the peer to know of the failure", PATIENCE, || {
        Ok(warning_says(
            &peer.status()?,
            "service-unhealthy",
            "exited with status 7",
        ))
    })?;

    for (place, text) in [
        ("the host's metrics port", published_by(failing)?),
        ("the peer's metrics port", published_by(peer)?),
        ("the peer's status", peer.status()?.to_string()),
        ("the host's events", format!("{:?}", failing.events()?)),
    ] {
        ensure!(
            kinds
                .iter()
                .all(|it| !text.contains(&format!("secret-{it}"))),
            "{place} has the output: {text}"
        );
        ensure!(text.contains("see the output on h1"), "{place}: {text}");
    }
    Ok(())
}
