//! A cluster that serves some ports itself, and forwards others with each director method.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::Result;
use onemac_test_env::{GATEWAY4, GATEWAY6, Host, Lab, Plan, RealServer, Rng, addr};

use super::flow::{Family, Flow, Group, Method, Protocol, service_ports};
use super::server::Server;

/// The port to which the firewalls' NAT rules send clients.
pub const TRANSLATED_PORT: u16 = 9000;

/// A rate limit on ICMP errors would turn some rejections into drops.
const UNLIMITED_ICMP: &[(&str, &str)] = &[
    ("net.ipv4.icmp_ratemask", "0"),
    ("net.ipv6.icmp.ratemask", "\n"),
];

/// A second address of h1, which the firewalls' NAT rules leave alone.
pub fn untranslated_address(family: Family) -> IpAddr {
    family.choose(
        Ipv4Addr::new(192, 0, 2, 111).into(),
        Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, 0x111).into(),
    )
}

/// An address on every host's `lo`, which clients reach only through DNAT.
pub fn inner_address(family: Family) -> IpAddr {
    family.choose(
        Ipv4Addr::new(10, 99, 0, 1).into(),
        Ipv6Addr::new(0x2001, 0xdb8, 0x99, 0, 0, 0, 0, 1).into(),
    )
}

pub fn own_address(host: &Host, family: Family) -> IpAddr {
    family.choose(host.v4().into(), host.v6().into())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Services {
    /// All three methods, and `nat` has `snat: true`.
    WithSnat,
    /// All three methods, and `nat` has a `gateway`.
    WithGateway,
    /// Only local servers, with `track: always`.
    LocalAndTracked,
}

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub hosts: u8,
    pub link: &'static str,
    pub services: Services,
}

impl Setup {
    pub const FLOODING: Self = Self {
        hosts: 2,
        link: "unicast",
        services: Services::WithSnat,
    };
    pub const RELAY: Self = Self {
        link: "relay",
        ..Self::FLOODING
    };
    pub const ONE_HOST: Self = Self {
        hosts: 1,
        ..Self::FLOODING
    };

    fn plan(self) -> Plan {
        let plan = Plan::hosts(self.hosts).link(self.link);
        match self.services {
            Services::WithGateway => plan.with_gossip_network(),
            Services::WithSnat | Services::LocalAndTracked => plan,
        }
    }
}

pub struct Site {
    pub methods: &'static [Method],
    servers: Vec<Server>,
    next_source_port: AtomicU16,
    _machines: Vec<RealServer>,
    pub lab: Lab,
}

impl Site {
    /// Starts the cluster without any firewall.
    pub fn start(setup: Setup) -> Result<Self> {
        let plan = setup.plan();
        let lab = Lab::build(&plan)?;
        lab.allow_ipv6_nat()?;

        let machines = real_servers(&lab, setup.services)?;
        let mut config = plan.config;
        config.more += &services(setup.services, &machines);

        let mut servers = Vec::new();
        for machine in &machines {
            let mut addresses = vec![machine.v4(), machine.v6()];
            addresses.extend(Family::ALL.map(Family::vip));
            let ports = service_ports();
            servers.push(Server::start(machine.netns(), "real", &addresses, &ports)?);
        }
        for host in lab.hosts() {
            host.write_config(&config)?;
            host.netns().sysctl(UNLIMITED_ICMP)?;
            servers.extend(local_servers(host)?);
        }
        add_untranslated_addresses(lab.host(1))?;

        lab.start_agents()?;
        lab.wait_settled()?;
        Ok(Self {
            methods: match setup.services {
                Services::LocalAndTracked => &[Method::Local],
                Services::WithSnat | Services::WithGateway => &Method::ALL,
            },
            servers,
            next_source_port: AtomicU16::new(10_000),
            _machines: machines,
            lab,
        })
    }

    /// Returns a port that tells a forged datagram from those of earlier firewalls.
    pub fn unused_source_port(&self) -> u16 {
        self.next_source_port.fetch_add(1, Ordering::Relaxed)
    }

    /// Whether any server has received an empty datagram from this sender.
    pub fn has_heard(&self, sender: SocketAddr) -> bool {
        self.servers.iter().any(|server| server.has_heard(sender))
    }

    /// Returns a flow for each port, protocol, family and group, from a random client of the group.
    pub fn flows(&self, rng: &mut Rng) -> Vec<Flow> {
        let mut flows = Vec::new();
        for &method in self.methods {
            for port in method.ports() {
                for protocol in Protocol::ALL {
                    for family in Family::ALL {
                        flows.extend(Group::ALL.map(|group| Flow {
                            method,
                            protocol,
                            family,
                            group,
                            client: group.client(family, rng.below(Group::SIZE.into()) as u8),
                            port,
                        }));
                    }
                }
            }
        }
        flows
    }
}

/// Returns the real server for `direct`, and then the one for `nat`.
fn real_servers(lab: &Lab, services: Services) -> Result<Vec<RealServer>> {
    let nat = match services {
        Services::LocalAndTracked => return Ok(Vec::new()),
        Services::WithSnat => RealServer::start(lab, 2)?,
        Services::WithGateway => RealServer::start_behind_directors(lab, 2)?,
    };

    let direct = RealServer::start(lab, 1)?;
    direct.assign_vips()?;
    Ok(vec![direct, nat])
}

fn services(services: Services, machines: &[RealServer]) -> String {
    let entry = |name: &str, ports: &[u16], keys: &str| {
        format!("  - {{ name: {name}, ports: {ports:?}, protocols: [tcp, udp], {keys} }}\n")
    };
    let backends = |keys: &str, addresses: &[IpAddr]| {
        let server = |address| format!("{{ address: '{address}' }}");
        let servers: Vec<String> = addresses.iter().map(server).collect();
        format!("backends: {{ {keys}, servers: [{}] }}", servers.join(", "))
    };
    let listed_ports = &Method::Local.ports()[..2];

    let mut text = String::from("services:\n");
    let [direct, nat] = machines else {
        text += &entry("local", listed_ports, "track: always");
        return text + "  - { name: default, track: always }\n";
    };

    text += &entry("local", listed_ports, "track: auto");
    let keys = backends("method: direct", &[direct.v4(), direct.v6()]);
    text += &entry("direct", &Method::Direct.ports(), &keys);

    if services == Services::WithSnat {
        let keys = backends("method: nat, snat: true", &[nat.v4(), nat.v6()]);
        return text + &entry("nat", &Method::Nat.ports(), &keys);
    }

    // A gateway has one address, so each family needs a service.
    for family in Family::ALL {
        let gateway: IpAddr = family.choose(GATEWAY4.into(), GATEWAY6.into());
        let method = format!("method: nat, gateway: {{ address: '{gateway}', interface: eth1 }}");
        let backends = backends(&method, &[family.choose(nat.v4(), nat.v6())]);
        let keys = format!("vips: ['{}'], {backends}", family.vip());
        text += &entry(family.choose("nat4", "nat6"), &Method::Nat.ports(), &keys);
    }
    text
}

/// The host listens on the forwarded ports of the VIPs too, so that it shows if a packet stays there.
fn local_servers(host: &Host) -> Result<[Server; 2]> {
    let inner = Family::ALL.map(inner_address);
    for address in inner {
        host.netns().ip(&format!("addr add {address} dev lo"))?;
    }

    let mut addresses = vec![addr::VIP4.into(), addr::VIP6.into()];
    addresses.extend(Family::ALL.map(|family| own_address(host, family)));
    addresses.extend(Family::ALL.map(untranslated_address));
    let mut ports = service_ports();
    ports.push(TRANSLATED_PORT);

    Ok([
        Server::start(host.netns(), "host", &addresses, &ports)?,
        Server::start(host.netns(), "inner", &inner, &[TRANSLATED_PORT])?,
    ])
}

/// The IPv6 address is deprecated, so that the host never chooses it as a source.
fn add_untranslated_addresses(host: &Host) -> Result<()> {
    let [v4, v6] = Family::ALL.map(untranslated_address);
    host.netns().ip(&format!(
        "addr add {v4}/24 dev eth0\naddr add {v6}/64 dev eth0 nodad preferred_lft 0"
    ))?;
    Ok(())
}
