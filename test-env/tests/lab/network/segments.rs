//! Tests two segments on the same hosts, each with its own cluster. The default agent uses eth0,
//! and the `dmz` instance uses eth1.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{
    Host, Lab, Netns, PATIENCE, Plan, Process, Server, Snapshot, addr, client_v4, client_v6,
    connect_from, fetch_tcp, known_event_kind, query_udp,
};
use serde_json::Value;

const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const PORT: u16 = 7000;
const DMZ_VIPS: [&str; 2] = ["198.51.100.53", "2001:db8:0:2::53"];
const DMZ: &str = r#"cluster: dmz
secret_file: secret.key
vips: [198.51.100.53, "2001:db8:0:2::53"]
timing: { lease: 3s }
hosts:
  - { name: h1, gossip: "198.51.100.11:7946", interface: eth1 }
  - { name: h2, gossip: "198.51.100.12:7946", interface: eth1 }
services: [{ name: app, ports: [7000], protocols: [tcp, udp], track: sessions }]
"#;

struct Segments {
    _servers: Vec<Server>,
    /// The client machine on the second segment.
    clients: Netns,
    lab: Lab,
}

impl Segments {
    fn build() -> Result<Self> {
        let lab = Lab::build(&Plan::hosts(2).lease("3s"))?;
        let clients = Netns::create(&format!("{}dmz", lab.prefix()))?;
        lab.switch().netns().ip("link add dmz up type bridge")?;
        let plug = |netns: &Netns, port: &str, numbers: std::ops::Range<u8>| {
            let cable = format!(
                "link add {port} up master dmz type veth peer name eth1 netns {}",
                netns.name()
            );
            lab.switch().netns().ip(&cable)?;
            netns.sysctl(&[("net.ipv6.conf.eth1.accept_dad", "0")])?;
            let add = |n| {
                format!(
                    "addr add 198.51.100.{n}/24 dev eth1\naddr add 2001:db8:0:2::{n}/64 dev eth1 \
                     nodad\n"
                )
            };
            netns.ip(&format!(
                "link set eth1 up\n{}",
                numbers.map(add).collect::<String>()
            ))
        };
        plug(&clients, "dmz-clients", 100..112)?;
        let mut servers = Vec::new();
        for (n, host) in (11..).zip(lab.hosts()) {
            plug(host.netns(), &format!("dmz-{n}"), n..n + 1)?;
            fs::write(host.dir().join("dmz.yaml"), DMZ)?;
            let vips = [DMZ_VIPS[0].parse()?, DMZ_VIPS[1].parse()?];
            servers.extend([
                host.start_server(PORT)?,
                Server::start(host.netns(), &host.name(), &vips, PORT)?,
            ]);
        }
        Ok(Segments {
            _servers: servers,
            clients,
            lab,
        })
    }

    /// Waits until all clients of the second segment are served, by exactly these hosts.
    fn dmz_is_served_by(&self, hosts: &[&str]) -> Result<()> {
        let clients =
            (100..112).flat_map(|n| [format!("198.51.100.{n}"), format!("2001:db8:0:2::{n}")]);
        let clients = clients
            .map(|client| client.parse())
            .collect::<Result<Vec<IpAddr>, _>>()?;
        let vips = [DMZ_VIPS[0].parse()?, DMZ_VIPS[1].parse()?];
        let all = || served(&self.clients, &clients, vips, hosts).map(|()| true);
        self.lab
            .wait_until(&format!("dmz is served by {hosts:?}"), PATIENCE, all)
            .map(drop)
    }

    /// Checks that both hosts serve the first segment on the first attempt, and that their agents
    /// have made no repairs and have no warnings.
    fn first_is_untouched(&self, when: &str) -> Result<()> {
        let (clients, vips) = (
            [client_v4(12), client_v6(12)].concat(),
            [addr::VIP4.into(), addr::VIP6.into()],
        );
        served(self.lab.clients(), &clients, vips, &["h1", "h2"]).context(when.to_owned())?;
        for host in self.lab.hosts() {
            ensure_quiet(&host.status()?, &host.onemac(&["events", "--json"])?.stdout)
                .context(when.to_owned())?;
            ensure_local_clients_reach(host, addr::VIP4.into()).context(when.to_owned())?;
        }
        Ok(())
    }
}

fn served(netns: &Netns, clients: &[IpAddr], vips: [IpAddr; 2], hosts: &[&str]) -> Result<()> {
    let mut seen = BTreeSet::new();
    for client in clients {
        let to = SocketAddr::new(vips[usize::from(client.is_ipv6())], PORT);
        seen.insert(query_udp(netns, *client, to, 10, REPLY_TIMEOUT)?.0);
        seen.insert(fetch_tcp(netns, *client, to, 10_000, REPLY_TIMEOUT)?);
    }
    ensure!(seen.iter().eq(hosts), "served by {seen:?}");
    Ok(())
}

fn ensure_quiet(status: &Value, events: &str) -> Result<()> {
    ensure!(
        status["warnings"].as_array().is_some_and(Vec::is_empty),
        "{:#}",
        status["warnings"]
    );
    ensure!(!events.contains(known_event_kind("repaired")), "{events}");
    Ok(())
}

/// Checks that local clients reach the VIP through the agent's route, without using the VIP as
/// their source address.
fn ensure_local_clients_reach(host: &Host, vip: IpAddr) -> Result<()> {
    let route = host.netns().ip(&format!("route get {vip}"))?;
    ensure!(
        route.contains("mtu") && !route.contains(&format!("src {vip} ")),
        "{route}"
    );
    fetch_tcp(
        host.netns(),
        [0; 4].into(),
        (vip, PORT).into(),
        10,
        REPLY_TIMEOUT,
    )
    .map(drop)
}

/// Runs a command for an instance, and returns its exit code and combined output.
fn onemac(host: &Host, instance: &str, arguments: &str) -> Result<(Option<i32>, String)> {
    let mut command = host.netns().command("timeout");
    command
        .args(["-k", "1", "30"])
        .arg(host.binary_path()?)
        .args(arguments.split(' '))
        .current_dir(host.dir());
    let output = command
        .arg("--run-dir")
        .arg(host.dir().join(format!("onemac@{instance}")))
        .output()?;
    Ok((
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat())?,
    ))
}

fn dmz(host: &Host, arguments: &str) -> Result<String> {
    let (code, said) = onemac(host, "dmz", arguments)?;
    ensure!(
        code == Some(0),
        "{arguments} on {}: {code:?}: {said}",
        host.name()
    );
    Ok(said)
}

fn start_dmz(host: &Host) -> Result<Process> {
    let mut command = host
        .netns()
        .command(&host.binary_path()?.display().to_string());
    command
        .args([
            "run",
            "--instance",
            "dmz",
            "--host",
            &host.name(),
            "--config",
        ])
        .arg(host.dir().join("dmz.yaml"));
    command.arg("--run-dir").arg(host.dir().join("onemac@dmz"));
    Process::start(
        command,
        "onemac run --instance dmz",
        &host.dir().join("dmz.log"),
        false,
    )
}

fn stop(mut agent: Process) -> Result<()> {
    agent.signal(Signal::SIGTERM)?;
    ensure!(
        agent.wait_exit(PATIENCE)?.success(),
        "{}",
        agent.log_tail(20)
    );
    Ok(())
}

/// Fails unless all traces of the agents are gone and everything else is unchanged.
fn ensure_restored(host: &Host, before: &Snapshot) -> Result<()> {
    let left = host.netns().ip("link show")? + &host.netns().run("nft", &["list", "tables"])?;
    ensure!(!left.contains("onemac"), "{left}");
    before.ensure_same(
        &Snapshot::take(host.netns())?,
        &format!("after all agents of {}", host.name()),
    )
}

#[test]
#[ignore = "needs root"]
fn segments_are_independent() -> Result<()> {
    let segments = Segments::build()?;
    let lab = &segments.lab;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let before = [Snapshot::take(h1.netns())?, Snapshot::take(h2.netns())?];
    // Start the named instance first, so that it is the one that changes the machine-wide settings.
    let (mut dmz1, dmz2) = (start_dmz(h1)?, start_dmz(h2)?);
    segments.dmz_is_served_by(&["h1", "h2"])?;
    lab.start_agents()?;
    lab.wait_settled()?;
    segments.first_is_untouched("at the start")?;
    dmz(h1, "doctor")?;
    ensure!(
        h1.onemac(&["doctor"])?.code == 0,
        "{:?}",
        h1.onemac(&["doctor"])?
    );
    let counted = r#"onemac_packets_total{cluster="dmz",service="app",outcome="accepted"}"#;
    ensure!(
        dmz(h1, "metrics")?.contains(counted),
        "the counters are those of the instance's tables"
    );

    drain_and_resume_dmz(&segments)?;

    dmz(h1, "restart")?;
    segments.dmz_is_served_by(&["h1", "h2"])?;
    segments.first_is_untouched("after a restart")?;

    dmz1.kill();
    segments.dmz_is_served_by(&["h2"])?;
    let said = dmz(h1, "clean")?;
    ensure!(
        said.trim() == "removed interface onemac0-dmz and its addresses, nftables table onemac-dmz",
        "{said}"
    );
    segments.first_is_untouched("after a kill and a clean")?;
    let dmz1 = start_dmz(h1)?;
    segments.dmz_is_served_by(&["h1", "h2"])?;
    segments.first_is_untouched("after a new start")?;

    // Now do the reverse: stop the default agents and check that the instance is unaffected.
    h1.kill_agent();
    ensure!(h1.onemac(&["clean"])?.code == 0);
    ensure!(h2.stop_agent()?.success());
    segments.dmz_is_served_by(&["h1", "h2"])?;
    for host in lab.hosts() {
        ensure_quiet(
            &serde_json::from_str(&dmz(host, "status --json")?)?,
            &dmz(host, "events --json")?,
        )?;
        ensure_local_clients_reach(host, DMZ_VIPS[0].parse()?)?;
    }

    // The last agent on a host restores everything that any agent changed, whether through `clean`
    // or a normal exit.
    drop(dmz1);
    dmz(h1, "clean")?;
    ensure_restored(h1, &before[0])?;
    stop(dmz2)?;
    lab.wait_until("h2 is restored", PATIENCE, || {
        ensure_restored(h2, &before[1]).map(|()| true)
    })
    .map(drop)
}

/// A connection and a UDP session survive a drain, even though the other agent's rules do not
/// track sessions.
fn drain_and_resume_dmz(segments: &Segments) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| segments.lab.host(number));
    let to: SocketAddr = (DMZ_VIPS[0].parse::<IpAddr>()?, PORT).into();
    let client: IpAddr = "198.51.100.100".parse()?;
    let (stream, session) = segments.clients.within(|| {
        Ok((
            connect_from(client, to, REPLY_TIMEOUT)?,
            UdpSocket::bind((client, 0))?,
        ))
    })?;
    session.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let ask = || -> Result<[u8; 2]> {
        let mut name = [0; 2];
        session
            .send_to(b"?", to)
            .and_then(|_| session.recv(&mut name))
            .context("the session")?;
        Ok(name)
    };
    let (mut stream, mut name, began) = (BufReader::new(stream), String::new(), ask()?);
    stream.read_line(&mut name)?;
    let (drained, other) = if name.trim() == "h1" {
        (h1, h2)
    } else {
        (h2, h1)
    };
    dmz(drained, "drain")?;
    segments.dmz_is_served_by(&[&other.name()])?;
    writeln!(stream.get_mut(), "1000")?;
    stream.read_exact(&mut [0; 1000])?;
    ensure!(ask()? == began, "the session has moved");
    drop(stream);
    let own = fetch_tcp(drained.netns(), [0; 4].into(), to, 10, REPLY_TIMEOUT)?;
    ensure!(
        own == other.name(),
        "the drained host's own programs are answered by {own}"
    );
    segments.first_is_untouched("after a drain")?;
    dmz(drained, "resume")?;
    segments.dmz_is_served_by(&["h1", "h2"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn both_segments_work_in_relay_mode() -> Result<()> {
    let segments = Segments::build()?;
    let lab = &segments.lab;
    lab.switch().make_strict(lab.hosts())?;
    for (n, host) in (11..).zip(lab.hosts()) {
        lab.switch()
            .netns()
            .ip(&format!("link set dmz-{n} type bridge_slave flood off"))?;
        host.write_config(&Plan::hosts(2).lease("3s").link("relay").config)?;
        fs::write(
            host.dir().join("dmz.yaml"),
            DMZ.replace("timing:", "link: relay\ntiming:"),
        )?;
    }
    let _dmz = [start_dmz(lab.host(1))?, start_dmz(lab.host(2))?];
    lab.start_agents()?;
    lab.wait_settled()?;
    segments.dmz_is_served_by(&["h1", "h2"])?;
    dmz(lab.host(1), "drain")?;
    segments.dmz_is_served_by(&["h2"])?;
    segments.first_is_untouched("after a drain")
}

/// This is what happens at boot and at shutdown.
#[test]
#[ignore = "needs root"]
fn concurrent_start_and_stop_restores_host_state() -> Result<()> {
    let segments = Segments::build()?;
    let (lab, host) = (&segments.lab, segments.lab.host(1));
    let before = Snapshot::take(host.netns())?;
    // Disable session tracking, because a leaving agent would wait for the sessions to expire.
    fs::write(
        host.dir().join("dmz.yaml"),
        DMZ.replace(", track: sessions", ""),
    )?;
    fs::copy(
        host.dir().join("dmz.yaml"),
        lab.host(2).dir().join("dmz.yaml"),
    )?;
    lab.host(2).start_agent()?;
    let _dmz2 = start_dmz(lab.host(2))?;
    for _ in 0..3 {
        host.start_agent()?;
        let agent = start_dmz(host)?;
        lab.wait_settled()?;
        segments.dmz_is_served_by(&["h1", "h2"])?;
        let rules = host.netns().ip("rule show")?;
        ensure!(
            rules.lines().count() == 3 && rules.contains("lookup local"),
            "{rules}"
        );
        host.signal_agent(Signal::SIGTERM)?;
        stop(agent)?;
        ensure!(
            host.wait_agent_exit(PATIENCE)?.success(),
            "{}",
            host.agent_log(20)
        );
        ensure_restored(host, &before)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rejects_conflicting_instances() -> Result<()> {
    let segments = Segments::build()?;
    let (lab, host) = (&segments.lab, segments.lab.host(1));
    lab.start_agents()?;
    lab.wait_settled()?;
    let refused = |instance: &str, (from, to): (&str, &str), words: &str| {
        fs::write(host.dir().join("other.yaml"), DMZ.replacen(from, to, 1))?;
        let (code, said) = onemac(host, instance, "run --host h1 --config other.yaml")?;
        ensure!(
            matches!(code, Some(1 | 2)) && said.contains(words),
            "{to}: {code:?}: {said}"
        );
        Ok(())
    };
    refused(
        "b",
        ("eth1", "eth0"),
        "another agent already uses interface eth0; put all VIPs of one interface into one config \
         file",
    )?;
    let (code, said) = onemac(host, "b", "doctor other.yaml --host h1")?;
    ensure!(
        code == Some(1) && said.contains("another agent already uses interface eth0"),
        "{said}"
    );
    refused(
        "b",
        ("198.51.100.53", "192.0.2.53"),
        "already used by another instance",
    )?;
    refused(
        "b",
        ("198.51.100.11", "192.0.2.11"),
        "choose a different `gossip` port",
    )?;
    let ipvs = "backends: { method: direct, engine: ipvs, servers: [{ address: 198.51.100.21 }] }";
    refused("b", ("track: sessions", ipvs), "set `engine: nft`")?;
    refused("too-long", ("", ""), "1 to 7")?;
    let said = host.onemac(&["clean", "--instance", "dmz"])?;
    ensure!(
        said.code == 2 && said.stderr.contains("must be named onemac@dmz"),
        "{said:?}"
    );
    let _dmz = start_dmz(host)?;
    lab.wait_until("the instance answers", PATIENCE, || {
        dmz(host, "status").map(|_| true)
    })?;
    refused("dmz", ("", ""), "--instance NAME")?;
    refused("b", (":7946", ":7950"), "`onemac clean --instance dmz`")?;
    segments.first_is_untouched("after all refusals")
}
