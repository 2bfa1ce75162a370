//! Well-known port names. ipvsadm saves ports by name unless `-n` is given, and imported services
//! are named after their ports.

use onemac_config::Protocol;

/// Well-known ports that LVS often serves, with their names in /etc/services. A service gets the
/// first name of its port.
const KNOWN: [(&str, u16); 46] = [
    ("ftp-data", 20),
    ("ftp", 21),
    ("ssh", 22),
    ("telnet", 23),
    ("smtp", 25),
    ("domain", 53),
    ("tftp", 69),
    ("http", 80),
    ("www", 80),
    ("kerberos", 88),
    ("pop3", 110),
    ("ntp", 123),
    ("imap2", 143),
    ("imap", 143),
    ("snmp", 161),
    ("bgp", 179),
    ("ldap", 389),
    ("https", 443),
    ("submissions", 465),
    ("urd", 465),
    ("syslog", 514),
    ("submission", 587),
    ("ldaps", 636),
    ("domain-s", 853),
    ("rsync", 873),
    ("ftps", 990),
    ("imaps", 993),
    ("pop3s", 995),
    ("socks", 1080),
    ("openvpn", 1194),
    ("ms-sql-s", 1433),
    ("radius", 1812),
    ("radius-acct", 1813),
    ("mqtt", 1883),
    ("nfs", 2049),
    ("squid", 3128),
    ("mysql", 3306),
    ("ms-wbt-server", 3389),
    ("sip", 5060),
    ("sip-tls", 5061),
    ("amqp", 5672),
    ("postgresql", 5432),
    ("redis", 6379),
    ("http-alt", 8080),
    ("webcache", 8080),
    ("memcached", 11211),
];

/// Looks up a port by name.
pub(crate) fn port(name: &str) -> Option<u16> {
    KNOWN
        .iter()
        .find(|(known, _)| *known == name)
        .map(|(_, port)| *port)
}

/// Returns a name for a service on this port.
pub(crate) fn service_name(port: u16, protocols: &[Protocol]) -> String {
    if let Some((name, _)) = KNOWN.iter().find(|(_, known)| *known == port) {
        return if *name == "domain" {
            "dns".to_owned()
        } else {
            (*name).to_owned()
        };
    }
    let protocol = protocols.first().copied().unwrap_or(Protocol::Tcp);
    format!("{protocol}-{port}")
}
