//! Notes Calico, which by default takes a node's address from its newest interface. That would be
//! the one with the VIPs. Its setting is stored in Kubernetes, so it cannot be verified here.

use nix::ifaddrs::getifaddrs;

use crate::config::instance::names;
use crate::doctor::Report;

pub fn check(report: &mut Report) {
    let interfaces = getifaddrs().into_iter().flatten();
    let mut interface_names = interfaces.map(|entry| entry.interface_name);
    let Some(name) = interface_names.find(|name| belongs_to_calico(name)) else {
        return;
    };

    report.note(
        format!("Calico may take the VIP for this node's own address ({name} is its interface)"),
        format!(
            "by default it uses the newest interface, which will be {} on every node, and \
             calico-node exits if another node has the same address",
            names().vip_interface
        ),
        "unless you have done so, set `IP_AUTODETECTION_METHOD=skip-interface=onemac.*` for \
         calico-node before the agent starts, or `skipInterface` in the operator's \
         `nodeAddressAutodetectionV4`; docs/how-to/kubernetes.md has the steps, also for IPv6",
    );
}

/// Recognises the interfaces of pods, and Calico's VXLAN and WireGuard tunnels. Its IPIP tunnel is
/// `tunl0`, which other software uses too.
fn belongs_to_calico(interface: &str) -> bool {
    interface.starts_with("cali") || interface.ends_with(".calico") || interface.ends_with(".cali")
}
