//! What an operator sets up on a host besides onemac.

use anyhow::Result;
use onemac_config::{Keyword, Link, Method, Service};
use onemac_test_env::{Netns, addr};

use super::Site;
use super::addresses::{IpVersion, Network};
use crate::case::Setup;

/// A stateful firewall, as docs/reference/firewalls.md recommends it.
const FIREWALL: &str = r#"table inet filter {
    chain input {
        type filter hook input priority filter; policy drop
        ct state established,related accept
        iif lo accept
        icmpv6 type { nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert } accept
        iifname "eth*" meta l4proto { icmp, ipv6-icmp } accept
        ct state invalid drop
        iifname { eth0, eth1, eth2, pod0 } meta l4proto { tcp, udp } th dport 7000-9099 accept
    }
    chain forward {
        type filter hook forward priority filter; policy drop
        ct state established,related accept
        ct status dnat accept
        iifname pod0 accept
        oifname eth2 accept
    }
}"#;

pub fn container_name(host_number: u8) -> String {
    format!("container{host_number}")
}

impl Site<'_> {
    /// Gives a host that has lost power a fresh kernel. This does not start its agent.
    pub fn boot(&mut self, number: u8) -> Result<()> {
        self.lab.host(number.into()).boot()?;
        if self.case.before.config.link == Link::Relay {
            self.lab.switch().make_strict(self.lab.hosts())?;
        }

        self.prepare_host(number)
    }

    pub fn power_off(&self, number: u8) -> Result<()> {
        self.lab.host(number.into()).power_off()?;
        if self.has_upstream() {
            self.switch().ip(&format!("link del u{number}"))?;
        }
        Ok(())
    }

    /// Saves waiting for the conntrack entries of closed flows to expire.
    pub fn flush_conntrack(&self) -> Result<()> {
        for host in self.lab.hosts() {
            host.netns().run("conntrack", &["--flush"])?;
        }
        Ok(())
    }

    /// Sends the `forwarded` services to each host's container, as kube-proxy would.
    pub fn configure_proxy(&self, setup: &Setup) -> Result<()> {
        if !self.any_service(|service| service.forwarded) {
            return Ok(());
        }

        for (number, host) in (1..).zip(self.lab.hosts()) {
            let rules = proxy_rules(setup, number);
            let table = format!(
                "table inet proxy
                flush table inet proxy
                table inet proxy {{
                    chain prerouting {{ type nat hook prerouting priority -100; {rules} }}
                    chain output {{ type nat hook output priority -100; {rules} }}
                    chain hairpin {{
                        type nat hook postrouting priority 100; iifname pod0 oifname pod0 masquerade;
                    }}
                }}"
            );
            host.netns().run("nft", &[&table])?;
        }
        Ok(())
    }

    pub(super) fn prepare_host(&mut self, number: u8) -> Result<()> {
        let choices = &self.case.before.choices;
        let name = format!("h{number}");
        let host = self.lab.host(number.into()).netns().clone();
        self.machines.insert(name.clone(), host.clone());

        host.sysctl(&[
            ("net.ipv4.conf.all.rp_filter", choices.get("rp_filter")),
            ("net.ipv4.conf.default.rp_filter", choices.get("rp_filter")),
            ("net.ipv6.conf.default.accept_dad", "0"),
        ])?;
        self.assign_addresses(&host, number)?;

        if choices.is("containers", "on") || self.any_service(|service| service.forwarded) {
            self.add_container(&host, number)?;
            route_and_masquerade(&host, "iifname pod0 oifname != pod0")?;
        }
        if choices.is("router", "on") {
            route_and_masquerade(&host, "oifname eth2")?;
        }
        if self.any_service(uses_nat) {
            self.lab.host(number.into()).allow_ipv6_nat()?;
        }
        if choices.is("firewall", "on") {
            host.run("nft", &[FIREWALL])?;
        }

        // The agent's own interfaces get the kernel's default.
        host.sysctl(&[("net.ipv6.conf.default.accept_dad", "1")])?;
        self.start_servers(&name, &name)
    }

    /// Replaces the lab's dual-stack addresses with those of the case's `stack`.
    fn assign_addresses(&self, host: &Netns, number: u8) -> Result<()> {
        let mut interfaces = vec![("eth0", Network::Lan), ("eth1", Network::Behind)];
        if self.has_upstream() {
            self.switch().ip(&format!(
                "link add u{number} up master br2 type veth peer name eth2 netns {}",
                host.name()
            ))?;
            interfaces.push(("eth2", Network::Upstream));
        }

        // A machine keeps its MAC addresses when it reboots.
        let mut commands = format!("route del default via {}\n", addr::ROUTER6);
        for (index, (interface, network)) in (1..).zip(interfaces) {
            commands +=
                &format!("link set {interface} address 02:00:00:00:{index:02}:{number:02}\n");
            commands += &format!("addr flush dev {interface} scope global\n");
            commands += &self.address_commands(interface, |version| network.host(version, number));
        }
        commands += &self.default_route_commands(Network::Lan, 1);

        host.ip(&commands)?;
        Ok(())
    }

    fn add_container(&mut self, host: &Netns, number: u8) -> Result<()> {
        let name = container_name(number);
        let network = Network::Container(number);
        let container = self.create_machine(&name)?;

        let link = format!(
            "link add pod0 type veth peer name eth0 netns {}\n",
            container.name()
        );
        host.ip(&(link + &self.address_commands("pod0", |version| network.address(version, 1))))?;

        let addresses = self.address_commands("eth0", |version| network.address(version, 2));
        container.ip(&(addresses + &self.default_route_commands(network, 1)))?;

        self.start_servers(&name, &format!("h{number}"))
    }
}

fn uses_nat(service: &Service) -> bool {
    let backends = service.backends.as_ref();
    backends.is_some_and(|backends| backends.method == Method::Nat)
}

fn route_and_masquerade(host: &Netns, packets: &str) -> Result<()> {
    host.sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv6.conf.all.forwarding", "1"),
    ])?;

    let chain = format!("type nat hook postrouting priority srcnat; {packets} masquerade;");
    host.run(
        "nft",
        &[&format!(
            "table inet nat {{ chain postrouting {{ {chain} }}; }}"
        )],
    )?;
    Ok(())
}

fn proxy_rules(setup: &Setup, host_number: u8) -> String {
    let mut rules = String::new();
    for (target, protocol) in setup.endpoints() {
        if setup.service_for(target, protocol).forwarded {
            let family = if target.is_ipv4() { "ip" } else { "ip6" };
            let container = Network::Container(host_number).address(IpVersion::of(target.ip()), 2);
            rules += &format!(
                "{family} daddr {} {} dport {} dnat {family} to {container}; ",
                target.ip(),
                protocol.as_str(),
                target.port()
            );
        }
    }
    rules
}
