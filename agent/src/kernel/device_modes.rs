//! Modes and settings of the devices below the shared one that cost clients their host although each device works.

use std::fs;
use std::path::Path;

use super::{ethtool, sysctl};
use crate::messages::Warning;

/// Directory in which the kernel lists the devices.
const DEVICES: &str = "/sys/class/net";

/// Type of a device, as far as it can harm clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Mode {
    name: String,
    /// Mode of a bond, such as `balance-alb`.
    bond: Option<String>,
    is_bridge: bool,
    /// Whether the card itself hands frames to macvlan devices.
    feeds_macvlans: bool,
}

/// Reads the modes of the service device and of the devices below it.
fn read(service: &str) -> Vec<Mode> {
    let mut modes: Vec<Mode> = Vec::new();
    let mut names = vec![service.to_owned()];
    while let Some(name) = names.pop() {
        if modes.iter().any(|mode| mode.name == name) {
            continue;
        }
        let path = Path::new(DEVICES).join(&name);
        let below = fs::read_dir(&path).into_iter().flatten().flatten();
        let below =
            below.filter_map(|file| Some(file.file_name().to_str()?.strip_prefix("lower_")?.to_owned()));
        let is_bridge = path.join("bridge").exists();
        if !is_bridge {
            // The ports of a bridge also carry frames of other machines.
            names.extend(below);
        }
        let bond = fs::read_to_string(path.join("bonding/mode")).ok();
        let bond = bond.and_then(|mode| Some(mode.split_whitespace().next()?.to_owned()));
        let feeds_macvlans = name == service && ethtool::is_on(&name, ethtool::TO_MACVLANS);
        modes.push(Mode { name, bond, is_bridge, feeds_macvlans });
    }
    modes
}

/// Whether the kernel passes bridged frames to the IP rules before the rules of the bridge itself.
fn bridges_call_rules() -> bool {
    ["ip", "ip6"].iter().any(|family| {
        sysctl::read(&format!("net/bridge/bridge-nf-call-{family}tables")).is_ok_and(|value| value != 0)
    })
}

/// Returns a warning for each harmful mode of the service device and of the devices below it.
pub fn present_faults(service: &str) -> Vec<Warning> {
    faults(&read(service), bridges_call_rules())
}

fn faults(modes: &[Mode], bridges_call_rules: bool) -> Vec<Warning> {
    let fault = |mode: &Mode| match mode {
        Mode { name, bond: Some(bond), .. } if ["balance-tlb", "balance-alb"].contains(&bond.as_str()) => {
            Some(Warning::new(
                format!(
                    "the bond {name} has the mode {bond}: its cards send frames with the cluster MAC, the switch learns it, and one \
                 host gets every client"
                ),
                "use active-backup, balance-xor or 802.3ad",
            ))
        }
        Mode { name, is_bridge: true, .. } if bridges_call_rules => Some(Warning::new(
            format!(
                "the bridge {name} shows its frames to the firewall before onemac's rules see them: planned moves break \
                 connections, and a rule that drops invalid packets drops clients"
            ),
            "sysctl -w net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0 (Docker and \
                     Kubernetes set them to 1); or take a device that is no bridge as `interface`",
        )),
        Mode { name, feeds_macvlans: true, .. } => Some(Warning::new(
            format!(
                "the card {name} hands clients' frames to the shared device by itself, past onemac's rules: this host serves nobody"
            ),
            format!("ethtool -K {name} {} off, then `onemac restart`", ethtool::TO_MACVLANS),
        )),
        _ => None,
    };
    modes.iter().filter_map(fault).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_that_teach_the_switch_and_bridges_that_call_rules_are_named() {
        let bond = |mode: &str| Mode { name: "bond0".into(), bond: Some(mode.into()), ..Mode::default() };
        let bridge = Mode { name: "br0".into(), is_bridge: true, ..Mode::default() };
        let what = |modes: &[Mode], calls| {
            faults(modes, calls).into_iter().map(|fault| fault.what).collect::<String>()
        };
        for mode in ["balance-tlb", "balance-alb"] {
            assert!(what(&[bond(mode)], false).contains(mode));
        }
        for mode in ["active-backup", "balance-rr", "balance-xor", "802.3ad", "broadcast"] {
            assert_eq!(what(&[bond(mode), bridge.clone()], false), "");
        }
        assert!(what(&[bridge], true).contains("br0"));
        let card = Mode { name: "eth0".into(), feeds_macvlans: true, ..Mode::default() };
        assert!(what(&[card], false).contains("eth0"));
        assert_eq!(what(&[bond("active-backup")], true), "");
    }
}
