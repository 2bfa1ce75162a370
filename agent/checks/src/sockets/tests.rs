//! Tests with real sockets. Those that need the kernel's counters for themselves use a namespace.

use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use nix::time::ClockId;
use onemac_linux::{bpf, sys};
use socket2::SockRef;

use super::*;

/// More datagrams than fit into the buffer of a [`udp_server`].
const BURST: u64 = 200;
const LOOPBACKS: [&str; 2] = ["127.0.0.1:0", "[::1]:0"];

#[test]
fn sees_drops_only_at_the_sockets_of_the_service() {
    let (_server, address) = udp_server("127.0.0.1:0");
    let (_other, other_address) = udp_server(&format!("127.0.0.2:{}", address.port()));
    let meter = measure(Protocol::Udp, || send_burst(address));

    assert!(overflow_at(&meter, address).has_backlog);
    assert_eq!(overflow_at(&meter, other_address).packets, 0);
}

#[test]
#[ignore = "needs root"]
fn burst_counts_although_the_queue_is_empty_again() {
    enter_namespace();
    for loopback in LOOPBACKS {
        let (server, address) = udp_server(loopback);
        let mut received = 0;

        let meter = measure(Protocol::Udp, || {
            send_burst(address);
            received = drain(&server);
        });

        assert!(received < BURST);
        assert_eq!(overflow_at(&meter, address).packets, BURST - received);
    }
}

#[test]
#[ignore = "needs root"]
fn filtered_datagrams_do_not_count_even_beside_a_full_socket() {
    enter_namespace();
    for loopback in LOOPBACKS {
        let (filtering, filtering_address) = udp_server(loopback);
        let (full, full_address) = udp_server(loopback);
        bpf::attach(&SockRef::from(&filtering), &[bpf::reject()]).unwrap();

        let meter = measure(Protocol::Udp, || {
            send_burst(filtering_address);
            send_burst(full_address);
        });

        assert_eq!(u64::from(socket_at(filtering_address).drops), BURST);
        assert_eq!(overflow_at(&meter, filtering_address).packets, 0);
        assert_eq!(
            overflow_at(&meter, full_address).packets,
            BURST - drain(&full)
        );
    }
}

#[test]
#[ignore = "needs root"]
fn deferred_accept_counts_only_once_the_queue_is_full() {
    enter_namespace();
    for loopback in LOOPBACKS {
        let listener = TcpListener::bind(loopback).unwrap();
        let address = listener.local_addr().unwrap();
        sys::defer_accept(&listener, 30).unwrap();

        let meter = measure(Protocol::Tcp, || {
            for _ in 0..2 * LONG_QUEUE_CONNECTIONS {
                TcpStream::connect(address)
                    .unwrap()
                    .write_all(b"request")
                    .unwrap();
            }
        });
        assert!(socket_at(address).drops > 0);
        assert_eq!(overflow_at(&meter, address).packets, 0);

        SockRef::from(&listener).listen(1).unwrap();
        let meter = measure(Protocol::Tcp, || {
            TcpStream::connect_timeout(&address, Duration::from_millis(100)).unwrap_err();
        });
        assert!(overflow_at(&meter, address).has_backlog);
    }
}

#[test]
fn wildcard_socket_counts_unless_each_vip_has_its_own() {
    let mut service = service_at("192.0.2.1:53".parse().unwrap());
    let addresses = ["192.0.2.1:53", "0.0.0.0:53", "[::]:53", "192.0.2.9:53"];
    let sockets = sockets_on(addresses.map(|address| address.parse().unwrap()));
    assert_eq!(service.select(&sockets), sockets[..1]);

    service
        .client_addresses
        .push("2001:db8::1".parse().unwrap());
    assert_eq!(service.select(&sockets), [sockets[0], sockets[2]]);

    service.client_addresses.push("192.0.2.2".parse().unwrap());
    assert_eq!(service.select(&sockets), sockets[..3]);
}

#[test]
fn selection_takes_linear_time() {
    const GROWTH: u16 = 100;
    let mut service = service_at("192.0.2.1:1".parse().unwrap());
    service.ports[0].last = u16::MAX;
    let cpu_time = || Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap());
    let cost = |count: u16| {
        let sockets = sockets_on((1..=count).map(|port| ([0; 4], port).into()));
        let runs = [(); 3].map(|()| {
            let before = cpu_time();
            assert_eq!(service.select(&sockets).len(), sockets.len());
            cpu_time() - before
        });
        runs.into_iter().min().unwrap()
    };

    let few = cost(200);
    let many = cost(200 * GROWTH);

    // A quadratic search would exceed this bound tenfold.
    assert!(many < few * GROWTH.into() * 10, "{few:?}, {many:?}");
}

/// Moves this test's thread into a new network namespace.
fn enter_namespace() {
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    let status = Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status();
    assert!(status.unwrap().success());
}

fn measure(protocol: Protocol, traffic: impl FnOnce()) -> OverflowMeter {
    let mut meter = OverflowMeter::new(protocol);
    meter.read().unwrap();
    traffic();
    meter.read().unwrap();
    meter
}

fn service_at(address: SocketAddr) -> ServicePorts {
    ServicePorts {
        client_addresses: vec![address.ip()],
        ports: vec![PortRange::single(address.port())],
        protocols: vec![Protocol::Udp, Protocol::Tcp],
    }
}

fn socket_at(address: SocketAddr) -> SocketInfo {
    service_at(address).listeners().unwrap()[0]
}

fn overflow_at(meter: &OverflowMeter, address: SocketAddr) -> Overflow {
    meter.overflow_of(&service_at(address)).unwrap()
}

/// Describes UDP sockets without opening them.
fn sockets_on(addresses: impl IntoIterator<Item = SocketAddr>) -> Vec<SocketInfo> {
    let (_server, address) = udp_server("127.0.0.1:0");
    let mut template = socket_at(address);

    let mut sockets = Vec::new();
    for address in addresses {
        template.local = address;
        sockets.push(template);
    }
    sockets
}

fn udp_server(address: &str) -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind(address).unwrap();
    socket.set_nonblocking(true).unwrap();
    SockRef::from(&socket).set_recv_buffer_size(8192).unwrap();

    let address = socket.local_addr().unwrap();
    (socket, address)
}

fn send_burst(address: SocketAddr) {
    let client = UdpSocket::bind((address.ip(), 0)).unwrap();
    for _ in 0..BURST {
        client.send_to(b"request", address).unwrap();
    }
}

/// Returns the number of datagrams that were waiting.
fn drain(socket: &UdpSocket) -> u64 {
    std::iter::from_fn(|| socket.recv(&mut [0; 16]).ok()).count() as u64
}
