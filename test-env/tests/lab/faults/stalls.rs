//! Tests that the agent's event loop keeps running when its environment stalls, floods it or is
//! broken.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use onemac_test_env::clients::numbered::{Clients, Load};
use onemac_test_env::faults::flood::{Flood, kinds};
use onemac_test_env::measure::watch::memory_kib;
use onemac_test_env::network::frames::{Injector, mac, udp_datagram};
use onemac_test_env::{
    AgentOptions, Host, Lab, PATIENCE, Plan, addr, has_warning, neighbour_v4, warning_says,
};
use serde_json::Value;

/// Duration of a stall. It is longer than the lease used in these tests.
const STALL_DURATION: Duration = Duration::from_secs(5);

fn wait_for_warning(lab: &Lab, host: &Host, code: &str, words: &str) -> Result<()> {
    lab.wait_until(&format!("{code}: {words}"), PATIENCE, || {
        let status = host.status()?;
        ensure!(warning_says(&status, code, words), "{}", status["warnings"]);
        Ok(true)
    })
    .map(drop)
}

/// Returns the incarnations of all hosts. A host starts a new one if its lease expires or its agent
/// stalls for that long.
fn incarnations(lab: &Lab) -> Result<Vec<u64>> {
    lab.hosts().iter().map(Host::incarnation).collect()
}

/// Fails unless all hosts keep their incarnations for a while.
fn ensure_incarnations_are_stable(lab: &Lab) -> Result<()> {
    let before = incarnations(lab)?;
    let until = Instant::now() + STALL_DURATION;
    while Instant::now() < until {
        let anew = lab
            .hosts()
            .iter()
            .zip(&before)
            .zip(incarnations(lab)?)
            .find(|((_, was), is)| *was != is);
        if let Some(((host, _), _)) = anew {
            bail!("{} began anew\n{}", host.name(), host.agent_log(20));
        }
        sleep(Duration::from_millis(100));
    }
    lab.wait_settled().map(drop)
}

fn with(environment: &[(&str, &str)]) -> AgentOptions {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).into());
    AgentOptions {
        environment: environment.iter().map(owned).collect(),
        ..AgentOptions::default()
    }
}

#[test]
#[ignore = "needs root"]
fn stalled_log_reader_does_not_block_agent() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);
    let (mut log, errors) = std::io::pipe()?;
    lab.host(2).start_agent()?;
    // With trace logging, the agent writes thousands of lines per second that nothing reads.
    host.start_agent_with(AgentOptions {
        errors: Some(errors.into()),
        ..with(&[("ONEMAC_LOG", "trace")])
    })?;
    lab.wait_settled()?;
    wait_for_warning(&lab, host, "log-lines-dropped", "is dropping log lines")?;
    ensure_incarnations_are_stable(&lab)?;

    // When a reader resumes, the log reports that lines were dropped.
    let stop = AtomicBool::new(false);
    scope(|scope| {
        let reader = scope.spawn(|| -> Result<String> {
            let (mut text, mut part) = (Vec::new(), vec![0; 1 << 16]);
            while !stop.load(Ordering::Relaxed) {
                let read = log.read(&mut part)?;
                text.extend_from_slice(&part[..read]);
            }
            Ok(String::from_utf8_lossy(&text).into_owned())
        });
        let told = wait_for_warning(&lab, host, "log-lines-dropped", "log lines were dropped");
        sleep(Duration::from_secs(1));
        stop.store(true, Ordering::Relaxed);
        let text = reader.join().ok().context("the reader panicked")??;
        told?;
        let said = text
            .lines()
            .any(|line| line.contains("WARN") && line.contains("log lines were dropped"));
        ensure!(
            said,
            "the log does not say that lines are missing; it ends {:?}",
            text.lines().last()
        );
        Ok(())
    })?;

    // The reader stops again. Neither the final log lines nor the handover may block on it.
    wait_for_warning(&lab, host, "log-lines-dropped", "is dropping log lines")?;
    let status = host.stop_agent()?;
    ensure!(status.success(), "it ended with {status}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn closed_log_pipe_does_not_kill_agent() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let (log, errors) = std::io::pipe()?;
    lab.host(2).start_agent()?;
    let host = lab.host(1);
    host.start_agent_with(AgentOptions {
        errors: Some(errors.into()),
        ..AgentOptions::default()
    })?;
    lab.wait_settled()?;
    drop(log);
    // Stop the peer to make the agent log something.
    lab.host(2).stop_agent()?;
    wait_for_warning(&lab, host, "log-lines-dropped", "is dropping log lines")?;
    lab.host(2).start_agent()?;
    lab.wait_settled()?;
    ensure_incarnations_are_stable(&lab)
}

/// Returns all messages queued on a socket.
fn messages(systemd: &UnixDatagram) -> Result<Vec<String>> {
    let mut buffer = [0; 4096];
    let mut messages = Vec::new();
    loop {
        match systemd.recv(&mut buffer) {
            Ok(length) => messages.push(String::from_utf8_lossy(&buffer[..length]).into_owned()),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(messages),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Fills a socket's receive queue with messages that systemd would ignore.
fn fill(path: &Path) -> Result<()> {
    let sender = UnixDatagram::unbound()?;
    sender.set_nonblocking(true)?;
    loop {
        match sender.send_to(b"X_FILLED=1\n", path) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

#[test]
#[ignore = "needs root"]
fn systemd_notifications_are_nonblocking_and_rate_limited() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);
    let path = lab.dir().join("notify");
    let systemd = UnixDatagram::bind(&path)?;
    systemd.set_nonblocking(true)?;
    fill(&path)?;
    lab.host(2).start_agent()?;
    let notify = path.to_str().context("a strange path")?;
    host.start_agent_with(with(&[
        ("NOTIFY_SOCKET", notify),
        ("WATCHDOG_USEC", "3000000"),
    ]))?;
    lab.wait_settled()?;
    ensure_incarnations_are_stable(&lab)?;

    // The notifications that did not fit in the queue are delivered now.
    let mut heard = String::new();
    lab.wait_until("systemd to hear of it", PATIENCE, || {
        heard += &messages(&systemd)?.concat();
        Ok([
            "READY=1\n",
            "WATCHDOG=1\n",
            "STATUS=serving 50 % of the clients; 2 of 2 hosts up",
        ]
        .iter()
        .all(|w| heard.contains(w)))
    })?;
    ensure!(heard.matches("READY=1\n").count() == 1, "{heard}");

    // An idle agent pings the watchdog once per second, which is a third of the three-second
    // timeout.
    let (began, mut count, mut beats) = (Instant::now(), 0, 0);
    lab.wait_until("five beats", PATIENCE, || {
        let heard = messages(&systemd)?;
        count += heard.len();
        beats += heard
            .iter()
            .filter(|message| message.contains("WATCHDOG=1\n"))
            .count();
        Ok(beats >= 5)
    })?;
    let most = 3 + 2 * began.elapsed().as_secs() as usize;
    ensure!(count <= most, "{count} messages in {:?}", began.elapsed());

    fill(&path)?;
    ensure_incarnations_are_stable(&lab)?;
    let status = host.stop_agent()?;
    ensure!(status.success(), "it ended with {status}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn stalled_disk_stops_recording_without_blocking_agent() -> Result<()> {
    let mut plan = Plan::hosts(3);
    // A short heartbeat interval generates many inputs quickly.
    plan.config.heartbeat = Some("20ms".into());
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    // A named pipe can be opened like a file, and blocks writes like a stalled disk.
    let path = lab.dir().join("recording");
    nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU)?;
    let _reader = File::options().read(true).write(true).open(&path)?;
    lab.host(2).start_agent()?;
    lab.host(3).start_agent()?;
    let arguments = vec!["--record".into(), path.into()];
    host.start_agent_with(AgentOptions {
        arguments,
        ..AgentOptions::default()
    })?;
    lab.wait_settled()?;
    // The agent records more inputs than its write queue can hold.
    wait_for_warning(&lab, host, "recording-stopped", "the disk is too slow")?;
    ensure_incarnations_are_stable(&lab)?;
    let status = host.stop_agent()?;
    ensure!(status.success(), "it ended with {status}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn agent_memory_is_locked() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    host.start_agent()?;
    lab.wait_settled()?;
    let agent = host.agent_pid().context("no agent")?;
    let locked = memory_kib(agent, "VmLck")?;
    let resident = memory_kib(agent, "VmRSS")?;
    ensure!(
        locked >= resident,
        "{locked} KiB are locked of {resident} KiB"
    );
    ensure!(resident < 256 * 1024, "{resident} KiB are resident");

    let mappings = fs::read_to_string(format!(
        "/proc/{}/smaps",
        host.agent_pid().context("no agent")?
    ))?;
    let whole_stacks = mappings
        .lines()
        .filter(|line| line.split_whitespace().eq(["Anonymous:", "2048", "kB"]))
        .count();
    ensure!(whole_stacks == 0, "{whole_stacks} stacks are locked whole");
    let status = host.status()?;
    ensure!(
        !has_warning(&status, "memory-not-locked"),
        "{}",
        status["warnings"]
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn runs_with_warning_when_memory_cannot_be_locked() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    // Simulate a systemd unit that does not allow locked memory, with a low limit and no capability
    // to raise it.
    let mut command = host.netns().command("prlimit");
    command.args([
        "--memlock=65536:65536",
        "setpriv",
        "--bounding-set=-ipc_lock,-sys_resource",
    ]);
    command
        .args(["--inh-caps=-ipc_lock,-sys_resource"])
        .arg(host.binary_path()?);
    command
        .args(["run", "--host", "h1", "--config"])
        .arg(host.config_path());
    command.arg("--run-dir").arg(host.run_dir());
    let _agent =
        onemac_test_env::Process::start(command, "onemac run", &host.agent_log_path(), false)?;
    wait_for_warning(&lab, host, "memory-not-locked", "memory is not locked")
}

#[test]
#[ignore = "needs root"]
fn another_user_cannot_take_the_lock() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    // Any user can bind an abstract socket name, so the agent must not depend on one.
    let _squatter = host.netns().within(|| {
        Ok(UnixListener::bind_addr(&SocketAddr::from_abstract_name(
            "onemac/agent",
        )?)?)
    })?;
    host.start_agent()?;
    lab.wait_settled()?;
    let nobody = ["--reuid=65534", "--regid=65534", "--clear-groups"];
    for attempt in [
        "touch /run/onemac-lock/mine",
        "mv /run/onemac-lock /run/other",
    ] {
        let mut command = host.netns().command("setpriv");
        let status = command
            .args(nobody)
            .args(["sh", "-c", attempt])
            .stderr(Stdio::null())
            .status()?;
        ensure!(!status.success(), "nobody could {attempt}");
    }
    // A second agent is rejected even if it uses a different run directory.
    let other = lab.dir().join("other");
    fs::create_dir_all(&other)?;
    let mut second = host.netns().command("timeout");
    second
        .args(["-k", "1", "20"])
        .arg(host.binary_path()?)
        .args(["run", "--host", "h1", "--config"]);
    let output = second
        .arg(host.config_path())
        .arg("--run-dir")
        .arg(&other)
        .output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(1) && said.contains("another onemac agent"),
        "{output:?}"
    );
    ensure_incarnations_are_stable(&lab)
}

#[test]
#[ignore = "needs root"]
fn corrupt_sysctl_backup_does_not_block_startup() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    host.start_agent()?;
    lab.wait_settled()?;
    host.kill_agent();
    let file = host.run_dir().join("sysctls.json");
    ensure!(file.exists(), "there are no former settings");
    // A full disk or a power failure can leave the file empty or truncated.
    for broken in ["", "{ \"boot\": \"7"] {
        fs::write(&file, broken)?;
        host.start_agent()?;
        lab.wait_settled()?;
        wait_for_warning(
            &lab,
            host,
            "sysctl-backup-unreadable",
            "cannot read the saved sysctl values",
        )?;
        ensure!(fs::read_to_string(host.run_dir().join("sysctls.json.broken"))? == broken);
        host.kill_agent();
    }
    fs::write(&file, "")?;
    let clean = host.onemac(&["clean"])?;
    ensure!(
        clean.code == 0 && clean.stderr.contains("cannot read the saved sysctl values"),
        "{clean:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn oversized_reports_arrive_over_service_network() -> Result<()> {
    let mut plan = Plan::hosts(3);
    plan.config.slices = 4096;
    let service = |n: u16| {
        format!(
            "  - {{ name: service-{n}, ports: [{}], protocols: [udp] }}\n",
            1000 + n
        )
    };
    plan.config.more = format!("services:\n{}", (1..=5).map(service).collect::<String>());
    let lab = Lab::build(&plan)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    // Wait longer than the age limit below, so that frames sent during startup do not count.
    sleep(STALL_DURATION);
    lab.wait_until("frames of all hosts at all hosts", PATIENCE, || {
        for host in lab.hosts() {
            let status = host.status()?;
            for peer in status["hosts"].as_array().context("no hosts")? {
                let ms = peer["wire_ms"].as_u64();
                let fresh = peer["name"] == host.name() || ms.is_some_and(|ms| ms < 2000);
                ensure!(
                    fresh,
                    "at {} the frames of {} are {ms:?} ms old",
                    host.name(),
                    peer["name"]
                );
            }
        }
        Ok(true)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn only_owner_replies_to_packets_sent_to_host_mac() -> Result<()> {
    const PORT: u16 = 9000;
    let lab = Lab::build(&Plan::hosts(3))?;
    let _servers = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(PORT))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    crate::relay::misdirected::wait_until_relaying(&lab)?;
    let wire = Injector::open(lab.neighbour(), "eth0")?;
    let us = mac(addr::NEIGHBOUR_MAC);
    for client in neighbour_v4(20) {
        let socket = lab
            .neighbour()
            .within(|| Ok(UdpSocket::bind((client, 0))?))?;
        let port = socket.local_addr()?.port();
        let answer = lab
            .host(1)
            .onemac(&["owner", &IpAddr::V4(client).to_string(), "--json"])?;
        let owner: Value = serde_json::from_str(&answer.stdout)?;
        let owner = owner["owner"].as_str().context("no owner")?.to_owned();
        let (host, to) = (
            lab.host(usize::from(client.octets()[3] % 3) + 1),
            (addr::VIP4.into(), PORT),
        );
        wire.send(&udp_datagram(
            us,
            mac(&host.mac()),
            (client.into(), port),
            to,
            b"whose?",
        ))?;
        // Only the owner may reply. A reply from another host would arrive before the owner's next
        // one.
        let mut buffer = [0; 64];
        for round in ["to the own MAC addresses", "as a client does"] {
            socket.set_read_timeout(Some(PATIENCE))?;
            let length = socket.recv(&mut buffer)?;
            let said = String::from_utf8_lossy(&buffer[..length]).into_owned();
            ensure!(
                said == format!("{owner} 6"),
                "{said} answers {client} {round}, whose owner is {owner}"
            );
            if round == "to the own MAC addresses" {
                sleep(Duration::from_millis(50));
                socket.set_nonblocking(true)?;
                ensure!(
                    socket.recv(&mut buffer).is_err(),
                    "{client} was answered twice"
                );
                socket.set_nonblocking(false)?;
                socket.send_to(b"whose?", (addr::VIP4, PORT))?;
            }
        }
    }
    Ok(())
}

/// Counts the inputs in a recording. Each entry is a 4-byte little-endian length followed by that
/// many bytes.
fn entries(recording: &Path) -> Result<usize> {
    let bytes = fs::read(recording)?;
    let (mut rest, mut count) = (bytes.as_slice(), 0);
    while let Some((length, more)) = rest.split_first_chunk() {
        let Some(after) = more.get(u32::from_le_bytes(*length) as usize..) else {
            break;
        };
        (rest, count) = (after, count + 1);
    }
    Ok(count)
}

fn frames_sent(host: &Host) -> Result<usize> {
    let frames = host.netns().interface_counter("eth0", "tx_packets")?;
    Ok(frames.try_into()?)
}

#[test]
#[ignore = "needs root"]
fn unauthenticated_flood_does_not_expire_lease() -> Result<()> {
    const LOAD: Load = Load {
        v4: 20,
        v6: 20,
        interval: Duration::from_millis(100),
    };
    let lab = Lab::build(&Plan::hosts(3))?;
    lab.start_responders()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let host = lab.host(1);
    let recording = lab.dir().join("recording");
    let arguments = vec!["--record".into(), recording.clone().into()];
    let kinds = kinds(
        &lab,
        host,
        AgentOptions {
            arguments,
            ..AgentOptions::default()
        },
        lab.host(2),
    )?;
    let before = host.incarnation()?;
    let clients = Clients::start(lab.clients(), LOAD)?;
    let count = || -> Result<_> { Ok((entries(&recording)?, frames_sent(host)?, Instant::now())) };
    let since = |(inputs, frames, began): (usize, usize, Instant)| -> Result<(f64, f64)> {
        let a_second = |count: usize| count as f64 / began.elapsed().as_secs_f64();
        Ok((
            a_second(entries(&recording)? - inputs),
            a_second(frames_sent(host)? - frames),
        ))
    };
    let calm = count()?;
    sleep(STALL_DURATION);
    let calm = since(calm)?;
    for kind in kinds {
        let busy = count()?;
        let flood = Flood::start(lab.neighbour(), kind.frames, 50_000)?;
        let until = Instant::now() + STALL_DURATION;
        while Instant::now() < until {
            // The flood does not reach the other hosts, so only the test machine itself can delay
            // them.
            let now = host.incarnation().with_context(|| kind.name)?;
            ensure!(
                now == before,
                "{}: the host began anew\n{}",
                kind.name,
                host.agent_log(20)
            );
            sleep(Duration::from_millis(100));
        }
        let (busy, rate) = (since(busy)?, flood.stop()?);
        println!(
            "{}, {rate} a second: (inputs, frames sent) a second {busy:?}, without it {calm:?}",
            kind.name
        );
        // Greetings have their own rate limit of 50 per second.
        let little = busy.0 < calm.0 * 2.0 + 20.0 && busy.1 < calm.1 * 2.0 + 100.0;
        ensure!(
            little,
            "{}: (inputs, frames sent) a second are {busy:?}, without it {calm:?}",
            kind.name
        );
        lab.wait_settled().context(kind.name)?;
    }
    let ended = Instant::now();
    lab.wait_until("every client is served", PATIENCE, || {
        Ok(clients.all_answered_since(ended))
    })?;
    clients.stop()?.ensure_no_duplicates("in a flood")
}
