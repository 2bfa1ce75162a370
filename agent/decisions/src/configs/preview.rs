//! Predicts which hosts would refuse a config, for `onemac apply --dry-run`. It uses the rules that
//! the agents apply, but only one host's view of the cluster.

use onemac_config::{ClusterConfig, Host};

use super::{admission, local_access};

/// A change that has not been sent to any host.
#[derive(Debug)]
pub struct Preview<'a> {
    /// The active config.
    pub active: &'a ClusterConfig,
    /// The config to apply.
    pub new: &'a ClusterConfig,
    /// The host on which the command runs.
    pub me: &'a str,
    /// The current name of that host's service interface.
    pub interface: &'a str,
    /// The hosts whose agents are running.
    pub running: &'a [&'a str],
}

impl Preview<'_> {
    /// Returns the refusals that `--force` does not lift, each only once.
    pub fn firm_refusals(&self) -> Vec<String> {
        let hosts = self
            .running
            .iter()
            .filter_map(|name| self.active.host(name));

        let mut refusals = Vec::new();
        for refusal in hosts.flat_map(|host| self.refusals_by(host)) {
            if !refusals.contains(&refusal) {
                refusals.push(refusal);
            }
        }
        refusals
    }

    /// Returns the refusals that `--force` lifts.
    pub fn safety_refusals(&self) -> Vec<String> {
        let runs = |host: &str| self.running.contains(&host);
        let verdicts = [
            admission::ensure_served(self.active, self.new, runs),
            admission::ensure_majority(self.active, self.new, runs),
        ];
        verdicts.into_iter().filter_map(Result::err).collect()
    }

    /// Returns whether the change needs no restart.
    pub fn is_reloadable(&self) -> bool {
        let identity = (self.me, self.interface);
        let runs = |host: &str| host != self.me && self.running.contains(&host);
        admission::ensure_reloadable(self.active, self.new, identity, runs).is_ok()
    }

    fn refusals_by(&self, host: &Host) -> Vec<String> {
        let is_local = host.name == self.me;
        let interface = if is_local {
            self.interface
        } else {
            &host.interface
        };
        let runs = |other: &str| other != host.name && self.running.contains(&other);

        let identity = (host.name.as_str(), interface);
        let mut verdicts = vec![admission::ensure_reloadable(
            self.active,
            self.new,
            identity,
            runs,
        )];
        if !is_local {
            verdicts.push(admission::ensure_accepts_apply(host));
            verdicts.push(local_access::ensure_nothing_new(self.active, self.new));
        }
        verdicts.into_iter().filter_map(Result::err).collect()
    }
}
