//! Describes a real server's setup as data, which can also be printed as shell commands.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use onemac_config::{
    Backends, ClusterConfig, Link, Method, PortRange, Protocol, ServerAddress, Service, Tunnel,
};
use onemac_rules::sysctl::Sysctl;
use serde::{Deserialize, Serialize};

use crate::config::setup;
use crate::kernel::host_prefix;
use crate::util::error::{Failure, Result};

/// The routing table for replies that must pass through the director. The same number is the
/// priority of the rules that select it, which puts them before the main table's rule at 32766.
pub const TABLE: u32 = 7946;

/// Everything that one service needs on one real server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// A summary for the operator.
    pub about: String,
    /// Tunnel endpoints. They are created first because some sysctls apply to their interfaces. The
    /// sysctls are set next, followed by the other steps.
    pub tunnels: Vec<Step>,
    pub settings: Vec<Sysctl>,
    pub steps: Vec<Step>,
}

/// A single setup step that can be applied and reverted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Step {
    /// A tunnel endpoint on one of this machine's addresses.
    Tunnel {
        name: String,
        kind: Kind,
        local: IpAddr,
    },
    /// A VIP on the loopback or tunnel interface.
    Address { address: IpAddr, device: String },
    /// The default route for replies in [`TABLE`].
    Gateway(IpAddr),
    /// A route to the gateway's subnet in the same table, so that replies to a director's health
    /// checks go directly to that director.
    Network { of: IpAddr },
    /// A routing rule that sends a service's replies to [`TABLE`].
    #[serde(rename = "answers")]
    ReplyRule {
        from: IpAddr,
        protocol: Transport,
        first: u16,
        last: u16,
    },
}

/// The interface on which a real server holds the VIPs without advertising them.
pub const LOOPBACK: &str = "lo";

impl Step {
    fn address(address: IpAddr, device: &str) -> Self {
        Step::Address {
            address,
            device: device.into(),
        }
    }
}

/// Tunnel interface types, named as in `ip link`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// IPv4 in IPv4.
    Ipip,
    /// IPv6 in IPv4.
    Sit,
    /// IPv4 or IPv6 in IPv6.
    Ip6tnl,
    /// IPv4 or IPv6 in GRE over IPv4.
    Gre,
    /// IPv4 or IPv6 in GRE over IPv6.
    Ip6gre,
}

impl Kind {
    fn as_str(self) -> &'static str {
        match self {
            Kind::Ipip => "ipip",
            Kind::Sit => "sit",
            Kind::Ip6tnl => "ip6tnl",
            Kind::Gre => "gre",
            Kind::Ip6gre => "ip6gre",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    Tcp,
    Udp,
}

/// Builds the plan for a machine with the addresses and interfaces in `own`. If the operator
/// selected a real server with `named`, builds the plan for that server instead.
pub fn plan(
    config: &ClusterConfig,
    service: &str,
    own: &[(IpAddr, String)],
    named: Option<IpAddr>,
) -> Result<Plan> {
    let (service, backends) = find_forwarded_service(config, service)?;
    let name = &service.name;
    let vips = config.vips_of(service);

    let addresses: Vec<IpAddr> = match named {
        Some(named) => vec![named],
        None => own.iter().map(|(address, _)| *address).collect(),
    };
    let servers: Vec<(IpAddr, Option<u16>)> = machines(backends)
        .filter(|(address, _)| addresses.contains(address))
        .collect();
    if servers.is_empty() {
        return Err(not_a_real_server(name, backends, named));
    }

    let mut plan = match backends.method {
        Method::Nat => return nat(service, backends, &servers),
        Method::Direct => direct(name, vips),
        Method::Tunnel => {
            let endpoints = tunnel_endpoints(config, &addresses);
            tunnel(name, backends.tunnel, vips, &servers, &endpoints)
        }
    };

    // The server has the VIPs, so it would respond to client frames sent to a multicast MAC.
    if config.link != Link::Unicast {
        let devices: BTreeSet<&str> = own
            .iter()
            .filter(|(address, _)| servers.iter().any(|(server, _)| server == address))
            .map(|(_, device)| device.as_str())
            .collect();
        plan.settings.extend(drop_l2_multicast(vips, &devices));
    }
    Ok(plan)
}

fn find_forwarded_service<'a>(
    config: &'a ClusterConfig,
    name: &str,
) -> Result<(&'a Service, &'a Backends)> {
    let names = setup::services(config);
    if !names.iter().any(|known| known == name) {
        return Err(usage!(
            "unknown service `{name}`; the services in the configuration are {}",
            names.join(", ")
        ));
    }

    if let Some(service) = config.service(name)
        && let Some(backends) = &service.backends
    {
        return Ok((service, backends));
    }
    Err(usage!(
        "service `{name}` has no `backends`; the cluster hosts serve it directly"
    ))
}

fn not_a_real_server(name: &str, backends: &Backends, named: Option<IpAddr>) -> Failure {
    let servers: Vec<String> = machines(backends)
        .map(|(address, _)| address.to_string())
        .collect();
    let subject = match named {
        Some(named) => format!("{named} is not"),
        None => "none of this machine's addresses is".into(),
    };

    usage!(
        "{subject} among the real servers of `{name}`: {} (use `onemac realserver plan --server` \
         to see the setup for one of them)",
        servers.join(", ")
    )
}

/// Returns those of `addresses` at which any service's tunnel ends, because tunnel endpoints are
/// shared between services.
fn tunnel_endpoints(config: &ClusterConfig, addresses: &[IpAddr]) -> BTreeSet<IpAddr> {
    let tunnelled = config
        .services
        .iter()
        .filter_map(|service| service.backends.as_ref())
        .filter(|backends| backends.method == Method::Tunnel);
    tunnelled
        .flat_map(machines)
        .map(|(address, _)| address)
        .filter(|address| addresses.contains(address))
        .collect()
}

fn nat(service: &Service, backends: &Backends, servers: &[(IpAddr, Option<u16>)]) -> Result<Plan> {
    let name = &service.name;
    if backends.snat {
        return Ok(empty_plan(format!(
            "{name}: nothing to do; with `snat`, replies return to the director without special \
             routing"
        )));
    }

    match &backends.gateway {
        Some(gateway) => nat_return_path(service, gateway.address, servers),
        None => Ok(empty_plan(format!(
            "{name}: nothing to do on this machine, but replies must return through a director; \
             set `gateway` or `snat: true` in the configuration"
        ))),
    }
}

/// Picks a real server to show an example plan for, if this machine is not one itself (the
/// operator's workstation, for example).
pub fn example_server(
    config: &ClusterConfig,
    service: &str,
    own: &[(IpAddr, String)],
) -> Option<IpAddr> {
    let backends = config.service(service)?.backends.as_ref()?;
    let addresses: Vec<IpAddr> = machines(backends).map(|(address, _)| address).collect();

    let is_real_server = own.iter().any(|(own, _)| addresses.contains(own));
    if is_real_server {
        return None;
    }
    addresses.first().copied()
}

/// Returns the address and port of each machine that may receive clients, with the sorry server
/// last.
fn machines(backends: &Backends) -> impl Iterator<Item = (IpAddr, Option<u16>)> {
    let servers = backends
        .servers
        .iter()
        .map(|server| (server.address, server.port));
    let sorry = backends
        .sorry
        .iter()
        .map(|sorry| (sorry.address, sorry.port));

    servers
        .chain(sorry)
        .filter_map(|(address, port)| match address {
            ServerAddress::Ip(address) => Some((address, port)),
            ServerAddress::Local => None,
        })
}

fn empty_plan(about: String) -> Plan {
    Plan {
        about,
        tunnels: Vec::new(),
        settings: Vec::new(),
        steps: Vec::new(),
    }
}

/// Builds the plan for the `direct` method. Directors reach the server by its MAC address, so the
/// IP version of its own addresses does not matter.
fn direct(name: &str, vips: &[IpAddr]) -> Plan {
    Plan {
        about: format!(
            "{name}: this machine accepts packets for the VIPs and replies directly to clients"
        ),
        settings: arp_suppression(vips),
        steps: vips
            .iter()
            .map(|vip| Step::address(*vip, LOOPBACK))
            .collect(),
        tunnels: Vec::new(),
    }
}

/// Builds the plan for the service `name` with `method: tunnel`: the tunnel interfaces, the
/// sysctls, and the VIPs. IPv4 VIPs go on the tunnels, and IPv6 VIPs on the loopback interface.
fn tunnel(
    name: &str,
    encapsulation: Tunnel,
    vips: &[IpAddr],
    servers: &[(IpAddr, Option<u16>)],
    endpoints: &BTreeSet<IpAddr>,
) -> Plan {
    let tunnels = tunnel_interfaces(encapsulation, vips, servers, endpoints);
    // These can carry packets for an IPv4 VIP. A SIT tunnel is only used for IPv6 ones.
    let ipv4_tunnels: Vec<&str> = tunnels
        .iter()
        .filter_map(|tunnel| match tunnel {
            Step::Tunnel { name, kind, .. } if *kind != Kind::Sit => Some(name.as_str()),
            _ => None,
        })
        .collect();

    let mut settings = arp_suppression(vips);
    if vips.iter().any(IpAddr::is_ipv4) {
        settings.extend(ipv4_tunnels.iter().copied().map(loose_rp_filter));
    }

    // The kernel drops IPv4 packets from an interface that has no IPv4 address, unless reverse path
    // filtering is disabled entirely.
    let mut steps = Vec::new();
    for &vip in vips {
        if vip.is_ipv4() {
            steps.extend(ipv4_tunnels.iter().map(|device| Step::address(vip, device)));
        } else {
            steps.push(Step::address(vip, LOOPBACK));
        }
    }

    let by_hand = match encapsulation {
        // GUE packets are decapsulated into IP-in-IP.
        Tunnel::Gue { port } => {
            format!("; also run manually: modprobe fou && ip fou add port {port} gue")
        }
        Tunnel::Ipip | Tunnel::Gre => String::new(),
    };
    Plan {
        about: format!(
            "{name}: this machine decapsulates packets for the VIPs and replies directly to \
             clients{by_hand}"
        ),
        tunnels,
        settings,
        steps,
    }
}

/// Returns the tunnel interfaces through which these servers receive packets for the VIPs.
fn tunnel_interfaces(
    encapsulation: Tunnel,
    vips: &[IpAddr],
    servers: &[(IpAddr, Option<u16>)],
    endpoints: &BTreeSet<IpAddr>,
) -> Vec<Step> {
    let mut tunnels = Vec::new();
    let mut names = BTreeSet::new();

    for &(local, _) in servers {
        for &vip in vips {
            let kind = tunnel_kind(encapsulation, vip, local);
            let name = tunnel_name(kind, local, endpoints);
            if names.insert(name.clone()) {
                tunnels.push(Step::Tunnel { name, kind, local });
            }
        }
    }
    tunnels
}

fn tunnel_kind(encapsulation: Tunnel, inner: IpAddr, outer: IpAddr) -> Kind {
    match (encapsulation, outer) {
        (Tunnel::Gre, IpAddr::V4(_)) => Kind::Gre,
        (Tunnel::Gre, IpAddr::V6(_)) => Kind::Ip6gre,
        (_, IpAddr::V4(_)) if inner.is_ipv4() => Kind::Ipip,
        (_, IpAddr::V4(_)) => Kind::Sit,
        (_, IpAddr::V6(_)) => Kind::Ip6tnl,
    }
}

/// Each tunnel interface has one local address, so additional addresses get numbered interfaces.
fn tunnel_name(kind: Kind, local: IpAddr, endpoints: &BTreeSet<IpAddr>) -> String {
    let position = endpoints
        .iter()
        .filter(|endpoint| endpoint.is_ipv4() == local.is_ipv4())
        .position(|endpoint| *endpoint == local);

    match position {
        None | Some(0) => format!("onemac-{}", kind.as_str()),
        Some(index) => format!("onemac-{}{}", kind.as_str(), index + 1),
    }
}

fn loose_rp_filter(device: &str) -> Sysctl {
    setting(
        device,
        "rp_filter",
        2,
        &[2],
        "strict reverse path filtering would drop packets that arrive through the tunnel; 2 \
         (loose) also overrides a strict `all` setting",
    )
}

/// Returns the sysctls that stop interfaces from responding to ARP for addresses on the loopback
/// interface, which they all do by default. IPv6 does not have this behaviour.
fn arp_suppression(vips: &[IpAddr]) -> Vec<Sysctl> {
    if !vips.iter().any(IpAddr::is_ipv4) {
        return Vec::new();
    }

    vec![
        setting(
            "all",
            "arp_ignore",
            1,
            &[1, 2, 8],
            "only the directors may answer ARP for a VIP, so reply only for addresses of the \
             receiving interface",
        ),
        setting(
            "all",
            "arp_announce",
            2,
            &[2],
            "never use a VIP as the source of an ARP request, or the router would learn this \
             machine's MAC address for it",
        ),
    ]
}

/// Returns the sysctls for clusters whose client traffic goes to a multicast MAC. This machine may
/// receive those frames too, and would otherwise respond to them in addition to the packets that a
/// director forwards. IPv6 has no `all` setting for this, so it is set per interface.
fn drop_l2_multicast(vips: &[IpAddr], devices: &BTreeSet<&str>) -> Vec<Sysctl> {
    let mut directories = Vec::new();
    if vips.iter().any(IpAddr::is_ipv4) {
        directories.push("net/ipv4/conf/all".to_owned());
    }
    if vips.iter().any(IpAddr::is_ipv6) {
        for device in devices {
            directories.push(format!("net/ipv6/conf/{device}"));
        }
    }

    let settings = directories.iter().map(|conf| Sysctl {
        path: format!("{conf}/drop_unicast_in_l2_multicast"),
        value: 1,
        accepted: &[1],
        or_more: false,
        combined_with: None,
        optional: false,
        reason: "client traffic is sent to a multicast MAC and may also arrive here; accept only \
                 what a director forwards",
    });
    settings.collect()
}

fn setting(
    device: &str,
    name: &str,
    value: u32,
    accepted: &'static [u32],
    reason: &'static str,
) -> Sysctl {
    let path = format!("net/ipv4/conf/{device}/{name}");
    Sysctl {
        path,
        value,
        accepted,
        or_more: false,
        combined_with: None,
        optional: false,
        reason,
    }
}

/// The highest port that a routing rule accepts. See `fib_rule_port_range_valid` in
/// include/net/fib_rules.h.
const PORT_MAX: u16 = 65534;

fn nat_return_path(
    service: &Service,
    gateway: IpAddr,
    servers: &[(IpAddr, Option<u16>)],
) -> Result<Plan> {
    let rules: Vec<Step> = servers
        .iter()
        .filter(|(address, _)| address.is_ipv4() == gateway.is_ipv4())
        .flat_map(|&(address, port)| reply_rules(service, address, port))
        .collect();
    if rules.is_empty() {
        return Err(usage!(
            "gateway {gateway} of `{}` is of a different IP version from this machine's address",
            service.name
        ));
    }

    let mut steps = vec![Step::Network { of: gateway }, Step::Gateway(gateway)];
    steps.extend(rules);
    Ok(Plan {
        about: format!(
            "{}: replies are routed through the directors' shared gateway; other traffic is not \
             affected",
            service.name
        ),
        steps,
        tunnels: Vec::new(),
        settings: Vec::new(),
    })
}

/// Returns the routing rules for the replies of one real server.
fn reply_rules(service: &Service, from: IpAddr, port: Option<u16>) -> Vec<Step> {
    let ranges = match port {
        Some(port) => vec![PortRange::single(port)],
        None if service.ports.is_empty() => vec![PortRange {
            first: 1,
            last: PORT_MAX,
        }],
        None => service.ports.clone(),
    };
    let protocols = if service.protocols.is_empty() {
        vec![Protocol::Tcp, Protocol::Udp]
    } else {
        service.protocols.clone()
    };

    let mut rules = Vec::new();
    for protocol in protocols {
        let protocol = match protocol {
            Protocol::Tcp => Transport::Tcp,
            Protocol::Udp => Transport::Udp,
        };
        for range in ranges.iter().filter(|range| range.first <= PORT_MAX) {
            rules.push(Step::ReplyRule {
                from,
                protocol,
                first: range.first,
                last: range.last.min(PORT_MAX),
            });
        }
    }
    rules
}

/// Formats the plan as equivalent shell commands, with comments that explain them.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# {}", self.about)?;
        for step in &self.tunnels {
            writeln!(f, "{step}")?;
        }

        for setting in &self.settings {
            // Use slashes, which sysctl(8) accepts as is, so that interface names may contain dots.
            writeln!(
                f,
                "# {}\nsysctl -w {}={}",
                setting.reason, setting.path, setting.value
            )?;
        }

        for step in &self.steps {
            writeln!(f, "{step}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Step {
    /// Writes the shell command that performs this step.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Tunnel { name, kind, local } => {
                let mode = if *kind == Kind::Ip6tnl {
                    " mode any"
                } else {
                    ""
                };
                let kind = kind.as_str();
                write!(
                    f,
                    "ip link add {name} type {kind} local {local}{mode} && ip link set {name} up"
                )
            }
            Step::Address { address, device } => {
                let never_a_source = if address.is_ipv6() {
                    " nodad noprefixroute preferred_lft 0"
                } else {
                    ""
                };
                write!(
                    f,
                    "ip address add {address}/{} dev {device}{never_a_source}",
                    host_prefix(address)
                )
            }
            Step::Network { of } => {
                // `show match` also lists the default route, so filter it out.
                let ip = format!("ip {}route", family(*of));
                write!(
                    f,
                    "{ip} replace $({ip} show match {of} | grep -v default | tail -1) table \
                     {TABLE}"
                )
            }
            Step::Gateway(gateway) => {
                write!(
                    f,
                    "ip {}route add default via {gateway} table {TABLE} proto kernel",
                    family(*gateway)
                )
            }
            Step::ReplyRule {
                from,
                protocol,
                first,
                last,
            } => {
                let protocol = match protocol {
                    Transport::Tcp => "tcp",
                    Transport::Udp => "udp",
                };
                let ports = if first == last {
                    first.to_string()
                } else {
                    format!("{first}-{last}")
                };

                write!(
                    f,
                    "ip {}rule add from {from} ipproto {protocol} sport {ports} lookup {TABLE} \
                     priority {TABLE} protocol kernel",
                    family(*from)
                )
            }
        }
    }
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv6() { "-6 " } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(backends: &str, own: &str) -> std::result::Result<String, String> {
        planned_with("unicast", backends, own)
    }

    fn planned_with(link: &str, backends: &str, own: &str) -> std::result::Result<String, String> {
        let text = format!(
            "cluster: a\nlink: {link}\nsecret_file: s\nvips: [192.0.2.25, \"2001:db8::25\"]\n\
             hosts: [{{ name: a, gossip: \"192.0.2.11:7946\", interface: eth0 }}]\n\
             services:\n- {{ name: mail, ports: [25, 587], backends: {{ {backends} }} }}\n"
        );
        let config = onemac_config::parse("a", &text).unwrap();
        let own: Vec<(IpAddr, String)> = own
            .split(' ')
            .map(|own| (own.parse().unwrap(), "eth0".into()))
            .collect();
        let plan = plan(&config, "mail", &own, None).map_err(|e| e.to_string())?;
        Ok(plan
            .to_string()
            .lines()
            .filter(|line| !line.starts_with('#'))
            .collect::<Vec<_>>()
            .join("\n"))
    }

    #[test]
    fn direct_adds_vips_to_loopback_and_suppresses_arp() {
        assert_eq!(
            planned(
                "method: direct, servers: [{ address: 192.0.2.21 }]",
                "192.0.2.21"
            )
            .unwrap(),
            "sysctl -w net/ipv4/conf/all/arp_ignore=1\n\
             sysctl -w net/ipv4/conf/all/arp_announce=2\n\
             ip address add 192.0.2.25/32 dev lo\n\
             ip address add 2001:db8::25/128 dev lo nodad noprefixroute preferred_lft 0"
        );
    }

    #[test]
    fn sorry_server_gets_the_same_plan() {
        let servers =
            "method: direct, sorry: { address: 192.0.2.29 }, servers: [{ address: 192.0.2.21 }]";
        assert_eq!(
            planned(servers, "192.0.2.29"),
            planned(servers, "192.0.2.21")
        );
        assert!(planned(servers, "192.0.2.29").is_ok());
    }

    #[test]
    fn multicast_modes_drop_unicast_in_l2_multicast() {
        let servers = "method: direct, servers: [{ address: 192.0.2.21 }]";
        for link in ["multicast", "igmp"] {
            let text = planned_with(link, servers, "192.0.2.21").unwrap();
            for conf in ["ipv4/conf/all", "ipv6/conf/eth0"] {
                let line = format!("sysctl -w net/{conf}/drop_unicast_in_l2_multicast=1");
                assert!(text.lines().any(|found| found == line), "{line}\n{text}");
            }
        }
    }

    #[test]
    fn tunnel_has_endpoint_per_ip_version() {
        let text = planned(
            "method: tunnel, servers: [{ address: 10.0.0.21 }]",
            "10.0.0.21",
        )
        .unwrap();
        for line in [
            "ip link add onemac-ipip type ipip local 10.0.0.21 && ip link set onemac-ipip up",
            "ip link add onemac-sit type sit local 10.0.0.21 && ip link set onemac-sit up",
            "sysctl -w net/ipv4/conf/onemac-ipip/rp_filter=2",
            "ip address add 192.0.2.25/32 dev onemac-ipip",
            "ip address add 2001:db8::25/128 dev lo nodad noprefixroute preferred_lft 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
    }

    #[test]
    fn tunnel_interface_matches_encapsulation_type() {
        let text = |tunnel: &str| {
            planned(
                &format!("method: tunnel, tunnel: {tunnel}, servers: [{{ address: 10.0.0.21 }}]"),
                "10.0.0.21",
            )
        };
        let gre = text("{ type: gre }").unwrap();
        assert!(
            gre.starts_with("ip link add onemac-gre type gre local 10.0.0.21 &&"),
            "{gre}"
        );
        assert_eq!(gre.matches("ip link add").count(), 1, "{gre}");
        assert!(
            text("{ type: gue, port: 6080 }")
                .unwrap()
                .starts_with("ip link add onemac-ipip type ipip ")
        );
    }

    #[test]
    fn nat_routes_only_replies_through_gateway() {
        let servers = "servers: [{ address: 10.0.0.21, port: 2525 }, { address: 10.0.0.22 }]";
        let gateway = "gateway: { address: 10.0.0.254, interface: eth1 }";
        assert_eq!(
            planned(&format!("method: nat, {gateway}, {servers}"), "10.0.0.21").unwrap(),
            "ip route replace $(ip route show match 10.0.0.254 | grep -v default | tail -1) table 7946\n\
             ip route add default via 10.0.0.254 table 7946 proto kernel\n\
             ip rule add from 10.0.0.21 ipproto tcp sport 2525 lookup 7946 priority 7946 protocol kernel"
        );
        assert_eq!(
            planned(&format!("method: nat, {gateway}, {servers}"), "10.0.0.22")
                .unwrap()
                .lines()
                .count(),
            4
        );
        assert_eq!(
            planned(&format!("method: nat, snat: true, {servers}"), "10.0.0.21").unwrap(),
            ""
        );
    }

    #[test]
    fn error_on_unlisted_machine_names_real_servers() {
        let message = planned(
            "method: direct, servers: [{ address: 192.0.2.21 }]",
            "192.0.2.99",
        )
        .unwrap_err();
        assert!(message.contains("`mail`: 192.0.2.21"), "{message}");
    }

    #[test]
    fn each_local_address_gets_a_tunnel_endpoint() {
        let servers = "method: tunnel, servers: [{ address: 10.0.0.21 }, { address: 10.0.0.22 }]";
        let text = planned(servers, "10.0.0.21 10.0.0.22").unwrap();
        for (device, local) in [("onemac-ipip", "10.0.0.21"), ("onemac-ipip2", "10.0.0.22")] {
            for line in [
                format!("ip link add {device} type ipip local {local} && ip link set {device} up"),
                format!("sysctl -w net/ipv4/conf/{device}/rp_filter=2"),
                format!("ip address add 192.0.2.25/32 dev {device}"),
            ] {
                assert!(text.lines().any(|found| found == line), "{line}\n{text}");
            }
        }
    }

    #[test]
    fn rp_filter_is_loose_regardless_of_vip_order() {
        let vips: [IpAddr; 2] = ["2001:db8::25", "192.0.2.25"].map(|vip| vip.parse().unwrap());
        let local: IpAddr = "10.0.0.21".parse().unwrap();
        let plan = tunnel(
            "mail",
            Tunnel::Gre,
            &vips,
            &[(local, None)],
            &BTreeSet::new(),
        );
        assert!(
            plan.settings
                .iter()
                .any(|setting| setting.path.ends_with("onemac-gre/rp_filter"))
        );
    }
}
