//! Turns operators' changes to real servers into events. They are derived from the replicated
//! changes, so every director reports them, wherever the command was run.

use onemac_config::Service;
use onemac_director::names;

use super::changes::Changes;
use super::pool::Server;
use crate::observe::events::{Events, Kind, Level, NewEvent};

/// Emits an event for each server that differs between `before` and `after`.
pub fn emit(events: &Events, services: &[Service], before: &Changes, after: &Changes) {
    for service in services {
        let old_servers = before.servers(service);

        for server in after.servers(service) {
            let old = old_servers.iter().find(|old| {
                !old.removed && old.address == server.address && old.port == server.port
            });
            let Some(change) = describe(old, &server) else {
                continue;
            };

            let label = names::label(names::name_of(service, &server), &server.text());
            let mut text = format!("real server {label} of service {} {change}", service.name);
            if let Some(host) = after.author(&server.key(service)) {
                text += &format!(" (changed on {host})");
            }

            let event = NewEvent::new(Kind::Operator, Level::Info, text);
            events.emit(event.service(&service.name).servers(vec![server.text()]));
        }
    }
}

fn describe(old: Option<&Server>, new: &Server) -> Option<String> {
    let Some(old) = old else {
        return (!new.removed).then(|| "was added".into());
    };

    let text = match (old.weight, new.weight) {
        _ if new.removed => "was removed".into(),
        _ if new.moves_clients && !old.moves_clients => {
            "was drained, and its clients move to other servers".into()
        }
        (from, to) if from == to => return None,
        (_, 0) => "was drained".into(),
        (0, _) => "was resumed".into(),
        (_, to) => format!("now has weight {to}"),
    };
    Some(text)
}
