//! Tests a service's addresses on a second network, to which the hosts are connected through
//! `eth1`. [`service_interface`] tests addresses on the first network.

mod conntrack;
mod failover;
mod lifecycle;
mod routes;
mod service_interface;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Netns, PATIENCE, Plan, Server, addr, fetch_tcp};

/// How long one attempt waits for a reply.
const ATTEMPT: Duration = Duration::from_millis(100);
const PORT: u16 = 9000;
const ADDRESS4: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 80));
const ADDRESS6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x77, 0, 0, 0, 0, 0x80));
const OUTSIDE4: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 200));
const OUTSIDE6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x77, 0, 0, 0, 0, 0x200));
const ADDRESSES: &str = "addresses: [{ address: 198.51.100.80/24, interface: eth1 }, { address: \
                         '2001:db8:77::80/64', interface: eth1 }]";

/// Two hosts with a server on every address, and a machine on the second network.
pub struct TwoNetworks {
    _servers: Vec<Server>,
    outside: Netns,
    pub lab: Lab,
    is_router: bool,
}

impl TwoNetworks {
    /// Builds the lab without starting the agents. Routers translate the LAN's source addresses to
    /// the moving address.
    pub fn build(is_router: bool) -> Result<Self> {
        let mut plan = Plan {
            gossip_network: true,
            ..Plan::hosts(2)
        };
        plan.config.vips = vec![addr::VIP4.into()];
        let lab = Lab::build(&plan)?;
        let outside = Netns::create(&format!("{}outside", lab.prefix()))?;
        plug(&lab, "outside", &outside)?;
        outside.ip(&format!(
            "addr add {OUTSIDE4}/24 dev eth1\naddr add {OUTSIDE6}/64 dev eth1 nodad"
        ))?;
        // Like a real router, it does not notice a stale entry in time, so only an announcement
        // moves its traffic.
        outside.sysctl(&[
            ("net.ipv4.neigh.eth1.delay_first_probe_time", "600"),
            ("net.ipv6.neigh.eth1.delay_first_probe_time", "600"),
        ])?;
        let mut servers = vec![Server::start(&outside, "outside", &[OUTSIDE4], PORT)?];
        for (host, number) in lab.hosts().iter().zip(11..) {
            // The importer would take a private network for a router's LAN.
            host.netns().ip(&format!(
                "addr del 10.77.0.{number}/24 dev eth1\naddr add 198.51.100.{number}/24 dev eth1"
            ))?;
            servers.push(Server::start(
                host.netns(),
                &host.name(),
                &[addr::VIP4.into(), ADDRESS4, ADDRESS6],
                PORT,
            )?);
            if is_router {
                host.netns().sysctl(&[
                    ("net.ipv4.ip_forward", "1"),
                    ("net.ipv6.conf.all.forwarding", "1"),
                ])?;
                let rule = format!("iifname eth0 oifname eth1 snat to {ADDRESS4}");
                let chain =
                    format!("chain out {{ type nat hook postrouting priority srcnat; {rule}; }}");
                host.netns()
                    .run("nft", &[&format!("table ip nat {{ {chain}; }}")])?;
            }
        }
        lab.neighbour()
            .ip(&format!("route add {OUTSIDE4} via {}", addr::VIP4))?;
        Ok(TwoNetworks {
            _servers: servers,
            outside,
            lab,
            is_router,
        })
    }

    /// Writes a config whose only service prefers h1, and has these further keys.
    fn configure(&self, keys: &str) -> Result<()> {
        let mut config = self.lab.config().clone();
        config.more = format!(
            "router: {}\nservices: [{{ name: default, mode: single, preempt: true, {keys} }}]\n",
            self.is_router
        );
        self.lab
            .hosts()
            .iter()
            .try_for_each(|host| host.write_config(&config))
    }

    fn start(&self, keys: &str) -> Result<()> {
        self.configure(keys)?;
        self.lab.start_agents()?;
        self.lab.wait_settled()?;
        self.wait_for("h1").map(drop)
    }

    /// Waits until this host serves every address, and forwards if it is a router. Returns how long
    /// that took.
    pub fn wait_for(&self, host: &str) -> Result<Duration> {
        let from_lan = |to| {
            fetch_tcp(
                self.lab.neighbour(),
                addr::NEIGHBOUR4.into(),
                (to, PORT).into(),
                1,
                ATTEMPT,
            )
        };
        self.lab
            .wait_until(&format!("{host} to serve both networks"), PATIENCE, || {
                let names = [
                    from_lan(IpAddr::V4(addr::VIP4))?,
                    self.fetch(ADDRESS4, ATTEMPT)?,
                    self.fetch(ADDRESS6, ATTEMPT)?,
                ];
                ensure!(names == [host; 3], "the replies come from {names:?}");
                Ok(!self.is_router || from_lan(OUTSIDE4)? == "outside")
            })
    }

    fn fetch(&self, address: IpAddr, timeout: Duration) -> Result<String> {
        let client = if address.is_ipv4() {
            OUTSIDE4
        } else {
            OUTSIDE6
        };
        fetch_tcp(&self.outside, client, (address, PORT).into(), 1, timeout)
    }

    /// Returns how many of the two addresses a host serves for a client that still has its MAC
    /// address.
    pub fn served_directly_by(&self, host: &Host) -> Result<usize> {
        let link = host
            .netns()
            .run("ip", &["-brief", "link", "show", "eth1"])?;
        let mac = link
            .split_whitespace()
            .nth(2)
            .context("eth1 has no MAC address")?;
        let mut count = 0;
        for address in [ADDRESS4, ADDRESS6] {
            self.outside.ip(&format!(
                "neigh replace {address} lladdr {mac} dev eth1 nud permanent"
            ))?;
            count += usize::from(
                self.fetch(address, Duration::from_secs(2))
                    .is_ok_and(|name| name == host.name()),
            );
            self.outside.ip(&format!("neigh del {address} dev eth1"))?;
        }
        Ok(count)
    }

    fn wait_for_removal(&self, host: &Host) -> Result<()> {
        self.lab
            .wait_until("the addresses to be removed", PATIENCE, || {
                Ok(assigned(host)? == 0)
            })
            .map(drop)
    }
}

/// Connects a machine to the second network.
fn plug(lab: &Lab, port: &str, machine: &Netns) -> Result<()> {
    let add = format!(
        "link add {port} up master br1 type veth peer name eth1 netns {}",
        machine.name()
    );
    lab.switch().netns().ip(&add)?;
    machine.ip("link set eth1 up").map(drop)
}

/// Returns how many of the two addresses a host has.
fn assigned(host: &Host) -> Result<usize> {
    let listing = host.netns().ip("addr show")?;
    Ok([ADDRESS4, ADDRESS6]
        .iter()
        .filter(|address| listing.contains(&format!(" {address}/")))
        .count())
}

/// Runs a command that must succeed, and returns its output.
fn run(host: &Host, arguments: &[&str]) -> Result<String> {
    let output = host.onemac(arguments)?;
    ensure!(output.code == 0, "{arguments:?}: {output:?}");
    Ok(output.stdout)
}
