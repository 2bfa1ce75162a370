//! Helpers for testing hosts that receive no VIP traffic. All other hosts must report them and take
//! over their clients.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::clients::dns::{Log, Prober};
use crate::host::Host;
use crate::lab::{Lab, owned_slices};
use crate::reports::warning_says;
use crate::wait::FatalError;

const CODE: &str = "vip-traffic-not-received";
const TIMEOUT: Duration = Duration::from_mins(1);
const QUERY_INTERVAL: Duration = Duration::from_millis(100);

impl Lab {
    /// Tests a delivery failure on the hosts in `which`.
    ///
    /// Calls `begin` to cut off their client traffic, then waits until every host reports the
    /// failure with the warning text given for each host, and the remaining hosts serve all
    /// clients. It then calls `end` to restore the traffic and waits until all hosts serve again.
    /// No client may get a duplicate reply. Prints the longest client outage.
    ///
    /// # Errors
    /// Returns an error if a wait takes longer than a minute.
    pub fn delivery_failures(
        &self,
        which: &[(&Host, &str)],
        begin: impl FnOnce() -> Result<()>,
        end: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let names: Vec<String> = which.iter().map(|(host, _)| host.name()).collect();
        let watch = Prober::new(self.clients(), 50, 50).watch(QUERY_INTERVAL)?;
        let from = Instant::now();
        begin()?;
        self.wait_until(
            &format!("{names:?} are blind, and others serve"),
            TIMEOUT,
            || {
                let mut owned = 0;
                for at in self.hosts() {
                    let status = at.status()?;
                    let blind = delivery_failures(&status);
                    ensure!(blind == names, "{} holds {blind:?} for blind", at.name());
                    let untold = which
                        .iter()
                        .find(|(_, why)| !warning_says(&status, CODE, why));
                    ensure!(
                        untold.is_none(),
                        "{} does not say why: {}",
                        at.name(),
                        status["warnings"]
                    );
                    let slices = owned_slices(&status)?;
                    ensure!(
                        slices == 0 || !names.contains(&at.name()),
                        "{} owns slices",
                        at.name()
                    );
                    owned += slices;
                }
                ensure!(
                    owned == u64::from(self.config().slices),
                    "{owned} slices are owned"
                );
                Ok(true)
            },
        )?;
        let known = from.elapsed();
        let others: Vec<String> = self
            .hosts()
            .iter()
            .map(Host::name)
            .filter(|name| !names.contains(name))
            .collect();
        let others: Vec<&str> = others.iter().map(String::as_str).collect();
        self.wait_served("while others are blind", &others)?;
        let served = Instant::now();
        end()?;
        let back = self.wait_settled()?;
        let log = watch.stop()?;
        log.ensure_no_duplicates(&format!("while {names:?} were blind"))?;
        let (silence, _) = log.longest_outage(from, served).context("nobody asked")?;
        eprintln!(
            "{names:?}: blind for everybody after {known:.1?}, a client waited {silence:.1?} at \
             most; back after {back:.1?}"
        );
        Ok(())
    }

    /// Waits until all clients are served by exactly the given hosts. On a busy machine, a host may
    /// briefly lose its lease, but no client may ever get a duplicate reply.
    ///
    /// # Errors
    /// Returns an error if a client gets a duplicate reply, or if the wait takes longer than a
    /// minute.
    pub fn wait_served(&self, when: &str, hosts: &[&str]) -> Result<Log> {
        let mut served = None;
        self.wait_until(
            &format!("{hosts:?} to serve all clients {when}"),
            TIMEOUT,
            || {
                let log = Prober::new(self.clients(), 100, 100).udp()?;
                log.ensure_no_duplicates(when)
                    .map_err(|error| FatalError(format!("{error:#}")))?;
                log.ensure_answered_once(when)?;
                let shares = log.shares();
                let serving: Vec<&str> = shares.keys().map(String::as_str).collect();
                ensure!(serving == hosts, "served by {shares:?}");
                served = Some(log);
                Ok(true)
            },
        )?;
        served.context("nobody was asked")
    }
}

/// Returns the names of the hosts that a status reports as receiving no VIP traffic.
#[must_use]
pub fn delivery_failures(status: &Value) -> Vec<&str> {
    let hosts = status["hosts"].as_array().into_iter().flatten();
    hosts
        .filter(|host| host["blind"] == true)
        .filter_map(|host| host["name"].as_str())
        .collect()
}
