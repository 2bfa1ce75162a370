//! A conventional director pair to compare onemac with. Debian's keepalived moves the VIP from the
//! active to the standby director, and nftables or IPVS forwards the traffic.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::host::Host;
use crate::network::topology::addr;
use crate::processes::bind_mounts::command_with_mounts;
use crate::processes::process::Process;
use crate::servers::real_server::{GATEWAY4, RealServer};
use crate::wait::poll_until;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Method for forwarding a service's packets to its real servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardingMethod {
    /// Direct routing to the server's MAC address. The server replies directly to the client.
    Direct,
    /// Like `Direct`, but encapsulated in another packet. Only supported with IPVS.
    Tunnel,
    /// Destination NAT. The servers reply through a gateway address that fails over along with the
    /// VIP.
    Gateway,
    /// Destination and source NAT. Only supported with nftables.
    Masqueraded,
}

/// The kernel subsystem that forwards packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarder {
    /// nftables, which selects a server by hashing the client address in the same way on both
    /// hosts.
    Nftables,
    /// IPVS, which synchronises its connections to the other host.
    Ipvs,
}

/// Settings for the keepalived pair that manages the VIP.
#[derive(Clone, Copy, Debug)]
pub struct Keepalived {
    /// Interval between the active host's VRRP advertisements. The standby host takes over after
    /// missing three.
    pub adverts: Duration,
    /// Method for forwarding packets to the real servers.
    pub method: ForwardingMethod,
    /// The kernel subsystem that forwards the packets.
    pub forwarder: Forwarder,
}

/// Starts keepalived on a host with these flags and this configuration.
///
/// # Errors
/// Returns an error if keepalived cannot be started.
pub fn launch(host: &Host, flags: &str, config: &str) -> Result<Process> {
    let dir = host.dir().join("keepalived");
    let script = format!(
        "keepalived {flags} --dont-fork --log-console --log-detail -f /etc/keepalived/lab.conf"
    );
    let command = command_with_mounts(host.netns(), &dir, &["/etc/keepalived"], &script)?;
    fs::write(dir.join("etc/keepalived/lab.conf"), config)?;
    Process::start(command, "keepalived", &dir.join("log"), false)
}

pub(crate) fn holds_vip(host: &Host) -> Result<bool> {
    Ok(host
        .netns()
        .run("ip", &["-br", "address"])?
        .contains(&addr::VIP4.to_string()))
}

impl Keepalived {
    /// Starts keepalived on both hosts, and returns once the first host is active and holds the
    /// VIP.
    ///
    /// # Errors
    /// Returns an error if any step of the setup fails.
    pub fn start(
        self,
        hosts: &[Host],
        servers: &[RealServer],
        ports: [(&str, u16); 2],
    ) -> Result<Vec<Process>> {
        let started = hosts.iter().zip([150, 100]).map(|(host, priority)| {
            host.netns().sysctl(&[
                ("net.ipv4.ip_forward", "1"),
                ("net.ipv4.conf.all.send_redirects", "0"),
            ])?;
            let mut text = self.text(priority);
            let which = match self.forwarder {
                Forwarder::Nftables => {
                    host.netns()
                        .run("nft", &[&self.rules(host, servers, ports)])?;
                    "--vrrp"
                }
                Forwarder::Ipvs => {
                    text.extend(ports.map(|port| self.virtual_server(servers, port)));
                    ""
                }
            };
            launch(host, which, &text)
        });
        let started = started.collect::<Result<Vec<_>>>()?;
        let forwards = |host: &Host| -> Result<bool> {
            Ok(self.forwarder != Forwarder::Ipvs
                || host.netns().run("ipvsadm", &["-Sn"])?.lines().count() >= 8)
        };
        let works = poll_until(TIMEOUT, || {
            Ok(holds_vip(&hosts[0])?
                && !holds_vip(&hosts[1])?
                && forwards(&hosts[0])?
                && forwards(&hosts[1])?)
        });
        ensure!(
            works.is_ok(),
            "keepalived does not work; its log ends:\n{}",
            started[0].log_tail(20)
        );
        Ok(started)
    }

    /// Returns the keepalived configuration. It uses VRRP version 3, because only that version
    /// supports sub-second intervals.
    fn text(self, priority: u8) -> String {
        let instance = |name: &str, device: &str, number: u8, address: Ipv4Addr| {
            let adverts = self.adverts.as_secs_f64();
            format!(
                "vrrp_instance {name} {{\n state BACKUP\n interface {device}\n virtual_router_id {number}\n \
                 priority {priority}\n advert_int {adverts}\n virtual_ipaddress {{ {address}/32 dev {device} }}\n}}\n"
            )
        };
        let tells = match self.forwarder {
            Forwarder::Nftables => "",
            Forwarder::Ipvs => " lvs_sync_daemon eth1 clients id 9\n",
        };
        let mut text = format!("global_defs {{\n vrrp_version 3\n{tells}}}\n");
        text += &instance("clients", "eth0", 53, addr::VIP4);
        if self.method == ForwardingMethod::Gateway {
            text += &instance("servers", "eth1", 54, GATEWAY4);
            text += "vrrp_sync_group both {\n group {\n  clients\n  servers\n }\n}\n";
        }
        text
    }

    fn virtual_server(self, servers: &[RealServer], (protocol, port): (&str, u16)) -> String {
        let method = match self.method {
            ForwardingMethod::Direct => "DR",
            ForwardingMethod::Tunnel => "TUN",
            ForwardingMethod::Gateway | ForwardingMethod::Masqueraded => "NAT",
        };
        let servers: String = servers
            .iter()
            .map(|server| format!(" real_server {} {port} {{ }}\n", server.v4()))
            .collect();
        format!(
            "virtual_server {} {port} {{\n lvs_sched wlc\n lvs_method {method}\n protocol {}\n{servers}}}\n",
            addr::VIP4,
            protocol.to_uppercase()
        )
    }

    /// Returns rules that select a server by hashing the client address, so that both hosts select
    /// the same one.
    fn rules(self, host: &Host, servers: &[RealServer], ports: [(&str, u16); 2]) -> String {
        let by_client = |to: &dyn Fn(&RealServer) -> String| {
            let map: Vec<String> = (0..)
                .zip(servers)
                .map(|(n, server): (u8, _)| format!("{n} : {}", to(server)))
                .collect();
            // Without an explicit seed, each host would use a different one.
            format!(
                "jhash ip saddr mod {} seed 0x1 map {{ {} }}",
                servers.len(),
                map.join(", ")
            )
        };
        let (vip, own) = (addr::VIP4, host.mac());
        let service = format!(
            "ip daddr {vip} th dport {{ {}, {} }}",
            ports[0].1, ports[1].1
        );
        let translate = format!(
            "table ip lab {{\n chain in {{ type nat hook prerouting priority dstnat; {service} \
             dnat to {}; }}\n",
            by_client(&|server| server.v4().to_string())
        );
        match self.method {
            ForwardingMethod::Direct | ForwardingMethod::Tunnel => format!(
                "table netdev lab {{ chain in {{ type filter hook ingress device eth0 priority 0; \
                 ether daddr {own} {service} ether daddr set {} ether saddr set {own} fwd to \
                 eth0; }}; }}",
                by_client(&RealServer::mac)
            ),
            // Without this rule, a packet that a server sends before its client does would create a
            // separate conntrack entry.
            ForwardingMethod::Gateway => {
                translate
                    + " chain on { type filter hook forward priority 0; iifname eth1 ct state new \
                       drop; }\n}"
            }
            ForwardingMethod::Masqueraded => {
                let servers: Vec<IpAddr> = servers.iter().map(RealServer::v4).collect();
                let to = servers
                    .iter()
                    .map(IpAddr::to_string)
                    .collect::<Vec<_>>()
                    .join(", ");
                translate
                    + &format!(
                        " chain out {{ type nat hook postrouting priority srcnat; ip daddr {{ \
                         {to} }} masquerade; }}\n}}"
                    )
            }
        }
    }
}
