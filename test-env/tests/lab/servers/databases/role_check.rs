//! Runs the PostgreSQL configuration of docs/how-to/active-standby.md.

use std::fs;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Lab, Plan};

use super::{Database, PATIENCE, psql, write};

const PAGE: &str = include_str!("../../../../../docs/how-to/active-standby.md");

fn documented_services() -> Result<String> {
    let mut blocks = PAGE
        .split("```yaml\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    let services = blocks
        .find(|block| block.contains("role: true"))
        .context("the guide has no role check")?;
    // The hosts share a file system, so they cannot both use the default Unix socket.
    Ok(services.replace(
        "target_session_attrs",
        "host=127.0.0.1 target_session_attrs",
    ))
}

#[test]
#[ignore = "needs root"]
fn replica_is_a_standby_and_gets_no_clients_until_promoted() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = documented_services()?;
    let lab = Lab::build(&plan)?;
    let (primary, replica) = (Database::new(lab.host(1))?, Database::new(lab.host(2))?);
    primary.create()?;
    primary.start()?;
    primary.query("create table said (what text)")?;
    lab.start_agents()?;
    let client = lab.neighbour();
    lab.wait_until("a client to write", PATIENCE, || write(client, "first"))?;
    replica.copy()?;
    replica.start()?;

    lab.wait_until("both hosts to report a healthy pair", PATIENCE, || {
        for (host, role) in lab.hosts().iter().zip(["active", "standby"]) {
            let status = host.status()?;
            let standby = &status["hosts"][1]["services"]["postgres"];
            ensure!(
                status["warnings"] == serde_json::json!([]),
                "{}",
                status["warnings"]
            );
            ensure!(
                status["services"][0]["role"] == role,
                "{}",
                status["services"][0]
            );
            ensure!(
                standby["healthy"] == true && standby["why"].to_string().contains("standby"),
                "{standby}"
            );
            // Only a replica that has seen the primary takes over without a switchover.
            ensure!(
                standby["last_active"] == "h1" && standby["waits_for"].is_null(),
                "{standby}"
            );
            let doctor = host.onemac(&["doctor"])?;
            ensure!(doctor.code == 0, "{doctor:?}");
        }
        Ok(true)
    })?;
    let refused = lab.host(1).onemac(&["switchover", "h2"])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("promote the server on h2"),
        "{refused:?}"
    );

    // Without a primary, clients get no reply rather than a read-only server.
    primary.run("pg_ctl", &["-D", &primary.data, "-m", "fast", "stop"])?;
    lab.wait_until("the outage to be reported", PATIENCE, || {
        Ok(lab.host(2).status()?["warnings"]
            .to_string()
            .contains("service-unserved"))
    })?;
    let read = psql(client)?
        .env("PGCONNECT_TIMEOUT", "2")
        .args(["-c", "select 1"])
        .output()?;
    ensure!(!read.status.success(), "a client has reached the replica");

    replica.run("pg_ctl", &["-D", &replica.data, "-w", "promote"])?;
    lab.wait_until("a client to write to the new primary", PATIENCE, || {
        write(client, "second")
    })?;
    ensure!(replica.has("first")? && replica.has("second")?);

    rebuild_as_documented(&primary, &replica)?;
    lab.wait_until("the old primary to replicate", PATIENCE, || {
        Ok(write(client, "third")? && primary.query("select max(what) from said")? == "third")
    })?;
    ensure!(primary.query("select pg_is_in_recovery()")? == "t");
    Ok(())
}

/// Runs the guide's `pg_basebackup` command for a stopped server, and starts that server.
fn rebuild_as_documented(old: &Database, new: &Database) -> Result<()> {
    let (_, arguments) = PAGE
        .lines()
        .find_map(|line| line.split_once("-- pg_basebackup "))
        .context("the guide does not rebuild the old primary")?;
    let arguments = arguments
        .replace("192.0.2.12", &new.host.v4().to_string())
        .replace("/var/lib/postgresql/15/main", &old.data);

    fs::rename(&old.data, format!("{}.old", old.data))?;
    let words = arguments.split(' ').chain(["--no-sync"]);
    old.run("pg_basebackup", &Vec::from_iter(words))?;

    old.use_own_socket()?;
    old.start()
}
