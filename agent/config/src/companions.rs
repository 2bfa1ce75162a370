//! Detects services whose clients also need other ports or protocols.
//!
//! If the configuration does not keep that traffic together with the service, it belongs to a
//! different service and may go to a different host.

use std::fmt;

use crate::keywords::{Affinity, Balance, Keyword as _, Mode, Portless, Protocol, Track};
use crate::model::{ClusterConfig, PortRange, Service};

/// A service whose clients also need ports or protocols of `default`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Companion {
    /// Name of the service.
    pub service: String,
    /// A sentence that names the additional ports or protocols and the service that they belong to.
    pub why: String,
    /// The suggested change to the config file.
    pub advice: String,
}

/// A well-known port, and the other ports or protocols that its clients use.
struct Application {
    name: &'static str,
    port: u16,
    protocols: &'static [Protocol],
    needs: Need,
}

impl Application {
    fn is_served_by(&self, service: &Service) -> bool {
        let has_protocol = self
            .protocols
            .iter()
            .any(|protocol| service.protocols.contains(protocol));
        has_protocol && service.ports.iter().any(|range| range.contains(self.port))
    }

    /// A passive transfer is a new connection, which would follow its slice to a returning host.
    fn needs_single_host(&self) -> bool {
        matches!(self.port, 21 | 990)
    }

    fn describe_need(&self) -> String {
        let name = self.name;
        match self.needs {
            Need::Ports(what, _) => {
                format!("{name} uses other ports for {what}, which belong to the service `default`")
            }
            Need::Fragments(what) => format!(
                "{name} sends {what} as IP fragments, which belong to the service `default`"
            ),
            Need::Tunnel(protocol) => {
                let what = protocol.as_str().to_uppercase();
                format!(
                    "{name} also sends {what}, which has no ports and therefore belongs to the \
                     service `default`"
                )
            }
        }
    }
}

enum Need {
    /// Ports that are chosen dynamically for each session.
    Ports(&'static str, Protocol),
    /// A protocol that has no ports.
    Tunnel(Portless),
    /// Datagrams that exceed the MTU, in a session whose other datagrams do not.
    Fragments(&'static str),
}

use Protocol::{Tcp, Udp};

const EAP_TLS: Need = Need::Fragments("the long requests of certificate logins (EAP-TLS)");

const APPLICATIONS: [Application; 12] = [
    application("FTP", 21, &[Tcp], Need::Ports("data transfers", Tcp)),
    application(
        "FTP over TLS",
        990,
        &[Tcp],
        Need::Ports("data transfers", Tcp),
    ),
    application("TFTP", 69, &[Udp], Need::Ports("data transfers", Udp)),
    application(
        "the portmapper",
        111,
        &[Tcp, Udp],
        Need::Ports("its RPC services", Tcp),
    ),
    application("RTSP", 554, &[Tcp], Need::Ports("audio and video", Udp)),
    application(
        "SIP",
        5060,
        &[Tcp, Udp],
        Need::Ports("audio and video", Udp),
    ),
    application(
        "SIP over TLS",
        5061,
        &[Tcp],
        Need::Ports("audio and video", Udp),
    ),
    application("PPTP", 1723, &[Tcp], Need::Tunnel(Portless::Gre)),
    application("IPsec", 500, &[Udp], Need::Tunnel(Portless::Esp)),
    application("IPsec", 4500, &[Udp], Need::Tunnel(Portless::Esp)),
    application("RADIUS", 1812, &[Udp], EAP_TLS),
    application("RADIUS", 1645, &[Udp], EAP_TLS),
];

const fn application(
    name: &'static str,
    port: u16,
    protocols: &'static [Protocol],
    needs: Need,
) -> Application {
    Application {
        name,
        port,
        protocols,
        needs,
    }
}

impl fmt::Display for Companion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service {}: {}; {}", self.service, self.why, self.advice)
    }
}

impl ClusterConfig {
    /// Returns the services whose clients are likely to reach a different host for the other ports
    /// or protocols that they need. There is at most one entry per service.
    #[must_use]
    pub fn companions(&self) -> Vec<Companion> {
        if self.hosts.len() < 2 {
            return Vec::new();
        }

        self.services
            .iter()
            .filter(|service| !service.ports.is_empty() && !service.matches_all_traffic())
            .filter(|service| !self.is_colocated_with_default(service))
            .filter_map(|service| self.companion(service))
            .collect()
    }

    fn companion(&self, service: &Service) -> Option<Companion> {
        if service.mode == Mode::Off || service.backends.is_some() {
            return None;
        }

        let application = APPLICATIONS.iter().find(|application| {
            application.is_served_by(service) && !self.meets_need(service, &application.needs)
        });
        let why = match application {
            Some(application) => application.describe_need(),
            None if service.mode == Mode::Single && service.protocols.contains(&Udp) => {
                "large UDP datagrams arrive as IP fragments, which belong to the service `default`"
                    .to_owned()
            }
            None => return None,
        };

        Some(Companion {
            service: service.name.clone(),
            why: format!("{why}, so that traffic may go to a different host"),
            advice: self.advice(service, application),
        })
    }

    fn advice(&self, service: &Service, application: Option<&Application>) -> String {
        if service.mode != Mode::Single
            && let Some(application) = application
            && let Need::Tunnel(protocol) = application.needs
        {
            return format!("add `{protocol}` to the `protocols` of {}", service.name);
        }

        let link = if application.is_some_and(Application::needs_single_host) {
            self.advice_for_single_host(service)
        } else if self.can_follow(service) {
            self.advice_to_follow_default(service)
        } else {
            self.advice_for_default_to_follow(service)
        };
        match service.affinity {
            Affinity::ClientPort => format!("remove `affinity: client-port`, and {link}"),
            _ => link,
        }
    }

    /// Returns the edits that keep a service and `default` on one host at a time.
    fn advice_for_single_host(&self, service: &Service) -> String {
        let default = self.service("default");
        if default.is_some_and(|it| it.mode == Mode::Single) && self.can_follow(service) {
            return self.advice_to_follow_default(service);
        }

        let link = self.advice_for_default_to_follow(service);
        if service.mode == Mode::Single {
            return link;
        }
        let leader = service.leader_name();
        format!("set `mode: single` for {leader}, and {link}")
    }

    fn advice_to_follow_default(&self, service: &Service) -> String {
        let leader = self.leader_name_of("default");
        format!("add `follows: {leader}` to {}", service.name)
    }

    /// Returns the edit that makes `default` move together with a service.
    #[must_use]
    pub fn advice_for_default_to_follow(&self, service: &Service) -> String {
        let track = match service.track {
            Track::Sessions => ", track: sessions",
            _ => "",
        };
        let entry = format!(
            "`- {{ name: default, follows: {}{track} }}`",
            service.leader_name()
        );

        match self.service("default") {
            Some(_) => format!("change the service `default` to {entry}"),
            None => format!("add {entry} to `services`"),
        }
    }

    /// Returns whether a service has no follower, and none of the keys that rule out `follows`.
    fn can_follow(&self, service: &Service) -> bool {
        self.group_of(&service.name).count() == 1
            && service.mode != Mode::Single
            && service.hosts.is_empty()
            && service.slow_start.is_none()
            && service.balance != Balance::Load
    }

    /// Whether the additional traffic reaches the same host as the service does.
    fn meets_need(&self, service: &Service, need: &Need) -> bool {
        match *need {
            Need::Fragments(_) => false,
            Need::Ports(_, protocol) => self.has_free_ports(service, protocol),
            Need::Tunnel(protocol) => self
                .group_of(&service.name)
                .any(|other| other.portless.contains(&protocol)),
        }
    }

    /// Returns whether every client reaches the same host for this service as for `default`.
    #[must_use]
    pub fn is_colocated_with_default(&self, service: &Service) -> bool {
        let implicit = Service::default();
        let default = self.service(&implicit.name).unwrap_or(&implicit);
        if service.leader_name() == default.leader_name() {
            return true;
        }

        let elect_same_host = service.mode == Mode::Single
            && default.mode == Mode::Single
            && service.preempt == default.preempt;
        service.hosts == default.hosts && (elect_same_host || service.hosts.len() == 1)
    }

    /// Returns whether the service, or one that shares its host assignment, covers ports of this
    /// protocol other than the well-known ones.
    fn has_free_ports(&self, service: &Service, protocol: Protocol) -> bool {
        let mut ports = self
            .group_of(&service.name)
            .filter(|other| other.protocols.contains(&protocol))
            .flat_map(|other| &other.ports);
        ports.any(|range| range.last >= 1024 && !is_well_known(*range))
    }
}

fn is_well_known(range: PortRange) -> bool {
    APPLICATIONS
        .iter()
        .any(|application| PortRange::single(application.port) == range)
}
