//! Settings of the servers on this host that cause problems for VIP clients, and their messages.

use std::net::IpAddr;

use onemac_config::Protocol;

use super::text::Text;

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
    },
    /// A UDP server replies from the host's own address.
    WrongSource {
        program: String,
        vip: IpAddr,
        port: u16,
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
    pub fn text(&self) -> Text {
        match self {
            Self::NotOnVip {
                program,
                vip,
                addresses,
                ports,
            } => not_on_vip_text(program, *vip, addresses, ports),
            Self::WrongSource { program, vip, port } => Text::new(
                format!(
                    "{program} listens on the wildcard address for UDP port {port} and ignores \
                     the destination of each request, so it replies from this host's own address \
                     and clients discard the replies"
                ),
                wrong_source_advice(program, *vip),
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

fn not_on_vip_text(
    program: &str,
    vip: IpAddr,
    addresses: &[IpAddr],
    ports: &[(u16, Protocol)],
) -> Text {
    let mut addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    addresses.sort();

    let ports: Vec<String> = ports
        .iter()
        .map(|(port, protocol)| format!("{port}/{protocol}"))
        .collect();
    let plural = if ports.len() == 1 { "" } else { "s" };

    Text::new(
        format!(
            "{program} listens on {}, port{plural} {}, but not on VIP {vip}",
            addresses.join(" and "),
            ports.join(", ")
        ),
        "configure it to listen on all addresses or on the VIP; if it binds the addresses that \
         exist when it starts, restart it while the agent is running",
    )
}

fn wrong_source_advice(program: &str, vip: IpAddr) -> String {
    match program {
        "openvpn" => "add `multihome` to its configuration".to_owned(),
        "memcached" => format!("start it with `-l {vip}`"),
        "iperf3" => format!("start it with `-B {vip}`"),
        "unbound" => "add `interface-automatic: yes` to its configuration".to_owned(),
        _ => format!("configure it to listen on {vip} explicitly"),
    }
}
