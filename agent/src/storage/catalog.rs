//! The table of the agent's files. The previous release reads them after a rollback, so a released
//! file keeps its name and its format.

use std::fs;
use std::path::{Path, PathBuf};

/// A file in the run directory, or in one of its subdirectories.
#[derive(Debug)]
pub struct Entry {
    pub name: &'static str,
    pub stamp: Stamp,
    lifetime: Lifetime,
}

/// How a file shows that it belongs to this boot.
#[derive(Clone, Copy, Debug)]
pub enum Stamp {
    /// The keys `boot` and `namespace`, with the contents under `value`.
    Origin,
    /// The key `boot`, beside those of the contents.
    Boot,
    /// It relies on a reboot emptying the directory, or its module has a stamp of its own.
    None,
}

/// What removes a file, unless its module has done so. Each event includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lifetime {
    /// The removal of the kernel state, after which the next agent starts from its config file.
    Teardown,
    /// `onemac clean`.
    Clean,
    Reboot,
}

macro_rules! run_directory {
    ($($(#[$doc:meta])* $id:ident $name:literal $stamp:ident $lifetime:ident;)*) => {
        $(
            $(#[$doc])*
            pub const $id: Entry = Entry {
                name: $name,
                stamp: Stamp::$stamp,
                lifetime: Lifetime::$lifetime,
            };
        )*
        const RUN_DIRECTORY: &[Entry] = &[$($id),*];
    };
}

run_directory! {
    /// The core's checkpoint, from which the next agent resumes the incarnation.
    CHECKPOINT "life.json" Boot Teardown;
    /// The text of the active configuration.
    ACTIVE_CONFIG "definition.json" Origin Teardown;

    /// The drains and weights that the operator has set for this host.
    OVERRIDES "operator.json" Origin Clean;
    /// The real servers' health, and the operator's changes to them.
    REAL_SERVERS "backends.json" Boot Clean;
    /// The shares of an agent that has handed over its clients for `systemctl restart`.
    SHARES "shares.json" Origin Clean;
    /// The configuration from the last `onemac apply`, for the hosts that were down at the time.
    APPLIED "applied.json" Origin Clean;
    /// The copy of [`BARS`].
    BARS_COPY "bars.json" None Clean;
    /// The copy of [`LAST_ACTIVE`].
    LAST_ACTIVE_COPY "last-active.json" None Clean;
    /// The number of agents in a row that were killed just after their start.
    SHORT_RUNS "short-runs.json" Boot Clean;

    /// The run number of the last agent that has started, whichever release it was.
    LAST_RUN "incarnation" None Reboot;
    /// The lost routes, the faults of routers and the checks' last results.
    FINDINGS "findings.json" Boot Reboot;
    /// The services in which this host may still have to wait for the last active host.
    BOOT_WAITS "boot-waits.json" Boot Reboot;
    /// The hosts that have been removed from the configuration, but may still be running.
    LEAVING "leaving.json" Origin Reboot;
    /// The recent serials of DNS zones.
    ZONES "zones.json" Origin Reboot;
    /// The process ID of an agent that has not exited in order.
    RUNNING "running.json" Boot Reboot;
    /// The recent panics, which delay the next start.
    CRASHES "crashes.json" Boot Reboot;
    /// The recent events. [`crate::observe::events`] writes it.
    EVENTS "events.json" None Reboot;

    /// The roles whose hooks have succeeded.
    ROLES "roles.json" None Reboot;
    /// The latest roles, whatever has become of their hooks.
    LAST_ROLES "last-roles.json" Boot Reboot;
    /// Release 0.12.0's list of running hooks, which an agent removes when it starts.
    RUNNING_HOOKS "running-hooks.json" None Reboot;
    /// The routes that role hooks have added.
    HOOK_ROUTES "hook-routes.json" None Reboot;

    // These list changes to the kernel. Their modules empty them as they undo the changes.

    /// The routes that the agent has added for services.
    SERVICE_ROUTES "service-routes.json" Origin Reboot;
    /// The original values of sysctls. Each subdirectory has its own.
    SYSCTLS "sysctls.json" None Reboot;
    /// In `ipvs/`, the agent's virtual services.
    IPVS_SERVICES "services.json" Origin Reboot;
    /// In `ipvs/`, the original timeouts.
    IPVS_TIMEOUTS "timeouts.json" Origin Reboot;
    /// In `ipvs/`, the agent's sync daemons.
    IPVS_SYNC "synchronisation.json" Origin Reboot;
    /// In `realserver/NAMESPACE/`, the changes that `onemac realserver` has made.
    REAL_SERVER_STEPS "steps.json" Origin Reboot;
}

/// A file beside the config. It outlasts a reboot, and `onemac clean` too.
pub struct DurableEntry {
    /// What is appended to the config file's name.
    pub extension: &'static str,
    /// What the file holds, for messages.
    pub subject: &'static str,
    /// How the operator gets it written after a failure.
    pub remedy: &'static str,
    /// A copy in the run directory, which is written at once and takes precedence. With it, the
    /// contents outlast the agent even if the config's directory is read-only.
    pub copy: Option<&'static Entry>,
}

/// The place of the config in the order of configs, and the hosts that have yet to receive it.
pub const GENERATION: DurableEntry = DurableEntry {
    extension: "generation.json",
    subject: "the configuration's generation",
    remedy: "restart the agent",
    copy: None,
};

/// The services that `onemac drain --persist` has drained.
pub const DRAIN: DurableEntry = DurableEntry {
    extension: "drain.json",
    subject: "this host's drain",
    remedy: "repeat the command",
    copy: None,
};

/// The services in which this host is barred.
pub const BARS: DurableEntry = DurableEntry {
    extension: "bars.json",
    subject: "this host's bar as a second primary",
    remedy: "wait for the next attempt",
    copy: Some(&BARS_COPY),
};

/// The last active host of each service that waits for it after a boot.
pub const LAST_ACTIVE: DurableEntry = DurableEntry {
    extension: "last-active.json",
    subject: "the record of the last active host",
    remedy: "wait for the next attempt",
    copy: Some(&LAST_ACTIVE_COPY),
};

impl Entry {
    pub fn path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name)
    }

    pub fn remove(&self, dir: &Path) {
        let _ = fs::remove_file(self.path(dir));
    }
}

/// Removes the files whose lifetime ends with this event.
pub fn remove_files(run_dir: &Path, event: Lifetime) {
    for entry in RUN_DIRECTORY {
        if entry.lifetime <= event {
            entry.remove(run_dir);
        }
    }
}
