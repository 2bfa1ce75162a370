//! Turns the choices for one service into its entry in `services`.

use std::net::IpAddr;

use serde_json::{Value, json};

use super::factors::Choices;
use crate::site::addresses::{GATEWAY, IpVersion, Network, Ports, with_prefix};

pub struct ServiceEntry<'a> {
    pub name: &'static str,
    pub choices: &'a Choices,
    pub cluster_vips: &'a [IpAddr],
}

impl ServiceEntry<'_> {
    pub fn build(&self) -> Value {
        let mut service = json!({ "name": self.name });
        self.add_traffic(&mut service);
        self.add_ownership(&mut service);
        self.add_options(&mut service);

        if self.choice("addresses") == "on" {
            self.add_addresses(&mut service);
        }
        if self.name == "a" && self.choices.is("form", "addresses") {
            self.add_vips_as_addresses(&mut service);
        }

        if self.choice("backends") == "off" {
            self.add_health(&mut service);
        } else {
            service["backends"] = self.backends();
        }
        service
    }

    fn choice(&self, factor: &str) -> &'static str {
        self.choices.get(&format!("{}.{factor}", self.name))
    }

    fn vips(&self) -> Vec<IpAddr> {
        let all = self.cluster_vips;
        let mut vips = match self.choice("vips") {
            "first" => vec![all[0]],
            "last" => vec![all[all.len() - 1]],
            _ => all.to_vec(),
        };

        // A gateway serves one IP version.
        if self.choice("backends") == "gateway" {
            let version = IpVersion::of(vips[0]);
            vips.retain(|vip| IpVersion::of(*vip) == version);
        }
        vips
    }

    fn add_traffic(&self, service: &mut Value) {
        let ports = Ports::of(self.name);
        service["ports"] = match self.choice("ports") {
            "list" => json!([ports.first, ports.last]),
            "range" => json!([format!("{}-{}", ports.first, ports.last)]),
            "same-as-a" => json!([Ports::of("a").first]),
            _ => json!([ports.first]),
        };

        service["protocols"] = match self.choice("protocols") {
            "both" => json!(["tcp", "udp"]),
            protocol => json!([protocol]),
        };

        if self.vips() != self.cluster_vips {
            service["vips"] = json!(self.vips());
        }
    }

    fn add_ownership(&self, service: &mut Value) {
        let mode = self.choice("mode");
        if mode.starts_with("preempt") {
            service["mode"] = json!("single");
            service["preempt"] = json!(true);
        } else if mode != "shared" {
            service["mode"] = json!(mode);
        }
        if mode == "preempt-delay" {
            service["preempt_delay"] = json!("1s");
        }

        let last_host = format!("h{}", self.choices.get("hosts"));
        match self.choice("hosts") {
            "two" => service["hosts"] = json!([last_host, "h1"]),
            "weighted" => service["hosts"] = json!(["h1", { "name": "h2", "weight": 3 }]),
            "one" => service["hosts"] = json!(["h2"]),
            _ => {}
        }

        if self.choice("balance") != "fixed" {
            service["balance"] = json!("load");
        }
        if self.choice("balance") == "load-signal" {
            service["load_signal"] =
                json!({ "command": ["/bin/echo", "0"], "user": "nobody", "timeout": "10s" });
        }
    }

    fn add_options(&self, service: &mut Value) {
        for (key, plain) in [
            ("follows", "off"),
            ("affinity", "inherited"),
            ("track", "auto"),
        ] {
            if self.choice(key) != plain {
                service[key] = json!(self.choice(key));
            }
        }

        let hook = json!({
            "when": ["active", "standby"],
            "command": ["/bin/true"],
            "user": "nobody:65534",
            "timeout": "10s",
            "kill": false,
            "repeat": false,
        });
        let switches = [
            ("cut_connections", json!(true)),
            ("forwarded", json!(true)),
            ("track_interfaces", json!(["eth1"])),
            ("role_hooks", json!([hook])),
        ];
        for (key, value) in switches {
            if self.choice(key) == "on" {
                service[key] = value;
            }
        }

        if self.choice("on_failure") == "silent" && self.choice("check") != "off" {
            service["all_failed"] = json!("silent");
        }
    }

    /// Adds addresses on the upstream network, and the routes that their clients need.
    fn add_addresses(&self, service: &mut Value) {
        let number = if self.name == "a" { 100 } else { 101 };
        let mut addresses = Vec::new();
        let mut routes = Vec::new();

        for version in IpVersion::list(self.choices.get("stack")) {
            let address = Network::Upstream.address(version, number);
            addresses.push(json!({ "address": with_prefix(address), "interface": "eth2" }));
            routes.push(json!({
                "to": with_prefix(Network::remote(self.name).address(version, 0)),
                "via": Network::Upstream.address(version, 1),
                "interface": "eth2",
                "source": address,
                "metric": 50,
            }));
        }

        service["addresses"] = json!(addresses);
        service["routes"] = json!(routes);
    }

    /// Puts the VIPs on the active host's service interface, as the import of a pair does.
    fn add_vips_as_addresses(&self, service: &mut Value) {
        let entry = |vip: &IpAddr| json!({ "address": with_prefix(*vip), "interface": "eth0" });
        let upstream = service["addresses"].as_array().cloned().unwrap_or_default();
        service["addresses"] = self
            .cluster_vips
            .iter()
            .map(entry)
            .chain(upstream)
            .collect();
    }

    /// Adds the keys that a service and its `backends` have in common.
    fn add_health(&self, section: &mut Value) {
        if self.choice("slow_start") == "on" {
            section["slow_start"] = json!("1s");
        }

        if self.choice("check") != "off" {
            section["check"] = self.check();
        }
    }

    fn check(&self) -> Value {
        let mut check = json!({
            "type": "tcp",
            "port": Ports::of(self.name).health,
            "interval": "500ms",
            "timeout": "2s",
            "fall": 2,
            "rise": 1,
        });

        if self.choice("check") == "udp" {
            check["type"] = json!("udp");
            check["send"] = json!("0a");
            check["reply"] = json!("any");
            check["healthy_interval"] = json!("1s");
        }
        check
    }

    fn backends(&self) -> Value {
        let version = IpVersion::of(self.vips()[0]);
        let gateway = Network::Behind.address(version, GATEWAY);
        let mut backends = match self.choice("backends") {
            "direct" => json!({ "method": "direct", "engine": "nft" }),
            "gateway" => json!({
                "method": "nat",
                "gateway": { "address": gateway, "interface": "eth1" },
            }),
            _ => json!({ "method": "nat", "snat": true }),
        };
        self.add_servers(&mut backends);
        self.add_health(&mut backends);

        // These real servers lose power with their host, which only a check would notice.
        if self.choice("servers") == "hosts" {
            backends["check"] = self.check();
        }

        match self.choice("scheduler") {
            "wrr" => backends["scheduler"] = json!("wrr"),
            "mh-port" => backends["flags"] = json!(["mh-port"]),
            _ => {}
        }

        if self.choice("persistence") != "off" {
            backends["persistence"] = json!("60s");
        }
        if self.choice("persistence") == "netmask" {
            backends["netmask"] = match version {
                IpVersion::V4 => json!("255.255.255.0"),
                IpVersion::V6 => json!(64),
            };
        }

        if self.choice("on_failure") == "reset" {
            backends["inhibit_on_failure"] = json!(false);
        }
        backends
    }

    fn add_servers(&self, backends: &mut Value) {
        let mut versions: Vec<_> = self.vips().into_iter().map(IpVersion::of).collect();
        versions.dedup();

        let mut servers = Vec::new();
        for version in versions {
            servers.extend([self.server(version, 1), self.server(version, 2)]);
        }

        match self.choice("servers") {
            "local" => servers.push(json!({ "address": "local" })),
            "sorry" => {
                // One failed server loses the quorum.
                backends["quorum"] = json!(2);
                backends["sorry"] = json!({ "address": "local" });
            }
            _ => {}
        }
        backends["servers"] = json!(servers);
    }

    /// A server's `name` is that of its machine, which the machine also puts in its replies.
    fn server(&self, version: IpVersion, number: u8) -> Value {
        let network = match self.choice("backends") {
            "direct" | "snat" => Network::Lan,
            _ => Network::Behind,
        };

        if self.choice("servers") == "hosts" {
            let address = network.host(version, number);
            return json!({ "name": format!("h{number}"), "address": address });
        }

        let mut server = json!({
            "name": network.real_server_name(number),
            "address": network.real_server(version, number),
        });
        match self.choice("servers") {
            "port" => server["port"] = json!(Ports::of(self.name).translated),
            "weighted" => server["weight"] = json!(number),
            _ => {}
        }
        server
    }
}
