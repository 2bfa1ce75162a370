//! The files by which only the last active host of a database resumes after a blackout.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use onemac_core::report::LastActive;
use onemac_decisions::agent::Agent;
use serde::{Deserialize, Serialize};

use super::boot_file::BootFile;
use super::catalog::{self, DurableEntry};
use super::durable_file::Contents;

/// The last active host of each service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LastActiveHosts {
    /// With `host`, this keeps another host from believing a copy of the file.
    cluster: String,
    host: String,
    services: BTreeMap<String, LastActive>,
}

impl LastActiveHosts {
    pub fn of(agent: &Agent) -> Self {
        LastActiveHosts {
            cluster: agent.configs().active().cluster.clone(),
            host: agent.configs().me.name.clone(),
            services: agent.healths().last_active_hosts(),
        }
    }

    /// Returns the records, unless they are those of another host.
    pub fn records_of(&self, cluster: &str, host: &str) -> BTreeMap<String, LastActive> {
        if self.cluster == cluster && self.host == host {
            self.services.clone()
        } else {
            BTreeMap::new()
        }
    }
}

impl Contents for LastActiveHosts {
    const ENTRY: DurableEntry = catalog::LAST_ACTIVE;

    fn is_empty(&self) -> bool {
        self.services.is_empty()
    }
}

/// The services in which this host has not been released since its boot. A missing or damaged file
/// counts as a boot, so an agent that fails before its first write releases nothing.
pub struct BootWaitsFile(BootFile<Option<Unreleased>>);

#[derive(Serialize, Deserialize)]
struct Unreleased {
    services: BTreeSet<String>,
}

impl BootWaitsFile {
    pub fn open(run_dir: &Path) -> Self {
        BootWaitsFile(BootFile::open(run_dir, &catalog::BOOT_WAITS))
    }

    /// Returns the services, or `None` after a boot.
    pub fn get(&self) -> Option<&BTreeSet<String>> {
        self.0.value.as_ref().map(|stored| &stored.services)
    }

    /// Stores the services, if they have changed.
    pub fn set(&mut self, services: BTreeSet<String>) {
        if self.get() == Some(&services) {
            return;
        }

        self.0.value = Some(Unreleased { services });
        if let Err(error) = self.0.save() {
            tracing::warn!("{error}; the next agent may wait for the last active host again");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::storage::catalog::Lifetime;
    use crate::util::files;

    #[test]
    fn records_belong_to_one_host_of_one_cluster() {
        let text = r#"{"cluster":"c","host":"a","services":{"db":{"number":2,"host":"b"}}}"#;
        let stored: LastActiveHosts = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&stored).unwrap(), text);

        assert_eq!(stored.records_of("c", "a")["db"].host, "b");
        assert!(stored.records_of("c", "b").is_empty());
        assert!(stored.records_of("other", "a").is_empty());
    }

    #[test]
    fn waits_outlast_clean_but_not_a_boot() {
        let dir = tempfile::tempdir().unwrap();
        let open = || BootWaitsFile::open(dir.path());
        assert_eq!(open().get(), None);

        for services in [BTreeSet::from(["db".to_owned()]), BTreeSet::new()] {
            open().set(services.clone());
            catalog::remove_files(dir.path(), Lifetime::Clean);
            assert_eq!(open().get(), Some(&services));
        }

        let path = catalog::BOOT_WAITS.path(dir.path());
        let text = fs::read_to_string(&path).unwrap();
        for other in [text.replace(&files::boot_id(), "other"), "{".into()] {
            fs::write(&path, other).unwrap();
            assert_eq!(open().get(), None);
        }
    }
}
