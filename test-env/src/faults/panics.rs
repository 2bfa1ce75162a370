//! Makes a thread of an agent panic. Only debug builds of the agent support this.

use std::fs;

use anyhow::Result;

use crate::host::{AgentOptions, Host};

impl Host {
    /// Starts an agent in which each of these threads panics once, when it first has work.
    ///
    /// # Errors
    /// Returns an error if the agent cannot be started.
    pub fn start_agent_with_panics(&self, threads: &[&str]) -> Result<()> {
        let requests = self.dir().join("panics");
        fs::create_dir_all(&requests)?;
        for thread in threads {
            fs::write(requests.join(thread), "")?;
        }

        self.start_agent_with(AgentOptions {
            environment: vec![("ONEMAC_TEST_PANICS".into(), requests.into())],
            ..AgentOptions::default()
        })
    }
}
