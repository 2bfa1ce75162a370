//! Converts `virtual_routes` to a service's `routes`. For `virtual_rules`, and for routes that the
//! key cannot express, a note gives the role hooks that replace them.
//!
//! They cannot go into the hosts' network configuration, because only the active host can use a
//! route with `src VIP`.

mod parse;

use onemac_config::{MAX_SERVICE_ROUTES, ServiceRoute};

use super::Reader;
use super::command::shell_join;
use super::election::Candidate;
use super::syntax::Statement;
use super::vrrp::vip_entries;
use crate::assemble::Source;
use crate::notes::Note;

impl Reader<'_> {
    /// Returns the routes of all instances that fail together with this one.
    pub(super) fn routes(
        &mut self,
        instance: &Statement,
        group: Option<&Statement>,
    ) -> Vec<ServiceRoute> {
        self.report_unconverted(instance);

        let members = self.failing_together(instance, group);
        let mut listed = members
            .iter()
            .flat_map(|member| entries(member, "virtual_routes"));
        let mut routes = Vec::new();
        for entry in listed.by_ref().take(MAX_SERVICE_ROUTES) {
            if let Some(route) = parse::route(&ip_arguments(entry))
                && !routes.contains(&route)
            {
                routes.push(route);
            }
        }

        if let Some(entry) = listed.next() {
            let what = format_args!(
                "`virtual_routes`: the entries after the first {MAX_SERVICE_ROUTES} are skipped. \
                 Add them with `role_hooks`"
            );
            self.report_unsupported(entry, what);
        }
        if members
            .iter()
            .all(|member| vip_entries(member).next().is_none())
        {
            report_unused(instance.line, &routes, &mut self.source);
        }
        routes
    }

    fn report_unconverted(&mut self, instance: &Statement) {
        for entry in entries(instance, "virtual_routes") {
            if parse::route(&ip_arguments(entry)).is_none() {
                // Like keepalived, `prepend` keeps an existing route to the same destination.
                self.advise_hooks(entry, "route", "prepend");
            }
        }
        for entry in entries(instance, "virtual_rules") {
            self.advise_hooks(entry, "rule", "add");
        }
    }

    /// Reports an entry that is installed with `ip OBJECT ADD`.
    fn advise_hooks(&mut self, entry: &Statement, object: &str, add: &str) {
        let arguments = shell_join(&ip_arguments(entry)).replace('\'', "''");
        let delete = format!("ip {object} del {arguments} 2>/dev/null");
        let what = format_args!(
            "`virtual_{object}s`: this {object} is not imported, because `routes` cannot express \
             it. Only the active host may have it, so add these two entries to the service's \
             `role_hooks`: `{{ when: [active], command: [/bin/sh, -c, '{delete}; ip {object} \
             {add} {arguments}'] }}` and `{{ when: [standby, fault, stopped], command: [/bin/sh, \
             -c, '{delete}; true'] }}`. A restart of systemd-networkd removes it, unless \
             networkd.conf has ManageForeignRoutes=no and ManageForeignRoutingPolicyRules=no"
        );
        self.report_unsupported(entry, what);
    }
}

/// Returns the routes that all nodes have. Any other one may name a node's own address or NIC.
pub(super) fn common(nodes: &[&Candidate], source: &mut Source) -> Vec<ServiceRoute> {
    let mut common = Vec::new();
    for Candidate { instance, .. } in nodes {
        for route in &instance.routes {
            if common.contains(route) {
                continue;
            }
            if nodes
                .iter()
                .all(|node| node.instance.routes.contains(route))
            {
                common.push(route.clone());
                continue;
            }

            let what = format!(
                "`virtual_routes`: the route to {}/{} is not imported, because it is not the same \
                 on all nodes. Add one that works on every host to the service's `routes`, where \
                 `via` is enough",
                route.to, route.prefix_length
            );
            source.lost.push(Note::new(instance.line, what));
        }
    }
    common
}

/// Reports the routes of an instance whose addresses this cluster does not serve.
pub(super) fn report_unused(line: usize, routes: &[ServiceRoute], source: &mut Source) {
    if !routes.is_empty() {
        let what = "`virtual_routes` is not imported, because the config has no VIP of this \
                    instance. Add its entries to the `routes` of a service";
        source.lost.push(Note::new(line, what));
    }
}

fn entries<'a>(instance: &'a Statement, list: &'a str) -> impl Iterator<Item = &'a Statement> {
    instance.all(list).flat_map(|list| &list.block)
}

/// Translates an entry to the arguments of `ip`, whose syntax keepalived extends by a few words.
fn ip_arguments(entry: &Statement) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut words = entry.words.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "add" | "append" | "prepend" | "replace" | "no_track" => {}
            "track_group" => {
                // Skip the name of the group too.
                words.next();
            }
            "gw" => arguments.push("via".into()),
            "default6" => arguments.push("::/0".into()),
            _ => arguments.push(word.clone()),
        }
    }
    arguments
}
