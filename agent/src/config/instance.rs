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

        Names {
            unit,
            table: format!("{TABLE}{suffix}"),
            vip_interface: format!("{VIP_INTERFACE}{suffix}"),
            gateway: format!("{GATEWAY_INTERFACE}{suffix}"),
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
    let has_valid_length = (1..=NAME_MAX).contains(&text.len());
    let has_valid_chars = text
        .chars()
        .all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'));
    if !has_valid_length || !has_valid_chars {
        return Err(format!(
            "an instance name must be 1 to {NAME_MAX} characters from a-z, 0-9 and -"
        ));
    }
    Ok(text.into())
}

/// Selects the instance for this process. The run directory must be named `onemac@NAME`, so that a
/// command cannot combine the files of one instance with the interfaces of another.
pub fn select(named: Option<&str>, run_dir: Option<&Path>) -> std::result::Result<(), String> {
    let chosen = match run_dir {
        Some(run_dir) => instance_of(run_dir),
        None => named,
    };
    if let Some(chosen) = chosen {
        parse_name(chosen)?;
    }
    if let Some(named) = named
        && chosen != Some(named)
    {
        return Err(format!(
            "the run directory of instance {named} must be named onemac@{named}"
        ));
    }

    NAMES
        .set(Names::for_instance(chosen))
        .map_err(|_| "the instance has already been selected".into())
}

fn instance_of(run_dir: &Path) -> Option<&str> {
    run_dir.file_name()?.to_str()?.strip_prefix("onemac@")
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
    let unit = Names::for_instance(name).unit;
    let flag = name
        .map(|name| format!(" --instance {name}"))
        .unwrap_or_default();

    format!(
        "{device} is in use by the agent {unit} (if that agent has been stopped permanently, run \
         `onemac clean{flag}`)"
    )
}

/// Rejects IPVS for named instances, because its firewall marks, timeouts and sync daemons are
/// global to the host.
pub fn check_ipvs_allowed(config: &ClusterConfig) -> Result<()> {
    let needs_ipvs = config.services.iter().find(|service| {
        let backends = service.backends.as_ref();
        backends.is_some_and(|backends| backends.effective_engine() == Engine::Ipvs)
    });

    match needs_ipvs {
        Some(service) if !names().suffix.is_empty() => Err(usage!(
            "service {} needs IPVS, which only the default instance (without --instance) may use; \
             set `engine: nft`, or run this configuration as the default instance",
            service.name
        )),
        _ => Ok(()),
    }
}
