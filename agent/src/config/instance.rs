//! Per-instance resource names, which let several agents run on one host, each with its own
//! configuration and interface.
//!
//! A process works with exactly one instance, selected on the command line before anything else
//! happens. The default is the unnamed instance.

use std::path::Path;
use std::sync::OnceLock;

use onemac_config::{ClusterConfig, Engine, GATEWAY_INTERFACE, VIP_INTERFACE, is_agent_interface};
use onemac_rules::TABLE;
use onemac_rules::netlink::{Error, Netfilter};

use crate::util::error::Result;

/// Maximum length of an instance name. Interface names are limited to 15 bytes, including the
/// `onemac0-` prefix.
const NAME_MAX: usize = 7;

static NAMES: OnceLock<Names> = OnceLock::new();

/// Names of the resources that belong to an instance.
pub struct Names {
    /// Name of the systemd unit and of the run directory under /run.
    pub unit: String,
    /// Name of the nftables tables.
    pub table: String,
    /// Name of the interface that holds the VIPs.
    pub vip_interface: String,
    /// Name of the interface that holds the real servers' gateway address.
    pub gateway: String,
    /// The suffix `-NAME`, or an empty string for the unnamed instance.
    pub suffix: String,
}

impl Names {
    fn for_instance(name: Option<&str>) -> Self {
        let suffix = name.map(|name| format!("-{name}")).unwrap_or_default();
        let unit = name.map_or("onemac".into(), |name| format!("onemac@{name}"));
        let [table, vip_interface, gateway] =
            [TABLE, VIP_INTERFACE, GATEWAY_INTERFACE].map(|it| format!("{it}{suffix}"));
        Names {
            unit,
            table,
            vip_interface,
            gateway,
            suffix,
        }
    }

    /// Returns whether the interface with this name belongs to another instance.
    pub fn belongs_to_other_instance(&self, device: &str) -> bool {
        is_agent_interface(device) && device != self.vip_interface && device != self.gateway
    }
}

/// Returns the names of this process's instance.
pub fn names() -> &'static Names {
    NAMES.get_or_init(|| Names::for_instance(None))
}

/// Validates an instance name.
pub fn parse_name(text: &str) -> std::result::Result<String, String> {
    let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    match (1..=NAME_MAX).contains(&text.len()) && text.chars().all(fits) {
        true => Ok(text.into()),
        false => Err(format!(
            "an instance name must be 1 to {NAME_MAX} characters from a-z, 0-9 and -"
        )),
    }
}

/// Selects the instance for this process. The run directory must be named `onemac@NAME`, so that a
/// command cannot combine the files of one instance with the interfaces of another.
pub fn select(named: Option<&str>, run_dir: Option<&Path>) -> std::result::Result<(), String> {
    let of_dir = run_dir.map(|dir| dir.file_name()?.to_str()?.strip_prefix("onemac@"));
    let chosen = of_dir.unwrap_or(named).map(parse_name).transpose()?;
    match named {
        Some(named) if chosen.as_deref() != Some(named) => Err(format!(
            "the run directory of instance {named} must be named onemac@{named}"
        )),
        _ => NAMES
            .set(Names::for_instance(chosen.as_deref()))
            .map_err(|_| "the instance has already been selected".into()),
    }
}

/// Opens a netfilter connection for this instance's tables.
pub fn open_netfilter() -> std::result::Result<Netfilter, Error> {
    Ok(Netfilter::open()?.with_table_name(&names().table))
}

/// Returns the names of all interfaces that agents have created on this host, including those left
/// behind by a killed agent.
pub fn agent_interfaces() -> Vec<String> {
    let Ok(all) = nix::net::if_::if_nameindex() else {
        return Vec::new();
    };
    let names = all
        .iter()
        .map(|device| device.name().to_string_lossy().into_owned());
    names.filter(|name| is_agent_interface(name)).collect()
}

/// Returns whether another instance has interfaces on this host.
pub fn other_instances_exist() -> bool {
    agent_interfaces()
        .iter()
        .any(|device| names().belongs_to_other_instance(device))
}

/// Returns a message saying which agent owns an interface and how to remove the interface.
pub fn describe_owner(device: &str) -> String {
    let name = device.split_once('-').map(|(_, name)| name);
    let (unit, flag) = (
        Names::for_instance(name).unit,
        name.map(|name| format!(" --instance {name}"))
            .unwrap_or_default(),
    );
    format!(
        "{device} is in use by the agent {unit} (if that agent has been stopped permanently, run \
         `onemac clean{flag}`)"
    )
}

/// Rejects IPVS for named instances, because its firewall marks, timeouts and sync daemons are
/// global to the host.
pub fn check_ipvs_allowed(config: &ClusterConfig) -> Result<()> {
    let mut services = config.services.iter();
    match services.find(|s| {
        s.backends
            .as_ref()
            .is_some_and(|b| b.effective_engine() == Engine::Ipvs)
    }) {
        Some(service) if !names().suffix.is_empty() => Err(usage!(
            "service {} needs IPVS, which only the default instance (without --instance) may use; \
             set `engine: nft`, or run this configuration as the default instance",
            service.name
        )),
        _ => Ok(()),
    }
}
