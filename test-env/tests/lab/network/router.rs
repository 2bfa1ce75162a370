//! Tests the VIP as a LAN's default gateway. Each host forwards traffic for the clients in its
//! slices.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use onemac_test_env::{Lab, PATIENCE, Plan, RealServer, addr, connect_from, owned_slices};

/// Number of LAN clients. They have their own subnet on the same segment.
const CLIENTS: u8 = 200;
const PORT: u16 = 443;
/// Size of each download chunk, in bytes.
const PART: usize = 100_000;

/// Configures a host as an operator would: enables forwarding and masquerades traffic that leaves
/// through the external interface.
fn make_router(lab: &Lab, number: usize) -> Result<()> {
    let netns = lab.host(number).netns();
    netns.sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv6.conf.all.forwarding", "1"),
    ])?;
    netns.ip("route replace 198.19.0.0/24 dev eth0")?;
    let rules = "table inet nat { chain out { type nat hook postrouting priority srcnat; oifname \
                 eth1 masquerade; }; }";
    netns.run("nft", &[rules]).map(drop)
}

/// Both ends of the connections from LAN clients to an external server.
struct Downloads {
    listener: TcpListener,
    server: SocketAddr,
    /// The client end, the server end, and the source address that the server sees, which
    /// identifies the forwarding host.
    pairs: Vec<(TcpStream, TcpStream, IpAddr)>,
}

/// Waits until the server receives the client's data, or the client learns that its connection is
/// broken. Returns whether the data arrived.
fn data_arrives(near: &TcpStream, far: &mut TcpStream) -> Result<bool> {
    let until = Instant::now() + PATIENCE;
    far.set_read_timeout(Some(Duration::from_millis(50)))?;
    while Instant::now() < until {
        if far.read(&mut [0; 64]).is_ok_and(|length| length > 0) {
            return Ok(true);
        }
        if near.take_error()?.is_some() {
            return Ok(false);
        }
    }
    bail!("neither end hears anything")
}

impl Downloads {
    fn start(lab: &Lab, outside: &RealServer, port: u16) -> Result<Self> {
        let server = SocketAddr::new(outside.v4(), port);
        let listener = outside.netns().within(|| Ok(TcpListener::bind(server)?))?;
        let mut new = Self {
            listener,
            server,
            pairs: Vec::new(),
        };
        new.add_connections(lab)?;
        Ok(new)
    }

    /// Opens one more download from every client.
    fn add_connections(&mut self, lab: &Lab) -> Result<()> {
        for client in (1..=CLIENTS).map(|n| IpAddr::from([198, 19, 0, n])) {
            let near = lab
                .neighbour()
                .within(|| connect_from(client, self.server, PATIENCE))?;
            near.set_read_timeout(Some(PATIENCE))?;
            let (far, by) = self.listener.accept()?;
            self.pairs.push((near, far, by.ip()));
        }
        Ok(())
    }

    /// Sends the next chunk to every client. Returns the number of broken connections per
    /// forwarding host.
    fn exchange(&mut self) -> Result<BTreeMap<IpAddr, usize>> {
        let mut broken = BTreeMap::new();
        let part = vec![7; PART];
        self.pairs
            .iter_mut()
            .try_for_each(|(near, ..)| near.write_all(b"more"))?;
        for (near, far, by) in &mut self.pairs {
            if !data_arrives(near, far)? {
                *broken.entry(*by).or_default() += 1;
                continue;
            }
            far.write_all(&part)?;
            near.read_exact(&mut vec![0; PART])?;
        }
        Ok(broken)
    }

    fn by_host(&self) -> BTreeMap<IpAddr, usize> {
        let mut count = BTreeMap::new();
        self.pairs
            .iter()
            .for_each(|(.., by)| *count.entry(*by).or_default() += 1);
        count
    }
}

/// UDP sessions with an external server. Each client is stored with the address and port that the
/// server sees.
struct Sessions(UdpSocket, Vec<(UdpSocket, SocketAddr)>);

impl Sessions {
    fn start(lab: &Lab, outside: &RealServer) -> Result<Self> {
        let server = SocketAddr::new(outside.v4(), PORT);
        let far = outside.netns().within(|| Ok(UdpSocket::bind(server)?))?;
        far.set_read_timeout(Some(PATIENCE))?;
        let mut clients = Vec::new();
        for n in 1..=20 {
            let near = lab
                .neighbour()
                .within(|| Ok(UdpSocket::bind((Ipv4Addr::new(198, 19, 0, n), 0))?))?;
            near.set_read_timeout(Some(PATIENCE))?;
            near.connect(server)?;
            near.send(b"first")?;
            let (_, seen) = far.recv_from(&mut [0; 64])?;
            far.send_to(b"answer", seen)?;
            near.recv(&mut [0; 64])?;
            clients.push((near, seen));
        }
        Ok(Self(far, clients))
    }

    /// Checks that every session still leaves through the same address and port.
    fn exchange(&self) -> Result<()> {
        let Self(far, clients) = self;
        for (near, known) in clients {
            near.send(b"more")?;
            let (_, seen) = far.recv_from(&mut [0; 64])?;
            ensure!(
                seen == *known,
                "{near:?} came from {known}, and comes from {seen}"
            );
            far.send_to(b"answer", seen)?;
            near.recv(&mut [0; 64])?;
        }
        Ok(())
    }
}

#[test]
#[ignore = "needs root"]
fn two_gateways_forward_a_lan_of_200_clients() -> Result<()> {
    let mut plan = Plan {
        gossip_network: true,
        ..Plan::hosts(2).lease("2s")
    };
    plan.config.more = "router: true\nservices: [{ name: default, track: sessions }]\n".into();
    let lab = Lab::build(&plan)?;
    let outside = RealServer::start_behind_directors(&lab, 1)?;
    let clients = (1..=CLIENTS).map(|n| format!("addr add 198.19.0.{n}/24 dev eth0\n"));
    lab.neighbour().ip(&clients.collect::<String>())?;
    lab.neighbour().ip(&format!(
        "route add 10.77.0.0/24 via {}\nroute add 2001:db8:77::/64 via {}",
        addr::VIP4,
        addr::VIP6
    ))?;

    // IP forwarding is still disabled on the hosts.
    let doctor = lab
        .host(1)
        .onemac(&["doctor", &lab.host(1).config_path().display().to_string()])?;
    ensure!(
        doctor.code == 1 && doctor.stdout.contains("IP forwarding is disabled"),
        "{doctor:?}"
    );
    (1..=2).try_for_each(|number| make_router(&lab, number))?;
    lab.start_agents()?;
    lab.wait_settled()?;

    let mut downloads = Downloads::start(&lab, &outside, PORT)?;
    let by_host = downloads.by_host();
    ensure!(
        by_host.len() == 2 && by_host.values().all(|count| *count > 60),
        "{by_host:?}"
    );
    let pinged = lab
        .neighbour()
        .run("ping", &["-c", "2", "-W", "5", &outside.v6().to_string()])?;
    ensure!(
        pinged.contains(" 2 received") && !pinged.contains("DUP"),
        "{pinged}"
    );

    let sessions = Sessions::start(&lab, &outside)?;

    // After a planned move, existing connections stay on their host and new ones go to the other.
    let drained = lab.host(1).onemac(&["drain"])?;
    ensure!(drained.code == 0, "{drained:?}");
    lab.wait_settled()?;
    let broken = downloads.exchange()?;
    ensure!(broken.is_empty(), "broken by a drain: {broken:?}");
    sessions.exchange().context("after a drain")?;
    let first = IpAddr::from([10, 77, 0, 11]);
    let before = downloads.by_host();
    downloads.add_connections(&lab)?;
    ensure!(
        downloads.by_host()[&first] == before[&first],
        "a drained host has got new connections"
    );
    lab.host(1).onemac(&["resume"])?;
    lab.wait_settled()?;
    let broken = downloads.exchange()?;
    ensure!(broken.is_empty(), "broken by a return: {broken:?}");

    sessions.exchange().context("after a return")?;

    disable_and_enable_forwarding(&lab)?;

    cut_power_of_one_gateway(&lab, &outside)?;
    Ok(())
}

/// A host that stops forwarding hands its clients over to the other host.
fn disable_and_enable_forwarding(lab: &Lab) -> Result<()> {
    let owned = |host| {
        lab.host(host)
            .status()
            .and_then(|status| owned_slices(&status))
    };
    lab.host(1)
        .netns()
        .sysctl(&[("net.ipv4.ip_forward", "0")])?;
    lab.wait_until("the host to give its slices up", PATIENCE, || {
        Ok(owned(1)? == 0 && owned(2)? == 1024)
    })?;
    lab.host(1)
        .netns()
        .sysctl(&[("net.ipv4.ip_forward", "1")])?;
    lab.wait_until("the host to be back", PATIENCE, || Ok(owned(1)? > 0))?;
    lab.wait_settled()?;
    Ok(())
}

/// A power failure breaks only the connections through that host. Its clients continue through
/// the other host.
fn cut_power_of_one_gateway(lab: &Lab, outside: &RealServer) -> Result<()> {
    let second = IpAddr::from([10, 77, 0, 12]);
    let mut downloads = Downloads::start(lab, outside, PORT + 1)?;
    let by_host = downloads.by_host();
    lab.host(2).power_off()?;
    // Connect immediately. These clients have to wait until the other host has taken over.
    let began = Instant::now();
    downloads.add_connections(lab)?;
    eprintln!(
        "200 connections, one after the other from the power cut on, took {:?}",
        began.elapsed()
    );
    let broken = downloads.exchange()?;
    ensure!(
        broken == BTreeMap::from([(second, by_host[&second])]),
        "{broken:?} of {by_host:?}"
    );
    Ok(())
}
