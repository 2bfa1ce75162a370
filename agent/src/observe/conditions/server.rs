//! Settings of the servers on this host that cause problems for VIP clients, and their messages.

use std::net::{IpAddr, SocketAddr};

use onemac_config::Protocol;

use super::text::Text;
use crate::util::names::join_abbreviated;

/// A problem with a local server, which `onemac doctor` and `onemac status` detect without the
/// agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerFault {
    /// A process listens on these addresses and ports, but not on the VIP.
    NotOnVip {
        program: String,
        vip: IpAddr,
        addresses: Vec<IpAddr>,
        ports: Vec<(u16, Protocol)>,
        /// Whether a server can bind the VIP at boot, before the agent has added it.
        has_nonlocal_bind: bool,
    },
    /// A UDP server replies from the host's own address.
    WrongSource {
        program: String,
        vip: IpAddr,
        ports: Vec<u16>,
        has_nonlocal_bind: bool,
    },
    /// A dnsmasq is restricted to the service interface.
    RestrictedToInterface {
        program: String,
        interface: String,
        macvlan: String,
    },
    /// The sysctl `nf_conntrack_{setting}` is below `least_s`.
    ConntrackTimeoutTooShort {
        protocol: Protocol,
        setting: &'static str,
        timeout_s: u32,
        least_s: u32,
        usual_s: u32,
    },
}

impl ServerFault {
    /// The name of the process that holds Postfix's listening sockets.
    pub const POSTFIX: &str = "master";

    pub fn text(&self) -> Text {
        match self {
            Self::NotOnVip {
                program,
                vip,
                addresses,
                ports,
                has_nonlocal_bind,
            } => Text::new(
                not_on_vip_fact(program, *vip, addresses, ports),
                not_on_vip_advice(program, *vip, *has_nonlocal_bind),
            ),
            Self::WrongSource {
                program,
                vip,
                ports,
                has_nonlocal_bind,
            } => Text::new(
                wrong_source_fact(program, ports),
                wrong_source_advice(program, *vip, *has_nonlocal_bind),
            ),
            Self::RestrictedToInterface {
                program,
                interface,
                macvlan,
            } => Text::new(
                format!(
                    "{program} is restricted to interface {interface}, but the VIPs are on \
                     {macvlan}, so it rejects TCP queries to them, and with `bind-dynamic` or \
                     `bind-interfaces` UDP queries too"
                ),
                format!(
                    "add `interface={macvlan}` to the configuration of dnsmasq, keep \
                     `interface={interface}`, and restart it"
                ),
            ),
            Self::ConntrackTimeoutTooShort {
                protocol,
                setting,
                timeout_s,
                least_s,
                usual_s,
            } => Text::new(
                format!(
                    "conntrack forgets a {} that is idle for {timeout_s} s, and it then breaks \
                     when its slice moves",
                    if *protocol == Protocol::Tcp {
                        "connection"
                    } else {
                        "UDP session"
                    }
                ),
                format!(
                    "run `sysctl -w net.netfilter.nf_conntrack_{setting}={usual_s}`; it must be \
                     at least {least_s} to outlast the interval of keepalives"
                ),
            ),
        }
    }
}

pub(super) fn from_vip_text(vip: IpAddr, remote: SocketAddr) -> Text {
    Text::new(
        format!(
            "outgoing connections from the VIP {vip} fail, such as those to {remote}, because \
             another host gets their replies"
        ),
        "find the program with `ss -tnp state syn-sent`, and let it connect from the host's own \
         address (Postfix: `smtp_bind_address = 0.0.0.0`; HAProxy: remove `source`); if it needs \
         the VIP, give the service `mode: single`, and let `default` follow it",
    )
}

fn not_on_vip_fact(
    program: &str,
    vip: IpAddr,
    addresses: &[IpAddr],
    ports: &[(u16, Protocol)],
) -> String {
    let mut addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    addresses.sort();

    let ports: Vec<String> = ports
        .iter()
        .map(|(port, protocol)| format!("{port}/{protocol}"))
        .collect();
    let plural = if ports.len() == 1 { "" } else { "s" };

    format!(
        "{program} listens on {}, port{plural} {}, but not on VIP {vip}",
        addresses.join(" and "),
        ports.join(", ")
    )
}

fn not_on_vip_advice(program: &str, vip: IpAddr, has_nonlocal_bind: bool) -> String {
    if program == ServerFault::POSTFIX {
        return "set `inet_interfaces = all` in main.cf, and restart Postfix".to_owned();
    }

    format!(
        "configure it to listen on the wildcard address; or name {vip} in its configuration{}",
        nonlocal_bind_advice(vip, has_nonlocal_bind)
    )
}

fn wrong_source_fact(program: &str, ports: &[u16]) -> String {
    let noun = if ports.len() == 1 { "port" } else { "ports" };
    let numbers: Vec<String> = ports.iter().map(ToString::to_string).collect();
    let numbers = join_abbreviated(&numbers);

    format!(
        "{program} listens on the wildcard address for UDP {noun} {numbers} and ignores the \
         destination of each request, so it replies from this host's own address and clients \
         discard the replies"
    )
}

fn wrong_source_advice(program: &str, vip: IpAddr, has_nonlocal_bind: bool) -> String {
    let at_boot = nonlocal_bind_advice(vip, has_nonlocal_bind);
    match program {
        "openvpn" => "add `multihome` to its configuration".to_owned(),
        "unbound" => "add `interface-automatic: yes` to its configuration".to_owned(),
        "docker-proxy" => format!(
            "for the clients of {vip}, attach the container to a Docker network with IPv6, and \
             turn on Docker's `ip6tables` (see docs/how-to/containers.md)"
        ),
        "memcached" => format!("start it with `-l {vip}`{at_boot}"),
        "iperf3" => format!("start it with `-B {vip}`{at_boot}"),
        _ => format!("configure it to listen on {vip} explicitly{at_boot}"),
    }
}

/// Completes any advice to bind a VIP.
fn nonlocal_bind_advice(vip: IpAddr, is_set: bool) -> String {
    if is_set {
        return String::new();
    }

    let family = if vip.is_ipv4() { "ipv4" } else { "ipv6" };
    format!(", which at boot needs `net.{family}.ip_nonlocal_bind=1` in /etc/sysctl.d")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_to_bind_a_vip_names_the_sysctl_unless_it_is_set() {
        for (vip, sysctl) in [
            ("192.0.2.53", "net.ipv4.ip_nonlocal_bind=1"),
            ("2001:db8::53", "net.ipv6.ip_nonlocal_bind=1"),
        ] {
            let vip = vip.parse().unwrap();
            for is_set in [false, true] {
                let all_advice = [
                    not_on_vip_advice("nsd", vip, is_set),
                    wrong_source_advice("nsd", vip, is_set),
                    wrong_source_advice("memcached", vip, is_set),
                    wrong_source_advice("iperf3", vip, is_set),
                ];
                for advice in all_advice {
                    assert_eq!(advice.contains(sysctl), !is_set, "{advice}");
                }
            }
        }
    }
}
