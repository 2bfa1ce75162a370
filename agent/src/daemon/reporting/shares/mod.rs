//! Describes this host's share of the clients, for the log and `systemctl status`.

mod reductions;

use onemac_core::slices::SliceSet;
use onemac_decisions::agent::Agent;

use self::reductions::Reductions;
use crate::config::setup;
use crate::observe::overview::{self, clients_of};

/// Maximum number of different shares that one sentence lists.
const MAX_GROUPS: usize = 3;

/// The share of each service's clients that this host serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shares {
    services: Vec<Share>,
    reductions: Reductions,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Share {
    service: String,
    percent: u32,
    is_incidental: bool,
}

impl Shares {
    pub fn current(agent: &Agent) -> Self {
        let config = agent.configs().active();
        let claims = agent.own_claims();

        let mut shares = Vec::new();
        for service in setup::services(config) {
            let claimed = claims.get(&service).map_or(0, SliceSet::len);
            shares.push(Share {
                percent: overview::percent(claimed, config.slices),
                is_incidental: overview::is_incidental(config, &service),
                service,
            });
        }
        Shares {
            services: shares,
            reductions: Reductions::current(agent),
        }
    }

    /// Returns a phrase such as "serving 50 % of the clients of web".
    pub fn describe(&self) -> String {
        let served = self
            .services
            .iter()
            .filter(|share| !share.is_incidental && share.percent > 0);
        let phrases = self.phrases(served.map(|share| (share, None)));

        if phrases.is_empty() {
            "serving no clients".into()
        } else {
            format!("serving {phrases}")
        }
    }

    /// Describes what has changed since `before`, if anything has. Of the steps of `slow_start` and
    /// `balance: load`, only the first and the last count.
    pub fn describe_change(&self, before: &Shares) -> Option<String> {
        if self.reductions.is_further_step(&before.reductions) {
            return None;
        }

        let mut parts = Vec::from_iter(self.describe_percentages(before));
        parts.extend(self.reductions.describe_change(&before.reductions));
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    fn describe_percentages(&self, before: &Shares) -> Option<String> {
        let changed = self
            .services
            .iter()
            .filter(|share| share.percent != before.percent_of(&share.service));
        let (incidental, main): (Vec<&Share>, Vec<&Share>) =
            changed.partition(|share| share.is_incidental);

        if main.is_empty() {
            let percent = incidental.first()?.percent;
            return Some(format!(
                "this host now accepts {percent} % of the VIP traffic that belongs to no service"
            ));
        }

        let with_previous = main
            .into_iter()
            .map(|share| (share, Some(before.percent_of(&share.service))));
        let phrases = self.phrases(with_previous);
        Some(format!("this host now serves {phrases}"))
    }

    fn percent_of(&self, service: &str) -> u32 {
        let share = self.services.iter().find(|share| share.service == service);
        share.map_or(0, |share| share.percent)
    }

    /// Joins the services that have the same share, and the same previous share if one is given.
    fn phrases<'a>(&self, shares: impl Iterator<Item = (&'a Share, Option<u32>)>) -> String {
        let groups = overview::group_by(
            shares.map(|(share, was)| ((share.percent, was), share.service.as_str())),
        );

        let mut phrases = Vec::new();
        for ((percent, was), services) in groups.iter().take(MAX_GROUPS) {
            let was = was.map(|was| format!(" (was {was} %)")).unwrap_or_default();
            let clients = clients_of(services, self.services.len());
            phrases.push(format!("{percent} % of {clients}{was}"));
        }
        if groups.len() > MAX_GROUPS {
            phrases.push("shares of other services".to_owned());
        }
        phrases.join(", ")
    }
}

#[cfg(test)]
impl Shares {
    /// Creates the shares of a host with the service `web` and an incidental `default`.
    pub fn example(web: u32, default: u32) -> Self {
        let share = |service: &str, percent| Share {
            service: service.into(),
            percent,
            is_incidental: service != "web",
        };
        Shares {
            services: vec![share("web", web), share("default", default)],
            ..Shares::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_changes_without_the_incidental_service() {
        let change =
            |web, default| Shares::example(web, default).describe_change(&Shares::example(50, 50));
        assert_eq!(
            change(100, 100).unwrap(),
            "this host now serves 100 % of the clients of web (was 50 %)"
        );
        assert_eq!(
            change(50, 0).unwrap(),
            "this host now accepts 0 % of the VIP traffic that belongs to no service"
        );
        assert_eq!(change(50, 50), None);
        assert_eq!(Shares::example(0, 50).describe(), "serving no clients");
    }
}
