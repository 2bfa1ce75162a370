//! IPVS connection synchronisation, in which the kernel sends its connections to the other
//! directors and stores theirs.
//!
//! IPVS has two sync daemons, which have no names. This agent records its daemons in the run
//! directory before starting them, so that `onemac clean` can stop those of a killed agent. Daemons
//! started by other software are never touched.
//!
//! The kernel delays each announcement by two seconds, so the connections of a director's last
//! three seconds may not survive its failure.

use std::fs;
use std::path::Path;

use nix::net::if_::if_nametoindex;
use onemac_config::ConnectionSync;
use onemac_ipvs::Ipvs;
use onemac_ipvs::table::{SyncDaemon, SyncRole};
use serde::{Deserialize, Serialize};

use crate::storage::boot_file::BootFile;
use crate::storage::catalog::IPVS_SYNC;
use crate::util::error::{Failure, Result};

/// The sync threshold consists of two numbers. By default a connection is synchronised at its third
/// packet and then at every fiftieth, so a slow connection would expire on the other directors.
/// With both set to zero, it is synchronised when it is established and then once per
/// `sync_refresh_period`.
const THRESHOLD: &str = "/proc/sys/net/ipv4/vs/sync_threshold";
const WHEN_ESTABLISHED: &str = "0 0";

/// The daemons that this agent has started, and the sysctl that it has changed.
#[derive(Default, Serialize, Deserialize)]
struct OwnedState {
    /// Interface and sync ID of the daemons.
    daemons: Option<(String, u8)>,
    /// Index of the interface. A recreated interface gets a new index, while the daemons stay bound
    /// to the old one.
    #[serde(default)]
    index: Option<u32>,
    /// Previous value of the threshold.
    threshold: Option<String>,
}

impl OwnedState {
    /// Returns whether the daemons were started as `wanted`, on the interface with this index.
    fn matches(&self, wanted: Option<&ConnectionSync>, index: Option<u32>) -> bool {
        let (Some((interface, id)), Some(wanted)) = (&self.daemons, wanted) else {
            return false;
        };

        let is_recreated = self.index.zip(index).is_some_and(|(old, new)| old != new);
        !is_recreated && wanted.interface == *interface && wanted.id == *id
    }
}

pub struct Synchronisation(BootFile<OwnedState>);

/// Returns the master and backup daemons. Every director runs both, because it both sends and
/// receives connections.
pub fn daemons(ConnectionSync { interface, id }: &ConnectionSync) -> [SyncDaemon; 2] {
    [SyncRole::Master, SyncRole::Backup].map(|role| SyncDaemon {
        role,
        interface: interface.clone(),
        id: *id,
    })
}

impl Synchronisation {
    pub fn load(dir: &Path) -> Result<Self> {
        BootFile::load(dir, &IPVS_SYNC).map(Self)
    }

    /// Returns whether this agent has neither started a daemon nor changed the sysctl.
    pub fn is_off(&self) -> bool {
        self.0.value.daemons.is_none() && self.0.value.threshold.is_none()
    }

    /// Starts the wanted daemons and stops any others that this agent started. Returns a
    /// description of each action.
    pub fn reconcile(
        &mut self,
        ipvs: &mut Ipvs,
        wanted: Option<&ConnectionSync>,
    ) -> Result<Vec<String>> {
        let mut actions = Vec::new();
        let index = wanted.and_then(|wanted| if_nametoindex(wanted.interface.as_str()).ok());
        if !self.is_off() && !self.0.value.matches(wanted, index) {
            actions = self.stop(ipvs)?;
        }
        let Some(wanted) = wanted else {
            return Ok(actions);
        };

        let running = ipvs.sync_daemons().map_err(Failure::failed)?;
        self.ensure_no_foreign_daemon(&running, wanted)?;

        let missing: Vec<SyncDaemon> = daemons(wanted)
            .into_iter()
            .filter(|daemon| !running.contains(daemon))
            .collect();
        let is_index_unrecorded = self.0.value.index.is_none() && index.is_some();
        if !missing.is_empty() || is_index_unrecorded {
            self.0.value.daemons = Some((wanted.interface.clone(), wanted.id));
            self.0.value.index = index;
            self.0.save()?;
        }

        for daemon in &missing {
            ipvs.start_sync_daemon(daemon).map_err(Failure::failed)?;
            actions.push(daemon.to_string());
        }
        self.sync_when_established()?;
        Ok(actions)
    }

    fn ensure_no_foreign_daemon(
        &self,
        running: &[SyncDaemon],
        wanted: &ConnectionSync,
    ) -> Result<()> {
        let has_own_daemons = self.0.value.daemons.is_some();
        let foreign = running
            .iter()
            .find(|daemon| !has_own_daemons || !daemons(wanted).contains(daemon));

        if let Some(daemon) = foreign {
            return Err(failed!(
                "an IPVS sync daemon that onemac did not start is already running; stop it with \
                 `{}` and disable whatever starts it (keepalived's `lvs_sync_daemon` or \
                 ipvsadm.service)",
                stop_command(daemon)
            ));
        }
        Ok(())
    }

    fn sync_when_established(&mut self) -> Result<()> {
        let current = read_threshold()?;
        if current == WHEN_ESTABLISHED {
            return Ok(());
        }

        if self.0.value.threshold.is_none() {
            self.0.value.threshold = Some(current);
            self.0.save()?;
        }
        write_threshold(WHEN_ESTABLISHED)
    }

    /// Stops this agent's daemons, and returns a description of each action.
    pub fn stop(&mut self, ipvs: &mut Ipvs) -> Result<Vec<String>> {
        let mut actions = Vec::new();
        if let Some((interface, id)) = self.0.value.daemons.take() {
            let running = ipvs.sync_daemons().map_err(Failure::failed)?;
            let own = daemons(&ConnectionSync { interface, id });
            for daemon in own.iter().filter(|daemon| running.contains(daemon)) {
                ipvs.stop_sync_daemon(daemon).map_err(Failure::failed)?;
                actions.push(stop_command(daemon));
            }
        }

        if let Some(previous) = self.0.value.threshold.take()
            && read_threshold()? == WHEN_ESTABLISHED
        {
            write_threshold(&previous)?;
        }

        self.0.save()?;
        Ok(actions)
    }
}

fn stop_command(daemon: &SyncDaemon) -> String {
    format!("ipvsadm --stop-daemon {}", daemon.role)
}

fn read_threshold() -> Result<String> {
    let text = fs::read_to_string(THRESHOLD);
    let text = text.map_err(cannot!("read {THRESHOLD}"))?;
    Ok(text.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn write_threshold(value: &str) -> Result<()> {
    fs::write(THRESHOLD, value).map_err(cannot!("write {value} to {THRESHOLD}"))
}
