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
    RealServer, TUNNEL_CHECKSUM_NOTE, Target, VirtualService, flag, netmask, scheduler, tunnel,
};
use crate::notes::Note;

/// The default persistence timeout (`IPVS_SVC_PERSISTENT_TIMEOUT`).
const PERSISTENCE: Duration = Duration::from_secs(360);

impl Reader<'_> {
    pub(super) fn virtual_server(&mut self, block: &Statement) {
        let protocol = match block.get("protocol").and_then(Statement::value) {
            Some(text) if text.eq_ignore_ascii_case("SCTP") => {
                let what = format!("virtual server {}", block.words[1..].join(" "));
                return self.report_unsupported(
                    block,
                    format_args!("{what} is skipped: SCTP is not supported"),
                );
            }
            Some(text) if text.eq_ignore_ascii_case("TCP") => Some(Protocol::Tcp),
            Some(text) if text.eq_ignore_ascii_case("UDP") => Some(Protocol::Udp),
            Some(text) => {
                self.report_unsupported(
                    block,
                    format_args!("`protocol {text}`: expected TCP or UDP; UDP is used instead"),
                );
                None
            }
            None => None,
        };
        let mut service = self.settings(block);
        service.marked = protocol.unwrap_or(service.marked);
        let mut checks = Vec::new();
        for real in block.all("real_server") {
            if let Some(server) = self.real_server(real, block) {
                checks.push((server, self.check(real, block, &server)));
                service.servers.push(server);
            }
        }
        let inhibits = |real: &Statement| {
            real.get("inhibit_on_failure")
                .or(block.get("inhibit_on_failure"))
                .is_some_and(|on| !is_off(on))
        };
        service.inhibit_on_failure = block.all("real_server").any(inhibits)
            || checks.iter().all(|(_, check)| check.is_none());
        let targets = self.targets(block, protocol);
        if targets.is_empty()
            || !self
                .usage
                .add_servers(targets.len().saturating_mul(service.servers.len().max(1)))
        {
            return;
        }
        if protocol.is_none()
            && targets
                .iter()
                .any(|target| matches!(target, Target::Address { .. }))
        {
            self.note_udp(block);
        }
        let own = targets.iter().find_map(|target| match target {
            Target::Address { port, .. } if *port != 0 => Some(*port),
            _ => None,
        });
        (service.check, service.checks) = check::consolidate(checks, own);
        for target in targets {
            let persistence = match target {
                // The kernel only accepts a service for all ports if it is persistent.
                Target::Address { port: 0, .. } => service.persistence.or(Some(PERSISTENCE)),
                _ => service.persistence,
            };
            let mut service = VirtualService {
                target,
                persistence,
                ..service.clone()
            };
            // As in keepalived, one-packet scheduling does not apply to TCP.
            let is_tcp = matches!(
                target,
                Target::Address {
                    protocol: Protocol::Tcp,
                    ..
                }
            );
            service.flags.retain(|flag| *flag != Flag::Ops || !is_tcp);
            self.source.services.push(service);
        }
    }

    /// Adds a note that the default protocol is UDP, which few authors expect.
    fn note_udp(&mut self, block: &Statement) {
        self.source.to_fill_in.push(Note::new(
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
        let mut service = VirtualService::new(
            block.line,
            Target::Mark {
                mark: 0,
                ipv6: false,
            },
        );
        if block.value() == Some("group") {
            service.name = block.word(2).map(str::to_owned);
        }
        self.review(&["virtual_server"], block);
        for statement in &block.block {
            let keyword = statement.keyword();
            let value = statement.value();
            let read = match keyword {
                "lb_algo" | "lvs_sched" => match scheduler(value.unwrap_or_default()) {
                    Ok(scheduler) => {
                        service.scheduler = scheduler;
                        Ok(())
                    }
                    Err(what) => Err(format!("{what}; {} is used instead", service.scheduler)),
                },
                "sh-port" | "sh-fallback" | "mh-port" | "mh-fallback"
                    if !keyword.starts_with(service.scheduler.as_str()) =>
                {
                    self.report_ignored(statement, ignored(keyword, &keyword[..2]));
                    Ok(())
                }
                "ops" | "sh-port" | "sh-fallback" | "mh-port" | "mh-fallback" | "flag-1"
                | "flag-2" | "flag-3" => flag(keyword).map(|flag| service.flags.push(flag)),
                "persistence_timeout" => match value {
                    None => {
                        service.persistence = Some(PERSISTENCE);
                        Ok(())
                    }
                    value => number(value, keyword).map(|seconds| {
                        service.persistence =
                            Some(seconds).filter(|s| *s > 0).map(Duration::from_secs)
                    }),
                },
                "persistence_granularity" => netmask(value.unwrap_or_default()).map(|mask| {
                    service.netmask = mask;
                    service.persistence = service.persistence.or(Some(PERSISTENCE));
                }),
                "quorum" => number(value, keyword).map(|weight| service.quorum.0 = weight),
                "hysteresis" => number(value, keyword).map(|weight| service.quorum.1 = weight),
                "sorry_server" => endpoint(statement, 1).map(|sorry| service.sorry = Some(sorry)),
                _ => Ok(()),
            };
            self.read(statement, read);
        }
        // Without a sorry server the quorum only runs scripts.
        if service.sorry.is_none() {
            service.quorum = (1, 0);
        }
        if let Some((sorry, _)) = service.sorry
            && let Some(statement) = block.get("sorry_server_lvs_method")
            && block
                .get("lb_kind")
                .or_else(|| block.get("lvs_method"))
                .and_then(Statement::value)
                != statement.value()
        {
            self.report_unsupported(
                statement,
                format_args!(
                    "the sorry server {sorry} will use the same forwarding method as the real \
                     servers"
                ),
            );
        }
        service
    }

    fn real_server(&mut self, real: &Statement, service: &Statement) -> Option<RealServer> {
        let (address, port) = self.read(
            real,
            endpoint(real, 1).map_err(|what| format!("this real server is skipped: {what}")),
        )?;
        self.review(&["real_server"], real);
        let of = |block: &Statement| {
            ["lvs_method", "lb_kind"]
                .iter()
                .find_map(|k| block.get(k).cloned())
        };
        let (method, tunnel) = match of(real).or_else(|| of(service)) {
            None => (Method::Nat, Tunnel::Ipip),
            Some(statement) => {
                if statement
                    .words
                    .iter()
                    .any(|word| word == "csum" || word == "remcsum")
                {
                    self.report_unsupported(&statement, TUNNEL_CHECKSUM_NOTE);
                }
                let method = self.read(
                    &statement,
                    parse_method(statement.value().unwrap_or_default()),
                );
                let tunnel = self.read(&statement, parse_tunnel(&statement));
                (method.unwrap_or(Method::Nat), tunnel.unwrap_or_default())
            }
        };
        let mut server = RealServer {
            tunnel,
            ..RealServer::new(real.line, address, port, method)
        };
        let inherited = service.get("weight").into_iter();
        for statement in inherited.chain(&real.block) {
            let (keyword, value) = (statement.keyword(), statement.value());
            let read = match keyword {
                "weight" => number(value, keyword).map(|weight| server.weight = weight),
                "uthreshold" => number(value, keyword).map(|most| server.u_threshold = most),
                "lthreshold" => number(value, keyword).map(|least| server.l_threshold = least),
                _ => Ok(()),
            };
            self.read(statement, read);
        }
        Some(server)
    }

    /// The targets of a virtual server: an address and a port, a firewall mark, or a group of them.
    fn targets(&mut self, block: &Statement, protocol: Option<Protocol>) -> Vec<Target> {
        let ipv6 = match block.get("ip_family").and_then(Statement::value) {
            Some(family) => family == "inet6",
            None => block
                .all("real_server")
                .any(|real| real.value().is_some_and(|a| a.contains(':'))),
        };
        let protocol = protocol.unwrap_or(Protocol::Udp);
        if block.value() != Some("group") {
            let targets = target(&block.words[1..], protocol, ipv6);
            return self
                .read(
                    block,
                    targets.map_err(|what| format!("this virtual server is skipped: {what}")),
                )
                .unwrap_or_default();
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
            let more = self.read(entry, read).unwrap_or_default();
            if !self.usage.add_servers(more.len().max(1)) {
                break;
            }
            targets.extend(more);
        }
        targets
    }
}

/// Returns the note for a scheduler flag that keepalived ignores because it does not follow the
/// line that selects that scheduler.
fn ignored(flag: &str, scheduler: &str) -> String {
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

/// Parses an address and an optional port, starting at the word with index `first`.
fn endpoint(statement: &Statement, first: usize) -> Result<(IpAddr, Option<u16>), String> {
    let text = statement.word(first).unwrap_or_default();
    let address = text
        .parse()
        .map_err(|_| format!("`{text}` is not an IP address"))?;
    let port = statement
        .word(first + 1)
        .map(|port| number(Some(port), "port"))
        .transpose()?;
    Ok((address, port))
}

fn target(words: &[String], protocol: Protocol, ipv6: bool) -> Result<Vec<Target>, String> {
    let word = |index: usize| words.get(index).map(String::as_str);
    if word(0) == Some("fwmark") {
        let mark = number(word(1), "fwmark")?;
        if mark == 0 {
            return Err("`fwmark` must not be 0".into());
        }
        let ipv6 = word(2).map_or(ipv6, |family| family == "inet6");
        return Ok(vec![Target::Mark { mark, ipv6 }]);
    }
    let port = word(1)
        .map(|port| number(Some(port), "port"))
        .transpose()?
        .unwrap_or(0);
    let addresses = addresses(word(0).unwrap_or_default())?;
    Ok(addresses
        .into_iter()
        .map(|address| Target::Address {
            protocol,
            address,
            port,
        })
        .collect())
}
