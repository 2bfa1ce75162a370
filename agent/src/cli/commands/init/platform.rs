//! Recognises hypervisors and clouds whose networks do not flood, and chooses the link mode accordingly.

use std::fs;
use std::path::Path;

use onemac_config::Link;

/// A platform that delivers to a NIC only the frames for the NIC's own MAC address.
#[derive(Debug, PartialEq, Eq)]
pub struct Platform {
    name: &'static str,
    /// The file in `/sys/class/dmi/id` that identifies the platform, and the start of its contents.
    dmi: (&'static str, &'static str),
    network: Network,
}

#[derive(Debug, PartialEq, Eq)]
enum Network {
    Switched,
    /// Packets with a foreign source address are dropped, unless the operator allows them.
    Filtered,
    /// The provider routes each address to one machine and ignores ARP.
    Routed,
}

/// Azure comes before Hyper-V, whose vendor it shares.
const PLATFORMS: [Platform; 12] = [
    platform("Azure", "chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77", Network::Routed),
    platform("Amazon EC2", "sys_vendor", "Amazon EC2", Network::Routed),
    platform("Google Cloud", "product_name", "Google Compute Engine", Network::Routed),
    platform("Oracle Cloud", "chassis_asset_tag", "OracleCloud.com", Network::Routed),
    platform("Alibaba Cloud", "sys_vendor", "Alibaba Cloud", Network::Routed),
    platform("Hetzner Cloud", "product_name", "vServer", Network::Routed),
    platform("DigitalOcean", "sys_vendor", "DigitalOcean", Network::Routed),
    platform("OpenStack", "product_name", "OpenStack", Network::Filtered),
    platform("OpenStack", "chassis_asset_tag", "OpenStack", Network::Filtered),
    platform("VMware", "sys_vendor", "VMware", Network::Switched),
    platform("VMware", "product_name", "VMware", Network::Switched),
    // The vendor alone would also match Microsoft's own hardware.
    platform("Hyper-V", "product_name", "Virtual Machine", Network::Switched),
];

const fn platform(name: &'static str, file: &'static str, start: &'static str, network: Network) -> Platform {
    Platform { name, dmi: (file, start), network }
}

/// Returns the platform behind an interface, if it is known not to flood. `sys` is the mount point of sysfs.
pub fn detect(sys: &Path, interface: &str) -> Option<&'static Platform> {
    let matches = |Platform { dmi: (file, start), .. }: &&Platform| {
        fs::read_to_string(sys.join("class/dmi/id").join(file)).is_ok_and(|text| text.starts_with(start))
    };
    PLATFORMS.iter().find(matches).filter(|_| has_nic(&sys.join("class/net").join(interface)))
}

/// Returns whether an interface is a NIC, or a bond, VLAN or bridge on top of one. The platform says nothing about a
/// network that exists only inside this machine, such as that of a container.
fn has_nic(interface: &Path) -> bool {
    let mut entries = fs::read_dir(interface).into_iter().flatten().flatten();
    entries.any(|entry| {
        let name = entry.file_name();
        name == "device" || name.to_string_lossy().starts_with("lower_") && has_nic(&entry.path())
    })
}

/// Returns whether sysfs describes this interface. It does not if the process has entered another network namespace
/// without mounting sysfs again.
pub fn is_in_sysfs(sys: &Path, interface: &str) -> bool {
    let listed =
        fs::read_to_string(sys.join("class/net").join(interface).join("address")).unwrap_or_default();
    let mut own =
        nix::ifaddrs::getifaddrs().into_iter().flatten().filter(|it| it.interface_name == interface);
    own.find_map(|it| it.address?.as_link_addr().map(ToString::to_string))
        .is_some_and(|mac| mac == listed.trim())
}

/// Returns the link mode, and a paragraph that tells the operator why it was chosen and what it needs.
pub fn choose(requested: Option<Link>, platform: Option<&Platform>) -> (Link, String) {
    let link = requested.unwrap_or(if platform.is_some() { Link::Relay } else { Link::Unicast });
    let reason = match (requested, platform) {
        (Some(Link::Relay), _) | (Some(_), None) => "as requested.".into(),
        (Some(_), Some(Platform { name, .. })) => format!(
            "as requested. This machine runs on {name}, which by default does not deliver the VIP's traffic to every \
             host. Change its settings as docs/getting-started/switches.md describes, or use `--link relay`."
        ),
        (None, Some(Platform { name, .. })) => format!(
            "because this machine runs on {name}, which by default does not deliver the VIP's traffic to every host. \
             One host receives it and relays it to the others. `--link` chooses another mode."
        ),
        (None, None) => {
            "which needs a switch that floods unknown unicast, as ordinary switches and Linux bridges do."
                .into()
        }
    };
    let untested = match link {
        Link::Relay => "",
        _ => {
            " Whether your network delivers the VIP's traffic is untested until a second host runs. If clients get no \
             reply, you probably need `--link relay`; once the agent runs, `onemac doctor` prints the commands that switch \
             to it."
        }
    };
    let limits = match platform.map(|platform| &platform.network) {
        Some(Network::Filtered) => {
            " Port security drops relayed packets, so either allow any source address on the hosts' ports, or give \
             every service `mode: single` (see docs/getting-started/switches.md)."
        }
        Some(Network::Routed) => {
            " This cloud routes an address to one machine, so it supports only active/standby: every service needs \
             `mode: single`, and a role hook must move the address (see docs/getting-started/switches.md)."
        }
        Some(Network::Switched) | None => "",
    };
    (link, format!("The link mode is `{link}`, {reason}{untested}{limits}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the name of the platform that is detected for a machine with these files in sysfs.
    fn detected(dmi: &[(&str, &str)], interface_entry: &str) -> Option<&'static str> {
        let sys = tempfile::tempdir().unwrap();
        fs::create_dir_all(sys.path().join("class/dmi/id")).unwrap();
        fs::create_dir_all(sys.path().join("class/net/eth0").join(interface_entry)).unwrap();
        for (file, text) in dmi {
            fs::write(sys.path().join("class/dmi/id").join(file), format!("{text}\n")).unwrap();
        }
        detect(sys.path(), "eth0").map(|platform| platform.name)
    }

    #[test]
    fn recognises_platforms_that_do_not_flood() {
        let hyper_v = [("sys_vendor", "Microsoft Corporation"), ("product_name", "Virtual Machine")];
        assert_eq!(detected(&hyper_v, "device"), Some("Hyper-V"));
        let azure = [hyper_v[0], hyper_v[1], ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77")];
        assert_eq!(detected(&azure, "device"), Some("Azure"));
        assert_eq!(detected(&[("product_name", "OpenStack Nova")], "device"), Some("OpenStack"));
        let proxmox = [("sys_vendor", "QEMU"), ("product_name", "Standard PC (i440FX + PIIX, 1996)")];
        assert_eq!(detected(&proxmox, "device"), None);
        assert_eq!(detected(&[], "device"), None);
    }

    #[test]
    fn platform_applies_only_to_interfaces_on_a_nic() {
        let vmware = [("sys_vendor", "VMware, Inc.")];
        assert_eq!(detected(&vmware, "lower_bond0/lower_ens192/device"), Some("VMware"));
        assert_eq!(detected(&vmware, "queues"), None, "a veth");
    }

    #[test]
    fn option_overrides_the_platform() {
        let openstack = PLATFORMS.iter().find(|platform| platform.name == "OpenStack");
        let (link, text) = choose(None, openstack);
        assert!(link == Link::Relay && text.contains("OpenStack") && text.contains("mode: single"), "{text}");
        let (link, text) = choose(Some(Link::Multicast), openstack);
        assert!(link == Link::Multicast && text.contains("--link relay"), "{text}");
        let (link, text) = choose(None, None);
        assert!(link == Link::Unicast && text.contains("--link relay"), "{text}");
        assert!(text.contains("untested until a second host runs"), "{text}");
    }
}
