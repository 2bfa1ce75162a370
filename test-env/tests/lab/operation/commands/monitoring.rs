//! Tests what the status tells an unprivileged user, and what it says about traffic and changes to
//! the cluster.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::{Host, Lab, Plan, known_code};
use serde_json::Value;

use super::{PATIENCE, ensure_output, row, wait_for};

/// Runs a command as the user nobody, and returns its exit code and output.
fn as_nobody(host: &Host, arguments: &[&str]) -> Result<(Option<i32>, String)> {
    // That user may be unable to enter the directories above the binary and the run directory.
    let script = r#"exec 3<"$1" && cd "$2" && shift 2 &&
        exec setpriv --reuid 65534 --regid 65534 --clear-groups /proc/self/fd/3 "$@" --run-dir . 2>&1"#;
    let mut command = Command::new("sh");
    let output = command
        .args(["-c", script, "sh"])
        .arg(host.binary_path()?)
        .arg(host.run_dir())
        .args(arguments)
        .output()?;
    Ok((output.status.code(), String::from_utf8(output.stdout)?))
}

#[test]
#[ignore = "needs root"]
fn unprivileged_user_can_check_but_not_read_errors_or_change_anything() -> Result<()> {
    let mut plan = Plan::hosts(1).lease("3s");
    plan.config.more = "services:\n  - { name: db, ports: [5], all_failed: silent, check: { type: \
                        exec, timeout: 1s, command: [/bin/sh, -c, 'echo hunter2; exit 1'] } }\n"
        .into();
    let lab = Lab::build(&plan)?;
    lab.start_agents()?;
    let host = lab.host(1);
    let check_db = ["status", "--check", "--service", "db"];
    wait_for(&lab, "root to see the error", || {
        Ok(host.onemac(&check_db)?.stdout.contains("hunter2"))
    })?;
    fs::set_permissions(host.run_dir(), Permissions::from_mode(0o755))?;
    for (arguments, code, words) in [
        (&check_db[..], 1, "h1 does not serve db: unhealthy"),
        (&["status", "--check"], 0, "h1 serves default"),
        (
            &["status", "--check", "--service", "mail"],
            2,
            "unknown service",
        ),
        (
            &["status", "--nagios"],
            2,
            "ONEMAC CRITICAL: no host is serving db [",
        ),
        (
            &["status", "--nagios", "--service", "mail"],
            3,
            "ONEMAC UNKNOWN: unknown service",
        ),
        (&["status", "--nagios", "--check"], 3, "ONEMAC UNKNOWN: "),
        (&["status", "--json"], 1, "permission denied"),
        (&["drain"], 1, "permission denied"),
    ] {
        wait_for(&lab, words, || {
            let (found, text) = as_nobody(host, arguments)?;
            ensure!(
                found == Some(code) && text.contains(words) && !text.contains("hunter2"),
                "{found:?} {text}"
            );
            Ok(true)
        })?;
    }
    host.kill_agent();
    let (code, text) = as_nobody(host, &["status", "--check"])?;
    ensure!(code == Some(3), "{text}");
    let (code, text) = as_nobody(host, &["status", "--nagios"])?;
    ensure!(code == Some(2) && text.lines().count() == 1, "{text}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn status_notes_an_edited_config_file() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(1).lease("3s"))?;
    let (host, code) = (lab.host(1), "[config-file-changed]");
    ensure!(!ensure_output(host, 0, &["status"], &[])?.contains(code));
    fs::write(host.config_path(), "vips: [")?;
    ensure_output(host, 0, &["status"], &[code, "missing or invalid"])?;
    let mut edited = lab.config().clone();
    edited.hosts[0].weight = 3;
    host.write_config(&edited)?;
    ensure_output(host, 0, &["status"], &[code, "h1 from 1 to 3"])?;
    ensure_output(host, 0, &["reload", "--wait"], &[])?;
    ensure!(!ensure_output(host, 0, &["status"], &[])?.contains(code));
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn hold_down_after_repeated_pauses_is_shown_and_logged() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("2s"))?;
    let (here, paused) = (lab.host(1), lab.host(2));
    for _ in 0..2 {
        lab.wait_settled()?;
        paused.signal_agent(Signal::SIGSTOP)?;
        wait_for(&lab, "h2 to be down", || {
            Ok(row(&here.status()?, "h2")?["state"] == "gone")
        })?;
        paused.signal_agent(Signal::SIGCONT)?;
    }
    wait_for(&lab, "the status to show it", || {
        Ok(here.onemac(&["status"])?.stdout.contains("h2 is held down"))
    })?;
    wait_for(&lab, "the log to explain it", || {
        Ok(paused
            .agent_log(30)
            .contains("held down after repeated pauses"))
    })
}

#[test]
#[ignore = "needs root"]
fn added_host_is_not_reported_as_foreign() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2).lease("3s"))?;
    let (old, new) = (lab.host(1), lab.host(2));
    let mut alone = lab.config().clone();
    alone.hosts.truncate(1);
    old.write_config(&alone)?;
    old.start_agent()?;
    wait_for(&lab, "h1 to serve", || {
        Ok(old.onemac(&["status", "--check"])?.code == 0)
    })?;
    new.start_agent()?;
    wait_for(&lab, "datagrams from h2", || {
        Ok(old.status()?["counters"]["datagrams"]["unknown"].as_u64() > Some(0))
    })?;
    ensure_output(
        old,
        0,
        &["apply", &new.config_path().to_string_lossy()],
        &[],
    )?;
    lab.wait_settled()?;
    let text = ensure_output(old, 0, &["status"], &[])?;
    ensure!(!text.contains(known_code("gossip-rejected")), "{text}");

    let foreign = lab
        .neighbour()
        .within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    wait_for(&lab, "a foreign sender to be reported", || {
        foreign.send_to(b"hello", (old.v4(), 7946))?;
        Ok(old
            .onemac(&["status"])?
            .stdout
            .contains("[gossip-rejected]"))
    })
}

/// Only chitchat carries the measurements, so this fails without it.
#[test]
#[ignore = "needs root"]
fn every_host_shows_where_the_traffic_of_one_client_goes() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    let prober = Prober::new(lab.clients(), 1, 0);
    let owner = lab
        .host(1)
        .onemac(&["owner", "--json", &prober.clients()[0].to_string()])?
        .stdout;
    let is_first = serde_json::from_str::<Value>(&owner)?["owner"] == "h1";
    let [busy, idle] = if is_first { [1, 2] } else { [2, 1] }.map(|number| lab.host(number));
    let rate = |on: &Host, of: &Host| -> Result<Option<f64>> {
        Ok(row(&on.status()?, &of.name())?["packets_per_second"]["default"].as_f64())
    };
    let _watch = prober.watch(Duration::from_millis(10))?;
    for host in lab.hosts() {
        lab.wait_until("both rates", PATIENCE, || {
            let rates = (rate(host, busy)?, rate(host, idle)?);
            ensure!(
                matches!(rates, (Some(10.0..150.0), Some(0.0..5.0))),
                "{rates:?}"
            );
            Ok(true)
        })?;
    }
    busy.kill_agent();
    wait_for(&lab, "the host to be down", || {
        Ok(row(&idle.status()?, &busy.name())?["state"] == "gone")
    })?;
    ensure!(
        rate(idle, busy)?.is_none(),
        "a host that is down still has traffic"
    );
    Ok(())
}

/// Plays a mail server for one connection, and returns what the client has sent.
fn receive_mail(mut stream: &TcpStream) -> Result<String> {
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(b"220 ready\r\n")?;
    let (mut received, mut is_in_body) = (String::new(), false);
    for line in BufReader::new(stream).lines() {
        let line = line?;
        received += &format!("{line}\n");
        let reply = match line.to_lowercase().as_str() {
            "." => "250 queued",
            _ if is_in_body => continue,
            "data" => "354 go on",
            "quit" => "221 bye",
            _ => "250 ok",
        };
        is_in_body = reply.starts_with("354");
        write!(stream, "{reply}\r\n")?;
    }
    Ok(received)
}

#[test]
#[ignore = "needs root"]
fn example_command_mails_a_failure() -> Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/mail-events.py");
    let mut plan = Plan::hosts(1).lease("3s");
    plan.config.more = format!(
        "on_event: ['{script}', '127.0.0.1:25', onemac@example.org, ops@example.org]\n\
         services: [{{ name: web, ports: [5], check: {{ type: tcp }} }}]\n"
    );
    let lab = Lab::build(&plan)?;
    let server = lab
        .host(1)
        .netns()
        .within(|| Ok(TcpListener::bind("127.0.0.1:25")?))?;
    server.set_nonblocking(true)?;
    lab.start_agents()?;
    wait_for(&lab, "a mail about the failed check", || {
        let mail = receive_mail(&server.accept()?.0)?;
        Ok([
            "<ops@example.org>",
            "Subject: [onemac lab] h1: ",
            "unhealthy",
        ]
        .iter()
        .all(|it| mail.contains(it)))
    })
}
