//! Reads virtual servers and their real servers.
//!
//! As in keepalived, an invalid value falls back to the default, and the rest of the block still
//! applies.

use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{Flag, Keyword, Method, Protocol, Tunnel};

use super::addresses::addresses;
use super::syntax::Statement;
use super::{Reader, check, is_off, number, word_after};
use crate::lvs::{
    RealServer, TUNNEL_CHECKSUM_NOTE, Target, VirtualService, WeightQuorum, flag, netmask,
    scheduler, tunnel,
};
use crate::notes::Note;

/// The default persistence timeout (`IPVS_SVC_PERSISTENT_TIMEOUT`).
const PERSISTENCE: Duration = Duration::from_mins(6);

/// The settings of a virtual server that apply to its real servers and their checks.
const INHERITED: [&str; 9] = [
    "connect_timeout",
    "delay_before_retry",
    "delay_loop",
    "inhibit_on_failure",
    "lb_kind",
    "lvs_method",
    "retry",
    "virtualhost",
    "weight",
];

impl Reader<'_> {
    /// Reads a `virtual_server` block, and adds a service to `self.source` for each address and
    /// port or firewall mark that it applies to.
    pub(super) fn read_virtual_server(&mut self, block: &Statement) {
        let protocol_name = block.value_of("protocol");
        if protocol_name.is_some_and(|name| name.eq_ignore_ascii_case("SCTP")) {
            let what = format!("virtual server {}", block.words[1..].join(" "));
            self.report_unsupported(
                block,
                format_args!("{what} is skipped: SCTP is not supported"),
            );
            return;
        }
        let protocol = protocol_name.and_then(|name| self.protocol(block, name));

        let mut service = self.settings(block);
        service.marked = protocol.unwrap_or(service.marked);

        let defaults = inherited_settings(block);
        let mut checks = Vec::new();
        for real in block.all("real_server") {
            if let Some(server) = self.real_server(real, &defaults) {
                checks.push((server, self.check(real, &defaults, &server)));
                service.servers.push(server);
            }
        }
        // Without checks, the setting has no effect, so it keeps onemac's default.
        let is_unchecked = checks.iter().all(|(_, check)| check.is_none());
        service.inhibit_on_failure = is_unchecked || inhibits_on_failure(block, &defaults);

        let targets = self.targets(block, protocol);
        let server_count = targets.len().saturating_mul(service.servers.len().max(1));
        // If the limit is exceeded, the caller fails the import.
        if targets.is_empty() || !self.usage.add_servers(server_count) {
            return;
        }
        if protocol.is_none() && targets.iter().any(|target| target.address().is_some()) {
            self.note_default_protocol(block);
        }

        let service_port = targets.iter().find_map(|target| match target {
            Target::Address { port, .. } if *port != 0 => Some(*port),
            _ => None,
        });
        (service.check, service.checks) = check::consolidate(checks, service_port);

        for target in targets {
            self.source.services.push(with_target(&service, target));
        }
    }

    fn protocol(&mut self, block: &Statement, text: &str) -> Option<Protocol> {
        match text.to_ascii_uppercase().as_str() {
            "TCP" => Some(Protocol::Tcp),
            "UDP" => Some(Protocol::Udp),
            _ => {
                self.report_unsupported(
                    block,
                    format_args!("`protocol {text}`: expected TCP or UDP; UDP is used instead"),
                );
                None
            }
        }
    }

    /// Adds a note that the default protocol is UDP, which few authors expect.
    fn note_default_protocol(&mut self, block: &Statement) {
        self.source.to_review.push(Note::new(
            block.line,
            format_args!(
                "virtual server {} has no `protocol`, and keepalived defaults to UDP, so the \
                 service has `protocols: [udp]`. Change it if you meant TCP",
                block.words[1..].join(" ")
            ),
        ));
    }

    /// Reads the settings of a virtual server, except for its target and real servers.
    fn settings(&mut self, block: &Statement) -> VirtualService {
        let placeholder_target = Target::Mark {
            mark: 0,
            ipv6: false,
        };
        let mut service = VirtualService::new(block.line, placeholder_target);
        if block.value() == Some("group") {
            service.name = block.word(2).map(str::to_owned);
        }

        self.report_keywords(&["virtual_server"], block);
        for statement in &block.block {
            if let Err(what) = self.apply_setting(statement, &mut service) {
                self.report_unsupported(statement, what);
            }
        }

        match service.sorry {
            Some((sorry, _)) => self.report_sorry_method(block, sorry),
            // Without a sorry server the quorum only runs scripts.
            None => service.quorum = WeightQuorum::ANY_SERVER,
        }
        service
    }

    fn apply_setting(
        &mut self,
        statement: &Statement,
        service: &mut VirtualService,
    ) -> Result<(), String> {
        let keyword = statement.keyword();
        let value = statement.value();

        match keyword {
            "lb_algo" | "lvs_sched" => {
                service.scheduler = scheduler(value.unwrap_or_default())
                    .map_err(|what| format!("{what}; {} is used instead", service.scheduler))?;
            }
            "sh-port" | "sh-fallback" | "mh-port" | "mh-fallback"
                if !keyword.starts_with(service.scheduler.as_str()) =>
            {
                self.report_ignored(statement, ignored_flag_note(keyword, &keyword[..2]));
            }
            "ops" | "sh-port" | "sh-fallback" | "mh-port" | "mh-fallback" | "flag-1" | "flag-2"
            | "flag-3" => service.flags.push(flag(keyword)?),
            "persistence_timeout" if value.is_none() => service.persistence = Some(PERSISTENCE),
            "persistence_timeout" => {
                let seconds: u64 = number(value, keyword)?;
                service.persistence = (seconds > 0).then(|| Duration::from_secs(seconds));
            }
            "persistence_granularity" => {
                service.netmask = netmask(value.unwrap_or_default())?;
                service.persistence = service.persistence.or(Some(PERSISTENCE));
            }
            "quorum" => service.quorum.weight = number(value, keyword)?,
            "hysteresis" => service.quorum.hysteresis = number(value, keyword)?,
            "sorry_server" => service.sorry = Some(endpoint(statement)?),
            _ => {}
        }
        Ok(())
    }

    fn report_sorry_method(&mut self, block: &Statement, sorry: IpAddr) {
        let method = block.get("lb_kind").or_else(|| block.get("lvs_method"));
        if let Some(statement) = block.get("sorry_server_lvs_method")
            && method.and_then(Statement::value) != statement.value()
        {
            self.report_unsupported(
                statement,
                format_args!(
                    "the sorry server {sorry} will use the same forwarding method as the real \
                     servers"
                ),
            );
        }
    }

    fn real_server(&mut self, real: &Statement, service: &Statement) -> Option<RealServer> {
        let parsed = endpoint(real).map_err(|what| format!("this real server is skipped: {what}"));
        let (address, port) = self.read(real, parsed)?;
        self.report_keywords(&["real_server"], real);

        let (method, tunnel) = match method_setting(real).or_else(|| method_setting(service)) {
            Some(statement) => self.forwarding_method(statement),
            None => (Method::Nat, Tunnel::Ipip),
        };
        let mut server = RealServer {
            tunnel,
            ..RealServer::new(real.line, address, port, method)
        };

        let inherited = service.get("weight").into_iter();
        for statement in inherited.chain(&real.block) {
            let keyword = statement.keyword();
            let field = match keyword {
                "weight" => &mut server.weight,
                "uthreshold" => &mut server.u_threshold,
                "lthreshold" => &mut server.l_threshold,
                _ => continue,
            };
            if let Some(value) = self.read(statement, number(statement.value(), keyword)) {
                *field = value;
            }
        }
        Some(server)
    }

    fn forwarding_method(&mut self, statement: &Statement) -> (Method, Tunnel) {
        if statement.has_word("csum") || statement.has_word("remcsum") {
            self.report_unsupported(statement, TUNNEL_CHECKSUM_NOTE);
        }

        let name = statement.value().unwrap_or_default();
        let method = self.read(statement, parse_method(name));
        let tunnel = self.read(statement, parse_tunnel(statement));
        (method.unwrap_or(Method::Nat), tunnel.unwrap_or_default())
    }

    /// The targets of a virtual server: an address and a port, a firewall mark, or a group of them.
    fn targets(&mut self, block: &Statement, protocol: Option<Protocol>) -> Vec<Target> {
        let ipv6 = match block.value_of("ip_family") {
            Some(family) => family == "inet6",
            None => block
                .all("real_server")
                .any(|real| real.value().is_some_and(|a| a.contains(':'))),
        };
        let protocol = protocol.unwrap_or(Protocol::Udp);

        if block.value() != Some("group") {
            let targets = target(&block.words[1..], protocol, ipv6)
                .map_err(|what| format!("this virtual server is skipped: {what}"));
            return self.read(block, targets).unwrap_or_default();
        }

        let name = block.word(2).unwrap_or_default();
        let Some(group) = self.groups.get(name).copied() else {
            self.report_unsupported(
                block,
                format_args!("the virtual_server_group `{name}` is not defined in this file"),
            );
            return Vec::new();
        };

        let mut targets = Vec::new();
        for entry in &group.block {
            let read = target(&entry.words, protocol, ipv6);
            let entry_targets = self.read(entry, read).unwrap_or_default();
            if !self.usage.add_servers(entry_targets.len().max(1)) {
                break;
            }
            targets.extend(entry_targets);
        }
        targets
    }
}

/// Returns a virtual server with only its [`INHERITED`] settings. Each real server looks them up,
/// and searching the whole block every time would take quadratic time.
fn inherited_settings(block: &Statement) -> Statement {
    let settings = INHERITED.iter().filter_map(|keyword| block.get(keyword));
    Statement {
        line: block.line,
        words: block.words.clone(),
        block: settings.cloned().collect(),
    }
}

/// Whether any real server of a virtual server has or inherits `inhibit_on_failure`.
fn inhibits_on_failure(block: &Statement, defaults: &Statement) -> bool {
    block.all("real_server").any(|real| {
        real.get("inhibit_on_failure")
            .or(defaults.get("inhibit_on_failure"))
            .is_some_and(|on| !is_off(on))
    })
}

/// Returns a copy of the service for one of its targets.
fn with_target(service: &VirtualService, target: Target) -> VirtualService {
    let mut service = VirtualService {
        target,
        ..service.clone()
    };
    let Target::Address { protocol, port, .. } = target else {
        return service;
    };

    // The kernel only accepts a service for all ports if it is persistent.
    if port == 0 {
        service.persistence.get_or_insert(PERSISTENCE);
    }
    // As in keepalived, one-packet scheduling does not apply to TCP.
    if protocol == Protocol::Tcp {
        service.flags.retain(|flag| *flag != Flag::Ops);
    }
    service
}

fn method_setting(block: &Statement) -> Option<&Statement> {
    block.get("lvs_method").or_else(|| block.get("lb_kind"))
}

/// Returns the note for a scheduler flag that keepalived ignores because it does not follow the
/// line that selects that scheduler.
fn ignored_flag_note(flag: &str, scheduler: &str) -> String {
    format!("`{flag}`: keepalived ignores this flag unless it comes after `lb_algo {scheduler}`")
}

fn parse_method(text: &str) -> Result<Method, String> {
    match text.to_ascii_uppercase().as_str() {
        "NAT" => Ok(Method::Nat),
        "DR" => Ok(Method::Direct),
        "TUN" => Ok(Method::Tunnel),
        _ => Err(format!(
            "`{text}` is not NAT, DR or TUN; NAT is used instead"
        )),
    }
}

/// Parses tunnel options such as `TUN type gue port 6080`.
fn parse_tunnel(statement: &Statement) -> Result<Tunnel, String> {
    match word_after(statement, "type") {
        Some(kind) => tunnel(kind, word_after(statement, "port")),
        None => Ok(Tunnel::Ipip),
    }
}

/// Parses the address and the optional port after a keyword.
fn endpoint(statement: &Statement) -> Result<(IpAddr, Option<u16>), String> {
    let text = statement.value().unwrap_or_default();
    let address = text
        .parse()
        .map_err(|_| format!("`{text}` is not an IP address"))?;
    let port = statement
        .word(2)
        .map(|port| number(Some(port), "port"))
        .transpose()?;
    Ok((address, port))
}

fn target(words: &[String], protocol: Protocol, ipv6: bool) -> Result<Vec<Target>, String> {
    let mut words = words.iter().map(String::as_str);
    let first = words.next().unwrap_or_default();
    if first == "fwmark" {
        let mark = number(words.next(), "fwmark")?;
        if mark == 0 {
            return Err("`fwmark` must not be 0".into());
        }
        let ipv6 = words.next().map_or(ipv6, |family| family == "inet6");
        return Ok(vec![Target::Mark { mark, ipv6 }]);
    }

    let port = match words.next() {
        Some(port) => number(Some(port), "port")?,
        None => 0,
    };
    let addresses = addresses(first)?;
    Ok(addresses
        .into_iter()
        .map(|address| Target::Address {
            protocol,
            address,
            port,
        })
        .collect())
}
