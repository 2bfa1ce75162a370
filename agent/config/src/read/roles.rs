//! Parses a service's `role_hooks` and `track_interfaces`.

use std::fmt::Display;

use crate::fields::Fields;
use crate::keywords::Role;
use crate::model::RoleHook;
use crate::problem::Sink;
use crate::read::check::kind::user;
use crate::read::{argv, name, read_each};
use crate::schema;
use crate::slot::Slot;

pub(super) fn interfaces(slot: &Slot<'_>, sink: &mut Sink) -> Option<Vec<String>> {
    let entries = slot.list("an interface name", sink)?;
    distinct(&entries, name::interface, sink)
}

pub(super) fn hooks(slot: &Slot<'_>, sink: &mut Sink) -> Option<Vec<RoleHook>> {
    let entries = slot.list("a mapping with `when` and `command`", sink)?;
    read_each(&entries, hook, sink)
}

fn hook(entry: &Slot<'_>, sink: &mut Sink) -> Option<RoleHook> {
    let fields = Fields::open(entry, &schema::ROLE_HOOK, sink)?;

    let when = fields.required("when", |slot| {
        let entries = slot.list("`active`, `standby`, `fault` or `stopped`", sink)?;
        distinct(&entries, |entry, sink| entry.keyword::<Role>(sink), sink)
    });
    let command = fields.required("command", |slot| argv::read(slot, sink));
    let user = fields.optional("user", |slot| user(slot, sink));
    let timeout = fields.duration_or("timeout", RoleHook::TIMEOUT, sink);
    let kill = fields.boolean_or("kill", true, sink);
    let repeat = fields.boolean_or("repeat", true, sink);

    Some(RoleHook {
        when: when?,
        command: command?,
        user: user?,
        timeout: timeout?,
        kill: kill?,
        repeat: repeat?,
    })
}

/// Reads a list whose order has no meaning, and sorts it.
fn distinct<T: Display + Ord>(
    entries: &[Slot<'_>],
    read: impl Fn(&Slot<'_>, &mut Sink) -> Option<T>,
    sink: &mut Sink,
) -> Option<Vec<T>> {
    let mut values = Vec::new();
    for entry in entries {
        let Some(value) = read(entry, sink) else {
            continue;
        };
        if values.contains(&value) {
            entry
                .report_invalid(sink, format_args!("repeats `{value}`"))
                .expected("each entry only once");
        } else {
            values.push(value);
        }
    }

    values.sort_unstable();
    (values.len() == entries.len()).then_some(values)
}
