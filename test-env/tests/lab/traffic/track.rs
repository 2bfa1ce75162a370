//! Tests which packets of a service conntrack does and does not track.

use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use onemac_test_env::clients::tcp::{ConnectionPool, Load};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{
    Host, Lab, PATIENCE, Plan, Server, addr, client_v4, connect_from, fetch_tcp, find_warnings,
    known_code, owned_slices, query_udp,
};
use serde_json::Value;
use socket2::{Domain, Socket, Type};

const PUBLIC: u16 = 53;
const INSIDE: u16 = 5353;

fn start(services: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = format!("services:\n{services}");
    let lab = Lab::build(&plan)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(lab)
}

fn conntrack_count(host: &Host) -> Result<u64> {
    conntrack_number(host, "count")
}

fn conntrack_number(host: &Host, what: &str) -> Result<u64> {
    let number = host.netns().run(
        "cat",
        &[&format!("/proc/sys/net/netfilter/nf_conntrack_{what}")],
    )?;
    Ok(number.trim().parse()?)
}

/// Sends a datagram to the VIP and returns the server's reply, which must come from the port that
/// was queried.
fn query(lab: &Lab, client: IpAddr) -> Result<String> {
    lab.clients().within(|| {
        let socket = UdpSocket::bind((client, 0))?;
        // A connected socket ignores replies from any other address or port.
        socket.connect(SocketAddr::from((addr::VIP4, PUBLIC)))?;
        socket.set_read_timeout(Some(Duration::from_secs(2)))?;
        socket.send(b"question")?;
        let mut buffer = [0; 64];
        let length = socket
            .recv(&mut buffer)
            .with_context(|| format!("{client} got no answer"))?;
        Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
    })
}

/// The hosts redirect the public port to the server's actual port, as operators and Docker do.
#[test]
#[ignore = "needs root"]
fn udp_nat_works_for_tracked_service() -> Result<()> {
    let lab = start(
        "  - { name: dns, ports: [53], protocols: [udp], track: always }\n  - { name: web, ports: \
         [80] }\n",
    )?;
    let mut servers = Vec::new();
    for host in lab.hosts() {
        servers.push(host.start_server(INSIDE)?);
        host.netns().run("nft", &["add", "table", "ip", "nat"])?;
        let chain = "{ type nat hook prerouting priority dstnat; }";
        host.netns()
            .run("nft", &["add", "chain", "ip", "nat", "in", chain])?;
        let rule = format!("udp dport {PUBLIC} redirect to :{INSIDE}");
        host.netns()
            .run("nft", &["add", "rule", "ip", "nat", "in", &rule])?;
    }
    let clients = client_v4(40);
    let mut answers = Vec::new();
    for client in clients {
        lab.wait_until("an answer", PATIENCE, || {
            answers.push(query(&lab, client)?);
            Ok(true)
        })?;
    }
    for host in ["h1 ", "h2 "] {
        ensure!(
            answers.iter().any(|answer| answer.starts_with(host)),
            "{host}answers nobody: {answers:?}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn only_tracked_services_create_conntrack_entries() -> Result<()> {
    let ask_all = |lab: &Lab, port: u16| -> Result<()> {
        let _servers: Vec<Server> = lab
            .hosts()
            .iter()
            .map(|h| h.start_server(port))
            .collect::<Result<_>>()?;
        for client in client_v4(10) {
            fetch_tcp(
                lab.clients(),
                client,
                (addr::VIP4, port).into(),
                1000,
                PATIENCE,
            )?;
        }
        Ok(())
    };
    let entries = |lab: &Lab, port: u16| -> Result<usize> {
        let port = port.to_string();
        let list = ["-L", "-p", "tcp", "--dport", &port];
        lab.hosts()
            .iter()
            .map(|host| Ok(host.netns().run("conntrack", &list)?.lines().count()))
            .sum()
    };
    let quiet = start(
        "  - { name: web, ports: [80], track: never }\n  - { name: default, track: never }\n",
    )?;
    ask_all(&quiet, 80)?;
    for host in quiet.hosts() {
        ensure!(conntrack_count(host)? == 0, "conntrack has entries");
    }
    let both =
        start("  - { name: web, ports: [80], track: never }\n  - { name: mail, ports: [25] }\n")?;
    for port in [80, 25] {
        ask_all(&both, port)?;
    }
    ensure!(
        entries(&both, 80)? == 0,
        "conntrack has entries of the service that is not tracked"
    );
    ensure!(entries(&both, 25)? > 0, "conntrack is not at work at all");
    let status = both.host(1).status()?;
    let table = &status["conntrack"];
    ensure!(
        table["count"].is_u64() && table["max"].as_u64() > Some(0),
        "{status}"
    );
    let told = both.host(1).onemac(&["status"])?.stdout;
    ensure!(!told.contains(known_code("conntrack-full")), "{told}");
    let log = both.host(1).agent_log(1000);
    ensure!(
        log.contains("so that the TCP connections of default, mail survive"),
        "{log}"
    );
    Ok(())
}

/// Fills a host's conntrack table up to the machine-wide limit, which can be changed only from the
/// initial namespace.
struct Filler<'a> {
    host: &'a Host,
    max: u64,
    /// Sequence number of the next entry.
    next: u64,
}

impl<'a> Filler<'a> {
    /// The largest table that the test will fill. A larger one would use too many resources.
    const MAX_ENTRIES: u64 = 1_000_000;

    fn new(host: &'a Host) -> Result<Self> {
        // The first request loads conntrack.
        host.netns().run("conntrack", &["-C"])?;
        let max = conntrack_number(host, "max")?;
        ensure!(
            (1..=Self::MAX_ENTRIES).contains(&max),
            "net.netfilter.nf_conntrack_max of this machine is {max}: this test fills a table of \
             1 to {} entries",
            Self::MAX_ENTRIES
        );
        Ok(Self { host, max, next: 0 })
    }

    /// Adds established connections to the host's own address until the kernel accepts no more.
    /// These entries persist, whereas half-open connections would be evicted.
    fn fill(&mut self) -> Result<()> {
        let file = self.host.dir().join("entries");
        // Repeat, because unreplied entries may be removed in the meantime.
        for _ in 0..20 {
            let missing = self.max.saturating_sub(conntrack_count(self.host)?) + 10;
            let mut entries = String::new();
            for number in self.next..self.next + missing {
                let (a, b, c) = (18 + (number >> 16 & 1), number >> 8 & 255, number & 255);
                let port = 1024 + (number >> 17);
                writeln!(
                    entries,
                    "-A -s 198.{a}.{b}.{c} -d {} -p tcp --sport {port} --dport 443 --state \
                     ESTABLISHED -u SEEN_REPLY,ASSURED -t 3600",
                    self.host.v4()
                )?;
            }
            self.next += missing;
            fs::write(&file, entries)?;
            match self
                .host
                .netns()
                .run("conntrack", &["-R", &file.display().to_string()])
            {
                Ok(_) => {}
                Err(error) if format!("{error:#}").contains("not enough memory") => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        bail!(
            "the table does not become full: {} of {}",
            conntrack_count(self.host)?,
            self.max
        )
    }

    /// Runs a check with a full table, and repeats it only if the table did not stay full. Entries
    /// for other traffic, such as the agent's echo requests, can expire at any time. Each attempt
    /// replaces them with persistent entries.
    fn when_full(&mut self, mut check: impl FnMut() -> Result<()>) -> Result<()> {
        for _ in 0..10 {
            self.fill()?;
            let outcome = check();
            if conntrack_count(self.host)? == self.max {
                return outcome;
            }
        }
        bail!("the table was not full all the time")
    }

    fn flush(&self) -> Result<()> {
        self.host.netns().run("conntrack", &["-F"]).map(drop)
    }
}

/// Returns the warning about the host's own conntrack table, if there is one.
fn table_warning(host: &Host) -> Result<Option<Value>> {
    let status = host.status()?;
    let mut warnings = find_warnings(&status, "conntrack-full");
    Ok(warnings.find(|warning| warning["cause"].is_null()).cloned())
}

/// Returns the values that a full table must not change.
fn cluster_state(lab: &Lab) -> Result<Vec<(u64, Value, u64)>> {
    lab.hosts()
        .iter()
        .map(|host| {
            let status = host.status()?;
            let hosts = status["hosts"].as_array().context("no hosts")?;
            ensure!(
                hosts.iter().all(|h| h["alive"] == true),
                "{} sees: {status}",
                host.name()
            );
            let life = status["incarnation"].as_u64().context("no incarnation")?;
            Ok((life, status["view"].clone(), owned_slices(&status)?))
        })
        .collect()
}

/// A full conntrack table triggers a warning and blocks only new TCP connections to that host.
/// Gossip, UDP to the VIPs and existing connections are unaffected. Everything returns to normal
/// once there is room again.
#[test]
#[ignore = "needs root"]
fn full_conntrack_table_blocks_only_new_connections() -> Result<()> {
    retry_on_disturbance(with_a_full_table)
}

fn with_a_full_table() -> Result<()> {
    const PORT: u16 = 7;
    let mut plan = Plan::hosts(2);
    // Filling and flushing the table keeps a CPU busy, which must not make a lease expire.
    plan.config.lease = Some("3s".into());
    let lab = Lab::build(&plan)?;
    let (full, other) = (lab.host(1), lab.host(2));
    let mut filler = Filler::new(full)?;
    // Fill the table first, so that conntrack has no entries for the agents and cannot add any.
    filler.fill()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    ensure_gossip_needs_no_conntrack(&lab, full, other)?;
    let _servers: Vec<Server> = lab
        .hosts()
        .iter()
        .map(|h| h.start_server(PORT))
        .collect::<Result<_>>()?;
    let vip = SocketAddr::from((addr::VIP4, PORT));
    let ask_all = || -> Result<Vec<(IpAddr, String)>> {
        let ask = |client| {
            Ok((
                client,
                query_udp(lab.clients(), client, vip, 100, PATIENCE)?.0,
            ))
        };
        client_v4(40).into_iter().map(ask).collect()
    };
    let connects = |client, patience| fetch_tcp(lab.clients(), client, vip, 1000, patience);
    let answered = ask_all()?;
    let clients_of = |host: &Host| -> Vec<IpAddr> {
        answered
            .iter()
            .filter(|(_, name)| *name == host.name())
            .map(|(client, _)| *client)
            .collect()
    };
    let (to_full, to_other) = (clients_of(full), clients_of(other));
    ensure!(to_full.len() > 4 && to_other.len() > 4, "{answered:?}");

    filler.flush()?;
    lab.wait_until("the warning to go", PATIENCE, || {
        Ok(table_warning(full)?.is_none())
    })?;
    lab.start_echo_servers()?;
    let crowd = ConnectionPool::open_with(
        lab.clients(),
        Load {
            addresses: 40,
            ..Load::with_connections(80)
        },
    )?;
    ensure!(
        crowd.report().by_host.contains_key(&1),
        "{}",
        crowd.report()
    );
    let before = cluster_state(&lab)?;

    ensure_full_table_is_reported(&lab, &mut filler, full, other)?;

    // Refill on each attempt, because an expired entry may have left room for a new connection.
    lab.wait_until("no new connection to come about", PATIENCE * 2, || {
        filler.fill()?;
        let through = to_full
            .iter()
            .take(5)
            .filter(|client| connects(**client, Duration::from_secs(3)).is_ok());
        let through: Vec<_> = through.collect();
        ensure!(through.is_empty(), "{through:?} connected");
        Ok(true)
    })?;
    filler.when_full(|| {
        for client in &to_other {
            connects(*client, PATIENCE)?;
        }
        let names = ask_all()?;
        ensure!(
            names == answered,
            "datagrams have gone elsewhere: {names:?}, not {answered:?}"
        );
        crowd.wait_unbroken("with a full table", PATIENCE).map(drop)
    })?;
    let now = cluster_state(&lab)?;
    onemac_test_env::ensure_on_time!(
        now == before,
        "{now:?}, not {before:?}; h1: {}\nh2: {}",
        full.agent_log(50),
        other.agent_log(50)
    );

    drain_and_make_room(&lab, &mut filler, &crowd, &to_full, vip, before)?;
    Ok(())
}

/// Frames on the service network would be enough for the cluster to settle, so check UDP gossip
/// separately.
fn ensure_gossip_needs_no_conntrack(lab: &Lab, full: &Host, other: &Host) -> Result<()> {
    lab.wait_until("gossip by datagrams", PATIENCE, || {
        for (host, peer) in [(full, other), (other, full)] {
            let status = host.status()?;
            let hosts = status["hosts"].as_array().context("no hosts")?;
            let heard = hosts
                .iter()
                .any(|h| h["name"] == peer.name() && h["secret"].is_string());
            ensure!(
                heard,
                "{} has no datagram of {}: {status}",
                host.name(),
                peer.name()
            );
        }
        Ok(true)
    })?;
    for host in lab.hosts() {
        let entries = host
            .netns()
            .run("conntrack", &["-L", "-p", "udp", "--dport", "7946"])?;
        ensure!(entries.is_empty(), "gossip is tracked: {entries}");
    }
    Ok(())
}

fn ensure_full_table_is_reported(
    lab: &Lab,
    filler: &mut Filler,
    full: &Host,
    other: &Host,
) -> Result<()> {
    let max = filler.max;
    filler.when_full(|| {
        lab.wait_until("a warning", PATIENCE, || {
            let Some(warning) = table_warning(full)? else {
                return Ok(false);
            };
            let told = warning.to_string();
            ensure!(
                told.contains(&format!("full ({max} entries)"))
                    && told.contains("nf_conntrack_max"),
                "{told}"
            );
            Ok(true)
        })?;
        let table = &full.status()?["conntrack"];
        ensure!(table["count"] == max && table["max"] == max, "{table}");
        let told = full.onemac(&["status"])?.stdout;
        ensure!(told.contains("this host drops new connections"), "{told}");
        Ok(())
    })?;
    ensure!(
        table_warning(other)?.is_none(),
        "the other host's table is full too"
    );
    Ok(())
}

/// Draining the host is a quick workaround for an operator who has no time to find the cause.
fn drain_and_make_room(
    lab: &Lab,
    filler: &mut Filler,
    crowd: &ConnectionPool,
    to_full: &[IpAddr],
    vip: SocketAddr,
    before: Vec<(u64, Value, u64)>,
) -> Result<()> {
    let [full, other] = [1, 2].map(|number| lab.host(number));
    let connects = |client, patience| fetch_tcp(lab.clients(), client, vip, 1000, patience);

    let drained = full.onemac(&["drain"])?;
    ensure!(drained.code == 0, "{drained:?}");
    for client in to_full {
        let who = connects(*client, PATIENCE)?;
        ensure!(
            who == other.name(),
            "{client} reached {who}, which is drained"
        );
    }
    crowd.wait_unbroken("drained, with a full table", PATIENCE)?;
    ensure!(full.onemac(&["resume"])?.code == 0, "no resume");
    lab.wait_settled()?;
    let before: Vec<_> = before
        .into_iter()
        .map(|(life, _, owned)| (life, owned))
        .collect();

    filler.flush()?;
    lab.wait_until("the warning to go", PATIENCE, || {
        Ok(table_warning(full)?.is_none())
    })?;
    for client in to_full {
        connects(*client, PATIENCE)?;
    }
    crowd.wait_unbroken("with room again", PATIENCE)?;
    let now: Vec<_> = cluster_state(lab)?
        .into_iter()
        .map(|(life, _, owned)| (life, owned))
        .collect();
    onemac_test_env::ensure_on_time!(now == before, "{now:?}, not {before:?}");
    Ok(())
}

/// The kernel refuses to send echo requests while the conntrack table is full, which is likely on a
/// host that has just taken over all clients. This test uses a rule to get the same effect at a
/// known time. Failover must not depend on ICMP.
#[test]
#[ignore = "needs root"]
fn failover_succeeds_when_echo_requests_are_blocked() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    let (left, dead) = (lab.host(1), lab.host(2));
    let _server = left.start_server(INSIDE)?;
    let rules = "table inet refuse { chain output { type filter hook output priority filter; icmp \
                 type echo-request drop; icmpv6 type echo-request drop; }; }";
    left.netns().run("nft", &[rules])?;
    dead.power_off()?;
    lab.wait_settled()?;
    for client in client_v4(20) {
        fetch_tcp(
            lab.clients(),
            client,
            (addr::VIP4, INSIDE).into(),
            1000,
            PATIENCE,
        )?;
    }
    Ok(())
}

/// Opens a connection from the given client port, and reads the name of the host that accepts it.
fn connect(lab: &Lab, client: IpAddr, port: u16) -> Result<(BufReader<TcpStream>, String)> {
    let stream = lab.clients().within(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::new(client, port).into())?;
        socket.connect_timeout(&SocketAddr::from((addr::VIP4, INSIDE)).into(), PATIENCE)?;
        Ok(TcpStream::from(socket))
    })?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let (mut stream, mut name) = (BufReader::new(stream), String::new());
    stream.read_line(&mut name)?;
    Ok((stream, name.trim().to_owned()))
}

/// The previous owner still has a conntrack entry for the closed connection from that port, but
/// must not accept the new one.
#[test]
#[ignore = "needs root"]
fn reused_port_reaches_new_owner_after_move() -> Result<()> {
    const AGAIN: u16 = 5000;
    let lab = start("  - { name: inside, ports: [5353] }\n")?;
    let (old, new) = (lab.host(1), lab.host(2));
    let _servers: Vec<Server> = lab
        .hosts()
        .iter()
        .map(|h| h.start_server(INSIDE))
        .collect::<Result<_>>()?;
    // The agent raises this timeout, so that a half-closed connection that is waiting for a
    // response does not expire after a minute.
    ensure!(conntrack_number(old, "tcp_timeout_close_wait")? == 600);
    // kube-proxy may enable this setting. Without it, conntrack can usually tell from the sequence
    // numbers that the connection is a new one.
    old.netns()
        .sysctl(&[("net.netfilter.nf_conntrack_tcp_be_liberal", "1")])?;
    lab.clients().sysctl(&[("net.ipv4.tcp_tw_reuse", "1")])?;
    let mut stays = Vec::new();
    for client in client_v4(20) {
        let (connection, host) = connect(&lab, client, 0)?;
        if host == old.name() {
            stays.push((client, connection));
            drop(connect(&lab, client, AGAIN)?);
        }
    }
    ensure!(
        stays.len() > 3,
        "{} of 20 clients are of {}",
        stays.len(),
        old.name()
    );
    ensure!(old.onemac(&["drain"])?.code == 0);
    lab.wait_settled()?;
    for (client, connection) in &mut stays {
        let mut again = None;
        // The client's kernel does not allow the port to be reused for a second.
        lab.wait_until("the port to be free", PATIENCE, || {
            again = Some(connect(&lab, *client, AGAIN)?);
            Ok(true)
        })?;
        let (mut again, host) = again.context("no connection")?;
        ensure!(host == new.name(), "{client} reached {host}");
        for connection in [connection, &mut again] {
            writeln!(connection.get_mut(), "1000")?;
            connection
                .read_exact(&mut [0; 1000])
                .with_context(|| format!("a connection of {client} broke"))?;
        }
    }
    // Close the connections, or the agent would wait for them before exiting.
    drop(stays);
    ensure!(old.stop_agent()?.success());
    ensure!(
        conntrack_number(old, "tcp_timeout_close_wait")? == 60,
        "the setting was not put back"
    );
    Ok(())
}

/// A UDP session with a server, using a socket that keeps the same port.
struct Session {
    client: IpAddr,
    socket: UdpSocket,
    host: String,
}

impl Session {
    fn open(lab: &Lab, client: IpAddr) -> Result<Self> {
        let socket = lab.clients().within(|| {
            let socket = UdpSocket::bind((client, 0))?;
            socket.connect(SocketAddr::from((addr::VIP4, PUBLIC)))?;
            anyhow::Ok(socket)
        })?;
        socket.set_read_timeout(Some(Duration::from_millis(500)))?;
        let mut session = Session {
            client,
            socket,
            host: String::new(),
        };
        lab.wait_until("an answer", PATIENCE, || {
            session.host = session.query()?;
            Ok(true)
        })?;
        Ok(session)
    }

    /// Sends a datagram and returns the name of the host that replies.
    fn query(&self) -> Result<String> {
        self.socket.send(b"question")?;
        let mut buffer = [0; 64];
        let length = self
            .socket
            .recv(&mut buffer)
            .with_context(|| format!("{} got no answer", self.client))?;
        let answer = String::from_utf8_lossy(&buffer[..length]).into_owned();
        Ok(answer.split(' ').next().unwrap_or_default().to_owned())
    }

    /// Fails if a different host replies. Only a missing reply is retried.
    fn ensure_stays(&self, lab: &Lab) -> Result<()> {
        let mut host = String::new();
        lab.wait_until("a reply", PATIENCE, || {
            host = self.query()?;
            Ok(true)
        })?;
        ensure!(
            host == self.host,
            "{}: the reply came from {host} instead of {}",
            self.client,
            self.host
        );
        Ok(())
    }
}

#[test]
#[ignore = "needs root"]
fn udp_sessions_stay_on_host_when_slice_moves() -> Result<()> {
    let lab = start("  - { name: vpn, ports: [53], protocols: [udp], track: sessions }\n")?;
    let _servers: Vec<Server> = lab
        .hosts()
        .iter()
        .map(|h| h.start_server(PUBLIC))
        .collect::<Result<_>>()?;
    let open = || {
        client_v4(20)
            .into_iter()
            .map(|client| Session::open(&lab, client))
            .collect::<Result<Vec<_>>>()
    };
    let mut sessions = open()?;
    ensure!(
        ["h1", "h2"]
            .iter()
            .all(|host| sessions.iter().any(|session| session.host == *host))
    );
    ensure!(lab.host(1).onemac(&["drain"])?.code == 0);
    lab.wait_settled()?;
    sessions
        .iter()
        .try_for_each(|session| session.ensure_stays(&lab))?;
    let new = open()?;
    ensure!(
        new.iter().all(|session| session.host == "h2"),
        "a drained host takes new sessions"
    );
    sessions.extend(new);
    ensure!(lab.host(1).onemac(&["resume"])?.code == 0);
    lab.wait_settled()?;
    sessions
        .iter()
        .try_for_each(|session| session.ensure_stays(&lab))?;
    ensure!(
        open()?.iter().any(|session| session.host == "h1"),
        "a host that is back takes no new sessions"
    );
    Ok(())
}

/// The servers keep running, so that a session that stays is told from one that moves. Half of the
/// clients also have a TCP connection, which keeps their slice on the old host.
#[test]
#[ignore = "needs root"]
fn udp_sessions_leave_a_host_whose_check_fails() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = format!(
        "services:\n  - {{ name: default, follows: web, track: sessions }}\n  \
         - {{ name: web, ports: [{INSIDE}], check: {{ type: tcp }} }}\n"
    );
    let lab = Lab::build(&plan)?;
    let checked = lab.host(1).start_server(INSIDE)?;
    let _servers = [
        lab.host(1).start_server(PUBLIC)?,
        lab.host(2).start_server(PUBLIC)?,
        lab.host(2).start_server(INSIDE)?,
    ];
    lab.start_agents()?;
    lab.wait_passing("web")?;

    let mut sessions = Vec::new();
    for client in client_v4(40) {
        sessions.push(Session::open(&lab, client)?);
    }
    sessions.retain(|session| session.host == "h1");
    ensure!(sessions.len() >= 2, "h1 has too few sessions");

    let vip = SocketAddr::from((addr::VIP4, PUBLIC));
    let mut connections = Vec::new();
    for session in sessions.iter().step_by(2) {
        let connect = || connect_from(session.client, vip, PATIENCE);
        let mut connection = BufReader::new(lab.clients().within(connect)?);
        let mut greeting = String::new();
        connection.read_line(&mut greeting)?;
        ensure!(greeting.trim() == "h1", "connected to {greeting}");
        connections.push(connection);
    }

    drop(checked);
    for session in &sessions {
        lab.wait_until("the session moves to h2", PATIENCE, || {
            Ok(session.query()? == "h2")
        })?;
    }

    for connection in &mut connections {
        writeln!(connection.get_mut(), "1")?;
        let reply = connection.read_exact(&mut [0]);
        reply.context("a TCP connection broke when the sessions moved")?;
    }
    Ok(())
}
