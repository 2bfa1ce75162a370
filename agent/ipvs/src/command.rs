//! Formats changes as the equivalent `ipvsadm` commands, for `onemac plan`, logs and other
//! human-readable output.

use std::fmt;

use crate::codec::ipv4_netmask;
use crate::difference::Change;
use crate::table::{
    Destination, Flags, Key, Method, Protocol, Service, SyncDaemon, SyncRole, Timeouts, Tunnel,
};

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::AddService(service) => write!(f, "ipvsadm -A {}", options(service)),
            Change::EditService(service) => write!(f, "ipvsadm -E {}", options(service)),
            Change::DeleteService(key) => write!(f, "ipvsadm -D {key}"),
            Change::AddDestination(key, server) => write!(f, "ipvsadm -a {key} {server}"),
            Change::EditDestination(key, server) => write!(f, "ipvsadm -e {key} {server}"),
            Change::DeleteDestination(key, server) => {
                write!(
                    f,
                    "ipvsadm -d {key} -r {}",
                    endpoint(server.address, server.port)
                )
            }
        }
    }
}

/// Formats the options that identify a virtual service in `-A` and similar commands.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Key::Mark { mark, ipv6 } => write!(f, "-f {mark}{}", if *ipv6 { " -6" } else { "" }),
            Key::Address {
                address,
                protocol,
                port,
            } => {
                let option = match protocol {
                    Protocol::Tcp => "-t",
                    Protocol::Udp => "-u",
                    Protocol::Sctp => "--sctp-service",
                };
                write!(f, "{option} {}", endpoint(*address, *port))
            }
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "-r {}", endpoint(self.address, self.port))?;

        match self.method {
            Method::Masquerade => f.write_str(" -m")?,
            Method::Route | Method::Local => f.write_str(" -g")?,
            Method::Tunnel(Tunnel::Ipip) => f.write_str(" -i")?,
            Method::Tunnel(Tunnel::Gue { port }) => {
                write!(f, " -i --tun-type gue --tun-port {port}")?;
            }
            Method::Tunnel(Tunnel::Gre) => f.write_str(" -i --tun-type gre")?,
        }

        write!(f, " -w {}", self.weight)?;
        if self.u_threshold != 0 {
            write!(f, " -x {} -y {}", self.u_threshold, self.l_threshold)?;
        }
        Ok(())
    }
}

impl fmt::Display for SyncDaemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SyncDaemon {
            role,
            interface,
            id,
        } = self;
        write!(
            f,
            "ipvsadm --start-daemon {role} --mcast-interface {interface} --syncid {id}"
        )
    }
}

impl fmt::Display for Timeouts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Timeouts { tcp, tcp_fin, udp } = self;
        write!(f, "ipvsadm --set {tcp} {tcp_fin} {udp}")
    }
}

impl fmt::Display for SyncRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SyncRole::Master => "master",
            SyncRole::Backup => "backup",
        })
    }
}

fn endpoint(address: std::net::IpAddr, port: u16) -> String {
    std::net::SocketAddr::new(address, port).to_string()
}

fn options(service: &Service) -> String {
    let mut out = format!("{} -s {}", service.key, service.scheduler);

    if let Some(seconds) = service.persistence_s {
        out += &format!(" -p {seconds}");
        if let Some(netmask) = netmask(service) {
            out += &format!(" -M {netmask}");
        }
    }
    if service.flags.contains(Flags::ONE_PACKET) {
        out += " -o";
    }

    let flags = scheduler_flags(service);
    if !flags.is_empty() {
        out += &format!(" -b {}", flags.join(","));
    }
    out
}

/// Formats the persistence netmask, unless it covers the whole address.
fn netmask(service: &Service) -> Option<String> {
    let bits = service.netmask_bits;
    if service.key.is_ipv6() {
        (bits != 128).then(|| bits.to_string())
    } else {
        (bits != 32).then(|| ipv4_netmask(bits).to_string())
    }
}

fn scheduler_flags(service: &Service) -> Vec<&'static str> {
    let [first, second] = match service.scheduler.as_str() {
        "sh" => ["sh-fallback", "sh-port"],
        "mh" => ["mh-fallback", "mh-port"],
        _ => ["flag-1", "flag-2"],
    };
    let flags = [
        (Flags::SCHEDULER_1, first),
        (Flags::SCHEDULER_2, second),
        (Flags::SCHEDULER_3, "flag-3"),
    ];

    flags
        .iter()
        .filter(|(flag, _)| service.flags.contains(*flag))
        .map(|(_, name)| *name)
        .collect()
}
