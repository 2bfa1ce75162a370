//! Tests that onemac does not affect a host's own address, its own connections, or packets for
//! other machines.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};

use anyhow::{Context, Result, ensure};
use onemac_test_env::network::frames::{self, Injector, mac};
use onemac_test_env::{Capture, Host, Lab, PATIENCE, Pinger, Plan, addr, client_v4, client_v6};

const PORT: u16 = 9000;

/// A long-lived connection to a host's own address that is used periodically.
struct HostConnection {
    stream: BufReader<TcpStream>,
    what: String,
}

impl HostConnection {
    fn open(lab: &Lab, client: IpAddr, host: &Host, address: IpAddr) -> Result<Self> {
        let what = format!("the connection of {client} to {address}");
        let stream = lab.clients().within(|| {
            let socket = socket2::Socket::new(
                socket2::Domain::for_address((address, PORT).into()),
                socket2::Type::STREAM,
                None,
            )?;
            socket.bind(&SocketAddr::new(client, 0).into())?;
            socket.connect_timeout(&SocketAddr::new(address, PORT).into(), PATIENCE)?;
            Ok(TcpStream::from(socket))
        })?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let mut line = Self {
            stream: BufReader::new(stream),
            what,
        };
        let mut name = String::new();
        line.stream.read_line(&mut name)?;
        ensure!(name.trim() == host.name(), "{name} answers at {address}");
        Ok(line)
    }

    fn exchange(&mut self, when: &str) -> Result<()> {
        let mut exchange = || -> Result<()> {
            writeln!(self.stream.get_mut(), "1000")?;
            self.stream.read_exact(&mut [0; 1000])?;
            Ok(())
        };
        exchange().with_context(|| format!("{} broke {when}", self.what))
    }
}

#[test]
#[ignore = "needs root"]
fn host_address_is_unaffected_by_agent_lifecycle() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);
    let _server = host.start_server(PORT)?;
    let addresses: [IpAddr; 2] = [host.v4().into(), host.v6().into()];
    let mut lines = vec![
        HostConnection::open(&lab, client_v4(1)[0], host, addresses[0])?,
        HostConnection::open(&lab, client_v6(1)[0], host, addresses[1])?,
    ];
    let mut pings = Vec::new();
    for address in addresses {
        pings.push(Pinger::start(lab.clients(), address, lab.dir())?);
        pings.push(Pinger::start(lab.router(), address, lab.dir())?);
        // Also ping outwards from the host.
        let router: IpAddr = if address.is_ipv4() {
            addr::ROUTER4.into()
        } else {
            addr::ROUTER6.into()
        };
        pings.push(Pinger::start(host.netns(), router, lab.dir())?);
    }
    let mut check = |when: &str| {
        for line in &mut lines {
            line.exchange(when)?;
        }
        // New connections must work too. Flushing the cache forces the neighbour to resolve the
        // host's MAC address again. It pings only afterwards, because a flush can drop a packet
        // that is being sent.
        lab.neighbour().ip("neigh flush all")?;
        for (client, address) in [
            (client_v4(2)[1], addresses[0]),
            (client_v6(2)[1], addresses[1]),
        ] {
            let ping = [
                "-n",
                "-c",
                "1",
                "-W",
                &PATIENCE.as_secs().to_string(),
                &address.to_string(),
            ];
            lab.neighbour()
                .run("ping", &ping)
                .context(when.to_owned())?;
            HostConnection::open(&lab, client, host, address)
                .and_then(|mut line| line.exchange(when))
                .context(when.to_owned())?;
        }
        Ok::<(), anyhow::Error>(())
    };

    check("before the start")?;
    lab.start_agents()?;
    check("during the start")?;
    lab.wait_settled()?;
    check("while serving")?;
    host.stop_agent()?;
    check("after the stop")?;
    host.start_agent()?;
    lab.wait_settled()?;
    host.kill_agent();
    check("after the kill")?;
    host.start_agent()?;
    lab.wait_settled()?;
    check("after the take-over")?;
    host.kill_agent();
    let clean = host.onemac(&["clean"])?;
    ensure!(clean.code == 0, "{clean:?}");
    check("after the clean")?;
    pings.into_iter().try_for_each(Pinger::ensure_answered_once)
}

#[test]
#[ignore = "needs root"]
fn routing_hosts_do_not_forward_flooded_frames() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3).lease("3s"))?;
    for host in lab.hosts() {
        // The worst case is a host that forwards packets and has redirects enabled, which is the
        // default.
        host.netns().sysctl(&[
            ("net.ipv4.ip_forward", "1"),
            ("net.ipv6.conf.all.forwarding", "1"),
        ])?;
    }
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let taps = lab
        .hosts()
        .iter()
        .map(|host| Capture::start(lab.switch().netns(), &host.port()))
        .collect::<Result<Vec<_>>>()?;

    // A switch floods frames with an unknown destination. These are sent to the cluster MAC, but
    // carry packets for other machines.
    let wire = Injector::open(lab.neighbour(), "eth0")?;
    let (us, cluster) = (mac(addr::NEIGHBOUR_MAC), mac(addr::CLUSTER_MAC));
    let sources: [IpAddr; 2] = [addr::NEIGHBOUR4.into(), addr::NEIGHBOUR6.into()];
    let mut others = Vec::new();
    others.extend([client_v4(3), client_v6(3)].concat());
    others.extend([
        IpAddr::from(addr::ROUTER4),
        addr::ROUTER6.into(),
        lab.host(1).v4().into(),
        lab.host(1).v6().into(),
    ]);
    for target in &others {
        let source = sources[usize::from(target.is_ipv6())];
        for _ in 0..5 {
            wire.send(&frames::udp_datagram(
                us,
                cluster,
                (source, 4000),
                (*target, 4001),
                b"astray",
            ))?;
        }
    }
    // A reply to a later packet for the VIP proves that the earlier frames have been delivered.
    let prober = onemac_test_env::clients::dns::Prober::with_clients(
        lab.neighbour(),
        vec![addr::NEIGHBOUR4.into(), addr::NEIGHBOUR6.into()],
    );
    prober.udp()?.ensure_answered_once("UDP from the LAN")?;

    for (tap, host) in taps.into_iter().zip(lab.hosts()) {
        let frames_seen = tap.stop()?;
        let astray = |frame: &onemac_test_env::Frame| {
            frame.data.windows(6).any(|window| window == b"astray")
        };
        ensure!(
            frames_seen
                .iter()
                .any(|frame| frame.outgoing && astray(frame)),
            "nothing reached {}",
            host.name()
        );
        for frame in frames_seen.iter().filter(|frame| !frame.outgoing) {
            // The capture would show any forwarded copy, redirect (ICMP type 5, ICMPv6 type 137) or
            // error that quotes the packet.
            ensure!(
                !astray(frame),
                "{} sent a copy, or an answer that quotes it: {frame:?}",
                host.name()
            );
            let kind = frames::icmp(&frame.data).map(|(kind, _)| kind);
            let v4 = frames::addresses(&frame.data).is_some_and(|(from, _)| from.is_ipv4());
            ensure!(
                kind != Some(if v4 { 5 } else { 137 }),
                "{} sent a redirect",
                host.name()
            );
        }
    }
    Ok(())
}

/// Linux answers ARP requests for an address on `lo` through any interface, unless `arp_ignore` is
/// set.
#[test]
#[ignore = "needs root"]
fn lan_address_on_loopback_stays_reachable() -> Result<()> {
    const OTHER: &str = "192.0.2.99";
    let lab = Lab::start(&Plan::hosts(1).lease("3s"))?;
    let host = lab.host(1).netns();
    let resolve = |address: &str| {
        lab.neighbour().ip(&format!("neigh flush to {address}"))?;
        lab.neighbour().run("ping", &["-c1", "-W1", address])?;
        lab.neighbour().ip(&format!("neigh show {address}"))
    };

    host.ip(&format!("addr add {OTHER}/32 dev lo"))?;
    lab.wait_until("the address to reply", PATIENCE, || {
        Ok(resolve(OTHER)?.contains(&lab.host(1).mac()))
    })?;
    lab.wait_until("the VIP to have the cluster MAC", PATIENCE, || {
        Ok(resolve(&addr::VIP4.to_string())?.contains(addr::CLUSTER_MAC))
    })?;

    host.ip(&format!("addr del {OTHER}/32 dev lo"))?;
    lab.wait_until("arp_ignore to be set again", PATIENCE, || {
        let value = host.run("sysctl", &["-n", "net.ipv4.conf.eth0.arp_ignore"])?;
        Ok(value.trim() == "1")
    })?;
    let events = lab.host(1).events()?;
    let repair = events.iter().find(|event| event["kind"] == "repaired");
    ensure!(repair.is_none(), "{repair:?}");
    Ok(())
}
