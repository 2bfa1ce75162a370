//! Tests operator commands on a running cluster, and their output.

mod monitoring;
mod stopping;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, addr, known_phrase, owned_slices};
use serde_json::Value;

/// Runs a command on a host, and fails unless it exits with `code` and prints all the given
/// strings.
fn ensure_output(host: &Host, code: i32, arguments: &[&str], words: &[&str]) -> Result<String> {
    let ended = host.onemac(arguments)?;
    let said = format!("{}{}", ended.stdout, ended.stderr);
    ensure!(
        ended.code == code,
        "{arguments:?} ended with {:?} and said:\n{said}",
        ended.code
    );
    for word in words {
        ensure!(
            said.contains(word),
            "{arguments:?} did not say {word:?} but:\n{said}"
        );
    }
    Ok(said)
}

fn row(status: &Value, host: &str) -> Result<Value> {
    let rows = status["hosts"].as_array().context("no hosts")?;
    rows.iter()
        .find(|h| h["name"] == host)
        .cloned()
        .context("no such host")
}

fn wait_for(lab: &Lab, what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    lab.wait_until(what, PATIENCE, &mut condition).map(drop)
}

/// Connects a client to the echo server on the host that serves it. The connection stays open until
/// it is dropped.
fn connect(lab: &Lab, client: Ipv4Addr) -> Result<TcpStream> {
    lab.clients().within(|| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((client, 0)).into())?;
        socket.connect_timeout(
            &SocketAddr::from((addr::VIP4, onemac_test_env::clients::tcp::PORT)).into(),
            PATIENCE,
        )?;
        let stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(PATIENCE))?;
        Ok(stream)
    })
}

fn echo(stream: &mut TcpStream) -> Result<()> {
    stream.write_all(b"x")?;
    let mut answer = [0; 1];
    stream
        .read_exact(&mut answer)
        .context("no answer on a living connection")
}

/// Returns the host that owns a client.
fn owner(lab: &Lab, client: IpAddr) -> Result<String> {
    let ended = lab
        .host(1)
        .onemac(&["owner", &client.to_string(), "--json"])?;
    let answer: Value = serde_json::from_str(&ended.stdout)?;
    Ok(answer["owner"]
        .as_str()
        .context("nobody owns the client")?
        .to_owned())
}

#[test]
#[ignore = "needs root"]
fn drain_and_zero_weight_warn_about_udp_sessions() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = "services:\n  - { name: vpn, ports: [1194], protocols: [udp] }\n".into();
    let lab = Lab::start(&plan)?;
    let sessions = "UDP sessions (vpn)";
    ensure!(!ensure_output(lab.host(1), 0, &["weight", "h1", "2"], &[])?.contains(sessions));
    ensure_output(lab.host(1), 0, &["weight", "h1", "0"], &[sessions])?;
    ensure_output(lab.host(1), 0, &["drain"], &[sessions]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn drain_resume_and_weight_work_locally_and_remotely() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    let here = lab.host(1);
    ensure_output(here, 2, &["drain", "--host", "h9"], &["h9", "h1, h2, h3"])?;
    ensure_output(here, 2, &["drain", "--service", "dns"], &["dns", "default"])?;
    ensure_output(
        here,
        2,
        &["owner", "198.18.0.1", "--service", "a b&c"],
        &["`a b&c`", "default"],
    )?;
    ensure_output(here, 2, &["weight", "h2", "101"], &["101"])?;
    ensure_output(here, 0, &["resume"], &["h1"])?;

    ensure_output(
        here,
        0,
        &["drain", "--host", "h2", "--wait"],
        &["h2 is drained", "h2 has no connections left"],
    )?;
    let status = here.status()?;
    ensure!(row(&status, "h2")?["state"] == "draining", "{status}");
    ensure!(owned_slices(&lab.host(2).status()?)? == 0);
    lab.wait_settled()?;
    ensure_output(here, 0, &["drain"], &["h1"])?;
    ensure_output(
        lab.host(3),
        1,
        &["drain"],
        &["no other host", "h3", "resume"],
    )?;
    ensure_output(lab.host(3), 1, &["weight", "h3", "0"], &["no other host"])?;
    ensure_output(lab.host(3), 0, &["resume", "--host", "h1"], &["h1"])?;
    ensure_output(here, 0, &["resume", "--host", "h2"], &["h2"])?;
    ensure_output(here, 0, &["weight", "h3", "2"], &["h3", "2"])?;
    wait_for(&lab, "h3 to own half", || {
        Ok(owned_slices(&lab.host(3).status()?)? == 512)
    })?;
    ensure!(row(&here.status()?, "h3")?["weight"] == 2);

    // A host that is down cannot receive commands, and the error says so.
    lab.host(2).kill_agent();
    wait_for(&lab, "h2 to be gone", || {
        Ok(row(&here.status()?, "h2")?["alive"] == false)
    })?;
    ensure_output(here, 1, &["drain", "--host", "h2"], &["h2", "unreachable"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn refuses_to_drain_last_healthy_host() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = "services:\n  - { name: web, ports: [80], check: { type: tcp, interval: 200ms, timeout: 200ms, fall: 2 } }\n  \
                            - { name: pin, ports: [82], hosts: [h2] }\n"
        .into();
    let lab = Lab::build(&plan)?;
    let _server = lab.host(1).start_server(80)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_for(&lab, "web to be well on h1 alone", || {
        let hosts = lab.host(1).status()?["hosts"].clone();
        Ok(hosts[0]["services"]["web"]["healthy"] == true
            && hosts[1]["services"]["web"]["healthy"] == false)
    })?;
    let refused = ["no other host can serve web", "h2"];
    ensure_output(lab.host(1), 1, &["drain"], &refused)?;
    ensure_output(lab.host(1), 1, &["weight", "h1", "0"], &refused)?;
    ensure_output(
        lab.host(2),
        1,
        &["drain", "--service", "pin"],
        &["h2 is the last one"],
    )?;
    ensure_output(
        lab.host(2),
        0,
        &["drain"],
        &["no other host is configured to serve pin"],
    )?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn startup_causes_no_false_warnings_or_hold_down() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    for host in lab.hosts() {
        let log = host.agent_log(100);
        ensure!(
            log.contains(" INFO ")
                && !log.contains(" WARN ")
                && !log.contains(known_phrase("check the cable")),
            "{}:\n{log}",
            host.name()
        );
    }
    let check = "{ type: tcp, interval: 200ms, timeout: 200ms, fall: 2, rise: 20 }";
    let mut next = lab.config().clone();
    next.more =
        format!("services: [{{ name: web, ports: [80], check: {check} }}, {{ name: default }}]\n");
    for host in lab.hosts() {
        host.write_config(&next)?;
        ensure_output(host, 0, &["reload"], &[])?;
    }
    for host in lab.hosts() {
        let mut web = Value::Null;
        wait_for(&lab, "web to be ill", || {
            let status = host.status()?;
            let services = status["services"].as_array().context("no services")?;
            web = services
                .iter()
                .find(|service| service["name"] == "web")
                .context("no web yet")?
                .clone();
            Ok(web["healthy"] == false)
        })?;
        ensure!(web["held_out_s"].is_null(), "it flaps: {web}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn drain_and_weight_survive_agent_restart() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    let [here, two, three] = [1, 2, 3].map(|number| lab.host(number));
    ensure_output(here, 0, &["drain", "--host", "h2"], &["h2"])?;
    ensure_output(here, 0, &["weight", "h3", "3"], &["h3"])?;
    let as_decided = || {
        Ok(
            [two, three].map(|h| h.status().and_then(|s| owned_slices(&s)).ok())
                == [Some(0), Some(768)],
        )
    };
    wait_for(&lab, "h3 to own three quarters", as_decided)?;
    ensure!(two.stop_agent()?.success());
    two.start_agent()?;
    three.kill_agent();
    wait_for(&lab, "h3 to be gone", || {
        Ok(row(&here.status()?, "h3")?["alive"] == false)
    })?;
    three.start_agent()?;

    // Until it has heard its peers, a new agent reports the slices of its checkpoint.
    wait_for(&lab, "h2 and h3 to rejoin", || {
        let status = here.status()?;
        Ok(row(&status, "h2")?["state"] == "draining" && row(&status, "h3")?["state"] == "serving")
    })?;
    wait_for(&lab, "both to be as before", as_decided)?;

    ensure_output(two, 0, &["resume"], &["h2"])?;
    ensure!(two.stop_agent()?.success());
    two.start_agent()?;
    wait_for(&lab, "h2 to serve", || {
        Ok(owned_slices(&two.status()?)? > 200)
    })
}

#[test]
#[ignore = "needs root"]
fn restart_of_joining_host_suggests_systemctl() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    let two = lab.host(2);
    two.set_cable(false)?;
    wait_for(&lab, "h2 to be out", || {
        Ok(two.status()?["state"] == "joining")
    })?;
    ensure_output(two, 1, &["restart"], &["systemctl restart onemac"])?;
    two.set_cable(true)?;
    lab.wait_settled().map(drop)
}

/// A command that was reported as failed must not run later, because the operator may have done
/// something else in the meantime.
#[test]
#[ignore = "needs root"]
fn timed_out_command_is_not_executed() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    let [here, two] = [1, 2].map(|number| lab.host(number));
    two.signal_agent(Signal::SIGSTOP)?;
    // Send one command from a peer that has not yet noticed the stall, and one from the stalled
    // host itself.
    ensure_output(here, 1, &["weight", "h2", "7"], &["h2"])?;
    ensure_output(two, 1, &["drain"], &["is not responding"])?;
    two.signal_agent(Signal::SIGCONT)?;
    lab.wait_settled()?;
    let status = two.status()?;
    let me = row(&status, "h2")?;
    ensure!(
        me["weight"] == 1 && me["state"] == "serving",
        "{status}\n{}",
        two.agent_log(50)
    );
    ensure_output(two, 0, &["weight", "h2", "2"], &["h2"])?;
    ensure_output(here, 0, &["drain", "--host", "h2"], &["h2"]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn drain_wait_shows_progress_and_leave_can_be_cancelled() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    lab.start_echo_servers()?;
    let client = Ipv4Addr::new(198, 18, 0, 77);
    let name = owner(&lab, client.into())?;
    let host = lab.host_named(&name)?;
    let mut stream = connect(&lab, client)?;
    echo(&mut stream)?;

    let program = host.binary_path()?;
    let run_dir = host.run_dir();
    let mut waiting = host
        .netns()
        .command(program.to_str().context("a strange path")?)
        .args(["drain", "--wait", "--run-dir"])
        .arg(&run_dir)
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(waiting.stdout.take().context("no pipe")?).lines();
    let expected = format!("1 connection left (from {})", stream.local_addr()?);
    let progress = lines
        .by_ref()
        .map_while(Result::ok)
        .find(|line| line.starts_with("1 connection left"));
    ensure!(
        progress
            .as_ref()
            .is_some_and(|line| line.starts_with(&expected)),
        "{progress:?}"
    );
    ensure!(
        row(&host.status()?, &name)?["connections"] == 1,
        "{}",
        host.status()?
    );
    let status = host.status()?;
    ensure!(
        status["moving"][0]["connections"] == 1
            || status["moving"].as_array().is_some_and(|m| m.len() > 1)
    );
    echo(&mut stream)?;
    ensure!(waiting.try_wait()?.is_none(), "it did not wait");

    // The agent receives SIGTERM and waits for the connection to close. Then `resume` cancels the
    // shutdown.
    host.signal_agent(Signal::SIGTERM)?;
    wait_for(&lab, "it to leave", || {
        Ok(host.status()?["state"] == "leaving")
    })?;
    echo(&mut stream)?;
    ensure_output(host, 1, &["restart"], &["is leaving", "onemac resume"])?;
    ensure_output(host, 0, &["resume"], &[&name])?;
    wait_for(&lab, "it to stay", || {
        Ok(host.status()?["state"] == "serving")
    })?;
    ensure!(
        waiting.wait()?.code() == Some(1),
        "it did not notice that it waits in vain"
    );
    echo(&mut stream)?;

    host.signal_agent(Signal::SIGTERM)?;
    wait_for(&lab, "it to leave", || {
        Ok(host.status()?["state"] == "leaving")
    })?;
    echo(&mut stream)?;
    drop(stream);
    let ended = host.wait_agent_exit(PATIENCE)?;
    ensure!(ended.success(), "{ended}: {}", host.agent_log(20));
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn reload_waits_for_all_hosts_and_rejects_invalid_config() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3))?;
    let (first, second) = (lab.host(1), lab.host(2));
    let mut good = lab.config().clone();
    good.hosts.pop();
    first.write_config(&good)?;
    second.write_config(&good)?;
    first.start_agent()?;
    second.start_agent()?;
    let serves = |host: &Host, slices: u64| -> Result<bool> {
        Ok(host.status().and_then(|s| owned_slices(&s)).ok() == Some(slices))
    };
    wait_for(&lab, "two hosts to serve", || {
        Ok(serves(first, 512)? && serves(second, 512)?)
    })?;

    std::fs::write(first.config_path(), format!("{good}\nsliices: 7\n"))?;
    ensure_output(first, 2, &["reload"], &["sliices", "slices"])?;
    let mut other = good.clone();
    other.slices = 256;
    other.heartbeat = Some("50ms".into());
    first.write_config(&other)?;
    ensure_output(
        first,
        2,
        &["reload"],
        &["slices", "timing.heartbeat", "nothing was changed"],
    )?;
    first.write_config(&good)?;
    ensure_output(first, 0, &["reload"], &["has not changed"])?;

    // Add a VIP and change a weight.
    let mut next = good.clone();
    let vip = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 54));
    next.vips.push(vip);
    next.hosts[0].weight = 3;
    first.write_config(&next)?;
    ensure_output(first, 0, &["reload"], &["h2", "onemac reload"])?;
    ensure!(
        first.status()?["staged"]["waits_for"][0] == "h2",
        "{}",
        first.status()?
    );
    ensure!(
        owned_slices(&first.status()?)? == 512,
        "half a reload changed something"
    );
    second.write_config(&next)?;
    second.signal_agent(nix::sys::signal::Signal::SIGHUP)?;
    wait_for(&lab, "the new weights", || {
        Ok(serves(first, 768)? && serves(second, 256)?)
    })?;
    let ping = || {
        lab.clients()
            .run("ping", &["-c1", "-W1", &vip.to_string()])
            .is_ok()
    };
    wait_for(&lab, "the new address to answer", || Ok(ping()))?;

    // Add a third host, and remove the first host and the extra VIP.
    let mut last = Plan::hosts(3).config;
    last.hosts.remove(0);
    lab.host(3).write_config(&last)?;
    lab.host(3).start_agent()?;
    for host in [first, second] {
        host.write_config(&last)?;
        ensure_output(host, 0, &["reload"], &[])?;
    }
    let ended = first.wait_agent_exit(PATIENCE)?;
    ensure!(ended.success(), "{ended}: {}", first.agent_log(30));
    wait_for(&lab, "the new host to serve", || {
        Ok(serves(second, 512)? && serves(lab.host(3), 512)?)
    })?;
    ensure!(!ping(), "the address that was taken out still answers");
    Ok(())
}

/// Restarted hosts must still recognise the leaving host, although it is no longer in any
/// configuration.
#[test]
#[ignore = "needs root"]
fn removed_host_keeps_connections_while_peers_restart() -> Result<()> {
    retry_on_disturbance(peers_of_a_removed_host_restart)
}

fn peers_of_a_removed_host_restart() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3).lease("3s"))?;
    lab.start_echo_servers()?;
    let of_third = (1..200).map(|n| Ipv4Addr::new(198, 18, 0, n));
    let client = of_third
        .into_iter()
        .find(|client| owner(&lab, (*client).into()).is_ok_and(|name| name == "h3"));
    let mut stream = connect(&lab, client.context("h3 has no client")?)?;
    echo(&mut stream)?;
    let mut rest = lab.config().clone();
    rest.hosts.pop();
    for host in lab.hosts() {
        host.write_config(&rest)?;
        ensure_output(host, 0, &["reload"], &[])?;
    }
    let third = lab.host(3);
    wait_for(&lab, "h3 to leave", || {
        Ok(third.status()?["state"] == "leaving")
    })?;
    let incarnation = third.incarnation()?;
    echo(&mut stream)?;
    for command in [&["restart"][..], &["resume"]] {
        ensure_output(
            third,
            1,
            command,
            &["h3 was removed from the configuration"],
        )?;
    }
    ensure_output(lab.host(1), 0, &["restart"], &[])?;
    std::thread::sleep(Duration::from_secs(5));
    echo(&mut stream)?;
    lab.host(2).signal_agent(Signal::SIGKILL)?;
    lab.host(2).wait_agent_exit(PATIENCE)?;
    std::thread::sleep(Duration::from_secs(5));
    lab.host(2).start_agent()?;
    let both = || {
        Ok(owned_slices(&lab.host(1).status()?)? == 512
            && owned_slices(&lab.host(2).status()?)? == 512)
    };
    wait_for(&lab, "h2 to be back", both)?;
    std::thread::sleep(Duration::from_secs(5));
    echo(&mut stream)?;
    // A removed host exits when it loses its lease.
    let has_lease = third.incarnation().is_ok_and(|now| now == incarnation);
    onemac_test_env::ensure_on_time!(has_lease, "h3 has lost its lease: {}", third.agent_log(20));
    drop(stream);
    ensure!(
        third.wait_agent_exit(PATIENCE)?.success(),
        "{}",
        third.agent_log(20)
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn restart_keeps_incarnation_or_is_refused() -> Result<()> {
    // The lease must be long enough for a killed agent to restart and for its reports to arrive.
    let lab = Lab::build(&Plan::hosts(3).lease("10s"))?;
    let host = lab.host(2);
    let [program, other] = ["program", "other"].map(|name| lab.dir().join(name));
    std::fs::copy(host.binary_path()?, &program)?;
    host.install_binary(&program)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let before = host.status()?;
    ensure_output(
        host,
        0,
        &["restart"],
        &["h2", "without interrupting traffic"],
    )?;
    // A second restart follows immediately, as when a package upgrade restarts the agent and then
    // the operator does too.
    ensure_output(host, 0, &["restart"], &["without interrupting traffic"])?;
    lab.wait_settled()?;
    ensure_restarts_leak_no_files(&lab, host)?;
    let after = host.status()?;
    ensure!(
        before["incarnation"] == after["incarnation"] && before["run"] != after["run"],
        "{before} {after}"
    );
    ensure!(owned_slices(&before)? == owned_slices(&after)?);

    refuse_restart_with_invalid_file(&lab, host, &after)?;

    refuse_restart_with_changed_file(&lab, host, &after)?;

    // It also refuses to restart into a binary with a different protocol version.
    let script = "#!/bin/sh\nif [ \"$1\" = --version ]; then echo 'onemac 99.0.0 (protocol 99)'; \
                  exit; fi\nexec";
    std::fs::write(&other, format!("{script} {} \"$@\"\n", program.display()))?;
    std::fs::set_permissions(&other, PermissionsExt::from_mode(0o755))?;
    host.install_binary(&other)?;
    ensure_output(
        host,
        1,
        &["restart"],
        &[
            "onemac 99.0.0 (protocol 99)",
            "systemctl restart onemac",
            "keeps running",
        ],
    )?;
    host.install_binary(&program)?;
    ensure!(host.status()?["run"] == after["run"]);

    kill_after_file_has_changed(&lab, host, &before)?;

    kill_while_drained(&lab, host, &before)?;
    Ok(())
}

/// The number of open files fluctuates, but only descriptors that leak across restarts would
/// accumulate.
fn ensure_restarts_leak_no_files(lab: &Lab, host: &Host) -> Result<()> {
    let open = || -> Result<usize> {
        let pid = host.agent_pid().context("no agent")?;
        Ok(std::fs::read_dir(format!("/proc/{pid}/fd"))?.count())
    };
    let files = open()?;
    for _ in 0..5 {
        ensure_output(host, 0, &["restart"], &["without interrupting traffic"])?;
        lab.wait_settled()?;
    }
    ensure!(open()? < files + 5, "{files} open files became {}", open()?);
    Ok(())
}

/// The agent could not start with this configuration, so it refuses to restart and keeps
/// running.
fn refuse_restart_with_invalid_file(lab: &Lab, host: &Host, after: &Value) -> Result<()> {
    std::fs::write(host.config_path(), "cluster: [")?;
    ensure_output(
        host,
        2,
        &["restart"],
        &["rejects the configuration", "keeps running"],
    )?;
    ensure!(host.status()?["run"] == after["run"]);
    host.write_config(lab.config())?;
    Ok(())
}

/// It also refuses if the file differs from the active configuration, because the incarnation
/// could not be preserved.
fn refuse_restart_with_changed_file(lab: &Lab, host: &Host, after: &Value) -> Result<()> {
    let other_weight = lab
        .config()
        .to_string()
        .replacen("weight: 1", "weight: 2", 1);
    ensure!(other_weight != lab.config().to_string());
    std::fs::write(host.config_path(), other_weight)?;
    ensure_output(
        host,
        2,
        &["restart"],
        &[
            "differs from the active configuration",
            "onemac reload",
            "keeps running",
        ],
    )?;
    ensure!(host.status()?["run"] == after["run"]);
    host.write_config(lab.config())?;
    Ok(())
}

/// If the agent is killed after the file has changed, it resumes with the active configuration
/// and then reads the file. An invalid file has no effect.
fn kill_after_file_has_changed(lab: &Lab, host: &Host, before: &Value) -> Result<()> {
    let more = lab
        .config()
        .to_string()
        .replacen("weight: 1", "weight: 3", 1);
    for (file, staged) in [("cluster: [".to_owned(), false), (more, true)] {
        std::fs::write(host.config_path(), file)?;
        host.kill_agent();
        host.forget_short_runs();
        host.start_agent()?;
        wait_for(lab, "it to go on", || {
            let back = host.status()?;
            ensure!(back["incarnation"] == before["incarnation"], "{back}");
            Ok(back["staged"].is_object() == staged)
        })?;
    }
    host.write_config(lab.config())?;
    ensure_output(host, 0, &["reload"], &["has not changed"])?;
    Ok(())
}

/// An agent that is killed and restarted within its lease keeps its incarnation and its drain
/// state.
fn kill_while_drained(lab: &Lab, host: &Host, before: &Value) -> Result<()> {
    ensure_output(host, 0, &["drain"], &[])?;
    lab.wait_settled()?;
    host.kill_agent();
    host.forget_short_runs();
    host.start_agent()?;
    wait_for(lab, "it to be back", || {
        Ok(host.status().is_ok_and(|s| s["view"]["agreed"] == true))
    })?;
    let back = host.status()?;
    ensure!(
        back["state"] == "draining" && back["incarnation"] == before["incarnation"],
        "{back}"
    );
    // The host must not mistake its own previous incarnation for a foreign host.
    std::thread::sleep(Duration::from_secs(5));
    let later = host.status()?;
    ensure!(later["problems"] == before["problems"], "{later}");
    Ok(())
}

/// The new process inherits the peers' acknowledgements from the old one, so the lease continues.
#[test]
#[ignore = "needs root"]
fn restart_keeps_incarnation_in_majority_mode() -> Result<()> {
    retry_on_disturbance(every_host_restarts_under_majority)
}

fn every_host_restarts_under_majority() -> Result<()> {
    let mut plan = Plan::hosts(3);
    plan.config.more = "partition: majority\n".to_owned();
    let lab = Lab::start(&plan)?;
    // The other hosts keep serving their own clients in any case, but a host that loses its lease
    // serves none.
    let watch = Prober::new(lab.clients(), 100, 100).watch(Duration::from_millis(100))?;
    for host in lab.hosts() {
        // A peer counts towards the quorum only after it has been acknowledging for a full expiry
        // period.
        std::thread::sleep(Duration::from_secs(5));
        let before = host.status()?;
        let said = ensure_output(host, 0, &["restart"], &[&host.name()])?;
        onemac_test_env::ensure_on_time!(said.contains("without interrupting traffic"), "{said}");
        lab.wait_settled()?;
        let after = host.status()?;
        ensure!(
            before["run"] != after["run"],
            "it was not started anew: {after}"
        );
        onemac_test_env::ensure_on_time!(
            before["incarnation"] == after["incarnation"],
            "{}",
            host.agent_log(30)
        );
        ensure!(
            owned_slices(&before)? == owned_slices(&after)?,
            "{before} {after}"
        );
    }
    let log = watch.stop()?;
    log.ensure_no_duplicates("through the restarts")?;
    // A restart may drop a few queries that are in flight. A host that lost its lease would serve
    // no clients for longer than the expiry, which would drop hundreds.
    eprintln!(
        "{} of {} queries were lost in three restarts",
        log.lost(),
        log.queries()
    );
    onemac_test_env::ensure_on_time!(
        log.lost() * 200 <= log.queries(),
        "{} of {} queries were lost",
        log.lost(),
        log.queries()
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn agent_recovers_from_removed_run_directory() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    let (host, life) = (lab.host(1), lab.host(1).incarnation()?);
    std::fs::remove_dir_all(host.run_dir())?;
    wait_for(&lab, "it to answer", || Ok(host.status().is_ok()))?;
    ensure!(host.incarnation()? == life, "it has begun anew");
    Ok(())
}
