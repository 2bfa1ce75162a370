//! Tests with a director and a real server, each in its own network namespace.
//!
//! The kernel running the tests may lack tunnel support, so a thread acts as the tunnel endpoint.
//! It decapsulates packets and injects them into the server's network stack through an interface.

use std::io::Read;
use std::net::TcpListener;
use std::net::UdpSocket;
use std::thread;

use nix::net::if_::if_nametoindex;
use onemac_testkit::{Netns, command::run};

use super::*;

const GUE: u16 = 6080;
/// The server's interface that holds the VIPs. Packets written to its veth peer arrive on it.
const END: &str = "end0";

struct Lab {
    director: Netns,
    server: Netns,
}

impl Lab {
    fn new() -> Self {
        let lab = Lab {
            director: Netns::new().unwrap(),
            server: Netns::new().unwrap(),
        };
        let open = [
            ("net.ipv4.conf.all.rp_filter", "0"),
            ("net.ipv4.conf.default.rp_filter", "0"),
        ];
        lab.server.sysctl(&open).unwrap();
        lab.server
            .within(|| {
                ip("link add end0 type veth peer name end1");
                ip("link add eth0 type veth peer name far");
                let director = lab.director.path().display().to_string();
                run("ip", &["link", "set", "far", "netns", &director])?;
                ["lo", "end0", "end1", "eth0"]
                    .iter()
                    .for_each(|device| ip(&format!("link set {device} up")));
                ip("addr add 10.0.0.2/24 dev eth0");
                ip("addr add 2001:db8:1::2/64 dev eth0 nodad");
                hold_vips("add");
                Ok(())
            })
            .unwrap();
        lab.director
            .within(|| {
                ip("link set far up");
                ip("addr add 10.0.0.1/24 dev far");
                ip("addr add 2001:db8:1::1/64 dev far nodad");
                Ok(())
            })
            .unwrap();
        lab
    }

    fn responds(&self, server: &str, at: &str, path: ProbePath, timeout: Duration) -> bool {
        let key = ("web".to_owned(), server.to_owned());
        let probe = Probe {
            key,
            server: server.parse().unwrap(),
            at: at.parse().unwrap(),
            path,
        };
        let send_probe = || {
            Ok(probe_servers(
                if_nametoindex("far")?,
                None,
                &[probe],
                timeout,
            )?)
        };
        self.director.within(send_probe).unwrap().len() == 1
    }

    /// Asserts that the server eventually replies, and that it stops replying after the `undo`
    /// commands.
    fn assert_requires(
        &self,
        (server, at, way): (&str, &str, ProbePath),
        undo: &[&str],
        redo: &[&str],
    ) {
        let within = |commands: &[&str]| {
            self.server
                .within(|| {
                    commands.iter().for_each(|command| ip(command));
                    Ok(())
                })
                .unwrap();
        };
        assert!(
            self.responds(server, at, way, Duration::from_secs(20)),
            "{way:?} to {server}"
        );
        within(undo);
        assert!(
            !self.responds(server, at, way, Duration::from_millis(500)),
            "{way:?} to {server} after {undo:?}"
        );
        within(redo);
    }
}

fn ip(arguments: &str) {
    run("ip", &arguments.split(' ').collect::<Vec<_>>()).unwrap();
}

fn hold_vips(how: &str) {
    ip(&format!("addr {how} 192.0.2.53/32 dev {END}"));
    ip(&format!(
        "addr {how} 2001:db8::53/128 dev {END}{}",
        if how == "add" { " nodad" } else { "" }
    ));
}

/// Decapsulates packets from `socket` by skipping the outer IP header, if present, and another
/// `behind` bytes.
fn spawn_decapsulator(mut socket: Socket, behind: usize, with_header: bool) {
    thread::spawn(move || {
        let to = mac_of(if_nametoindex(END).unwrap()).unwrap().unwrap();
        let device =
            PacketSocket::open(if_nametoindex("end1").unwrap(), libc::ETH_P_ALL as u16).unwrap();
        let mut buffer = [0; 2048];
        while let Ok(length) = socket.read(&mut buffer) {
            let packet = &buffer[..length];
            let header = if with_header {
                usize::from(packet[0] & 0x0f) * 4
            } else {
                0
            };
            let frame = segment::frame(MacAddr([2, 0, 0, 0, 0, 9]), to, &packet[header + behind..]);
            device.send(&frame).unwrap();
        }
    });
}

#[test]
#[ignore = "needs root"]
fn probe_succeeds_only_if_server_is_fully_configured() {
    let lab = Lab::new();
    let _listener = lab
        .server
        .within(|| Ok(TcpListener::bind("[::]:80")?))
        .unwrap();
    let ends = || {
        for (domain, ipip) in [
            (Domain::IPV4, libc::IPPROTO_IPIP),
            (Domain::IPV6, libc::IPPROTO_IPV6),
        ] {
            let raw = |protocol| Socket::new(domain, Type::RAW, Some(Protocol::from(protocol)));
            spawn_decapsulator(raw(ipip)?, 0, domain == Domain::IPV4);
            spawn_decapsulator(raw(libc::IPPROTO_GRE)?, 4, domain == Domain::IPV4);
        }
        spawn_decapsulator(UdpSocket::bind(("::", GUE))?.into(), 4, false);
        Ok(())
    };
    lab.server.within(ends).unwrap();

    let (drop4, drop6) = (
        format!("addr del 192.0.2.53/32 dev {END}"),
        format!("addr del 2001:db8::53/128 dev {END}"),
    );
    let (add4, add6) = (
        drop4.replace("del", "add"),
        drop6.replace("del", "add") + " nodad",
    );
    for tunnel in [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue { port: GUE }] {
        let way = ProbePath::Tunnelled(tunnel);
        lab.assert_requires(("10.0.0.2", "192.0.2.53:80", way), &[&drop4], &[&add4]);
        lab.assert_requires(
            ("2001:db8:1::2", "[2001:db8::53]:80", way),
            &[&drop6],
            &[&add6],
        );
    }
    let closed_port = ProbePath::Tunnelled(Tunnel::Gue { port: 1 });
    assert!(
        !lab.responds(
            "10.0.0.2",
            "192.0.2.53:80",
            closed_port,
            Duration::from_millis(500)
        ),
        "no tunnel's end"
    );

    // The server's replies to clients return through the director only if that is its gateway.
    lab.server
        .within(|| {
            ip("route add default via 10.0.0.1");
            ip("route add default via 2001:db8:1::1");
            Ok(())
        })
        .unwrap();
    for (server, at, client, gateway) in [
        (
            "10.0.0.2",
            "10.0.0.2:80",
            "192.0.0.8",
            ["10.0.0.1", "10.0.0.3"],
        ),
        (
            "2001:db8:1::2",
            "[2001:db8:1::2]:80",
            "100::8",
            ["2001:db8:1::1", "2001:db8:1::3"],
        ),
    ] {
        let [right, wrong] = gateway.map(|gateway| format!("route replace default via {gateway}"));
        lab.assert_requires(
            (server, at, ProbePath::Routed(client.parse().unwrap())),
            &[&wrong],
            &[&right],
        );
    }
}
