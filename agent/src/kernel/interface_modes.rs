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
pub(super) fn stack(service: &str) -> Vec<String> {
    let (mut found, mut names) = (Vec::new(), vec![service.to_owned()]);
    while let Some(name) = names.pop() {
        if found.contains(&name) {
            continue;
        }
        let path = Path::new(DEVICES).join(&name);
        if !path.join("bridge").exists() {
            let files = fs::read_dir(&path).into_iter().flatten().flatten();
            names.extend(files.filter_map(|file| {
                Some(
                    file.file_name()
                        .to_str()?
                        .strip_prefix("lower_")?
                        .to_owned(),
                )
            }));
        }
        found.push(name);
    }
    found
}

/// Reads the modes of the service interface and its lower interfaces.
fn read(service: &str) -> Vec<Mode> {
    let mode = |name: String| {
        let bond = fs::read_to_string(Path::new(DEVICES).join(&name).join("bonding/mode")).ok();
        let bond = bond.and_then(|mode| Some(mode.split_whitespace().next()?.to_owned()));
        let feeds_macvlans = name == service && ethtool::is_enabled(&name, ethtool::L2_FWD_OFFLOAD);
        Mode {
            name,
            bond,
            feeds_macvlans,
        }
    };
    stack(service).into_iter().map(mode).collect()
}

/// Returns a fault for each harmful mode on the service interface or its lower interfaces.
pub fn check(service: &str) -> Vec<KernelFault> {
    faults(&read(service))
}

fn faults(modes: &[Mode]) -> Vec<KernelFault> {
    let fault = |mode: &Mode| match mode {
        Mode {
            name,
            bond: Some(bond),
            ..
        } if ["balance-tlb", "balance-alb"].contains(&bond.as_str()) => {
            Some(KernelFault::BondLeaksClusterMac {
                bond: name.clone(),
                mode: bond.clone(),
            })
        }
        Mode {
            name,
            feeds_macvlans: true,
            ..
        } => Some(KernelFault::MacvlanOffload {
            interface: name.clone(),
            feature: ethtool::L2_FWD_OFFLOAD,
        }),
        _ => None,
    };
    modes.iter().filter_map(fault).collect()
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
