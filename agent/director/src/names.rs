//! Server names. All entries with the same name are one machine, which a single command can change
//! in every service and for both IP versions.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::Service;
use onemac_decisions::refusal::Refusal;

use crate::changes::Changes;
use crate::command::BackendCommand;
use crate::pool::{self, Server};
use crate::status::Servers;

/// Returns the name that the configuration gives to a server.
pub fn name_of<'a>(service: &'a Service, server: &Server) -> Option<&'a str> {
    entries(service)
        .find(|entry| server.is_at(entry.address, entry.port))?
        .name
        .as_deref()
}

/// Formats a server for operators, such as `web1 at 192.0.2.21`.
pub fn label(name: Option<&str>, address: &str) -> String {
    match name {
        Some(name) => format!("{name} at {address}"),
        None => address.to_owned(),
    }
}

impl Changes {
    /// Applies a command to every entry of `services` with this name. If it is refused for one of
    /// them, nothing is changed.
    pub fn apply_by_name(
        &mut self,
        me: &str,
        services: &[Service],
        reported: &BTreeMap<String, Servers>,
        name: &str,
        command: BackendCommand,
    ) -> Result<String, Refusal> {
        let mut named = entries_named(services, name);
        if named.is_empty() {
            return Err(unknown_name(services, name));
        }

        // An entry that is out of use must not block the command for the others.
        if named
            .iter()
            .any(|(service, server)| self.is_affected(service, server, command))
        {
            named.retain(|(service, server)| self.is_affected(service, server, command));
        }

        let mut changed = self.clone();
        let mut replies = Vec::new();
        for (service, server) in named {
            let reported = reported.get(&service.name).cloned().unwrap_or_default();
            replies.push(changed.apply_command(me, service, &reported, &server, command)?);
        }

        *self = changed;
        Ok(replies.join("\n"))
    }

    fn is_affected(&self, service: &Service, server: &str, command: BackendCommand) -> bool {
        let servers = self.servers(service);
        let listed = servers
            .iter()
            .find(|known| !known.removed && known.text() == server);

        match command {
            BackendCommand::Add(_) => listed.is_none(),
            BackendCommand::Resume => {
                listed.is_some_and(|server| self.undrained_weight(service, server) > 0)
            }
            _ => listed.is_some(),
        }
    }
}

fn entries(service: &Service) -> impl Iterator<Item = &onemac_config::Server> {
    service
        .backends
        .iter()
        .flat_map(|backends| &backends.servers)
}

fn entries_named<'a>(services: &'a [Service], name: &str) -> Vec<(&'a Service, String)> {
    let mut named = Vec::new();
    for service in services {
        for entry in entries(service) {
            if entry
                .name
                .as_ref()
                .is_some_and(|own| own.eq_ignore_ascii_case(name))
            {
                named.push((service, pool::format_server(entry.address, entry.port)));
            }
        }
    }
    named
}

fn unknown_name(services: &[Service], name: &str) -> Refusal {
    let names: BTreeSet<&str> = services
        .iter()
        .flat_map(entries)
        .filter_map(|entry| entry.name.as_deref())
        .collect();
    let choice = if names.is_empty() {
        "a `name` from the config file".to_owned()
    } else {
        format!("a name ({})", Vec::from_iter(names).join(", "))
    };

    Refusal::Usage(format!(
        "`{name}` is not a valid server; specify an address, an address with a port, `local`, or \
         {choice}"
    ))
}
