//! Describes a forecast for the operator.

use std::collections::BTreeSet;

use onemac_config::Role;

use super::{Effects, Forecast, Move, RoleChange};

impl Forecast {
    /// Returns one line for each effect.
    pub fn describe(&self) -> Vec<String> {
        let mut lines = self.effects.describe(&self.unchecked);

        let newcomers = self.newcomers.join(", ");
        for line in self.with_newcomers.describe(&BTreeSet::new()) {
            lines.push(format!("with {newcomers} joined and healthy, {line}"));
        }

        if !self.unchecked.is_empty() {
            let services = Vec::from_iter(self.unchecked.iter().map(String::as_str)).join(", ");
            lines.push(format!(
                "checks that have not run yet decide who serves {services}, and may move clients \
                 or run role hooks"
            ));
        }
        if !self.is_agreed {
            lines.push("the hosts do not agree at the moment, so the outcome may differ".into());
        }
        lines
    }
}

impl Effects {
    fn describe(&self, unchecked: &BTreeSet<String>) -> Vec<String> {
        let mut within_service = Vec::new();
        let mut between_services = Vec::new();
        for Move { from, to, percent } in &self.moves {
            if from == to {
                within_service.push(format!("{percent} % of {to}"));
            } else {
                between_services.push(format!(
                    "{percent} % on the ports that {to} gets from {from}"
                ));
            }
        }

        let lists = [
            ("clients that move to another host", &within_service),
            ("clients that move with their ports", &between_services),
            ("services that no host will serve", &self.unserved),
        ];
        let mut lines: Vec<String> = lists
            .into_iter()
            .filter(|(_, items)| !items.is_empty())
            .map(|(label, items)| format!("{label}: {}", items.join(", ")))
            .collect();

        for change in &self.roles {
            lines.extend(change.describe_active_host(unchecked.contains(&change.service)));
            lines.extend(change.describe_hooks());
        }
        lines
    }
}

impl RoleChange {
    fn describe_active_host(&self, is_unchecked: bool) -> Option<String> {
        let what = match (&self.from, &self.to) {
            (Some(from), Some(to)) if from != to => format!("will move from {from} to {to}"),
            (Some(host), Some(_)) if is_unchecked => format!("will stay on {host}"),
            (Some(from), None) => format!("will stop being active on {from}"),
            (None, Some(to)) => format!("will become active on {to}"),
            _ => return None,
        };

        let doubt = if is_unchecked {
            ", unless a check that has not run yet decides otherwise"
        } else {
            ""
        };
        Some(format!("service {} {what}{doubt}", self.service))
    }

    fn describe_hooks(&self) -> Option<String> {
        let mut runs = Vec::new();
        for role in [Role::Stopped, Role::Fault, Role::Standby, Role::Active] {
            let hosts = self.hooks.iter().filter(|(_, taken)| **taken == role);
            let hosts: Vec<&str> = hosts.map(|(host, _)| host.as_str()).collect();
            if !hosts.is_empty() {
                runs.push(format!("`{role}` on {}", hosts.join(", ")));
            }
        }

        let service = &self.service;
        (!runs.is_empty()).then(|| format!("role hooks of {service} will run: {}", runs.join("; ")))
    }
}
