//! Tests with the files that release 0.12.0 has left on a host when its agent was killed. The host
//! had lost its IPv6 default route, was barred in `db`, and was drained for good in `web`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use onemac_config::ClusterConfig;
use onemac_core::delivery::PerVersion;
use onemac_decisions::agent::Findings;
use onemac_decisions::configs::SavedState;
use onemac_decisions::health::CheckResults;
use onemac_decisions::operator::{OperatorOverrides, PersistentDrain};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tempfile::TempDir;

use super::run_files;
use crate::director::saved;
use crate::storage::boot_file::BootFile;
use crate::storage::catalog::{self, Entry, Lifetime};
use crate::storage::durable_file::{Contents, DurableFile};
use crate::storage::findings::{self, FindingsFile};
use crate::storage::generation::Generation;
use crate::storage::restrictions::Bars;
use crate::storage::{active_config, checkpoint, crash_marker};
use crate::util::files::{self, Origin};

const HOST: &str = "h2";

/// A copy of the files, as if they had been written during this boot and in this namespace.
struct Host {
    dir: TempDir,
    run_dir: PathBuf,
}

impl Host {
    fn new() -> Self {
        let source =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("src/daemon/process/released/0.12.0");
        let stamp = json(&source.join("run/definition.json"));
        let dir = tempfile::tempdir().unwrap();
        let run_dir = dir.path().join("run");
        fs::create_dir(&run_dir).unwrap();

        for subdirectory in [".", "run"] {
            let entries = fs::read_dir(source.join(subdirectory)).unwrap().flatten();
            for entry in entries.filter(|entry| entry.path().is_file()) {
                let text = fs::read_to_string(entry.path())
                    .unwrap()
                    .replace(stamp["boot"].as_str().unwrap(), &files::boot_id())
                    .replace(
                        stamp["namespace"].as_str().unwrap(),
                        &Origin::current().namespace,
                    );
                fs::write(dir.path().join(subdirectory).join(entry.file_name()), text).unwrap();
            }
        }
        Host { dir, run_dir }
    }

    fn config(&self) -> ClusterConfig {
        active_config::load(&self.run_dir).unwrap()
    }

    fn findings(&self) -> Findings {
        findings::load(&self.run_dir, &self.config(), HOST)
    }

    /// Reads a file, and checks that this release writes it as 0.12.0 did.
    #[track_caller]
    fn rewrite<T: Default + Serialize + DeserializeOwned>(&self, entry: &Entry) {
        let original = json(&entry.path(&self.run_dir));
        let file = BootFile::<T>::load(&self.run_dir, entry).unwrap();

        file.remove().unwrap();
        file.write().unwrap();
        assert_eq!(json(file.path()), original);
    }

    /// The same for a file beside the config. Returns its contents.
    #[track_caller]
    fn read_durable<T: Contents>(&self) -> T {
        let config = self.dir.path().join("cluster.yaml");
        let contents = DurableFile::<T>::open(&config, &self.run_dir).get().clone();

        let original = json(&config.with_added_extension(T::ENTRY.extension));
        assert_eq!(serde_json::to_value(&contents).unwrap(), original);
        contents
    }
}

#[track_caller]
fn json(path: &Path) -> Value {
    files::read(path).unwrap()
}

#[test]
fn run_directory_keeps_its_formats() {
    let host = Host::new();

    host.rewrite::<Option<checkpoint::FileContent>>(&catalog::CHECKPOINT);
    host.rewrite::<String>(&catalog::ACTIVE_CONFIG);
    host.rewrite::<OperatorOverrides>(&catalog::OVERRIDES);
    host.rewrite::<saved::SavedState>(&catalog::REAL_SERVERS);
    host.rewrite::<Option<Bars>>(&catalog::BARS_COPY);
    host.rewrite::<BTreeMap<String, String>>(&catalog::ROLES);
    host.rewrite::<u64>(&catalog::LAST_RUN);

    let SavedState { name, .. } = run_files::load_config_state(&host.run_dir);
    assert!(name.is_some());

    let marker = json(&catalog::RUNNING.path(&host.run_dir));
    let crashed = crash_marker::set(&host.run_dir);
    assert_eq!(crashed.map(u64::from), marker["pid"].as_u64());
}

#[test]
fn drain_and_bar_outlast_an_upgrade_and_clean() {
    let host = Host::new();
    let cluster = host.config().cluster;

    for _ in ["before", "after"] {
        host.read_durable::<Generation>();
        let drain = host.read_durable::<PersistentDrain>();
        assert!(drain.covers("web") && !drain.covers("db"));

        let bars = host.read_durable::<Bars>();
        assert_eq!(bars.services_of(&cluster, HOST), ["db".to_owned()].into());
        assert!(bars.services_of(&cluster, "other").is_empty());

        catalog::remove_files(&host.run_dir, Lifetime::Clean);
    }
    assert!(checkpoint::load(&host.run_dir).is_none());
}

#[test]
fn findings_are_derived_from_the_events_and_the_checkpoint() {
    let host = Host::new();
    let mut checks = CheckResults::default();
    checks.assume_passed(host.config().service("web").unwrap());

    let findings = host.findings();
    let only_v6 = PerVersion {
        v4: false,
        v6: true,
    };
    assert_eq!(findings.lost_return_path, only_v6);
    assert_eq!(findings.checks, checks);
}

#[test]
fn stored_findings_count_until_an_agent_starts_that_stores_none() {
    let host = Host::new();
    let derived = host.findings();

    let run = run_files::next_incarnation(&host.run_dir).unwrap();
    FindingsFile::create(&host.run_dir, run, Findings::default());
    assert_eq!(host.findings(), Findings::default());

    run_files::next_incarnation(&host.run_dir).unwrap();
    assert_eq!(host.findings(), derived);
}
