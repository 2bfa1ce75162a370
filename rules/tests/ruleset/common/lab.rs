//! A test network of two hosts and a client on a switch, each in its own network namespace. The
//! hosts have VIPs, rules and servers like real ones.

use std::{
    io::{ErrorKind, Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nix::sys::socket::{setsockopt, sockopt};
use onemac_rules::{DesiredState, Service, SliceState, netlink::Netfilter, ruleset, sysctl};
use socket2::{Domain, Socket, Type};

use super::{frame::*, *};

/// Port of the echo servers.
pub const PORT: u16 = 7;
/// Interval at which waiting threads check whether to stop.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Creates a network namespace with the loopback interface up.
fn netns() -> Netns {
    let netns = Netns::new().unwrap();
    netns.run(|| run("ip", &["link", "set", "lo", "up"]));
    netns
}

/// Server threads, which are stopped on drop.
#[derive(Default)]
pub struct Threads {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.threads
            .drain(..)
            .for_each(|thread| drop(thread.join()));
    }
}

pub struct Host {
    pub netns: Netns,
    pub mac: MacAddr,
    pub wanted: DesiredState,
    _servers: Threads,
}

pub struct Lab {
    pub a: Host,
    pub b: Host,
    pub client: Netns,
    pub switch: Netns,
}

/// Returns the client's `n`th IPv4 address.
pub fn client4(n: u8) -> IpAddr {
    Ipv4Addr::new(192, 0, 2, 100 + n).into()
}

pub fn client6(n: u8) -> IpAddr {
    Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 1, n.into()).into()
}

pub const CLIENTS: u8 = 16;
pub const CLIENT_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xc]);

impl Lab {
    /// Creates a lab in which host A owns all slices and host B owns none.
    pub fn new(tracked: bool) -> Self {
        let switch = netns();
        switch.run(|| {
            std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1").unwrap();
            run(
                "ip",
                &[
                    "link",
                    "add",
                    "br0",
                    "type",
                    "bridge",
                    "mcast_snooping",
                    "0",
                ],
            );
            run("ip", &["link", "set", "br0", "up"]);
        });
        let client = netns();
        plug(&switch, &client, "c", CLIENT_MAC);
        client.run(|| {
            for n in 0..CLIENTS {
                run(
                    "ip",
                    &[
                        "address",
                        "add",
                        &format!("{}/24", client4(n)),
                        "dev",
                        INTERFACE,
                    ],
                );
                run(
                    "ip",
                    &[
                        "address",
                        "add",
                        &format!("{}/64", client6(n)),
                        "dev",
                        INTERFACE,
                        "nodad",
                    ],
                );
            }
        });
        let host =
            |name: &'static str, n: u8, state| Host::new(&switch, name, n, all(state, tracked));
        let (a, b) = (
            host("a", 0xa, SliceState::Own),
            host("b", 0xb, SliceState::Foreign),
        );
        Self {
            a,
            b,
            client,
            switch,
        }
    }

    /// Returns the MAC addresses that the switch has learned, with their ports.
    pub fn learned(&self) -> Vec<(String, String)> {
        let text = self
            .switch
            .run(|| run("bridge", &["fdb", "show", "br", "br0"]));
        let entry = |line: &str| {
            let words: Vec<&str> = line.split(' ').collect();
            (!line.contains("permanent")).then(|| (words[0].to_owned(), words[2].to_owned()))
        };
        text.lines().filter_map(entry).collect()
    }
}

/// Connects a namespace to the switch with a veth pair.
fn plug(switch: &Netns, to: &Netns, name: &str, mac: MacAddr) {
    let (port, path, mac) = (
        format!("p{name}"),
        to.path().display().to_string(),
        mac.to_string(),
    );
    switch.run(move || {
        let peer = ["peer", "name", INTERFACE, "address", &mac, "netns", &path];
        run(
            "ip",
            &[&["link", "add", &port, "type", "veth"][..], &peer].concat(),
        );
        run("ip", &["link", "set", &port, "master", "br0", "up"]);
    });
    to.run(|| {
        // Neighbour solicitations need a link-local source address, which duplicate address
        // detection would delay by a second.
        for setting in ["accept_dad", "dad_transmits"] {
            std::fs::write(
                format!("/proc/sys/net/ipv6/conf/{INTERFACE}/{setting}"),
                "0",
            )
            .unwrap();
        }
        run("ip", &["link", "set", INTERFACE, "up"]);
    });
}

impl Host {
    fn new(switch: &Netns, name: &'static str, n: u8, service: Service) -> Self {
        let netns = netns();
        let mac = MacAddr([2, 0, 0, 0, 0, n]);
        let tracked = service.tracked;
        let wanted = DesiredState {
            interface_mac: mac,
            services: vec![service],
            ..wanted(&["192.0.2.53", "2001:db8::53"])
        };
        plug(switch, &netns, name, mac);
        let rules = ruleset(&wanted);
        netns.run(move || {
            Netfilter::open().unwrap().install(&rules).unwrap();
            run(
                "ip",
                &[
                    "address",
                    "add",
                    &format!("192.0.2.{n}/24"),
                    "dev",
                    INTERFACE,
                ],
            );
            run(
                "ip",
                &[
                    "address",
                    "add",
                    &format!("2001:db8::{n:x}/64"),
                    "dev",
                    INTERFACE,
                    "nodad",
                ],
            );
            let shared = "onemac0";
            let mac = CLUSTER_MAC.to_string();
            let device = ["link", "add", shared, "link", INTERFACE, "address", &mac];
            run(
                "ip",
                &[&device[..], &["type", "macvlan", "mode", "private"]].concat(),
            );
            for setting in sysctl::for_interfaces(INTERFACE, shared, true, true, tracked) {
                std::fs::write(
                    format!("/proc/sys/{}", setting.path),
                    setting.value.to_string(),
                )
                .unwrap();
            }
            run("ip", &["link", "set", shared, "up"]);
            run("ip", &["address", "add", "192.0.2.53/32", "dev", shared]);
            run(
                "ip",
                &["address", "add", "2001:db8::53/128", "dev", shared, "nodad"],
            );
            // The interface sends nothing until it is up, not even replies.
            wait_until(|| run("ip", &["link", "show", shared]).contains("state UP"));
        });
        let servers = netns.run(move || {
            let mut servers = Threads::default();
            for vip in [IpAddr::from(VIP4), VIP6.into()] {
                serve_datagrams(&mut servers, n, SocketAddr::new(vip, PORT));
                serve_connections(&mut servers, n, SocketAddr::new(vip, PORT));
            }
            servers
        });
        Self {
            netns,
            mac,
            wanted,
            _servers: servers,
        }
    }

    /// Reinstalls the same rules, as an agent does when it takes over. If `more` is set, also adds
    /// a VIP and a service.
    pub fn reinstall(&self, more: bool) {
        let mut wanted = self.wanted.clone();
        if more {
            wanted.vips.push(Ipv4Addr::new(192, 0, 2, 54).into());
            let ports = Some(vec![(onemac_rules::Protocol::Tcp, 25.into())]);
            wanted.services.push(Service {
                name: "mail".into(),
                ports,
                ..wanted.services[0].clone()
            });
        }
        let rules = ruleset(&wanted);
        self.netns
            .run(move || Netfilter::open().unwrap().install(&rules).unwrap());
    }

    /// Sets the state of all slices.
    pub fn set_state(&mut self, state: SliceState) {
        self.set_state_with_remote(state, &[]);
    }

    /// Sets the state of all slices, and lists the connections of these clients as being on another
    /// host.
    pub fn set_state_with_remote(&mut self, state: SliceState, remote_connections: &[SocketAddr]) {
        let services = vec![all(state, self.wanted.services[0].tracked)];
        let remote_connections = remote_connections
            .iter()
            .map(|client| (client.ip(), client.port()))
            .collect();
        let to = DesiredState {
            services,
            remote_connections,
            ..self.wanted.clone()
        };
        let from = std::mem::replace(&mut self.wanted, to.clone());
        let to = DesiredState { lease: None, ..to };
        self.netns
            .run(move || Netfilter::open().unwrap().change(&from, &to).unwrap());
    }
}

/// Returns the echo server's address in the client's IP version.
pub fn vip(of: IpAddr) -> SocketAddr {
    let vip = if of.is_ipv4() {
        IpAddr::from(VIP4)
    } else {
        VIP6.into()
    };
    SocketAddr::new(vip, PORT)
}

/// Connects to the echo server from the given address and port. Port 0 selects any free port.
pub fn connect(from: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(from), Type::STREAM, None)?;
    socket.bind(&from.into())?;
    socket.connect(&vip(from.ip()).into())?;
    Ok(socket.into())
}

/// Waits until the condition holds, allowing up to a minute for busy machines.
pub fn wait_until(condition: impl Fn() -> bool) {
    let patience = Instant::now() + Duration::from_mins(1);
    while !condition() {
        assert!(Instant::now() < patience, "waited for a minute");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Enlarges the receive buffer, so that nothing is lost while the thread is descheduled on a busy
/// machine.
pub fn enlarge_receive_buffer(socket: &UdpSocket) {
    setsockopt(socket, sockopt::RcvBufForce, &(16 << 20)).unwrap();
}

/// Starts a UDP server that echoes each datagram, prefixed with the host's number.
fn serve_datagrams(servers: &mut Threads, host: u8, at: SocketAddr) {
    let socket = UdpSocket::bind(at).unwrap();
    enlarge_receive_buffer(&socket);
    socket.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
    let stop = Arc::clone(&servers.stop);
    servers.threads.push(thread::spawn(move || {
        let mut buffer = [0; 1500];
        while !stop.load(Ordering::Relaxed) {
            let Ok((len, from)) = socket.recv_from(&mut buffer[1..]) else {
                continue;
            };
            buffer[0] = host;
            let _ = socket.send_to(&buffer[..=len], from);
        }
    }));
}

/// Starts a TCP server that sends the host's number and then echoes its input.
fn serve_connections(servers: &mut Threads, host: u8, at: SocketAddr) {
    let listener = TcpListener::bind(at).unwrap();
    listener.set_nonblocking(true).unwrap();
    let stop = Arc::clone(&servers.stop);
    servers.threads.push(thread::spawn(move || {
        let mut threads = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            match listener.accept() {
                Ok((stream, _)) => {
                    let stop = Arc::clone(&stop);
                    threads.push(thread::spawn(move || drop(echo(stream, host, &stop))));
                }
                Err(_) => thread::sleep(Duration::from_millis(1)),
            }
        }
        threads
            .into_iter()
            .for_each(|thread| thread.join().unwrap());
    }));
}

fn echo(mut stream: TcpStream, host: u8, stop: &AtomicBool) -> std::io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(POLL_INTERVAL))?;
    stream.set_nodelay(true)?;
    stream.write_all(&[host])?;
    let mut buffer = [0; 1500];
    while !stop.load(Ordering::Relaxed) {
        match stream.read(&mut buffer) {
            Ok(0) => break,
            Ok(len) => stream.write_all(&buffer[..len])?,
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}
