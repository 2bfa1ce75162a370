//! The IPVS engine, which keeps the kernel's virtual service table in the desired state.
//!
//! IPVS entries have no names, so the engine records which ones it owns in the run directory. It
//! does so before creating them, so that `onemac clean` can find the entries of a killed agent.
//! Entries created by other software are never modified.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use onemac_config::{ClusterConfig, ConnectionSync, IpvsTimeouts};
use onemac_ipvs::table::{self, Destination, Method, Usage};
use onemac_ipvs::{Change, ForeignServices, Ipvs, difference};
use onemac_rules::sysctl::{Sysctl, forwarding};
use parking_lot::Mutex;

use super::synchronisation::Synchronisation;
use super::timeouts::ManagedTimeouts;
use super::virtual_services::VirtualService;
use crate::kernel::routing::lookup;
use crate::kernel::sysctl;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::service as codes;
use crate::observe::status::Traffic;
use crate::observe::warnings::Warnings;
use crate::storage::boot_file::{BootFile, create_directory};
use crate::storage::catalog::IPVS_SERVICES;
use crate::util::error::{Failure, Result};

/// Utilisation of the connection maps, as a percentage, at which the warning is raised and below
/// which it is cleared.
const FULL_PERCENT: u64 = 80;
const CLEAR_PERCENT: u64 = 70;

/// The entries owned by this agent.
type OwnedEntries = BootFile<BTreeSet<table::Key>>;

/// This host's IPVS table, shared between the real server worker thread and the thread that shuts
/// the agent down.
#[derive(Clone)]
pub struct Table {
    run_dir: PathBuf,
    pub(super) warnings: Warnings,
    state: Arc<Mutex<State>>,
}

enum State {
    /// No service needs the table.
    Off,
    On(Box<Engine>),
    /// Everything has been removed, and no more entries may be created.
    ShutDown,
}

impl Table {
    /// Sets up the table before clients arrive, adopting any entries left by a previous agent.
    pub fn start(run_dir: &Path, warnings: &Warnings, wanted: &DesiredState) -> Result<Self> {
        let is_unused = wanted.services.is_empty() && open(run_dir)?.own.value.is_empty();
        let state = if is_unused {
            State::Off
        } else {
            State::On(Box::new(Engine::start(run_dir, wanted)?))
        };

        Ok(Table {
            run_dir: run_dir.into(),
            warnings: warnings.clone(),
            state: Arc::new(Mutex::new(state)),
        })
    }

    /// Reconciles the table with `wanted`. Must be called repeatedly, because servers that are no
    /// longer wanted are only removed once their connections have closed.
    pub fn reconcile(&self, wanted: &DesiredState) {
        let mut state = self.state.lock();
        let result = match &mut *state {
            State::ShutDown => return,
            State::Off if wanted.services.is_empty() => return,
            State::Off => Engine::start(&self.run_dir, wanted)
                .map(|engine| *state = State::On(Box::new(engine))),
            State::On(engine) => engine
                .reconcile(wanted)
                .map(|changes| log_changes(&changes)),
        };

        let fault = result.err().map(|error| LocalFault::IpvsUpdateFailed {
            error: error.to_string(),
        });
        self.warnings.set(&codes::IPVS_UPDATE_FAILED, fault);

        if let State::On(engine) = &mut *state {
            self.synchronise(engine, wanted);
            self.apply_timeouts(engine, wanted);
        }
    }

    /// Sets the idle connection timeouts. Services do not depend on them, so errors are only
    /// reported.
    fn apply_timeouts(&self, engine: &mut Engine, wanted: &DesiredState) {
        let timeouts = wanted.settings.timeouts.as_ref();
        let result = engine
            .managed
            .timeouts
            .reconcile(&mut engine.ipvs, timeouts, engine.shared);
        if let Ok(change) = &result {
            log_changes(change.as_slice());
        }

        let fault = result.err().map(|error| LocalFault::IpvsTimeoutsNotSet {
            error: error.to_string(),
        });
        self.warnings.set(&codes::IPVS_TIMEOUTS_NOT_SET, fault);
    }

    /// Configures connection synchronisation with other directors. Services do not depend on it, so
    /// errors are reported and the setup is retried later.
    fn synchronise(&self, engine: &mut Engine, wanted: &DesiredState) {
        let sync = wanted.settings.sync.as_ref();
        let result = engine
            .managed
            .synchronisation
            .reconcile(&mut engine.ipvs, sync);
        let changes = result.as_deref().unwrap_or_default();
        log_changes(changes);

        if !changes.is_empty()
            && let Some(ConnectionSync { interface, .. }) = sync
        {
            tracing::warn!(
                "IPVS connection synchronisation on {interface} is not authenticated: any machine \
                 on that network can misdirect clients"
            );
        }

        let fault = result.err().map(|error| LocalFault::IpvsSyncFailed {
            error: error.to_string(),
        });
        self.warnings.set(&codes::IPVS_SYNC_FAILED, fault);
    }

    /// Warns when the nftables connection maps are nearly full. Connections that do not fit are
    /// forwarded by hash alone.
    pub fn warn_of_full_maps(&self, full_percent: u64) {
        let fault = match full_percent {
            FULL_PERCENT.. => Some(LocalFault::ConnectionTableFull),
            0..CLEAR_PERCENT => None,
            _ => return,
        };
        self.warnings.set(&codes::CONNECTION_TABLE_FULL, fault);
    }

    /// Returns the established connections and the traffic in both directions for each real server
    /// of these services.
    pub fn connections(&self, services: &[VirtualService]) -> Result<Vec<ServerUsage>> {
        let State::On(engine) = &mut *self.state.lock() else {
            return Ok(Vec::new());
        };
        let table = engine.ipvs.table().map_err(Failure::failed)?;

        let mut usages = Vec::new();
        for wanted in services {
            let Some(present) = table
                .iter()
                .find(|present| present.service.key == wanted.entry.key)
            else {
                continue;
            };

            let servers = present.service.destinations.iter().zip(&present.usage);
            usages.extend(servers.map(|(server, usage)| ServerUsage {
                service: wanted.service.clone(),
                address: server.address,
                port: server.port,
                connections: usage.active,
                traffic: traffic(server, usage),
            }));
        }
        Ok(usages)
    }

    /// Returns how long IPVS keeps an idle TCP connection, if that can be read.
    pub fn tcp_timeout(&self) -> Option<Duration> {
        let State::On(engine) = &mut *self.state.lock() else {
            return None;
        };
        let timeouts = engine.ipvs.timeouts().ok()?;
        Some(Duration::from_secs(timeouts.tcp.into()))
    }

    /// Returns whether the table has entries that this agent owns.
    pub fn has_entries(&self) -> bool {
        matches!(&*self.state.lock(), State::On(engine) if !engine.managed.own.value.is_empty())
    }

    /// Permanently removes everything that this or an earlier agent has created.
    pub fn shutdown(&self) -> Result<()> {
        match std::mem::replace(&mut *self.state.lock(), State::ShutDown) {
            State::On(mut engine) => engine.remove().map(drop),
            // A previous agent may have left entries behind.
            State::Off => clean(&self.run_dir).map(drop),
            State::ShutDown => Ok(()),
        }
    }
}

fn log_changes(changes: &[impl std::fmt::Display]) {
    for change in changes {
        tracing::info!("IPVS: {change}");
    }
}

/// One real server's share of a virtual service's connections and traffic.
pub struct ServerUsage {
    /// Name of the service in the configuration.
    pub service: String,
    pub address: IpAddr,
    pub port: u16,
    pub connections: u32,
    pub traffic: Traffic,
}

/// Converts IPVS counters. Reply counters are only included for NAT, since replies bypass this host
/// otherwise.
fn traffic(server: &Destination, Usage { traffic, .. }: &Usage) -> Traffic {
    let sees_replies = server.method == Method::Masquerade;
    Traffic {
        connections: Some(traffic.connections),
        packets_in: Some(traffic.packets_in),
        bytes_in: Some(traffic.bytes_in),
        packets_out: sees_replies.then_some(traffic.packets_out),
        bytes_out: sees_replies.then_some(traffic.bytes_out),
    }
}

/// Desired state of the IPVS table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredState {
    pub services: Vec<VirtualService>,
    /// Interfaces leading to the real servers whose replies return through this host.
    devices: BTreeSet<String>,
    pub settings: GlobalSettings,
}

/// Global IPVS settings from the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GlobalSettings {
    /// Connection synchronisation with other directors.
    sync: Option<ConnectionSync>,
    /// Timeouts after which idle connections expire.
    timeouts: Option<IpvsTimeouts>,
}

impl From<&ClusterConfig> for GlobalSettings {
    fn from(config: &ClusterConfig) -> Self {
        GlobalSettings {
            sync: config.sync.clone(),
            timeouts: config.ipvs_timeouts,
        }
    }
}

impl DesiredState {
    /// Creates the desired state, looking up the interfaces that the services need.
    pub async fn new(services: Vec<VirtualService>, settings: GlobalSettings) -> Result<Self> {
        let nat_servers = services
            .iter()
            .flat_map(|service| &service.entry.destinations)
            .filter(|server| server.method == Method::Masquerade)
            .map(|server| server.address)
            .collect();
        let devices = lookup::egress_interfaces(nat_servers).await?;

        Ok(DesiredState {
            services,
            devices,
            settings,
        })
    }
}

/// A handle to IPVS, and a record of everything that the engine has created or changed there.
struct Engine {
    ipvs: Ipvs,
    managed: ManagedState,
    /// Whether other software also has virtual services.
    shared: bool,
}

fn directory(run_dir: &Path) -> PathBuf {
    run_dir.join(sysctl::IPVS_DIRECTORY)
}

/// Entries and settings that are recorded in the run directory.
struct ManagedState {
    own: OwnedEntries,
    sysctls: sysctl::SavedSysctls,
    synchronisation: Synchronisation,
    timeouts: ManagedTimeouts,
}

fn open(run_dir: &Path) -> Result<ManagedState> {
    let dir = directory(run_dir);
    Ok(ManagedState {
        own: OwnedEntries::load(&dir, &IPVS_SERVICES)?,
        sysctls: sysctl::SavedSysctls::load(&dir, &Warnings::default())?,
        synchronisation: Synchronisation::load(&dir)?,
        timeouts: ManagedTimeouts::load(&dir)?,
    })
}

impl Engine {
    /// Sets up the table alongside other software's entries, and adopts those of a previous agent.
    /// On failure, the table is left as it was.
    fn start(run_dir: &Path, wanted: &DesiredState) -> Result<Self> {
        let ipvs = Ipvs::open().map_err(Failure::failed)?;
        create_directory(&directory(run_dir))?;
        let mut engine = Engine {
            ipvs,
            managed: open(run_dir)?,
            shared: false,
        };
        let is_fresh = engine.managed.own.value.is_empty();

        if let Err(error) = engine.reconcile(wanted) {
            // Only roll back a fresh table, because a previous agent's entries may have live
            // connections.
            if is_fresh && let Err(cleanup_error) = engine.remove() {
                tracing::error!("while cleaning up: {cleanup_error}");
            }
            return Err(error);
        }
        Ok(engine)
    }

    /// Reconciles the table with `wanted` and returns the changes. Must be called repeatedly,
    /// because servers that are no longer wanted are only removed once their connections have
    /// closed.
    fn reconcile(&mut self, wanted: &DesiredState) -> Result<Vec<Change>> {
        let mut present = self.ipvs.table().map_err(Failure::failed)?;

        let foreign: Vec<_> = present
            .iter()
            .map(|present| present.service.key)
            .filter(|key| !self.managed.own.value.contains(key))
            .collect();
        self.shared = !foreign.is_empty();
        let shadowed = shadowed_services(foreign.into_iter(), &wanted.services);
        if !shadowed.is_empty() {
            return Err(conflict_error(&ForeignServices(shadowed)));
        }

        let mut services = Vec::new();
        let mut stranded = false;
        for service in &wanted.services {
            let present = present
                .iter_mut()
                .find(|present| present.service.key == service.entry.key);
            stranded |= present
                .as_ref()
                .is_some_and(|present| service.has_stranded_clients(present));
            services.push(service.next_entry(present));
        }
        let changes = difference(&present, &services, &self.managed.own.value)
            .map_err(|foreign| conflict_error(&foreign))?;
        self.managed.sysctls.apply(&settings(wanted, stranded))?;

        for change in &changes {
            self.apply(change)?;
        }
        Ok(changes)
    }

    /// Applies one change. A service is recorded as owned for the whole time that it exists.
    fn apply(&mut self, change: &Change) -> Result<()> {
        if let Change::AddService(service) = change {
            self.managed.own.value.insert(service.key);
            self.managed.own.save()?;
        }

        self.ipvs.apply(change).map_err(Failure::failed)?;

        if let Change::DeleteService(key) = change {
            self.managed.own.value.remove(key);
            self.managed.own.save()?;
        }
        Ok(())
    }

    /// Removes everything that agents have created, even if it is in use, and returns a description
    /// of each item.
    fn remove(&mut self) -> Result<Vec<String>> {
        let own = std::mem::take(&mut self.managed.own.value);
        let settings = self.managed.sysctls.paths();

        // Run all steps even if one of them fails, for example because the disk is full.
        let removed = self.ipvs.remove(own).map_err(Failure::failed);
        let saved = if removed.is_ok() {
            self.managed.own.save()
        } else {
            Ok(())
        };
        let synchronisation = self.managed.synchronisation.stop(&mut self.ipvs);
        let timeouts = self.managed.timeouts.restore(&mut self.ipvs);
        self.managed.sysctls.restore()?;

        let mut descriptions: Vec<String> = removed?
            .iter()
            .map(|key| format!("IPVS virtual service {key}"))
            .collect();
        saved?;
        if !synchronisation?.is_empty() {
            descriptions.push("the IPVS sync daemon".into());
        }
        if timeouts?.is_some() {
            descriptions.push("the change to the IPVS timeouts".into());
        }
        for path in &settings {
            descriptions.push(format!("the change to {}", path.replace('/', ".")));
        }
        Ok(descriptions)
    }
}

/// Removes everything left by a previous agent, and returns a description of each item.
pub fn clean(run_dir: &Path) -> Result<Vec<String>> {
    let managed = open(run_dir)?;
    let is_clean = managed.own.value.is_empty()
        && managed.sysctls.paths().is_empty()
        && managed.synchronisation.is_off()
        && managed.timeouts.is_unchanged();
    if is_clean {
        return Ok(Vec::new());
    }

    Engine {
        ipvs: Ipvs::open().map_err(Failure::failed)?,
        managed,
        shared: false,
    }
    .remove()
}

/// Returns other software's virtual services that ours would shadow, because the kernel matches
/// firewall marks first.
fn shadowed_services(
    others: impl Iterator<Item = table::Key>,
    wanted: &[VirtualService],
) -> Vec<table::Key> {
    others.filter(|other| is_shadowed(other, wanted)).collect()
}

fn is_shadowed(other: &table::Key, wanted: &[VirtualService]) -> bool {
    let table::Key::Address {
        address,
        protocol,
        port,
    } = *other
    else {
        return false;
    };

    wanted
        .iter()
        .flat_map(|service| &service.marked)
        .any(|marked| {
            let in_range = (marked.ports.first..=marked.ports.last).contains(&port);
            marked.address == address && marked.protocol == protocol && in_range
        })
}

fn conflict_error(ForeignServices(keys): &ForeignServices) -> Failure {
    let lines = keys.iter().map(|key| {
        format!(
            "IPVS virtual service {key} already exists and was not created by onemac; remove it \
             with `ipvsadm -D {key}` and stop whatever creates it (keepalived, ldirectord or \
             ipvsadm.service)"
        )
    });
    Failure::failed(lines.collect::<Vec<_>>().join("\n"))
}

/// Interval at which active connections are resent to the other directors, in seconds.
const REFRESH_S: u32 = 10;

/// Returns the IPVS sysctls. `stranded` is true if persistence is keeping clients on an unhealthy
/// or removed server.
fn settings(wanted: &DesiredState, stranded: bool) -> Vec<Sysctl> {
    let services = &wanted.services;
    let mut sysctls = vec![
        ipvs_sysctl(
            "expire_quiescent_template",
            stranded.into(),
            "moves persistent clients off a server that is unhealthy or has been removed",
        ),
        ipvs_sysctl(
            "expire_nodest_conn",
            1,
            "closes connections to a removed server instead of silently dropping their packets",
        ),
    ];

    if services.iter().any(VirtualService::is_hashed) {
        sysctls.push(ipvs_sysctl(
            "sloppy_tcp",
            1,
            "lets this director continue a connection that another one started; the hash selects \
             the same server",
        ));
    }

    if wanted.settings.sync.is_some() {
        sysctls.push(ipvs_sysctl(
            "backup_only",
            0,
            "lets every director forward traffic while it also receives the others' connections",
        ));
        sysctls.push(ipvs_sysctl(
            "sync_refresh_period",
            REFRESH_S,
            "resends connections periodically so that they do not expire on the other directors",
        ));
    }

    let has_ipv4 = services.iter().any(|service| !service.entry.key.is_ipv6());
    let has_ipv6 = services.iter().any(|service| service.entry.key.is_ipv6());
    let interfaces = wanted.devices.iter().map(String::as_str);
    sysctls.extend(forwarding(interfaces, has_ipv4, has_ipv6));
    sysctls
}

fn ipvs_sysctl(name: &str, value: u32, reason: &'static str) -> Sysctl {
    Sysctl {
        path: format!("net/ipv4/vs/{name}"),
        value,
        accepted: match value {
            0 => &[0],
            1 => &[1],
            _ => &[REFRESH_S],
        },
        or_more: false,
        combined_with: None,
        optional: false,
        reason,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::director::example;
    use crate::director::virtual_services::{commands, from_config};

    #[test]
    fn converts_config_to_ipvsadm_commands() {
        let wanted = from_config(&example::config(
            "ports: [80], vips: [192.0.2.25], backends: { method: nat, engine: ipvs, scheduler: \
             mh, flags: [mh-port], persistence: 300s, netmask: 255.255.255.0, servers: [{ \
             address: 10.0.0.1, port: 8080, weight: 2, u_threshold: 9 }, { address: local }] }",
        ));
        assert_eq!(
            commands(&wanted),
            [
                "ipvsadm -A -t 192.0.2.25:80 -s mh -p 300 -M 255.255.255.0 -b mh-port",
                "ipvsadm -a -t 192.0.2.25:80 -r 10.0.0.1:8080 -m -w 2 -x 9 -y 0",
                "ipvsadm -a -t 192.0.2.25:80 -r 127.0.0.1:80 -g -w 1",
            ]
        );
        let wanted = DesiredState {
            services: wanted,
            ..DesiredState::default()
        };
        assert!(
            settings(&wanted, false)
                .iter()
                .any(|setting| setting.path.ends_with("sloppy_tcp"))
        );
    }

    #[test]
    fn detects_services_shadowed_by_fwmark() {
        let backends =
            "{ method: direct, engine: ipvs, fwmark: 7, servers: [{ address: 192.0.2.21 }] }";
        let wanted = from_config(&example::config(&format!(
            "ports: [80, 8000-8010], backends: {backends}"
        )));
        let at = |address: &str, protocol, port| table::Key::Address {
            address: address.parse().unwrap(),
            protocol,
            port,
        };
        let ours = at("192.0.2.25", table::Protocol::Tcp, 8005);
        let others = [
            ours,
            at("192.0.2.25", table::Protocol::Udp, 8005),
            at("192.0.2.25", table::Protocol::Tcp, 8011),
            at("192.0.2.26", table::Protocol::Tcp, 80),
            table::Key::Mark {
                mark: 8,
                ipv6: false,
            },
        ];
        assert_eq!(shadowed_services(others.into_iter(), &wanted), [ours]);
    }

    #[test]
    fn full_map_warning_has_hysteresis() {
        let state = Arc::new(Mutex::new(State::Off));
        let table = Table {
            run_dir: PathBuf::new(),
            warnings: Warnings::default(),
            state,
        };
        let warned = [79, 80, 75, 69].map(|full_percent| {
            table.warn_of_full_maps(full_percent);
            table.warnings.list().len()
        });
        assert_eq!(warned, [0, 1, 1, 0]);
    }
}
