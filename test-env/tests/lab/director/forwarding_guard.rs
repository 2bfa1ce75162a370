//! Tests that the forwarding which a NAT director switches on does not make it a router.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{
    GATEWAY4, Host, Lab, PATIENCE, Plan, Process, RealServer, Server, addr, client_v4, client_v6,
    connect_from, fetch_tcp,
};

const SERVICE_PORT: u16 = 9000;
/// A port of the real server that no service has.
const PRIVATE_PORT: u16 = 9001;
/// How long a datagram has to cross the director before it counts as dropped.
const CROSSING: Duration = Duration::from_millis(500);

const SNAT: &str = "snat: true, servers: [{ address: 10.77.0.151 }, \
                    { address: '2001:db8:77::2:1' }]";
const GATEWAY: &str = "gateway: { address: 10.77.0.254, interface: eth1 }, \
                       servers: [{ address: 10.77.0.151 }]";

/// A second instance, which forwards from the real server's network to the neighbour.
const SECOND_VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 80);

/// One director with a real server behind it, and a neighbour that routes through the director.
struct Site {
    _service: Server,
    server: RealServer,
    lab: Lab,
}

impl Site {
    fn build(backends: &str) -> Result<Self> {
        let mut plan = Plan::hosts(1).lease("3s").with_gossip_network();
        plan.config.more = format!(
            "services: [{{ name: web, ports: [{SERVICE_PORT}], backends: {{ method: nat, \
             {backends} }} }}]\n"
        );
        let lab = Lab::build(&plan)?;
        let server = RealServer::start_behind_directors(&lab, 1)?;
        let addresses = [server.v4(), server.v6()];
        let service = Server::start(server.netns(), "s1", &addresses, SERVICE_PORT)?;

        let host = lab.host(1);
        lab.neighbour().ip(&format!(
            "route add 10.77.0.0/24 via {}\nroute add 2001:db8:77::/64 via {}",
            host.v4(),
            host.v6()
        ))?;
        Ok(Self {
            _service: service,
            server,
            lab,
        })
    }

    fn host(&self) -> &Host {
        self.lab.host(1)
    }

    fn start(&self) -> Result<()> {
        self.lab.start_agents()?;
        self.wait_until_served(client_v4(1)[0], addr::VIP4.into())
    }

    fn wait_until_served(&self, client: IpAddr, vip: IpAddr) -> Result<()> {
        let vip = SocketAddr::new(vip, SERVICE_PORT);
        let is_served = || Ok(fetch_tcp(self.lab.clients(), client, vip, 1, CROSSING)? == "s1");
        self.lab
            .wait_until("the service to reply", PATIENCE, is_served)
            .map(drop)
    }

    /// Whether a datagram that the neighbour sends to `target` arrives at the server's private port.
    fn arrives(&self, target: IpAddr) -> Result<bool> {
        let (from, private): (IpAddr, _) = match target {
            IpAddr::V4(_) => (addr::NEIGHBOUR4.into(), self.server.v4()),
            IpAddr::V6(_) => (addr::NEIGHBOUR6.into(), self.server.v6()),
        };
        let bind = |address, port| move || Ok(UdpSocket::bind((address, port))?);
        let receiver = self.server.netns().within(bind(private, PRIVATE_PORT))?;
        let sender = self.lab.neighbour().within(bind(from, 0))?;

        receiver.set_read_timeout(Some(CROSSING))?;
        sender.send_to(b"q", (target, PRIVATE_PORT))?;
        Ok(receiver.recv(&mut [0; 1]).is_ok())
    }

    fn ensure_closed(&self, target: IpAddr, when: &str) -> Result<()> {
        ensure!(!self.arrives(target)?, "{target} is reached {when}");
        Ok(())
    }

    fn wait_until_open(&self, target: IpAddr) -> Result<()> {
        let what = format!("{target} to be reached");
        self.lab
            .wait_until(&what, PATIENCE, || self.arrives(target))
            .map(drop)
    }

    /// Waits for the agent to guard the forwarding that it has switched on, or to stop doing so.
    fn wait_for_guard(&self, is_expected: bool) -> Result<()> {
        let what = format!("the guard's presence to be {is_expected}");
        let is_as_expected = || {
            let table = self
                .host()
                .netns()
                .run("nft", &["list table inet onemac"])?;
            Ok(table.contains("chain forwarding_guard") == is_expected)
        };
        self.lab
            .wait_until(&what, PATIENCE, is_as_expected)
            .map(drop)
    }

    fn start_second_instance(&self) -> Result<Process> {
        let host = self.host();
        let config = host.dir().join("second.yaml");
        let text = format!(
            "cluster: second\nsecret_file: secret.key\nvips: [{SECOND_VIP}]\n\
             timing: {{ lease: 3s }}\n\
             hosts: [{{ name: h1, gossip: '10.77.0.11:7947', interface: eth1 }}]\n\
             services: [{{ name: web, ports: [{SERVICE_PORT}], backends: {{ method: nat, \
             snat: true, servers: [{{ address: {} }}] }} }}]\n",
            addr::NEIGHBOUR4
        );
        std::fs::write(&config, text)?;

        let binary = host.binary_path()?.display().to_string();
        let mut command = host.netns().command(&binary);
        command
            .args(["run", "--host", "h1", "--config"])
            .arg(config);
        command
            .arg("--run-dir")
            .arg(host.dir().join("onemac@second"));
        let log = host.dir().join("second.log");
        Process::start(command, "the second instance", &log, false)
    }

    fn wait_until_second_instance_serves(&self) -> Result<()> {
        let (netns, client) = (self.server.netns(), self.server.v4());
        let vip = SocketAddr::from((SECOND_VIP, SERVICE_PORT));
        let is_served = || Ok(fetch_tcp(netns, client, vip, 1, CROSSING)? == "neighbour");
        self.lab
            .wait_until("the second instance to serve", PATIENCE, is_served)
            .map(drop)
    }

    fn command(&self, name: &str) -> Result<()> {
        let output = self.host().onemac(&[name])?;
        ensure!(output.code == 0, "{output:?}");
        Ok(())
    }
}

#[test]
#[ignore = "needs root"]
fn director_routes_only_while_the_operator_forwards() -> Result<()> {
    let site = Site::build(SNAT)?;
    let (host, private) = (site.host(), site.server.v4());
    let dormant_rule = format!(
        "table ip operator {{ chain in {{ type nat hook prerouting priority dstnat; ip daddr {} \
         udp dport {PRIVATE_PORT} dnat to {private}; }}; }}",
        host.v4()
    );
    host.netns().run("nft", &[&dormant_rule])?;

    site.start()?;
    site.ensure_closed(private, "through the director")?;
    site.ensure_closed(host.v4().into(), "through the operator's DNAT")?;

    host.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
    site.wait_until_open(private)?;
    site.wait_until_open(host.v4().into())?;

    // This switches every interface off, and the agent switches its own on again.
    host.netns().sysctl(&[("net.ipv4.ip_forward", "0")])?;
    site.wait_until_served(client_v4(1)[0], addr::VIP4.into())?;
    site.ensure_closed(private, "after forwarding was switched off")
}

#[test]
#[ignore = "needs root"]
fn guard_lasts_as_long_as_the_sysctls() -> Result<()> {
    let site = Site::build(SNAT)?;
    let (host, private) = (site.host(), site.server.v4());
    site.start()?;

    let mut config = site.lab.config().clone();
    config.more = String::new();
    host.write_config(&config)?;
    site.command("reload")?;
    site.ensure_closed(private, "after the service was removed")?;

    site.command("restart")?;
    site.ensure_closed(private, "after a restart")?;

    host.kill_agent();
    site.ensure_closed(private, "after a crash")?;

    // A copy of the rules that is loaded at boot must not block the operator's forwarding.
    let saved = host.dir().join("nftables.conf");
    let listing = host.netns().run("nft", &["list ruleset"])?;
    ensure!(listing.contains("chain forwarding_guard"), "{listing}");
    std::fs::write(&saved, format!("flush ruleset\n{listing}"))?;
    host.netns()
        .run("nft", &["-f", &saved.display().to_string()])?;
    site.wait_until_open(private)?;

    host.start_agent()?;
    site.lab.wait_settled()?;
    site.ensure_closed(private, "after the agent has replaced the copy")
}

#[test]
#[ignore = "needs root"]
fn interface_that_the_operator_lets_forward_is_not_guarded() -> Result<()> {
    let site = Site::build(SNAT)?;
    let forwarding = ("net.ipv4.conf.eth0.forwarding", "1");
    site.host().netns().sysctl(&[forwarding])?;

    site.start()?;
    site.wait_for_guard(true)?;
    site.wait_until_open(site.server.v4())
}

#[test]
#[ignore = "needs root"]
fn gateway_routes_only_for_the_real_servers() -> Result<()> {
    let site = Site::build(GATEWAY)?;
    site.start()?;
    site.ensure_closed(site.server.v4(), "through the director")?;

    let outside = SocketAddr::from((addr::NEIGHBOUR4, PRIVATE_PORT));
    let listen = || Ok(TcpListener::bind(outside)?);
    let _listener = site.lab.neighbour().within(listen)?;
    let what = format!("a connection through {GATEWAY4}");
    site.lab.wait_until(&what, PATIENCE, || {
        let connect = || connect_from(site.server.v4(), outside, CROSSING);
        site.server.netns().within(connect).map(|_| true)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn real_servers_can_reply_through_the_directors_own_address() -> Result<()> {
    let site = Site::build("servers: [{ address: 10.77.0.151 }]")?;
    site.server
        .netns()
        .ip("route replace default via 10.77.0.11")?;

    site.start()?;
    site.ensure_closed(site.server.v4(), "through the director")
}

/// Only the first instance finds forwarding off, and records that it has switched it on.
#[test]
#[ignore = "needs root"]
fn second_instance_passes_the_guard_and_inherits_it() -> Result<()> {
    let site = Site::build(SNAT)?;
    let private = site.server.v4();
    let address = [addr::NEIGHBOUR4.into()];
    let _service = Server::start(site.lab.neighbour(), "neighbour", &address, SERVICE_PORT)?;

    site.start()?;
    let _second = site.start_second_instance()?;
    site.wait_until_second_instance_serves()?;
    site.ensure_closed(private, "beside a second instance")?;

    site.host().stop_agent()?;
    let is_closed = || Ok(!site.arrives(private)?);
    site.lab
        .wait_until("the second instance to guard", PATIENCE, is_closed)?;
    site.wait_until_second_instance_serves()
}

/// Before Linux 6.17, the agent switches no IPv6 forwarding on.
#[test]
#[ignore = "needs root"]
fn ipv6_has_its_own_guard() -> Result<()> {
    let site = Site::build(SNAT)?;
    let (host, private) = (site.host(), site.server.v6());
    host.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;

    site.start()?;
    if host.can_force_ipv6_forwarding()? {
        site.wait_until_served(client_v6(1)[0], addr::VIP6.into())?;
    }
    site.wait_until_open(site.server.v4())?;
    site.ensure_closed(private, "through the director")?;

    let forwarding = ("net.ipv6.conf.all.forwarding", "1");
    host.netns().sysctl(&[forwarding])?;
    site.wait_until_open(private)?;
    site.wait_for_guard(false)
}
