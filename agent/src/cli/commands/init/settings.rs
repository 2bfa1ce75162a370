//! The choices that define a new cluster, and the commented config file that they produce.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Everything that each host needs in order to write the same config file. The join token carries
/// it, so a change to the fields of these types needs a new token prefix.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub cluster: String,
    pub vips: Vec<Vip>,
    pub gossip_port: u16,
    pub hosts: Vec<Member>,
    pub services: Vec<Preset>,
    /// The link mode. It is `None` in a token of release 0.3.0, whose config files do not mention
    /// it.
    pub link: Option<String>,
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

/// The value of `--service`. A token carries the position of the variant, and must give the same
/// file in every release, so a better check needs a new variant at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Preset {
    /// [`Self::Http`] up to release 0.4.0, whose check fails on a 4xx status.
    StrictHttp,
    /// [`Self::Dns`] up to release 0.4.0, whose check only connects.
    DnsPort,
    Tcp(u16),
    /// [`Self::Web`] of release 0.4.0, whose check fails on a 4xx status.
    StrictWeb,
    /// A web server on port 80 only.
    Http,
    /// A web server on ports 80 and 443.
    Web,
    Dns,
    /// An authoritative DNS server for this zone.
    DnsZone(String),
}

/// The check of a web server. certbot, for example, makes nginx return 404 unless the request names
/// a site.
const HTTP_CHECK: &str = concat!(
    "    # The request names no site, so a 404 counts as healthy. ",
    "To test one site, replace `status` with `host: NAME`.\n",
    "    check: { type: http, status: 200-499 }\n",
);

/// The check of any DNS server. Resolvers answer this query themselves (RFC 6303), whereas BIND
/// sends one for `localhost` to the root servers unless it has that zone. Authoritative servers
/// refuse it.
const DNS_CHECK: &str = concat!(
    "    # This tests that the server replies. ",
    "To test its data too, use: { type: dns, query: example.org }\n",
    "    check: { type: dns, query: 1.0.0.127.in-addr.arpa, record: PTR, ",
    "rcode: [NOERROR, NXDOMAIN, REFUSED] }\n",
);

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

        let mut text = format!(
            "# Every host has the same copy of this file. \
               After editing it, run `onemac apply` to send it to the others.\n\
             # `man onemac.yaml` describes all keys.\n\n\
             cluster: {}\n\n\
             # Relative to this file. Anyone who knows the secret can join the cluster.\n\
             secret_file: {secret_file}\n\n\
             # The virtual IPs. \
               The agent configures them, so do not assign them to an interface yourself.\n\
             vips: [{}]\n\n{link}\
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

        text += "\n# A host gets a service's clients only while its check passes. Other ports are \
                 shared without a check.\n";
        text + &self.services_yaml()
    }

    /// Returns the `services` section, or a commented-out example if there are no services.
    fn services_yaml(&self) -> String {
        let (prefix, services) = match &self.services[..] {
            [] if self.link.is_none() => ("# ", &[Preset::StrictHttp][..]),
            [] => ("# ", &[Preset::StrictWeb][..]),
            services => ("", services),
        };

        let services: String = services.iter().map(Preset::to_yaml).collect();
        format!("services:\n{services}")
            .lines()
            .map(|line| format!("{prefix}{line}\n"))
            .collect()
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

impl Preset {
    /// Returns services that share no port. Port 443 keeps a check of its own if it is listed next
    /// to `web`.
    pub fn without_overlap(requested: &[Preset]) -> Vec<Preset> {
        let has_zone = requested.iter().any(|it| matches!(it, Preset::DnsZone(_)));

        let mut services = Vec::new();
        for service in requested {
            let service = match service {
                Preset::Web if requested.contains(&Preset::Tcp(443)) => Preset::Http,
                Preset::Tcp(80) if requested.contains(&Preset::Web) => continue,
                Preset::Tcp(53) if requested.contains(&Preset::Dns) => continue,
                Preset::Dns | Preset::Tcp(53) if has_zone => continue,
                service => service.clone(),
            };
            if !services.contains(&service) {
                services.push(service);
            }
        }
        services
    }

    fn to_yaml(&self) -> String {
        let http = "  - name: web\n    ports: [80]\n";
        let web = "  - name: web\n    ports: [80, 443]\n    # The check requests / on port 80. If \
                   it fails, the clients of both ports move.\n";
        let dns = "  - name: dns\n    ports: [53]\n    protocols: [udp, tcp]\n";

        match self {
            Preset::Http => format!("{http}{HTTP_CHECK}"),
            Preset::Web => format!("{web}{HTTP_CHECK}"),
            Preset::Dns => format!("{dns}{DNS_CHECK}"),
            Preset::DnsZone(zone) => format!(
                "{dns}    # This fails on a host where the zone is missing or has expired.\n    \
                 check: {{ type: dns, query: {}, record: SOA }}\n",
                scalar(zone)
            ),
            Preset::StrictHttp => format!("{http}    check: {{ type: http }}\n"),
            Preset::StrictWeb => format!("{web}    check: {{ type: http }}\n"),
            Preset::DnsPort => format!(
                "{dns}    # A better check asks for a name that your server knows: {{ type: dns, \
                 query: example.org }}\n    check: {{ type: tcp }}\n"
            ),
            Preset::Tcp(port) => {
                format!("  - name: tcp-{port}\n    ports: [{port}]\n    check: {{ type: tcp }}\n")
            }
        }
    }
}

impl FromStr for Preset {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, text.parse()) {
            ("web", _) => Ok(Preset::Web),
            ("dns", _) => Ok(Preset::Dns),
            (_, Ok(port @ 1..)) => Ok(Preset::Tcp(port)),
            _ => Err(
                "expected `web`, `dns` or a TCP port from 1 to 65535; add other services to the \
                 config file later",
            ),
        }
    }
}

/// Formats text as a YAML scalar, with quotes if it could be mistaken for anything else.
fn scalar(text: &str) -> String {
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
        assert!(config.ineffective_keys().is_empty());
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
                services: Preset::without_overlap(&requested),
                ..example()
            })
            .unwrap();
            let service =
                |port| service_at(&config, config.vips[0], onemac_config::Protocol::Tcp, port);
            assert_eq!([service(80), service(443)], ["web", of_https], "{options}");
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
