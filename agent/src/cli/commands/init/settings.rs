//! The choices that define a new cluster, and the commented config file that they produce.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::preset::{self, Preset};

/// Everything that each host needs in order to write the same config file. The join token carries
/// it, so a change to the fields of these types needs a new token prefix.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub cluster: String,
    pub vips: Vec<Vip>,
    pub gossip_port: u16,
    pub hosts: Vec<Member>,
    pub services: Vec<Preset>,
    /// The link mode. `init` always sets it, but the token encodes it as an option.
    pub link: Option<String>,
    /// The lease for a host on Wi-Fi. A token that has one has a prefix of its own, and the lease
    /// at its end.
    #[serde(skip)]
    pub wifi_lease_s: Option<u64>,
}

/// The value of `--vip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vip {
    pub address: IpAddr,
    pub prefix_length: Option<u8>,
}

/// A host of the new cluster.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    pub address: IpAddr,
    pub interface: String,
}

/// The value of `--peer`.
#[derive(Clone, Debug)]
pub struct Peer {
    pub name: Option<String>,
    pub address: IpAddr,
    pub interface: Option<String>,
}

impl Settings {
    /// Returns the config file. It may be invalid, since names are not checked here.
    pub fn to_yaml(&self, secret_file: &str) -> String {
        let vips: Vec<String> = self
            .vips
            .iter()
            .map(|vip| scalar(&vip.to_string()))
            .collect();
        let link = self.link.as_deref().map_or(String::new(), |link| {
            format!(
                "# `unicast` needs a switch that floods the VIPs' traffic to every host. `relay` \
                 works without that.\nlink: {}\n\n",
                scalar(link)
            )
        });
        let timing = self.wifi_lease_s.map_or(String::new(), |seconds| {
            format!(
                "# Wi-Fi delays heartbeats, so the lease is longer than usual, and so is a \
                 failover.\ntiming: {{ lease: {seconds}s }}\n\n"
            )
        });

        let mut text = format!(
            "# Every host has the same copy of this file. \
               After editing it, run `onemac apply` to send it to the others.\n\
             # `man onemac.yaml` describes all keys.\n\n\
             cluster: {}\n\n\
             # Relative to this file. Anyone who knows the secret can join the cluster.\n\
             secret_file: {secret_file}\n\n\
             # The virtual IPs. \
               The agent configures them, so do not assign them to an interface yourself.\n\
             vips: [{}]\n\n{link}{timing}\
             # A machine finds its entry by its hostname, or else by its address. \
               `gossip` is where the other hosts send\n\
             # their heartbeats (UDP), and `interface` is where client traffic arrives.\n\
             hosts:\n",
            scalar(&self.cluster),
            vips.join(", ")
        );
        for host in &self.hosts {
            let name = scalar(&host.name);
            let gossip = SocketAddr::new(host.address, self.gossip_port);
            let interface = scalar(&host.interface);
            text +=
                &format!("  - {{ name: {name}, gossip: \"{gossip}\", interface: {interface} }}\n");
        }

        text += "\n# A host gets a service's clients only while its check passes.";
        if !matches!(self.services.first(), Some(Preset::DefaultFollows(_))) {
            text += " Other ports are shared without a check.";
        }
        text + "\n" + &self.services_yaml()
    }

    /// Returns the `services` section, or a commented-out example if there are no services.
    fn services_yaml(&self) -> String {
        if self.services.is_empty() {
            let example = format!("services:\n{}", preset::example_yaml());
            return example.lines().map(|line| format!("# {line}\n")).collect();
        }

        let services: String = self.services.iter().map(Preset::to_yaml).collect();
        format!("services:\n{services}")
    }
}

impl Peer {
    /// Fills in what was left out. The name need not be the hostname, because the agent also
    /// recognises its address.
    pub fn into_member(self, usual_interface: &str) -> Member {
        let default_name = format!("host-{}", self.address).replace(['.', ':'], "-");
        Member {
            name: self.name.unwrap_or(default_name),
            address: self.address,
            interface: self.interface.unwrap_or_else(|| usual_interface.into()),
        }
    }
}

impl FromStr for Peer {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, rest) = match text.split_once('=') {
            Some((name, rest)) => (Some(name.into()), rest),
            None => (None, text),
        };
        let (address, interface) = match rest.split_once('%') {
            Some((address, interface)) => (address, Some(interface.into())),
            None => (rest, None),
        };

        let expected = "expected an IP address without a port, as in 192.0.2.12, web2=192.0.2.12 \
                        or web2=192.0.2.12%eth1";
        // Accept the address as `ip address` prints it. A peer's prefix length is not needed.
        Ok(Peer {
            name,
            address: address.parse::<Vip>().map_err(|_| expected)?.address,
            interface,
        })
    }
}

impl FromStr for Vip {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text.parse(), text.parse::<IpNet>()) {
            (Ok(address), _) => Ok(Vip {
                address,
                prefix_length: None,
            }),
            (_, Ok(net)) => Ok(Vip {
                address: net.addr(),
                prefix_length: Some(net.prefix_len()),
            }),
            _ => Err("expected an IP address such as 192.0.2.80, 192.0.2.80/24 or 2001:db8::80"),
        }
    }
}

impl fmt::Display for Vip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.address)?;
        if let Some(length) = self.prefix_length {
            write!(f, "/{length}")?;
        }
        Ok(())
    }
}

/// Formats text as a YAML scalar, with quotes if it could be mistaken for anything else.
pub fn scalar(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_'))
        && !text.eq_ignore_ascii_case("null");

    if is_plain {
        text.into()
    } else {
        serde_json::Value::from(text).to_string()
    }
}

#[cfg(test)]
pub fn example() -> Settings {
    let hosts = ["web1=192.0.2.11", "192.0.2.12", "web3=192.0.2.13%ens18"];
    Settings {
        cluster: "main".into(),
        vips: ["192.0.2.80/24", "2001:db8::80"]
            .map(|vip| vip.parse().unwrap())
            .into(),
        gossip_port: onemac_config::GOSSIP_PORT,
        hosts: hosts
            .map(|host| host.parse::<Peer>().unwrap().into_member("eth0"))
            .into(),
        services: ["web", "dns", "5432"]
            .map(|service| service.parse().unwrap())
            .into(),
        link: Some("relay".into()),
        wifi_lease_s: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(settings: &Settings) -> Result<onemac_config::ClusterConfig, onemac_config::Problems> {
        onemac_config::parse("example", &settings.to_yaml("secret.key"))
    }

    #[test]
    fn generated_config_is_valid() {
        let config = parse(&example()).unwrap();
        let hosts: Vec<String> = config
            .hosts
            .iter()
            .map(|h| format!("{} {} {}", h.name, h.gossip, h.interface))
            .collect();
        assert_eq!(
            hosts,
            [
                "web1 192.0.2.11:7953 eth0",
                "host-192-0-2-12 192.0.2.12:7953 eth0",
                "web3 192.0.2.13:7953 ens18"
            ]
        );
        assert_eq!(
            config.vips,
            example()
                .vips
                .iter()
                .map(|vip| vip.address)
                .collect::<Vec<_>>()
        );
        assert!(config.to_yaml().contains("192.0.2.80/24"));
        assert_eq!(config.link, onemac_config::Link::Relay);
        assert!(
            ["web", "dns", "tcp-5432"]
                .iter()
                .all(|name| config.service(name).is_some())
        );
        assert!(
            parse(&Settings {
                services: Vec::new(),
                ..example()
            })
            .unwrap()
            .service("web")
            .is_none()
        );
    }

    #[test]
    fn web_covers_https_and_combines_with_its_own_ports() {
        use onemac_decisions::core_config::service_at;
        for (options, of_https) in [
            ("web", "web"),
            ("80 web web", "web"),
            ("web 443", "tcp-443"),
            ("dns 53 web", "web"),
        ] {
            let requested: Vec<Preset> = options
                .split(' ')
                .map(|word| word.parse().unwrap())
                .collect();
            let config = parse(&Settings {
                services: Preset::from_options(requested, None, None),
                ..example()
            })
            .unwrap();
            let service =
                |port| service_at(&config, config.vips[0], onemac_config::Protocol::Tcp, port);
            assert_eq!([service(80), service(443)], ["web", of_https], "{options}");
        }
    }

    fn config_for(
        services: &str,
        zone: Option<&str>,
        site: Option<&str>,
    ) -> onemac_config::ClusterConfig {
        let requested = services
            .split_whitespace()
            .map(|word| word.parse().unwrap());
        let services = Preset::from_options(
            requested.collect(),
            zone.map(Into::into),
            site.map(Into::into),
        );
        parse(&Settings {
            services,
            ..example()
        })
        .unwrap()
    }

    #[test]
    fn default_follows_the_only_service() {
        let name = Some("example.org");
        for (services, zone, site, leader) in [
            ("web 80", None, None, "web"),
            ("dns", None, None, "dns"),
            ("53", None, None, "tcp-53"),
            ("dns", name, None, "dns"),
            ("web 443", None, name, "web"),
        ] {
            let config = config_for(services, zone, site);
            assert_eq!(config.services[0].name, "default");
            assert_eq!(config.services[0].follows.as_deref(), Some(leader));
            assert_eq!(config.notes(), []);
            assert_eq!(crate::config::combinations::notes(&config), [""; 0]);
        }

        for services in ["", "web dns", "web 443"] {
            assert!(
                config_for(services, None, None)
                    .service("default")
                    .is_none()
            );
        }
    }

    #[test]
    fn ftp_and_its_data_ports_have_one_active_host() {
        use onemac_config::{Mode, Protocol};
        use onemac_decisions::core_config::service_at;

        for (services, checked) in [
            ("21", &[21][..]),
            ("990", &[990]),
            ("20 21 989 990", &[21, 990]),
            ("web 21 22", &[21]),
        ] {
            let config = config_for(services, None, None);
            let ftp = config.service("ftp").unwrap();
            assert_eq!((ftp.mode, ftp.preempt), (Mode::Single, false));

            let ports: Vec<u16> = ftp.check.iter().filter_map(|check| check.port).collect();
            assert_eq!(ports, checked, "{services}");
            for port in [20, 21, 989, 990, 40_000] {
                let service = service_at(&config, config.vips[0], Protocol::Tcp, port);
                assert_eq!(config.leader_name_of(service), "ftp", "{services}: {port}");
            }
            assert_eq!(config.notes(), []);
            assert_eq!(crate::config::combinations::notes(&config), [""; 0]);
        }
    }

    #[test]
    fn site_has_port_80_unless_only_443_is_requested() {
        for (services, expected) in [
            ("", &[443, 80][..]),
            ("80 443", &[443, 80]),
            ("443", &[443]),
        ] {
            let config = config_for(services, None, Some("example.org"));
            let web = config.service("web").unwrap();
            let checked: Vec<u16> = web.check.iter().filter_map(|check| check.port).collect();
            assert_eq!(checked, expected, "{services}");
            assert_eq!(web.ports.len(), expected.len());
        }
    }

    #[test]
    fn web_check_accepts_client_errors() {
        for service in [Preset::Web, Preset::Http] {
            let config = parse(&Settings {
                services: vec![service.clone()],
                ..example()
            })
            .unwrap();
            assert!(config.to_yaml().contains("status: 200-499"), "{service:?}");
        }
    }

    #[test]
    fn ipv6_peers_get_valid_names() {
        let hosts = ["2001:db8::11", "2001:db8::12"]
            .map(|ip| ip.parse::<Peer>().unwrap().into_member("eth0"));
        assert_eq!(
            parse(&Settings {
                hosts: hosts.into(),
                ..example()
            })
            .unwrap()
            .hosts[1]
                .name,
            "host-2001-db8--12"
        );
    }

    #[test]
    fn names_cannot_add_keys() {
        assert!(
            parse(&Settings {
                cluster: "main\nslices: 16".into(),
                ..example()
            })
            .is_err()
        );
    }

    #[test]
    fn rejects_malformed_options() {
        assert!(
            ["web2", "192.0.2.12:7953", "web2=", ""]
                .iter()
                .all(|text| text.parse::<Peer>().is_err())
        );
        assert!(
            ["192.0.2.80/33", "192.0.2.80/", "web", ""]
                .iter()
                .all(|text| text.parse::<Vip>().is_err())
        );
        assert!(
            ["0", "65536", "http", ""]
                .iter()
                .all(|text| text.parse::<Preset>().is_err())
        );
    }
}
