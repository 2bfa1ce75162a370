//! Warns of the commands that would be refused, before they are due. A role hook would otherwise
//! be refused for the first time during a failover.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use nix::unistd::geteuid;
use onemac_checks::command_path;
use onemac_config::ClusterConfig;

use crate::config::root_commands;
use crate::daemon::context::Context;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::config::SCRIPT_REFUSED;
use crate::observe::warnings::Warnings;
use crate::util::error::Result;
use crate::util::panics::restart_on_panic;
use crate::util::runtime::thread;

const INTERVAL: Duration = Duration::from_secs(3);

/// The handle of the thread that examines the files, which starts with the first command that runs
/// as root.
#[derive(Default)]
pub struct PermissionWatch(Option<Sender<ClusterConfig>>);

impl PermissionWatch {
    pub fn reconfigure(&mut self, context: &Context) -> Result<()> {
        let mut config = context.config.clone();
        if let Some(configs) = &self.0 {
            let _ = configs.send(config);
        } else if !root_commands::list(&config, geteuid()).is_empty() {
            let (sender, configs) = channel();
            let warnings = context.warnings.clone();
            thread("permissions", move || {
                restart_on_panic(|| watch(&mut config, &configs, &warnings));
            })?;
            self.0 = Some(sender);
        }
        Ok(())
    }
}

fn watch(config: &mut ClusterConfig, configs: &Receiver<ClusterConfig>, warnings: &Warnings) {
    loop {
        let refused = root_commands::refused(config, geteuid(), &command_path(None));
        let faults = refused.into_iter().map(LocalFault::ScriptRefused);
        warnings.set_all(&SCRIPT_REFUSED, faults);

        match configs.recv_timeout(INTERVAL) {
            Ok(new) => *config = new,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
