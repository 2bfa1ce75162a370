//! Several agents on one host, each for a definition and a device of its own: the names that keep them apart.
//!
//! A process deals with one instance, which the command line chooses before anything else happens. Without a choice it is the
//! unnamed one.

use std::path::Path;
use std::sync::OnceLock;

use onemac_config::{Definition, Engine, GATEWAY_DEVICE, SHARED_DEVICE, is_agents_device};
use onemac_rules::TABLE;
use onemac_rules::netlink::{Error, Netfilter};

use crate::util::error::Result;

/// Longest name: a device's name has 15 bytes, and begins with `onemac0-`.
const NAME_MAX: usize = 7;

static NAMES: OnceLock<Names> = OnceLock::new();

/// Names of what belongs to an instance.
pub struct Names {
    /// The systemd unit, and the run directory in /run.
    pub unit: String,
    /// The nftables tables.
    pub table: String,
    /// The device with the shared addresses.
    pub shared: String,
    /// The device with the real servers' gateway.
    pub gateway: String,
    /// `-NAME`; empty for the unnamed instance.
    pub suffix: String,
}

impl Names {
    fn of(name: Option<&str>) -> Self {
        let suffix = name.map(|name| format!("-{name}")).unwrap_or_default();
        let unit = name.map_or("onemac".into(), |name| format!("onemac@{name}"));
        let [table, shared, gateway] =
            [TABLE, SHARED_DEVICE, GATEWAY_DEVICE].map(|it| format!("{it}{suffix}"));
        Names { unit, table, shared, gateway, suffix }
    }

    /// Whether a device of this name is one of another instance.
    pub fn is_others(&self, device: &str) -> bool {
        is_agents_device(device) && device != self.shared && device != self.gateway
    }
}

/// Returns the names of this process's instance.
pub fn names() -> &'static Names {
    NAMES.get_or_init(|| Names::of(None))
}

/// Checks the name of an instance.
pub fn name(text: &str) -> std::result::Result<String, String> {
    let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    match (1..=NAME_MAX).contains(&text.len()) && text.chars().all(fits) {
        true => Ok(text.into()),
        false => Err(format!("an instance name must be 1 to {NAME_MAX} characters from a-z, 0-9 and -")),
    }
}

/// Chooses the instance of this process. Its run directory is called `onemac@NAME`, so that no command takes the files of one
/// instance and the devices of another.
pub fn choose(named: Option<&str>, run_dir: Option<&Path>) -> std::result::Result<(), String> {
    let of_dir = run_dir.map(|dir| dir.file_name()?.to_str()?.strip_prefix("onemac@"));
    let chosen = of_dir.unwrap_or(named).map(name).transpose()?;
    match named {
        Some(named) if chosen.as_deref() != Some(named) => {
            Err(format!("the run directory of instance {named} must be named onemac@{named}"))
        }
        _ => NAMES
            .set(Names::of(chosen.as_deref()))
            .map_err(|_| "the instance has already been selected".into()),
    }
}

/// Opens a connection to the rules of this instance.
pub fn rules() -> std::result::Result<Netfilter, Error> {
    Ok(Netfilter::open()?.named(&names().table))
}

/// Returns the names of the devices that agents have made on this host, whether they run or were killed.
pub fn devices() -> Vec<String> {
    let Ok(all) = nix::net::if_::if_nameindex() else { return Vec::new() };
    let names = all.iter().map(|device| device.name().to_string_lossy().into_owned());
    names.filter(|name| is_agents_device(name)).collect()
}

/// Whether another instance has devices on this host.
pub fn has_others() -> bool {
    devices().iter().any(|device| names().is_others(device))
}

/// Names the agent of a device, and the way to remove it.
pub fn whose(device: &str) -> String {
    let name = device.split_once('-').map(|(_, name)| name);
    let (unit, flag) =
        (Names::of(name).unit, name.map(|name| format!(" --instance {name}")).unwrap_or_default());
    format!(
        "{device} is in use by the agent {unit} (if that agent has been stopped permanently, run `onemac clean{flag}`)"
    )
}

/// Refuses IPVS for a named instance: its marks, timeouts and daemons exist once on a host.
pub fn refuse_ipvs(definition: &Definition) -> Result<()> {
    let mut services = definition.services.iter();
    match services.find(|s| s.backends.as_ref().is_some_and(|b| b.forwarded_by() == Engine::Ipvs)) {
        Some(service) if !names().suffix.is_empty() => Err(usage!(
            "service {} needs IPVS, which only the default instance (without --instance) may use; set `engine: nft`, or \
             run this configuration as the default instance",
            service.name
        )),
        _ => Ok(()),
    }
}
