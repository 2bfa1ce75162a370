//! Tests that connections in director mode survive changes to the real servers, even when combined
//! with other faults.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::thread;

use anyhow::{Context, Result, ensure};
use onemac_test_env::network::frames::{Injector, mac};
use onemac_test_env::{
    AgentOptions, Lab, PATIENCE, Plan, RealServer, Server, addr, client_v4, client_v6,
    connect_from, has_warning,
};
use onemac_testkit::frames::{ACK, ethernet_ip, tcp_packet};
use socket2::SockRef;

pub(super) const PORT: u16 = 5300;
/// Addresses of the first two real servers, when on the service network and when behind the
/// directors.
pub(super) const ON_LAN: [&str; 2] = ["192.0.2.151", "192.0.2.152"];
const BEHIND: [&str; 2] = ["10.77.0.151", "10.77.0.152"];

/// A connection on which the server has already sent its name.
pub(super) struct Reader {
    pub client: IpAddr,
    pub server: String,
    pub connection: BufReader<TcpStream>,
}

impl Reader {
    fn connect(client: IpAddr, port: u16) -> Result<Self> {
        let vip: IpAddr = if client.is_ipv4() {
            addr::VIP4.into()
        } else {
            addr::VIP6.into()
        };
        let mut connection =
            BufReader::new(connect_from(client, SocketAddr::new(vip, port), PATIENCE)?);
        let mut server = String::new();
        connection.read_line(&mut server)?;
        Ok(Reader {
            client,
            server: server.trim().into(),
            connection,
        })
    }

    fn fetch(&mut self, bytes: usize) -> std::io::Result<()> {
        writeln!(self.connection.get_mut(), "{bytes}")?;
        self.connection.read_exact(&mut vec![0; bytes])
    }
}

pub(super) fn fetch_all(readers: &mut [Reader], bytes: usize) -> Result<()> {
    for reader in readers {
        let fetched = reader.fetch(bytes);
        fetched.with_context(|| {
            format!(
                "the connection of {} to {} broke",
                reader.client, reader.server
            )
        })?;
    }
    Ok(())
}

/// Returns the config for a service with fast health checks, the given `backends` keys and the
/// given real servers.
pub(super) fn service(port: u16, keys: &str, servers: &[&str]) -> String {
    let servers: String = servers
        .iter()
        .map(|address| format!("{{ address: \"{address}\" }}, "))
        .collect();
    format!(
        "  - {{ name: to-{port}, ports: [{port}], backends: {{ engine: nft, {keys}, check: {{ \
         type: tcp, interval: 500ms, timeout: 500ms }}, servers: [{servers}] }} }}\n"
    )
}

/// Starts directors for the given services, and real servers that listen on [`PORT`] and the next
/// port.
pub(super) fn start(
    plan: Plan,
    services: &[String],
    machines: u8,
) -> Result<(Lab, Vec<RealServer>, Vec<Server>)> {
    start_with(plan, services, machines, |_| Ok(()))
}

/// Like [`start`], but calls `prepare` before anything runs in the lab.
fn start_with(
    mut plan: Plan,
    services: &[String],
    machines: u8,
    prepare: impl FnOnce(&Lab) -> Result<()>,
) -> Result<(Lab, Vec<RealServer>, Vec<Server>)> {
    plan.config.more = format!("services:\n{}", services.concat());
    let lab = Lab::build(&plan)?;
    prepare(&lab)?;
    let plug = if plan.gossip_network {
        RealServer::start_behind_directors
    } else {
        RealServer::start
    };
    let machines = (1..=machines)
        .map(|n| plug(&lab, n))
        .collect::<Result<Vec<_>>>()?;
    if !plan.gossip_network {
        machines.iter().try_for_each(RealServer::assign_vips)?;
    }
    let serve = |machine: &RealServer| {
        let everywhere = [
            addr::VIP4.into(),
            addr::VIP6.into(),
            machine.v4(),
            machine.v6(),
        ];
        [PORT, PORT + 1]
            .map(|port| Server::start(machine.netns(), &machine.name(), &everywhere, port))
    };
    let servers = machines
        .iter()
        .flat_map(serve)
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok((lab, machines, servers))
}

/// Connects the clients, retrying until their connections are spread over `servers` real servers.
pub(super) fn connect(
    lab: &Lab,
    clients: &[IpAddr],
    port: u16,
    servers: usize,
) -> Result<Vec<Reader>> {
    let mut readers: Vec<Reader> = Vec::new();
    lab.wait_until("every server to have clients", PATIENCE, || {
        readers = lab.clients().within(|| {
            clients
                .iter()
                .map(|client| Reader::connect(*client, port))
                .collect()
        })?;
        Ok(readers
            .iter()
            .map(|reader| &reader.server)
            .collect::<BTreeSet<_>>()
            .len()
            == servers)
    })?;
    Ok(readers)
}

fn drain(lab: &Lab, server: &str, port: u16) -> Result<()> {
    let drained = lab.host(1).onemac(&[
        "backend",
        "drain",
        server,
        "--service",
        &format!("to-{port}"),
    ])?;
    ensure!(drained.code == 0, "{drained:?}");
    Ok(())
}

/// Waits until the given map in a host's nftables table contains a connection.
fn wait_for_map_entry(lab: &Lab, host: usize, family: &str, map: &str) -> Result<()> {
    let list = || {
        lab.host(host)
            .netns()
            .run("nft", &["list", "map", family, "onemac", map])
    };
    lab.wait_until(
        &format!("a connection in {map} of h{host}"),
        PATIENCE,
        || Ok(list()?.contains(" : 0x")),
    )
    .map(drop)
}

/// The replies cross a low-MTU link, so the router's ICMP errors must reach the drained server,
/// which the hash no longer selects. Then the connections' director fails.
#[test]
#[ignore = "needs root"]
fn connections_to_drained_server_survive_low_mtu_and_failover() -> Result<()> {
    let plan = Plan {
        narrow_mtu: Some(1300),
        ..Plan::hosts(2).lease("2s")
    };
    let v6 = [
        "2001:db8:0:1::2:1",
        "2001:db8:0:1::2:2",
        "2001:db8:0:1::2:3",
    ];
    let servers = [&ON_LAN[..], &["192.0.2.153"], &v6].concat();
    let (lab, _machines, _servers) = start(plan, &[service(PORT, "method: direct", &servers)], 3)?;
    let mut readers = connect(&lab, &[client_v4(30), client_v6(30)].concat(), PORT, 3)?;
    drain(&lab, ON_LAN[0], PORT)?;
    drain(&lab, v6[0], PORT)?;
    for (host, map) in [
        (1, "inherited_flows4"),
        (1, "inherited_flows6"),
        (2, "inherited_flows4"),
        (2, "inherited_flows6"),
    ] {
        wait_for_map_entry(&lab, host, "netdev", map)?;
    }
    fetch_all(&mut readers, 100_000)?;
    lab.host(1).power_off()?;
    lab.wait_settled()?;
    fetch_all(&mut readers, 10_000)?;

    // A server that is down cannot reset its connections, so the directors must do it.
    lab.switch().netns().ip("link set s2 down")?;
    for reader in readers.iter_mut().filter(|reader| reader.server == "s2") {
        let ended = reader.fetch(10_000).err().map(|error| error.kind());
        ensure!(
            ended == Some(ErrorKind::ConnectionReset),
            "{} was told {ended:?}",
            reader.client
        );
    }
    fetch_all(
        &mut readers
            .into_iter()
            .filter(|reader| reader.server != "s2")
            .collect::<Vec<_>>(),
        10_000,
    )
}

/// Clients keep sending and the kernel keeps trying to resolve the server's MAC address. The server
/// must still be detected as down when it does not reply.
#[test]
#[ignore = "needs root"]
fn nat_resets_connections_to_failed_server() -> Result<()> {
    let plan = Plan {
        gossip_network: true,
        ..Plan::hosts(2).lease("2s")
    };
    let by_gateway = service(
        PORT,
        "method: nat, gateway: { address: 10.77.0.254, interface: eth1 }",
        &BEHIND,
    );
    let (lab, _machines, _servers) = start(
        plan,
        &[
            by_gateway,
            service(PORT + 1, "method: nat, snat: true", &BEHIND),
        ],
        2,
    )?;
    for port in [PORT, PORT + 1] {
        let mut readers = connect(&lab, &client_v4(30), port, 2)?;
        lab.switch().netns().ip("link set s2 down")?;
        for reader in &mut readers {
            writeln!(reader.connection.get_mut(), "10")?;
        }
        for mut reader in readers {
            let told = reader
                .connection
                .read_exact(&mut [0; 10])
                .map_err(|error| error.kind());
            let wanted = if reader.server == "s2" {
                Err(ErrorKind::ConnectionReset)
            } else {
                Ok(())
            };
            ensure!(
                told == wanted,
                "port {port}: {} was told {told:?} of {}",
                reader.client,
                reader.server
            );
        }
        lab.switch().netns().ip("link set s2 up")?;
    }

    // The same applies to connections inherited from a director that has failed.
    let wait_backends = |what: &str, is_so: &dyn Fn(&serde_json::Value) -> bool| {
        lab.wait_until(what, PATIENCE, || {
            let all = lab
                .hosts()
                .iter()
                .map(|host| host.status())
                .collect::<Result<Vec<_>>>()?;
            let mut services = all
                .iter()
                .flat_map(|status| status["services"].as_array().into_iter().flatten());
            Ok(services.all(|service| {
                service["backends"]
                    .as_array()
                    .is_none_or(|all| all.iter().all(is_so))
            }))
        })
    };
    wait_backends("all servers to be healthy", &|server| {
        server["healthy"] == true
    })?;
    lab.host(2).netns().run(
        "nft",
        &["flush", "map", "inet", "onemac", "inherited_flows4"],
    )?;
    let mut readers = connect(&lab, &client_v4(30), PORT, 2)?;
    [PORT, PORT + 1]
        .into_iter()
        .try_for_each(|port| drain(&lab, BEHIND[1], port))?;
    wait_backends("a drained server", &|s| {
        (s["weight"] == 0) == (s["address"] == "10.77.0.152")
    })?;
    wait_for_map_entry(&lab, 2, "inet", "inherited_flows4")?;
    lab.host(1).power_off()?;
    lab.wait_settled()?;
    fetch_all(&mut readers, 10)?;
    lab.switch().netns().ip("link set s2 down")?;
    for reader in readers.iter_mut().filter(|reader| reader.server == "s2") {
        let ended = reader.fetch(10).err().map(|error| error.kind());
        ensure!(
            ended == Some(ErrorKind::ConnectionReset),
            "{} was told {ended:?}",
            reader.client
        );
    }
    Ok(())
}

/// The real server and its connections are still up, but the operator has configured clients to be
/// disconnected from a server that fails its health check.
#[test]
#[ignore = "needs root"]
fn resets_connections_to_unhealthy_server_when_configured() -> Result<()> {
    let services = [
        (PORT, "method: direct"),
        (PORT + 1, "method: nat, snat: true"),
    ]
    .map(|(port, method)| {
        service(
            port,
            &format!("{method}, inhibit_on_failure: false"),
            &ON_LAN,
        )
    });
    let (lab, _machines, mut servers) = start(Plan::hosts(2).lease("2s"), &services, 2)?;
    for port in [PORT + 1, PORT] {
        let mut readers = connect(&lab, &client_v4(30), port, 2)?;
        // The second server stops accepting connections on this port, but keeps serving its
        // existing ones.
        servers.pop();
        for reader in &mut readers {
            let mut told = reader.fetch(10);
            lab.wait_until("the clients of s2 alone to be told", PATIENCE, || {
                if reader.server == "s2" && told.is_ok() {
                    told = reader.fetch(10);
                }
                Ok(told.is_err() == (reader.server == "s2"))
            })?;
            // The server may have acknowledged a request just before the director cut it off. The
            // client then has nothing to retransmit, and is reset only when it sends again.
            if told
                .as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
            {
                told = reader.fetch(10);
                ensure!(
                    told.is_err(),
                    "{} stalled and was then served",
                    reader.client
                );
            }
            let told = told.map_err(|error| error.kind());
            ensure!(
                told.is_ok() || told == Err(ErrorKind::ConnectionReset),
                "{}: {told:?}",
                reader.client
            );
        }
    }
    Ok(())
}

/// Clients have finished sending and are still reading when their director fails.
#[test]
#[ignore = "needs root"]
fn half_closed_connections_to_drained_server_survive_failover() -> Result<()> {
    const BYTES: usize = 1_000_000;
    let (lab, _machines, _servers) = start(
        Plan::hosts(2).lease("2s"),
        &[service(PORT, "method: direct", &ON_LAN)],
        2,
    )?;
    let mut readers = connect(&lab, &client_v4(40), PORT, 2)?;
    for reader in &mut readers {
        let stream = reader.connection.get_mut();
        // A small receive buffer keeps most of the response queued on the server.
        SockRef::from(&*stream).set_recv_buffer_size(16_384)?;
        writeln!(stream, "{BYTES}")?;
        stream.shutdown(Shutdown::Write)?;
    }
    drain(&lab, ON_LAN[0], PORT)?;
    wait_for_map_entry(&lab, 2, "netdev", "inherited_flows4")?;
    lab.host(1).power_off()?;
    lab.wait_settled()?;
    // Read concurrently. If the reads were sequential, the last connections would be idle for
    // minutes on a busy machine.
    let read = |reader: &mut Reader| {
        let read = reader.connection.read_exact(&mut vec![0; BYTES]);
        read.with_context(|| {
            format!(
                "the connection of {} to {} broke",
                reader.client, reader.server
            )
        })
    };
    thread::scope(|scope| {
        let all: Vec<_> = readers
            .iter_mut()
            .map(|reader| scope.spawn(move || read(reader)))
            .collect();
        all.into_iter()
            .try_for_each(|reader| reader.join().expect("no panic"))
    })
}

/// A client retransmits its SYN, and conntrack would normally send every retransmission to the
/// server that got the first one.
#[test]
#[ignore = "needs root"]
fn nat_redirects_pending_connections_when_server_fails() -> Result<()> {
    let services = [service(PORT, "method: nat, snat: true", &ON_LAN)];
    let (lab, machines, _servers) = start(Plan::hosts(2).lease("2s"), &services, 2)?;
    let clients = client_v4(20);
    connect(&lab, &clients, PORT, 2)?;
    // The server still replies to ARP, so it is not considered down.
    machines[1].netns().run(
        "nft",
        &["table ip dead { chain in { type filter hook input priority 0; drop; }; }"],
    )?;
    let come = |client: &IpAddr| lab.clients().within(|| Reader::connect(*client, PORT));
    thread::scope(|scope| {
        let all: Vec<_> = clients
            .iter()
            .map(|client| scope.spawn(|| come(client)))
            .collect();
        all.into_iter()
            .try_for_each(|client| client.join().expect("no panic").map(drop))
    })
}

/// Makes h1 see a machine with little memory, so that its two connection maps have the minimum
/// size.
fn limit_memory(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let (meminfo, wrapper) = (host.dir().join("meminfo"), host.dir().join("wrapper"));
    fs::write(&meminfo, "MemTotal: 1048576 kB\n")?;
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount --bind \"$0\" /proc/meminfo && exec \"$@\"' \
         '{}' '{}' \"$@\"\n",
        meminfo.display(),
        host.binary_path()?.display()
    );
    fs::write(&wrapper, script)?;
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
    host.install_binary(&wrapper)
}

/// Servers are drained after other connections have filled the first connection map, and then the
/// second one too.
#[test]
#[ignore = "needs root"]
fn drain_keeps_connections_beyond_the_first_map_and_is_refused_when_both_are_full() -> Result<()> {
    const MAP: u32 = 131_072;
    let servers = [ON_LAN[0], ON_LAN[1], "192.0.2.153"];
    let services = [service(PORT, "method: direct", &servers).replace("500ms", "3s")];
    let (lab, machines, _servers) =
        start_with(Plan::hosts(1).lease("5s"), &services, 3, limit_memory)?;
    // The filler clients do not exist, so the servers must not reply to them.
    let deaf = "table ip deaf { chain in { type filter hook input priority 0; ip saddr \
                198.19.0.0/16 drop; }; }";
    machines
        .iter()
        .try_for_each(|machine| machine.netns().run("nft", &[deaf]).map(drop))?;
    connect(&lab, &client_v4(40), PORT, 3)?;
    let (wire, mut sent) = (
        Injector::open(lab.switch().netns(), &lab.host(1).port())?,
        0..,
    );
    let mut fill = |connections: u32| {
        sent.by_ref()
            .take(connections as usize)
            .try_for_each(|n: u32| {
                let client = (Ipv4Addr::new(198, 19, 0, n as u8), 1024 + (n >> 8) as u16);
                let packet = tcp_packet(client.into(), (addr::VIP4, PORT).into(), ACK, &[]);
                let frame = ethernet_ip(mac(addr::CLUSTER_MAC), mac(addr::ROUTER_MAC), &packet);
                // A connection gets the long timeout only after its second segment.
                (0..2).try_for_each(|_| wire.send(&frame))
            })
    };
    fill(MAP)?;
    let mut readers = connect(&lab, &client_v4(60), PORT, 3)?;
    wait_for_map_entry(&lab, 1, "netdev", "more_flows4")?;
    drain(&lab, servers[0], PORT)?;
    connect(&lab, &client_v4(60), PORT, 2)?;
    fetch_all(&mut readers, 10)?;

    fill(MAP)?;
    lab.wait_until("commands to warn of the full table", PATIENCE, || {
        fill(2000)?;
        let unchanged = lab
            .host(1)
            .onemac(&["backend", "weight", servers[1], "1"])?;
        Ok(unchanged.stdout.contains("connection table is full"))
    })?;
    ensure!(
        has_warning(&lab.host(1).status()?, "connection-table-full"),
        "status does not warn"
    );
    readers.extend(connect(&lab, &client_v4(60), PORT, 2)?);
    let refused = lab.host(1).onemac(&["backend", "drain", servers[1]])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("connection table is full"),
        "{refused:?}"
    );
    fetch_all(&mut readers, 10)
}

/// The two services translate to different ports of the same machines, as HTTP and HTTPS usually
/// do.
#[test]
#[ignore = "needs root"]
fn linked_nat_services_send_a_client_to_the_same_machine() -> Result<()> {
    let translated = |port: u16, to: u16, keys: &str| {
        let service = service(port, "method: nat, snat: true", &ON_LAN);
        service
            .replace("\" }", &format!("\", port: {to} }}"))
            .replace("backends:", &format!("{keys}backends:"))
    };
    let services = [
        translated(80, PORT, ""),
        translated(443, PORT + 1, "follows: to-80, "),
    ];
    let (lab, _machines, _servers) = start(Plan::hosts(2).lease("3s"), &services, 2)?;
    // Retry, because a director may not have checked all servers yet.
    lab.wait_until("every client to have one machine", PATIENCE, || {
        let (http, https) = (
            connect(&lab, &client_v4(60), 80, 2)?,
            connect(&lab, &client_v4(60), 443, 2)?,
        );
        let same = http
            .iter()
            .zip(&https)
            .filter(|(http, https)| http.server == https.server)
            .count();
        ensure!(
            same == http.len(),
            "only {same} of {} clients have one machine",
            http.len()
        );
        Ok(true)
    })
    .map(drop)
}

/// A connection map of another size would replace the table, and so lose the connections.
#[test]
#[ignore = "needs root"]
fn connections_survive_changes_of_the_directors_memory() -> Result<()> {
    let direct = |servers: &[&str]| service(PORT, "method: direct", servers);
    let (lab, _machines, _servers) = start(Plan::hosts(1).lease("3s"), &[direct(&ON_LAN)], 3)?;
    let host = lab.host(1);
    let mut readers = connect(&lab, &client_v4(30), PORT, 2)?;
    fetch_all(&mut readers, 10)?;

    let meminfo = host.dir().join("meminfo");
    let set_memory = |gib: u64| fs::write(&meminfo, format!("MemTotal: {} kB\n", gib << 20));
    let table_handle = || -> Result<Option<String>> {
        let list = ["--handle", "--terse", "list table netdev onemac"];
        let listing = host.netns().run("nft", &list)?;
        Ok(listing.lines().next().map(str::to_owned))
    };
    let table = table_handle()?;

    // At least one of these sizes differs from the test machine's.
    for gib in [16, 8] {
        set_memory(gib)?;
        host.kill_agent();
        host.forget_short_runs();
        host.start_agent_with(AgentOptions {
            meminfo: Some(meminfo.clone()),
            ..AgentOptions::default()
        })?;
        lab.wait_settled()?;
        ensure!(table_handle()? == table, "a restart replaced the table");
    }

    set_memory(32)?;
    let mut config = lab.config().clone();
    let servers = [ON_LAN[0], ON_LAN[1], "192.0.2.153"];
    config.more = format!("services:\n{}", direct(&servers));
    host.write_config(&config)?;
    let reload = host.onemac(&["reload"])?;
    ensure!(reload.code == 0, "{reload:?}");

    connect(&lab, &client_v4(30), PORT, 3)?;
    ensure!(table_handle()? == table, "the reload replaced the table");
    fetch_all(&mut readers, 10)
}
