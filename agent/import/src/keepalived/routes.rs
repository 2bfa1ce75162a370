//! Reports `virtual_routes` and `virtual_rules`, with the role hooks that replace them.
//!
//! They cannot go into the hosts' network configuration. Every host has the VIP, so a standby would
//! use a route with `src VIP` too, and the replies would go to the active host.

use super::Reader;
use super::command::shell_join;
use super::syntax::Statement;

impl Reader<'_> {
    pub(super) fn report_routes(&mut self, instance: &Statement) {
        // Like keepalived, `prepend` keeps an existing route to the same destination.
        self.report_ip_objects(instance, "virtual_routes", "route", "prepend");
        self.report_ip_objects(instance, "virtual_rules", "rule", "add");
    }

    /// Reports each entry of a list whose entries are installed with `ip OBJECT ADD`.
    fn report_ip_objects(&mut self, instance: &Statement, keyword: &str, object: &str, add: &str) {
        for entry in instance.all(keyword).flat_map(|list| &list.block) {
            let arguments = shell_join(&ip_arguments(entry)).replace('\'', "''");
            let delete = format!("ip {object} del {arguments} 2>/dev/null");
            let what = format_args!(
                "`{keyword}`: this {object} is not imported. Only the active host may have it, so \
                 add these two entries to the service's `role_hooks`: `{{ when: [active], \
                 command: [/bin/sh, -c, '{delete}; ip {object} {add} {arguments}'] }}` and `{{ \
                 when: [standby, fault, stopped], command: [/bin/sh, -c, '{delete}; true'] }}`"
            );
            self.report_unsupported(entry, what);
        }
    }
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
