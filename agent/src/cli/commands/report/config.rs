//! Prints a configuration without the values that may hold credentials. The text comes from the
//! parsed configuration, so it has none of the file's comments.

use onemac_config::{CheckKind, ClusterConfig, Service, program_name};

use crate::observe::redact::MASK;

#[derive(Default)]
pub struct MaskedConfig {
    pub text: String,
    /// The values that have been masked.
    pub values: Vec<String>,
}

impl MaskedConfig {
    pub fn of(config: &ClusterConfig) -> Self {
        let mut masked = MaskedConfig::default();
        let mut config = config.clone();
        masked.mask_arguments(&mut config.on_event);
        for service in &mut config.services {
            masked.mask_service(service);
        }

        // A byte pattern cannot hold the mask, so it is replaced in the text.
        masked.text = config.to_yaml();
        for value in &masked.values {
            for key in ["send", "reply"] {
                let pattern = format!("{key}: \"{value}\"");
                masked.text = masked.text.replace(&pattern, &format!("{key}: \"{MASK}\""));
            }
        }
        masked
    }

    fn mask_service(&mut self, service: &mut Service) {
        for hook in &mut service.role_hooks {
            self.mask_arguments(&mut hook.command);
        }
        if let Some(signal) = &mut service.load_signal {
            self.mask_arguments(&mut signal.command);
        }

        let mut checks = Vec::from_iter(&mut service.check);
        if let Some(backends) = &mut service.backends {
            checks.extend(&mut backends.check);
            checks.extend(
                backends
                    .servers
                    .iter_mut()
                    .flat_map(|server| &mut server.check),
            );
        }
        for check in checks {
            self.mask_check(&mut check.kind);
        }
    }

    fn mask_check(&mut self, kind: &mut CheckKind) {
        match kind {
            CheckKind::Http {
                path, header, body, ..
            } => {
                self.mask(path);
                if let Some((name, value)) = header {
                    self.mask(name);
                    self.mask(value);
                }
                if let Some(body) = body {
                    self.mask(body);
                }
            }
            CheckKind::Udp { send, reply } => {
                self.values.push(send.to_string());
                self.values.extend(reply.iter().map(ToString::to_string));
            }
            CheckKind::Exec { command, .. } => self.mask_arguments(command),
            CheckKind::Tcp
            | CheckKind::Tls { .. }
            | CheckKind::Dns { .. }
            | CheckKind::Smtp { .. } => {}
        }
    }

    fn mask_arguments(&mut self, command: &mut [String]) {
        let Some((first, arguments)) = command.split_first_mut() else {
            return;
        };

        // A command without commas has its arguments in the first entry.
        let program = program_name(first);
        if program != first {
            self.values.push(first[program.len()..].trim().to_owned());
            *first = format!("{program} {MASK}");
        }

        for argument in arguments {
            self.mask(argument);
        }
    }

    fn mask(&mut self, value: &mut String) {
        self.values.push(std::mem::replace(value, MASK.into()));
    }
}
