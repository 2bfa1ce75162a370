//! Tests that measuring load raises no false alarm, and cannot delay lease renewal.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::net::{TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use onemac_linux::bpf;
use onemac_linux::release::{Feature, Release};
use onemac_linux::sock_diag::{self, States, Transport};
use onemac_test_env::{AgentOptions, Host, Lab, PATIENCE, Process, addr, warning_says};
use serde_json::Value;
use socket2::SockRef;

use super::cluster::{DNS, ECHO, build, start, wait_owned};

const DEFERRED_PORT: u16 = 9000;
const FILTERED_PORT: u16 = 9001;
const FULL_PORT: u16 = 9002;

#[test]
#[ignore = "needs root"]
fn deferred_accepts_and_filtered_clients_are_no_overload() -> Result<()> {
    let services = format!(
        "  - {{ name: deferred, ports: [{DEFERRED_PORT}], protocols: [tcp] }}
  - {{ name: filtered, ports: [{FILTERED_PORT}], protocols: [udp] }}
  - {{ name: full, ports: [{FULL_PORT}], protocols: [udp] }}\n"
    );
    let lab = start(1, &services)?;
    let host = lab.host(1);
    let bind = |port| {
        host.netns()
            .within(|| Ok(UdpSocket::bind(("0.0.0.0", port))?))
    };

    let _nginx = start_deferring_nginx(host)?;
    let _full = bind(FULL_PORT)?;
    let filtered = bind(FILTERED_PORT)?;
    bpf::attach(&SockRef::from(&filtered), &[bpf::reject()])?;
    wait_owned(&lab, "full", &[1024])?;

    let is_overloaded = |status: &Value, service: &str| {
        warning_says(status, "service-overloaded", &format!("service {service} "))
    };

    // The socket that nothing reads is the control. It starts to drop packets last.
    lab.wait_until("the full socket is reported", PATIENCE, || {
        send_for_a_second(&lab)?;
        Ok(is_overloaded(&host.status()?, "full"))
    })?;

    let status = host.status()?;
    for service in ["deferred", "filtered"] {
        ensure!(!is_overloaded(&status, service), "{}", status["warnings"]);
    }

    let dropping = host.netns().within(|| {
        Ok(sock_diag::list(
            Transport::Tcp,
            States::LISTENING,
            |socket| socket.drops > 0,
        )?)
    })?;
    ensure!(!dropping.is_empty(), "nginx has deferred no connection");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn only_threads_that_serving_needs_have_realtime_priority() -> Result<()> {
    let lab = build(2, &format!("{DNS}{ECHO}"))?;

    // The lab itself starts the recorder only if it saves evidence.
    let recording = lab.dir().join("recording");
    lab.host(1).start_agent_with(AgentOptions {
        arguments: vec!["--record".into(), recording.into()],
        ..AgentOptions::default()
    })?;
    lab.host(2).start_agent()?;
    wait_owned(&lab, "dns", &[512; 2])?;

    // docs/internals/architecture.md gives the reasons.
    let expected = [
        "devices",
        "frame-watch",
        "lease",
        "log",
        "netfilter",
        "netfilter-watch",
        "onemac",
        "recorder",
    ];

    // A thread that has just started has not lowered its priority yet.
    lab.wait_until("only the expected threads are real-time", PATIENCE, || {
        let mut threads = realtime_threads(lab.host(1))?;
        threads.retain(|name| !name.starts_with("tokio"));
        ensure!(threads.iter().eq(expected), "{threads:?}");
        Ok(true)
    })?;
    Ok(())
}

/// Before Linux 6.5, a long real-time update can keep its CPU from receiving heartbeats.
#[test]
#[ignore = "needs root"]
fn large_drain_has_normal_priority_only_before_linux_6_5() -> Result<()> {
    // With `default`, a drain moves 2,560 slices.
    let services: String = (0..4)
        .map(|n| format!("  - {{ name: s{n}, ports: [800{n}], protocols: [tcp] }}\n"))
        .collect();
    let lab = start(2, &services)?;
    wait_owned(&lab, "s0", &[512; 2])?;

    let netfilter = netfilter_thread(lab.host(1))?;
    let is_realtime = || has_realtime_priority(&netfilter);
    lab.wait_until("the thread is real-time", PATIENCE, is_realtime)?;

    let had_normal_priority = thread::scope(|scope| {
        let drain = scope.spawn(|| {
            let output = lab.host(1).onemac(&["drain"])?;
            wait_owned(&lab, "s0", &[0, 1024]).with_context(|| format!("{output:?}"))
        });

        let mut had_normal_priority = false;
        while !drain.is_finished() {
            had_normal_priority |= !has_realtime_priority(&netfilter)?;
            sleep(Duration::from_millis(1));
        }
        drain.join().expect("the drain has panicked")?;
        anyhow::Ok(had_normal_priority)
    })?;

    ensure!(
        had_normal_priority != Release::running().has(Feature::PromptSoftirqs),
        "normal priority during the drain: {had_normal_priority}"
    );
    lab.wait_until("the thread is real-time again", PATIENCE, is_realtime)?;
    Ok(())
}

/// Like Apache by default, this server sets `TCP_DEFER_ACCEPT`.
fn start_deferring_nginx(host: &Host) -> Result<Process> {
    let dir = host.dir().display();
    let config = format!(
        "daemon off; master_process off; pid {dir}/nginx.pid; error_log stderr; events {{}}
        http {{ access_log off; server {{ listen {DEFERRED_PORT} deferred; return 200; }} }}"
    );
    let config_file = host.dir().join("nginx.conf");
    fs::write(&config_file, config)?;

    let mut command = host.netns().command("nginx");
    command.arg("-c").arg(config_file);
    Process::start(command, "nginx", &host.dir().join("nginx.log"), false)
}

fn send_for_a_second(lab: &Lab) -> Result<()> {
    lab.clients().within(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        let end = Instant::now() + Duration::from_secs(1);

        while Instant::now() < end {
            let mut stream =
                TcpStream::connect_timeout(&(addr::VIP4, DEFERRED_PORT).into(), PATIENCE)?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
            for port in [FILTERED_PORT, FULL_PORT] {
                socket.send_to(&[0; 1000], (addr::VIP4, port))?;
            }
            sleep(Duration::from_millis(20));
        }
        Ok(())
    })
}

/// Returns the thread's directory in `/proc`.
fn netfilter_thread(host: &Host) -> Result<PathBuf> {
    let pid = host.agent_pid().context("no agent")?;
    let is_netfilter = |thread: &PathBuf| {
        fs::read_to_string(thread.join("comm")).is_ok_and(|name| name == "netfilter\n")
    };

    fs::read_dir(format!("/proc/{pid}/task"))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .find(is_netfilter)
        .context("no netfilter thread")
}

fn has_realtime_priority(thread: &Path) -> Result<bool> {
    // See proc_pid_stat(5). The thread's name has no spaces.
    const RT_PRIORITY_FIELD: usize = 40;

    let stat = fs::read_to_string(thread.join("stat"))?;
    let priority = stat.split(' ').nth(RT_PRIORITY_FIELD - 1);
    Ok(priority.context("no priority")? != "0")
}

fn realtime_threads(host: &Host) -> Result<BTreeSet<String>> {
    let pid = host.agent_pid().context("no agent")?.to_string();
    let threads = host
        .netns()
        .run("ps", &["-L", "-o", "cls=,comm=", "-p", &pid])?;

    let names = threads
        .lines()
        .filter_map(|line| line.trim().strip_prefix("RR "));
    Ok(names.map(str::to_owned).collect())
}
