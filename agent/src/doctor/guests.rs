//! Reports the containers, virtual machines and VPN clients of this host that cannot reach a VIP on
//! another host.
//!
//! The rules forward only a guest's TCP, UDP and ICMP over IPv4. Its other packets stay on its own
//! host, or are dropped on a standby with `cut_connections`.

use std::net::IpAddr;

use super::Report;
use super::site::Site;
use crate::kernel::interfaces::internal;
use crate::kernel::interfaces::internal::tunnels::{self, BlockedTunnel, BlockingRoute};
use crate::kernel::interfaces::link::{Links, ServiceInterface};
use crate::kernel::sysctl;
use crate::observe::conditions::codes::host::TC_FILTERS_UNAVAILABLE;

/// Maximum number of interfaces that a finding names. A Kubernetes node may have one for each pod.
const NAMES_MAX: usize = 4;

/// Adds a note for each reason why guests cannot reach another host through a VIP. The guests are
/// identified by the internal interfaces that lead to them.
pub async fn check(
    report: &mut Report,
    site: &Site<'_>,
    service: &ServiceInterface,
    links: &Links,
) {
    // Guests reach a floating address like any other machine's.
    if site.config.vips.is_empty() {
        return;
    }

    let network = site.external_network(service);
    let found = tokio::try_join!(
        internal::scan(&network),
        tunnels::find_blocked(&network),
        links.all(),
        links.all_addresses()
    );
    let (scan, blocked_tunnels, interfaces, addresses) = match found {
        Ok(found) => found,
        Err(error) => {
            report.note(
                "the interfaces of containers were not checked",
                error.to_string(),
                "check `ip address`",
            );
            return;
        }
    };

    for tunnel in blocked_tunnels {
        report_blocked(report, tunnel);
    }

    let guests: Vec<String> = interfaces
        .into_iter()
        .filter(|interface| scan.internal.contains(&interface.name))
        .map(|interface| interface.name)
        .collect();

    if site.config.vips.iter().any(IpAddr::is_ipv4) {
        check_ipv4(report, site, &guests);
    }
    if site.config.vips.iter().any(IpAddr::is_ipv6)
        && let Some(names) = join_names_where(&guests, |name| has_global_ipv6(name, &addresses))
    {
        report.note(
            format!("guests behind {names} cannot reach another host through an IPv6 VIP"),
            "their IPv6 packets stay on this host even while it is not serving",
            "let them use an IPv4 VIP, or run the containers with host networking",
        );
    }
}

/// This is only a note, because many tunnels have no clients of the VIPs.
fn report_blocked(report: &mut Report, tunnel: BlockedTunnel) {
    let (route, tailscale_option) = match tunnel.cause {
        BlockingRoute::Default => ("a default route".to_owned(), "--exit-node="),
        BlockingRoute::Overlapping(network) => (
            format!("a route to {network}, which overlaps the cluster's network"),
            "--accept-routes=false",
        ),
    };

    let name = tunnel.name;
    report.note(
        format!("clients behind the tunnel {name} cannot reach the VIP, because it has {route}"),
        "such an interface may be a second path to the cluster, so its VIP traffic is dropped",
        format!(
            "if they use the VIP, remove that route, which `ip route show table all dev {name}` \
             lists (with Tailscale, run `tailscale set {tailscale_option}`), or end the tunnel \
             on a machine outside the cluster"
        ),
    );
}

fn has_global_ipv6(name: &str, addresses: &[(IpAddr, String)]) -> bool {
    addresses.iter().any(|(address, interface)| {
        interface == name && matches!(address, IpAddr::V6(v6) if !v6.is_unicast_link_local())
    })
}

fn check_ipv4(report: &mut Report, site: &Site<'_>, guests: &[String]) {
    if let Some(names) = join_names_where(guests, is_forwarding_disabled) {
        report.note(
            format!("guests behind {names} cannot reach the VIP while this host is not serving"),
            "IPv4 forwarding is disabled, so their packets cannot be sent to another host",
            "if they use the VIP, run `sysctl -w net.ipv4.ip_forward=1`, and masquerade or route \
             their subnet",
        );
    }

    let lacks_filters = site.agent.is_some_and(|agent| {
        agent
            .warnings
            .iter()
            .any(|warning| warning.code == TC_FILTERS_UNAVAILABLE.id)
    });
    if lacks_filters && let Some(names) = join_names_where(guests, |_| true) {
        report.note(
            format!("guests behind {names} may not reach the VIP while this host is not serving"),
            "without its tc filters, the agent cannot safely forward other hosts' replies",
            "run `modprobe -a sch_ingress cls_bpf`",
        );
    }
}

fn is_forwarding_disabled(name: &str) -> bool {
    matches!(
        sysctl::read(&format!("net/ipv4/conf/{name}/forwarding")),
        Ok(0)
    )
}

/// Names the selected interfaces, or returns `None` if there are none.
fn join_names_where(guests: &[String], is_selected: impl Fn(&str) -> bool) -> Option<String> {
    let names: Vec<&str> = guests
        .iter()
        .map(String::as_str)
        .filter(|name| is_selected(name))
        .collect();

    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(names.join(", ")),
        count => Some(format!(
            "{} and {} more",
            names[..NAMES_MAX].join(", "),
            count - NAMES_MAX
        )),
    }
}
