//! Detects modes and settings of the interfaces underneath the macvlan that keep clients from
//! reaching their host, even though each interface is working.

use std::fs;
use std::path::Path;

use super::ethtool;
use crate::observe::conditions::KernelFault;

/// The sysfs directory that lists network interfaces.
const DEVICES: &str = "/sys/class/net";

/// The settings of an interface that can affect clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Mode {
    name: String,
    /// Bonding mode, such as `balance-alb`.
    bond: Option<String>,
    /// Whether the NIC delivers frames directly to macvlan interfaces.
    feeds_macvlans: bool,
}

/// Returns an interface and all interfaces below it, each before its own lower interfaces. Bridge
/// ports are skipped because they also carry other machines' frames.
pub(crate) fn stack(service: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut pending = vec![service.to_owned()];

    while let Some(name) = pending.pop() {
        if found.contains(&name) {
            continue;
        }

        let path = Path::new(DEVICES).join(&name);
        if !path.join("bridge").exists() {
            pending.extend(lower_interfaces(&path));
        }
        found.push(name);
    }
    found
}

/// Lists the interfaces directly below the one with this sysfs directory.
fn lower_interfaces(directory: &Path) -> Vec<String> {
    let Ok(files) = fs::read_dir(directory) else {
        return Vec::new();
    };

    let mut names = Vec::new();
    for file in files.flatten() {
        if let Some(file_name) = file.file_name().to_str()
            && let Some(name) = file_name.strip_prefix("lower_")
        {
            names.push(name.to_owned());
        }
    }
    names
}

/// Reads the modes of the service interface and its lower interfaces.
fn read(service: &str) -> Vec<Mode> {
    let modes = stack(service).into_iter().map(|name| Mode {
        bond: bonding_mode(&name),
        feeds_macvlans: name == service && ethtool::is_enabled(&name, ethtool::L2_FWD_OFFLOAD),
        name,
    });
    modes.collect()
}

fn bonding_mode(name: &str) -> Option<String> {
    let text = fs::read_to_string(Path::new(DEVICES).join(name).join("bonding/mode")).ok()?;
    text.split_whitespace().next().map(str::to_owned)
}

/// Returns a fault for each harmful mode on the service interface or its lower interfaces.
pub fn check(service: &str) -> Vec<KernelFault> {
    faults(&read(service))
}

fn faults(modes: &[Mode]) -> Vec<KernelFault> {
    let mut faults = Vec::new();
    for mode in modes {
        if let Some(bonding @ ("balance-tlb" | "balance-alb")) = mode.bond.as_deref() {
            faults.push(KernelFault::BondLeaksClusterMac {
                bond: mode.name.clone(),
                mode: bonding.to_owned(),
            });
        } else if mode.feeds_macvlans {
            faults.push(KernelFault::MacvlanOffload {
                interface: mode.name.clone(),
                feature: ethtool::L2_FWD_OFFLOAD,
            });
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn harmful_bond_modes_and_macvlan_offload_are_reported() {
        let bond = |mode: &str| Mode {
            name: "bond0".into(),
            bond: Some(mode.into()),
            ..Mode::default()
        };
        let what = |modes: &[Mode]| {
            faults(modes)
                .into_iter()
                .map(|fault| fault.text().what)
                .collect::<String>()
        };
        for mode in ["balance-tlb", "balance-alb"] {
            assert!(what(&[bond(mode)]).contains(mode));
        }
        for mode in [
            "active-backup",
            "balance-rr",
            "balance-xor",
            "802.3ad",
            "broadcast",
        ] {
            assert_eq!(what(&[bond(mode)]), "");
        }
        let card = Mode {
            name: "eth0".into(),
            feeds_macvlans: true,
            ..Mode::default()
        };
        assert!(what(&[card]).contains("eth0"));
    }
}
