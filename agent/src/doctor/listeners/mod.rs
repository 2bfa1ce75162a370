//! Checks that the servers on this machine respond to clients of the VIPs.
//!
//! A server that binds each existing address at startup misses the VIPs, which are added later. A
//! UDP server that binds the wildcard address and does not request each datagram's destination from
//! the kernel replies from the host's own address.

pub mod boot;
mod docker_proxy;
pub mod notes;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_config::{ClusterConfig, Host, Mode, Note, PortRange, Protocol, Service};
use onemac_linux::local_address;

use super::dnsmasq;
use super::process::{self, Owner};
use crate::config::setup;
use crate::kernel::sysctl;
use crate::observe::conditions::ServerFault;

/// UDP ports whose clients expect no reply or use broadcast: DHCP, NetBIOS, SNMP traps, syslog,
/// flow export and metrics.
const ONE_WAY: [u16; 9] = [67, 68, 137, 138, 162, 514, 2055, 6343, 8125];
/// Programs that bind a container's published port to reserve it. A DNAT rule takes the clients'
/// packets past them.
const PORT_HOLDERS: [&str; 2] = ["conmon", "dockerd"];
const DNS: u16 = 53;
/// Every host has an SSH server for its operator. With socket activation, only the port reveals it.
const SSH_SERVER: &str = "sshd";
const SSH: u16 = 22;
/// Start of the kernel's ephemeral port range. In the `default` service, sockets on these ports are
/// not treated as servers.
const EPHEMERAL: u16 = 32_768;
/// Idle time that a UDP session must survive, in seconds. Tunnels send keepalives every 10 to 30 s,
/// and one may be lost.
const SESSION_PAUSE_S: u32 = 60;

const MAX_LISTED_PORTS: usize = 20;

/// A listening TCP or UDP socket.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Listener {
    protocol: Protocol,
    address: IpAddr,
    port: u16,
    inode: u64,
}

impl Listener {
    /// Returns whether the socket receives packets for this address. By default, an IPv6 wildcard
    /// socket also accepts IPv4.
    fn accepts(&self, address: IpAddr) -> bool {
        self.address == address
            || (self.address.is_unspecified() && (self.address.is_ipv6() || address.is_ipv4()))
    }

    /// Whether the socket is likely to belong to a server that replies to its clients.
    fn is_server(&self) -> bool {
        self.protocol == Protocol::Tcp || (self.port < EPHEMERAL && !ONE_WAY.contains(&self.port))
    }
}

/// The listening sockets in the network namespace of this process.
pub struct Listening(Vec<Listener>);

impl Listening {
    pub fn read() -> Self {
        Listening(read(None))
    }

    /// Returns the ports on which a server receives packets for this VIP.
    pub fn ports(&self, protocol: Protocol, vip: IpAddr) -> BTreeSet<u16> {
        self.0
            .iter()
            .filter(|listener| listener.protocol == protocol && listener.accepts(vip))
            .map(|listener| listener.port)
            .collect()
    }
}

/// Returns a warning for each problem with this host's servers. `agent` is the PID of a process in
/// their network namespace, or `None` for the current process.
pub fn check(config: &ClusterConfig, host: &Host, agent: Option<u32>) -> Vec<ServerFault> {
    let listeners = read(agent);
    let mut faults = Vec::from_iter(check_dnsmasq(config, host, &listeners));
    faults.extend(check_listeners(config, host, &listeners, &process::owners));
    faults.retain(|fault| !awaits_floating_address(config, fault));
    faults
}

/// Whether a server only lacks an address that this standby does not have. It may bind that when it
/// appears, or be restarted by a role hook.
fn awaits_floating_address(config: &ClusterConfig, fault: &ServerFault) -> bool {
    let ServerFault::NotOnVip { vip, .. } = *fault else {
        return false;
    };
    config.floating_owner(vip).is_some() && local_address::require(vip).is_err()
}

fn check_dnsmasq(
    config: &ClusterConfig,
    host: &Host,
    listeners: &[Listener],
) -> Option<ServerFault> {
    let inodes: BTreeSet<u64> = listeners
        .iter()
        .filter(|listener| listener.port == DNS)
        .map(|listener| listener.inode)
        .collect();
    if inodes.is_empty() {
        return None;
    }

    process::owners(&inodes)
        .values()
        .find_map(|owner| dnsmasq::check(owner, &host.interface, &config.vips))
}

/// Returns the UDP ports on which servers receive datagrams for a VIP and that do not belong to any
/// configured service.
pub fn udp_server_ports(
    config: &ClusterConfig,
    host: &Host,
    agent: Option<u32>,
    vip: IpAddr,
) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    for listener in read(agent) {
        let is_server = listener.is_server() && listener.port != host.gossip.port();
        if listener.protocol != Protocol::Udp || !listener.accepts(vip) || !is_server {
            continue;
        }

        if setup::service_at(config, vip, Protocol::Udp, listener.port) == setup::DEFAULT_SERVICE {
            ports.insert(listener.port);
        }
    }
    ports
}

/// Lists the ports that have a listener on a VIP but no health check. A healthy host has such
/// ports, so this is only a note.
pub fn unchecked_ports(config: &ClusterConfig, host: &Host, agent: Option<u32>) -> Option<Note> {
    let listeners = read(agent);
    let owners = process::owners(&listeners.iter().map(|listener| listener.inode).collect());
    let program_of = |listener: &Listener| Some(owners.get(&listener.inode)?.program.as_str());

    let ports = find_unchecked(config, host, &listeners, program_of);
    if ports.is_empty() {
        return None;
    }

    let mut names = Vec::new();
    for ((port, protocol), inode) in ports.iter().take(MAX_LISTED_PORTS) {
        names.push(match owners.get(inode) {
            Some(owner) => format!("{port}/{protocol} ({})", owner.program),
            None => format!("{port}/{protocol}"),
        });
    }
    if ports.len() > MAX_LISTED_PORTS {
        names.push(format!("and {} more", ports.len() - MAX_LISTED_PORTS));
    }

    Some(Note {
        what: format!(
            "these ports have a listener on the VIP but no health check: {}",
            names.join(", ")
        ),
        advice: "if clients use a port through the VIP, add it to a service that has a `check`; \
                 otherwise ignore this note"
            .into(),
    })
}

/// Returns the inode of one socket for each unchecked port.
fn find_unchecked<'a>(
    config: &ClusterConfig,
    host: &Host,
    listeners: &[Listener],
    program_of: impl Fn(&Listener) -> Option<&'a str>,
) -> BTreeMap<(u16, Protocol), u64> {
    // These ports belong to the host rather than to the VIPs' clients.
    let own_ports = [
        Some(SSH),
        Some(host.gossip.port()),
        Some(setup::probe_port(config)),
        config.metrics.map(|metrics| metrics.listen.port()),
    ];

    let vips = config.client_addresses();
    let mut unchecked = BTreeMap::new();
    for (program, sockets) in group_by_program(listeners, program_of) {
        if program == Some(SSH_SERVER) {
            continue;
        }

        for &vip in &vips {
            let service_of =
                |socket: &Listener| setup::service_at(config, vip, socket.protocol, socket.port);
            let programs_services = sockets.iter().map(|socket| service_of(socket)).collect();

            for socket in &sockets {
                let is_for_clients = socket.is_server()
                    && socket.accepts(vip)
                    && !own_ports.contains(&Some(socket.port));
                if is_for_clients && lacks_check(config, service_of(socket), &programs_services) {
                    unchecked.insert((socket.port, socket.protocol), socket.inode);
                }
            }
        }
    }
    unchecked
}

fn group_by_program<'a>(
    listeners: &[Listener],
    program_of: impl Fn(&Listener) -> Option<&'a str>,
) -> BTreeMap<Option<&'a str>, Vec<&Listener>> {
    let mut by_program: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for listener in listeners {
        by_program
            .entry(program_of(listener))
            .or_default()
            .push(listener);
    }
    by_program
}

/// Whether the clients of a socket in this service would stay on this host if its server stopped.
/// `programs_services` has the services of all sockets of that server.
fn lacks_check(config: &ClusterConfig, name: &str, programs_services: &BTreeSet<&str>) -> bool {
    let Some(service) = config.service(name) else {
        return true;
    };

    // Services that are linked by `follows` move together. But `default` also has the ports of
    // unrelated programs, whose failure the leader's check does not see.
    let is_related = |leader: &&Service| {
        service.name != setup::DEFAULT_SERVICE || programs_services.contains(leader.name.as_str())
    };
    let leader = service
        .follows
        .as_deref()
        .and_then(|name| config.service(name));

    leader
        .filter(is_related)
        .into_iter()
        .chain([service])
        .all(|service| {
            service.check.is_empty() && service.backends.is_none() && service.mode != Mode::Off
        })
}

/// Reads the listening sockets in the network namespace of the given process, or of the current
/// process if `None`.
fn read(agent: Option<u32>) -> Vec<Listener> {
    let process = agent.map_or("self".to_owned(), |pid| pid.to_string());

    let mut listeners = Vec::new();
    for (name, protocol) in [
        ("tcp", Protocol::Tcp),
        ("tcp6", Protocol::Tcp),
        ("udp", Protocol::Udp),
        ("udp6", Protocol::Udp),
    ] {
        let Ok(file) = File::open(format!("/proc/{process}/net/{name}")) else {
            continue;
        };
        let lines = BufReader::new(file).lines().skip(1).map_while(Result::ok);

        // Listening TCP sockets come first in the file, so stop before the potentially long list of
        // connections.
        for line in lines {
            match listener(&line, protocol) {
                Some(listener) => listeners.push(listener),
                None if protocol == Protocol::Tcp => break,
                None => {}
            }
        }
    }
    listeners
}

/// Parses a line of `/proc/net/tcp` or a similar file. The columns are the index, local address,
/// remote address and state, and the tenth is the inode.
fn listener(line: &str, protocol: Protocol) -> Option<Listener> {
    let words: Vec<&str> = line.split_whitespace().take(10).collect();
    let (address, port) = words.get(1)?.split_once(':')?;
    let (_, remote_port) = words.get(2)?.split_once(':')?;

    // `0A` is TCP_LISTEN in the kernel's net/tcp_states.h. A connected UDP socket belongs to a
    // client.
    let listens = if protocol == Protocol::Tcp {
        words.get(3) == Some(&"0A")
    } else {
        remote_port == "0000"
    };

    let listener = Listener {
        protocol,
        address: self::address(address)?,
        port: u16::from_str_radix(port, 16).ok()?,
        inode: words.get(9)?.parse().ok()?,
    };
    listens.then_some(listener)
}

/// Parses a hex-encoded address, which consists of 32-bit words in native byte order.
fn address(hex: &str) -> Option<IpAddr> {
    match hex.len() {
        8 => Some(Ipv4Addr::from(address_bytes::<4>(hex)?).into()),
        32 => Some(Ipv6Addr::from(address_bytes::<16>(hex)?).to_canonical()),
        _ => None,
    }
}

fn address_bytes<const N: usize>(hex: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    for (index, chunk) in bytes.chunks_mut(4).enumerate() {
        let digits = hex.get(index * 8..index * 8 + 8)?;
        let word = u32::from_str_radix(digits, 16).ok()?;
        chunk.copy_from_slice(&word.to_ne_bytes());
    }
    Some(bytes)
}

/// Returns the warnings for these sockets. `owners` looks up the processes that own them.
fn check_listeners(
    config: &ClusterConfig,
    host: &Host,
    listeners: &[Listener],
    owners: &dyn Fn(&BTreeSet<u64>) -> BTreeMap<u64, Owner>,
) -> Vec<ServerFault> {
    let vips = config.client_addresses();
    let mut suspects = Suspects::default();
    for ((protocol, port), sockets) in group_by_port(config, host, listeners) {
        for &vip in &vips {
            let service = config.service(setup::service_at(config, vip, protocol, port));
            if service.is_none_or(|service| is_served_locally(service, host)) {
                let is_listed = service.is_some_and(|service| lists_port(service, port));
                suspects.examine_port(vip, &sockets, is_listed);
            }
        }
    }

    let inodes = suspects.inodes();
    if inodes.is_empty() {
        return Vec::new();
    }
    let owners = owners(&inodes);

    let mut faults = suspects.not_on_vip_faults(&owners);
    faults.extend(suspects.wrong_source_faults(host, &owners));
    faults
}

/// Groups the sockets by protocol and port, leaving out the agent's own ports.
fn group_by_port<'a>(
    config: &ClusterConfig,
    host: &Host,
    listeners: &'a [Listener],
) -> BTreeMap<(Protocol, u16), Vec<&'a Listener>> {
    let agent_ports = [
        Some(host.gossip.port()),
        config.metrics.map(|metrics| metrics.listen.port()),
    ];

    let mut by_port: BTreeMap<(Protocol, u16), Vec<&Listener>> = BTreeMap::new();
    for listener in listeners {
        if !agent_ports.contains(&Some(listener.port)) {
            by_port
                .entry((listener.protocol, listener.port))
                .or_default()
                .push(listener);
        }
    }
    by_port
}

fn is_served_locally(service: &Service, host: &Host) -> bool {
    let is_forwarded = service.forwarded || service.backends.is_some();
    !is_forwarded && service.mode != Mode::Off && service.allows_host(&host.name)
}

fn lists_port(service: &Service, port: u16) -> bool {
    // A service for all ports does not say which servers are meant for VIP clients.
    let all_ports = PortRange {
        first: 1,
        last: u16::MAX,
    };
    service
        .ports
        .iter()
        .any(|range| range.contains(port) && *range != all_ports)
}

/// Sockets that may fail the clients of a VIP, each with that VIP.
#[derive(Default)]
struct Suspects<'a> {
    /// The sockets of a port that is bound only on other addresses. No list is empty.
    not_on_vip: Vec<(IpAddr, Vec<&'a Listener>)>,
    /// UDP sockets on the wildcard address, which may reply from the host's own address.
    wildcard: Vec<(IpAddr, &'a Listener)>,
}

impl<'a> Suspects<'a> {
    /// Examines all sockets of one protocol and port. `is_listed` says whether a service lists it.
    fn examine_port(&mut self, vip: IpAddr, sockets: &[&'a Listener], is_listed: bool) {
        let Some(receiver) = sockets.iter().find(|socket| socket.accepts(vip)) else {
            self.examine_port_without_vip(vip, sockets, is_listed);
            return;
        };

        let binds_vip = sockets.iter().any(|socket| socket.address == vip);
        let replies = !ONE_WAY.contains(&receiver.port) && (is_listed || receiver.port < EPHEMERAL);
        if receiver.protocol == Protocol::Udp && !binds_vip && replies {
            self.wildcard.push((vip, receiver));
        }
    }

    fn examine_port_without_vip(&mut self, vip: IpAddr, sockets: &[&'a Listener], is_listed: bool) {
        let mut same_family = sockets.to_vec();
        same_family.retain(|socket| socket.address.is_ipv4() == vip.is_ipv4());

        // If the port belongs to no configured service, assume that the server is meant for
        // VIP clients only if it binds every existing address.
        let binds_all = same_family.len() > 1
            && same_family
                .iter()
                .any(|socket| !socket.address.is_loopback());
        if !same_family.is_empty() && (is_listed || binds_all) {
            self.not_on_vip.push((vip, same_family));
        }
    }

    fn inodes(&self) -> BTreeSet<u64> {
        let not_on_vip = self.not_on_vip.iter().flat_map(|(_, sockets)| sockets);
        let wildcard = self.wildcard.iter().map(|(_, socket)| socket);
        not_on_vip
            .chain(wildcard)
            .map(|socket| socket.inode)
            .collect()
    }

    fn not_on_vip_faults(&self, owners: &BTreeMap<u64, Owner>) -> Vec<ServerFault> {
        // Combine all ports of a process into one warning.
        let mut ports_by_server = BTreeMap::<_, Vec<(u16, Protocol)>>::new();
        for (vip, sockets) in &self.not_on_vip {
            let first = sockets[0];
            let owner = owners.get(&first.inode);
            let program = owner.map_or("a server", |owner| owner.program.as_str());
            let addresses: BTreeSet<IpAddr> = sockets.iter().map(|socket| socket.address).collect();

            ports_by_server
                .entry((*vip, program, Vec::from_iter(addresses)))
                .or_default()
                .push((first.port, first.protocol));
        }

        ports_by_server
            .into_iter()
            .map(|((vip, program, addresses), ports)| ServerFault::NotOnVip {
                program: program.into(),
                vip,
                addresses,
                ports,
                has_nonlocal_bind: boot::has_nonlocal_bind(vip),
            })
            .collect()
    }

    fn wrong_source_faults(&self, host: &Host, owners: &BTreeMap<u64, Owner>) -> Vec<ServerFault> {
        // A media server has thousands of ports, which make one warning.
        let mut ports_by_server = BTreeMap::<_, Vec<u16>>::new();
        let mut reported_ports = BTreeSet::new();

        for &(vip, socket) in &self.wildcard {
            let Some(owner) = owners.get(&socket.inode) else {
                continue;
            };
            let has_wrong_source = owner.receives_destination == Some(false)
                && gets_requests(owner, host, vip, socket.port);
            if has_wrong_source && reported_ports.insert(socket.port) {
                let server = (owner.program.as_str(), vip);
                ports_by_server.entry(server).or_default().push(socket.port);
            }
        }

        ports_by_server
            .into_iter()
            .map(|((program, vip), ports)| ServerFault::WrongSource {
                program: program.into(),
                vip,
                ports,
                has_nonlocal_bind: boot::has_nonlocal_bind(vip),
            })
            .collect()
    }
}

/// Whether the clients' requests reach a UDP socket, as opposed to a container behind it.
fn gets_requests(owner: &Owner, host: &Host, vip: IpAddr, port: u16) -> bool {
    match owner.program.as_str() {
        docker_proxy::PROGRAM => docker_proxy::receives(&host.interface, vip, port),
        program => !PORT_HOLDERS.contains(&program),
    }
}

/// Warns about conntrack timeouts that are too short for the connections or sessions being
/// followed.
pub fn check_timeouts(config: &ClusterConfig) -> Vec<ServerFault> {
    let followed = setup::connection_tracking(config);
    let keepalive_s = sysctl::read("net/ipv4/tcp_keepalive_time").unwrap_or_default();

    let mut faults = Vec::new();
    if !followed.services.is_empty() {
        faults.extend(check_timeout(Protocol::Tcp, keepalive_s + 1));
    }
    if !followed.sessions.is_empty() {
        faults.extend(check_timeout(Protocol::Udp, SESSION_PAUSE_S));
    }
    faults
}

fn check_timeout(protocol: Protocol, least_s: u32) -> Option<ServerFault> {
    let (setting, usual_s) = match protocol {
        Protocol::Tcp => ("tcp_timeout_established", 432_000),
        Protocol::Udp => ("udp_timeout_stream", 120),
    };
    let timeout_s = sysctl::read(&format!("net/netfilter/nf_conntrack_{setting}")).ok()?;

    let fault = ServerFault::ConntrackTimeoutTooShort {
        protocol,
        setting,
        timeout_s,
        least_s,
        usual_s,
    };
    (timeout_s < least_s).then_some(fault)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the warnings for a host with the given (protocol, address, port) sockets, all owned
    /// by one process. `learns` is whether that process receives each datagram's destination
    /// address.
    fn warnings_for(
        services: &str,
        sockets: &[(Protocol, &str, u16)],
        learns: bool,
    ) -> Vec<String> {
        warnings_about("openvpn", services, sockets, learns)
    }

    fn config(services: &str) -> ClusterConfig {
        let text = format!(
            "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nhosts:\n  - {{ name: a, gossip: \"192.0.2.11:7946\", interface: eth0 }}\n\
             services: [{services}]\n"
        );
        onemac_config::parse("a.yaml", &text).unwrap()
    }

    fn listeners(sockets: &[(Protocol, &str, u16)]) -> Vec<Listener> {
        let listener =
            |(&(protocol, address, port), inode): (&(Protocol, &str, u16), u64)| Listener {
                protocol,
                address: address.parse().unwrap(),
                port,
                inode,
            };
        sockets.iter().zip(1..).map(listener).collect()
    }

    fn warnings_about(
        program: &str,
        services: &str,
        sockets: &[(Protocol, &str, u16)],
        learns: bool,
    ) -> Vec<String> {
        let (config, listeners) = (config(services), listeners(sockets));
        let owners = |inodes: &BTreeSet<u64>| {
            let owner = Owner {
                pid: 1,
                program: program.into(),
                receives_destination: Some(learns),
                binds_freely: None,
            };
            inodes.iter().map(|inode| (*inode, owner.clone())).collect()
        };
        let warnings = check_listeners(&config, &config.hosts[0], &listeners, &owners);
        warnings
            .into_iter()
            .map(|warning| warning.text().what)
            .collect()
    }

    use Protocol::{Tcp, Udp};

    #[test]
    fn parses_proc_net_lines() {
        let line = "   7: 3500007F:0035 00000000:0000 0A 00000000:00000000 00:00000000 00000000   \
                    101        0 19513 1 0";
        let found = listener(line, Tcp).unwrap();
        assert_eq!(
            (found.address.to_string().as_str(), found.port, found.inode),
            ("127.0.0.53", 53, 19513)
        );
        assert_eq!(listener(&line.replace(" 0A ", " 01 "), Tcp), None);
        let line = "  12: 00000000000000000000000001000000:14E9 \
                    00000000000000000000000000000000:0000 07 0:0 0:0 0 0 0 77 2 0";
        assert_eq!(listener(line, Udp).unwrap().address.to_string(), "::1");
        assert_eq!(listener("  sl  local_address", Udp), None);
    }

    #[test]
    fn warns_when_server_does_not_listen_on_vip() {
        let sip = "{ name: sip, ports: [5060], protocols: [udp, tcp] }";
        let each = [(Udp, "127.0.0.1", 5060), (Udp, "192.0.2.11", 5060)];
        for services in [sip, ""] {
            let warnings = warnings_for(services, &each, true);
            assert!(
                warnings[0]
                    .contains("127.0.0.1 and 192.0.2.11, port 5060/udp, but not on VIP 192.0.2.53"),
                "{warnings:?}"
            );
        }
        assert_eq!(
            warnings_for(sip, &[(Tcp, "127.0.0.1", 5060)], true).len(),
            1
        );
        // Binding one specific address is assumed to be intentional if the port belongs to no
        // configured service.
        assert_eq!(
            warnings_for(
                "",
                &[(Tcp, "192.0.2.11", 22), (Tcp, "127.0.0.1", 5432)],
                true
            ),
            [""; 0]
        );
        for all in ["0.0.0.0", "::", "192.0.2.53"] {
            assert_eq!(
                warnings_for(sip, &[(Tcp, all, 5060), (Tcp, "127.0.0.1", 5060)], true),
                [""; 0],
                "{all}"
            );
        }
        // The agent's own port is ignored.
        assert_eq!(
            warnings_for(
                "",
                &[(Udp, "192.0.2.11", 7946), (Udp, "127.0.0.1", 7946)],
                true
            ),
            [""; 0]
        );
    }

    #[test]
    fn service_for_all_ports_ignores_servers_on_loopback() {
        let all = "{ name: vi-1, ports: [1-65535], protocols: [tcp, udp] }";
        assert_eq!(
            warnings_for(
                all,
                &[(Tcp, "127.0.0.1", 5432), (Udp, "127.0.0.1", 323)],
                true
            ),
            [""; 0]
        );
    }

    #[test]
    fn lists_ports_on_the_vip_without_a_check() {
        let config =
            config("{ name: web, ports: [80], check: { type: tcp } }, { name: mail, ports: [25] }");
        let sockets = [
            (Tcp, "0.0.0.0", 80),
            (Tcp, "::", 443),
            (Tcp, "192.0.2.53", 25),
            (Tcp, "127.0.0.1", 5432),
            (Udp, "0.0.0.0", 53),
            (Udp, "0.0.0.0", 68),
            (Udp, "192.0.2.53", 7946),
        ];
        let ports = find_unchecked(&config, &config.hosts[0], &listeners(&sockets), |_| None);
        assert_eq!(
            Vec::from_iter(ports.into_keys()),
            [(25, Tcp), (53, Udp), (443, Tcp)]
        );
    }

    #[test]
    fn following_default_covers_only_the_checked_program() {
        let config = config(
            "{ name: default, follows: web }, { name: web, ports: [80], check: { type: tcp } }",
        );
        let sockets = listeners(&[(Tcp, "::", 80), (Udp, "::", 443), (Tcp, "::", 25)]);
        let program_of = |socket: &Listener| match socket.port {
            25 => Some("postfix"),
            _ => Some("caddy"),
        };

        let ports = find_unchecked(&config, &config.hosts[0], &sockets, program_of);
        assert_eq!(Vec::from_iter(ports.into_keys()), [(25, Tcp)]);
    }

    #[test]
    fn ssh_needs_no_check() {
        let config = config("");
        let sockets = listeners(&[(Tcp, "::", 22), (Tcp, "::", 2222), (Tcp, "::", 631)]);
        let program_of = |socket: &Listener| match socket.port {
            2222 => Some("sshd"),
            _ => Some("systemd"),
        };

        let ports = find_unchecked(&config, &config.hosts[0], &sockets, program_of);
        assert_eq!(Vec::from_iter(ports.into_keys()), [(631, Tcp)]);
    }

    #[test]
    fn looks_up_the_program_of_each_socket_once() {
        let sockets: Vec<_> = (10_000..10_500).map(|port| (Udp, "::", port)).collect();
        let config = config("");
        let lookups = std::cell::Cell::new(0);
        let program_of = |_: &Listener| {
            lookups.set(lookups.get() + 1);
            Some("turnserver")
        };

        let ports = find_unchecked(&config, &config.hosts[0], &listeners(&sockets), program_of);
        assert_eq!(ports.len(), sockets.len());
        assert_eq!(lookups.get(), sockets.len());
    }

    #[test]
    fn all_ports_of_a_server_make_one_short_warning() {
        let sockets: Vec<_> = (10_000..11_000)
            .map(|port| (Udp, "0.0.0.0", port))
            .collect();
        let [warning] = &warnings_for("", &sockets, false)[..] else {
            panic!("expected one warning");
        };
        assert!(warning.contains("UDP ports 10000, 10001"), "{warning}");
        assert!(!warning.contains("10500"), "{warning}");
    }

    #[test]
    fn warns_when_server_replies_from_wrong_address() {
        let wild = [(Udp, "0.0.0.0", 1194)];
        assert!(
            warnings_for("", &wild, false)[0]
                .contains("openvpn listens on the wildcard address for UDP port 1194")
        );
        assert_eq!(warnings_for("", &wild, true), [""; 0]);
        for holder in ["conmon", "docker-proxy"] {
            assert_eq!(warnings_about(holder, "", &wild, false), [""; 0]);
        }
        assert_eq!(
            warnings_for(
                "",
                &[(Udp, "0.0.0.0", 1194), (Udp, "192.0.2.53", 1194)],
                false
            ),
            [""; 0]
        );
        assert_eq!(
            warnings_for(
                "",
                &[
                    (Udp, "0.0.0.0", 514),
                    (Udp, "0.0.0.0", 45_000),
                    (Tcp, "0.0.0.0", 80)
                ],
                false
            ),
            [""; 0]
        );
        assert_eq!(
            warnings_for(
                "{ name: vpn, ports: [1194], protocols: [udp], mode: 'off' }",
                &wild,
                false
            ),
            [""; 0]
        );
    }
}
