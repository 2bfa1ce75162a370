//! What a command needs in order to classify clients in its own process, as the agent's rules do.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use onemac_config::ClusterConfig;

use super::inspect;
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::messages::Status;
use crate::util::error::Result;

pub struct RunningAgent<'a> {
    pub run_dir: &'a Path,
    pub status: Status,
    /// The active configuration, which may differ from the file.
    pub config: ClusterConfig,
}

impl<'a> RunningAgent<'a> {
    pub fn query(run_dir: &'a Path) -> Result<Self> {
        let status = inspect::status(run_dir)?;
        let text: String = inspect::query(run_dir, "/config")?;
        let config = onemac_config::parse("the active configuration", &text).map_err(|_| {
            failed!(
                "cannot parse the agent's configuration; if the agent runs another version than \
                 this binary, `onemac restart` upgrades it"
            )
        })?;

        Ok(RunningAgent {
            run_dir,
            status,
            config,
        })
    }

    /// Reads the seed of the client hash from the secret file, since the agent never hands it out.
    pub fn hash_seed(&self) -> Result<u32> {
        let file = setup::secret_path(&self.status.process.config, &self.config);
        let seed = Secrets::load(&file)?.hash_seed();

        // The file may have been replaced since the agent read it.
        for network in 0..4 {
            let client = IpAddr::V4(Ipv4Addr::new(198, 18, network, 1));
            let owner = inspect::owner(self.run_dir, client, Some(1), None)?;
            let affinity = setup::affinity(&self.config, &owner.service);
            if affinity.slice_of(client, Some(1), self.config.slices, seed) != owner.slice {
                return Err(failed!(
                    "{} is not the secret that the agent is using; restore it from another host",
                    file.display()
                ));
            }
        }
        Ok(seed)
    }
}
