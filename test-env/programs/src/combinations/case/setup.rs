//! One valid configuration, with the choices that led to it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, bail};
use onemac_config::{ClusterConfig, Protocol, Service};

use super::config_file;
use super::factors::Choices;
use crate::judge::exceptions::UNSUPPORTED;
use crate::site::addresses::{IpVersion, UNLISTED_PORT};

#[derive(Clone)]
pub struct Setup {
    pub choices: Choices,
    /// The config file.
    pub text: String,
    pub config: ClusterConfig,
    /// The service `default`, whether or not the file lists it.
    pub default: Service,
}

impl Setup {
    /// Fails if the parser rejects the combination, or if it is [`UNSUPPORTED`].
    pub fn new(choices: Choices) -> Result<Self> {
        let text = config_file::to_yaml(&config_file::document(&choices)?);
        let config = onemac_config::parse("cluster.yaml", &text)?;

        let implicit = Service {
            name: "default".to_owned(),
            affinity: config.affinity,
            ..Service::default()
        };
        let default = config.service("default").cloned().unwrap_or(implicit);
        let setup = Self {
            choices,
            text,
            config,
            default,
        };

        if let Some(exception) = UNSUPPORTED
            .iter()
            .find(|exception| (exception.applies)(&setup))
        {
            bail!("{}: {}", exception.name, exception.reason);
        }
        Ok(setup)
    }

    /// Returns the IP versions of the hosts' own addresses.
    pub fn stack(&self) -> Vec<IpVersion> {
        IpVersion::list(self.choices.get("stack"))
    }

    /// Returns all services, with `default` last.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        let named = self
            .config
            .services
            .iter()
            .filter(|service| service.name != "default");
        named.chain([&self.default])
    }

    /// Returns whether only the active host of a service has this address.
    pub fn is_service_address(&self, address: IpAddr) -> bool {
        let mut addresses = self.config.service_addresses();
        addresses.any(|(_, entry)| entry.address == address)
    }

    /// Returns every combination of VIP, port and protocol that clients try.
    pub fn endpoints(&self) -> Vec<(SocketAddr, Protocol)> {
        let mut ports = BTreeSet::from([UNLISTED_PORT]);
        for range in self.services().flat_map(|service| &service.ports) {
            ports.extend([range.first, range.last]);
        }

        let mut endpoints = Vec::new();
        for vip in self.config.client_addresses() {
            for port in &ports {
                let target = SocketAddr::new(vip, *port);
                endpoints.extend([(target, Protocol::Tcp), (target, Protocol::Udp)]);
            }
        }
        endpoints
    }

    /// Returns the service that traffic to this address belongs to.
    pub fn service_for(&self, target: SocketAddr, protocol: Protocol) -> &Service {
        let mut addresses = self.config.service_addresses();
        if let Some((service, _)) = addresses.find(|(_, entry)| entry.address == target.ip()) {
            return service;
        }

        let matches = |service: &&Service| {
            (service.vips.is_empty() || service.vips.contains(&target.ip()))
                && service.protocols.contains(&protocol)
                && service
                    .ports
                    .iter()
                    .any(|ports| ports.contains(target.port()))
        };
        self.services().find(matches).unwrap_or(&self.default)
    }

    /// Returns the service that this one follows, or else the service itself.
    pub fn leader<'a>(&'a self, service: &'a Service) -> &'a Service {
        let is_followed = |other: &&Service| service.follows.as_ref() == Some(&other.name);
        self.services().find(is_followed).unwrap_or(service)
    }

    /// Returns the service whose check the scenario fails.
    pub fn checked_service(&self) -> Option<&Service> {
        self.services()
            .find(|service| matches!(self.choice(service, "check"), Some("tcp" | "udp")))
    }

    pub fn are_linked(&self, one: &Service, other: &Service) -> bool {
        self.leader(one).name == self.leader(other).name
    }

    /// Returns the choice for a factor of the service `a` or `b`.
    pub fn choice(&self, service: &Service, factor: &str) -> Option<&'static str> {
        (service.name != "default").then(|| self.choices.get(&format!("{}.{factor}", service.name)))
    }

    /// Returns whether the file has commands, which `onemac apply` does not distribute.
    pub fn has_commands(&self) -> bool {
        let has_commands =
            |service: &Service| service.load_signal.is_some() || !service.role_hooks.is_empty();
        !self.config.on_event.is_empty() || self.services().any(has_commands)
    }
}
