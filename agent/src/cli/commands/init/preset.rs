//! The services that `onemac init` can write, with their health checks.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::settings::scalar;

/// An entry of `services`. A token carries the position of the variant, and must give the same
/// file in the next release, so a better check needs a new variant at the end. The retired variants
/// only keep the positions, and a token that has one is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Preset {
    RetiredHttp,
    RetiredDns,
    Tcp(u16),
    RetiredWeb,
    /// A web server on port 80 only.
    Http,
    /// A web server on ports 80 and 443.
    Web,
    Dns,
    /// An authoritative DNS server for this zone.
    DnsZone(String),
    /// The service `default`, which follows the service with this name.
    DefaultFollows(String),
    /// A web server for this site on ports 80 and 443.
    Site(String),
    /// A web server for this site on port 443 only.
    HttpsSite(String),
    /// An FTP server with these control ports.
    Ftp(Vec<u16>),
}

/// The control ports of FTP and of FTP over TLS. Active transfers come from the port below.
const FTP_PORTS: [u16; 2] = [21, 990];

/// The start of a web server's entry, up to its check.
const WEB_PORTS: &str = concat!(
    "  - name: web\n    ports: [80, 443]\n",
    "    # The check requests / on port 80. If it fails, the clients of both ports move.\n",
);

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

/// Until a host has a certificate, the site's check fails everywhere. This one then tells a running
/// server, which can answer an ACME challenge, from a stopped one.
const PORT_80_CHECK: &str = "      - { type: tcp, port: 80 }\n";

impl Preset {
    /// Returns the entries of `services` for the options `--service`, `--zone` and `--site`.
    pub fn from_options(
        mut requested: Vec<Preset>,
        zone: Option<String>,
        site: Option<String>,
    ) -> Vec<Preset> {
        requested.extend(zone.map(Preset::DnsZone));
        if let Some(site) = site {
            replace_web_services(&mut requested, site);
        }
        replace_ftp_ports(&mut requested);

        let mut services = Self::without_overlap(&requested);
        let leader = match &services[..] {
            [only] => Some(only),
            // FTP's data connections use ports of `default`.
            several => several.iter().find(|it| matches!(it, Preset::Ftp(_))),
        };

        // It comes first, so that keys appended to the file belong to the real service.
        if let Some(leader) = leader.map(Preset::name) {
            services.insert(0, Preset::DefaultFollows(leader));
        }
        services
    }

    /// Returns services that share no port. Port 443 keeps a check of its own if it is listed next
    /// to `web`.
    fn without_overlap(requested: &[Preset]) -> Vec<Preset> {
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

    pub fn is_retired(&self) -> bool {
        matches!(
            self,
            Preset::RetiredHttp | Preset::RetiredDns | Preset::RetiredWeb
        )
    }

    fn name(&self) -> String {
        match self {
            Preset::Http | Preset::Web | Preset::Site(_) | Preset::HttpsSite(_) => "web".into(),
            Preset::Dns | Preset::DnsZone(_) => "dns".into(),
            Preset::Tcp(port) => format!("tcp-{port}"),
            Preset::Ftp(_) => "ftp".into(),
            Preset::DefaultFollows(_) => "default".into(),
            Preset::RetiredHttp | Preset::RetiredDns | Preset::RetiredWeb => String::new(),
        }
    }

    pub fn to_yaml(&self) -> String {
        let http = "  - name: web\n    ports: [80]\n";
        let dns = "  - name: dns\n    ports: [53]\n    protocols: [udp, tcp]\n";

        match self {
            Preset::Http => format!("{http}{HTTP_CHECK}"),
            Preset::Web => format!("{WEB_PORTS}{HTTP_CHECK}"),
            Preset::Dns => format!("{dns}{DNS_CHECK}"),
            Preset::DnsZone(zone) => format!(
                "{dns}    # This fails on a host where the zone is missing or has expired.\n    \
                 check: {{ type: dns, query: {}, record: SOA }}\n",
                scalar(zone)
            ),
            Preset::Site(site) => site_yaml(site, "80, 443") + PORT_80_CHECK,
            Preset::HttpsSite(site) => site_yaml(site, "443"),
            Preset::Ftp(ports) => ftp_yaml(ports),
            Preset::DefaultFollows(leader) => format!(
                "  # All other ports and protocols move with {0}, so the whole address fails \
                 over.\n  - {{ name: default, follows: {0} }}\n",
                scalar(leader)
            ),
            Preset::Tcp(port) => {
                format!("  - name: tcp-{port}\n    ports: [{port}]\n    check: {{ type: tcp }}\n")
            }
            Preset::RetiredHttp | Preset::RetiredDns | Preset::RetiredWeb => String::new(),
        }
    }
}

/// Returns the entry that a config without services shows as a comment.
pub fn example_yaml() -> String {
    format!("{WEB_PORTS}    check: {{ type: http }}\n")
}

/// Replaces the services on ports 80 and 443 with one that checks the site.
fn replace_web_services(services: &mut Vec<Preset>, site: String) {
    let has_http = services.contains(&Preset::Web) || services.contains(&Preset::Tcp(80));
    let is_https_only = services.contains(&Preset::Tcp(443)) && !has_http;

    services.retain(|service| !matches!(service, Preset::Web | Preset::Tcp(80 | 443)));
    if is_https_only {
        services.push(Preset::HttpsSite(site));
    } else {
        services.push(Preset::Site(site));
    }
}

/// Replaces the services on FTP's ports with one, because `default` can follow only one.
fn replace_ftp_ports(services: &mut Vec<Preset>) {
    let mut ports = FTP_PORTS.to_vec();
    ports.retain(|port| services.contains(&Preset::Tcp(*port)));
    if ports.is_empty() {
        return;
    }

    // Nothing listens on the data ports, and `default` covers them.
    for port in &ports {
        let replaced = [Preset::Tcp(*port), Preset::Tcp(port - 1)];
        services.retain(|service| !replaced.contains(service));
    }
    services.push(Preset::Ftp(ports));
}

fn ftp_yaml(ports: &[u16]) -> String {
    let numbers: Vec<String> = ports.iter().map(u16::to_string).collect();
    let mut text = format!(
        "  - name: ftp\n    ports: [{}]\n    \
         # A session's transfers must reach its host, so no client moves when another host \
         returns.\n    mode: single\n    check:\n",
        numbers.join(", ")
    );
    for port in ports {
        text += &format!("      - {{ type: tcp, port: {port} }}\n");
    }
    text
}

/// A real front page may need a login, and may take longer than the default timeout.
fn site_yaml(site: &str, ports: &str) -> String {
    format!(
        "  - name: web\n    ports: [{ports}]\n    check:\n      \
         # This fails on a host where the site is broken, or its certificate is missing or has \
         expired.\n      \
         # Add `path` to request another page than /, and `ca` for a private certificate \
         authority.\n      \
         - {{ type: https, port: 443, host: {}, status: [200-399, 401, 403], interval: 2s, \
         timeout: 2s }}\n",
        scalar(site)
    )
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
