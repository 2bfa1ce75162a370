//! Lets a test see the inputs to an agent's core, which its status does not show.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use onemac_test_env::{AgentOptions, Host, Lab, PATIENCE};

/// An agent together with a recording of the inputs to its core.
pub struct Recorded<'a> {
    host: &'a Host,
    recording: PathBuf,
}

impl<'a> Recorded<'a> {
    pub fn start(host: &'a Host) -> Result<Self> {
        // The lab keeps the file of this name if the test fails.
        let recording = host.dir().join("agent.recording");
        let arguments = vec!["--record".into(), recording.clone().into()];
        host.start_agent_with(AgentOptions {
            arguments,
            ..AgentOptions::default()
        })?;
        Ok(Self { host, recording })
    }

    /// Returns the timestamps of the matching inputs, in seconds since the agent started.
    pub fn input_times(&self, what: &str) -> Result<Vec<f64>> {
        if fs::metadata(&self.recording).map_or(true, |file| file.len() == 0) {
            return Ok(Vec::new());
        }
        let (program, recording) = (
            self.host.binary_path()?,
            self.recording.display().to_string(),
        );
        let program = program.to_str().context("the path is not UTF-8")?;
        let replay = self
            .host
            .netns()
            .run(program, &["replay", "--all", &recording])?;
        let lines = replay.lines().filter(|line| line.contains(what));
        lines
            .map(|line| {
                Ok(line
                    .split_whitespace()
                    .next()
                    .context("an empty line")?
                    .parse()?)
            })
            .collect()
    }

    /// Waits until the input has occurred another `more` times, and returns the new timestamps.
    pub fn wait_for(&self, lab: &Lab, what: &str, more: usize) -> Result<Vec<f64>> {
        let before = self.input_times(what)?.len();
        lab.wait_until(&format!("{more} times more: {what}"), PATIENCE, || {
            Ok(self.input_times(what)?.len() >= before + more)
        })?;
        Ok(self.input_times(what)?.split_off(before))
    }
}
