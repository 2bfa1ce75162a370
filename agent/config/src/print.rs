//! Prints a config in canonical form, including default and derived values, with keys in the same
//! order as in the documentation.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::address::bits;
use crate::bytes::BytePattern;
use crate::duration;
use crate::keywords::{Affinity, AllFailed, Balance, Rcode, RecordType, Track, Xdp};
use crate::model::{
    Backends, Check, CheckKind, ClusterConfig, Gateway, Host, IpvsTimeouts, LoadSignal, Netmask,
    Quorum, RoleHook, Server, ServerAddress, Service, ServiceAddress, ServiceHost, ServiceRoute,
    SorryServer, Timing, TlsOptions, Tunnel,
};
use crate::read::{ipv4_netmask, print_range};

impl ClusterConfig {
    /// Formats the config as YAML that round-trips through [`crate::parse`]. Equivalent files
    /// produce identical output. Hosts compare this text with each other, even across versions, so
    /// newer keys are omitted when they have their default value.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        let mut out = Block::default();
        out.line(0, "cluster", text(&self.cluster));
        out.line(0, "secret_file", text(&self.secret_file.to_string_lossy()));

        let vips = self
            .vips
            .iter()
            .map(|ip| vip(*ip, self.vip_prefixes.get(ip).copied()));
        out.line(0, "vips", list(vips));
        out.line(0, "mac", format!("\"{}\"", self.mac));
        out.line(0, "link", self.link);
        out.line(0, "slices", self.slices);
        out.line(0, "affinity", self.affinity);
        out.line(0, "partition", self.partition);
        if self.router {
            out.line(0, "router", self.router);
        }

        out.timing(&self.timing);
        out.open(0, "hosts");
        for host in &self.hosts {
            out.host(host);
        }
        out.optional_features(self);

        if !self.services.is_empty() {
            out.open(0, "services");
            out.0 += &services_to_yaml(&self.services, self.affinity);
        }
        out.0
    }
}

/// Formats services as entries of the `services` list. `affinity` is the cluster-wide setting.
#[must_use]
pub fn services_to_yaml(services: &[Service], affinity: Affinity) -> String {
    let mut out = Block::default();
    for service in services {
        out.service(service, affinity);
    }
    out.0
}

/// Builds block style YAML, with one key on each line.
#[derive(Default)]
struct Block(String);

impl Block {
    fn line(&mut self, indent: usize, key: &str, value: impl std::fmt::Display) {
        // Writing to a `String` cannot fail.
        let _ = writeln!(self.0, "{:indent$}{key}: {value}", "");
    }

    fn optional(&mut self, indent: usize, key: &str, value: Option<impl std::fmt::Display>) {
        if let Some(value) = value {
            self.line(indent, key, value);
        }
    }

    fn open(&mut self, indent: usize, key: &str) {
        let _ = writeln!(self.0, "{:indent$}{key}:", "");
    }

    /// Writes the first line of a list entry.
    fn entry(&mut self, indent: usize, key: &str, value: &str) {
        let _ = writeln!(self.0, "{:indent$}- {key}: {value}", "");
    }

    /// Writes a service's key whose value is a list, with one entry per line.
    fn entries(&mut self, key: &str, entries: impl Iterator<Item = String>) {
        self.open(4, key);
        for entry in entries {
            let _ = writeln!(self.0, "      - {entry}");
        }
    }

    fn timing(&mut self, timing: &Timing) {
        self.open(0, "timing");
        self.line(2, "heartbeat", duration::print(timing.heartbeat));
        self.line(2, "lease", duration::print(timing.lease));
        self.line(2, "drain_timeout", duration::print(timing.drain_timeout));

        if timing.reset_after != Timing::default().reset_after {
            self.line(2, "reset_after", duration::print(timing.reset_after));
        }
        self.optional(2, "stop_timeout", timing.stop_timeout.map(duration::print));
    }

    /// Writes the top-level keys of the features that are off by default.
    fn optional_features(&mut self, config: &ClusterConfig) {
        if let Some(metrics) = &config.metrics {
            let mapping = format!("{{ listen: \"{}\" }}", metrics.listen);
            self.line(0, "metrics", mapping);
        }

        if let Some(sync) = &config.sync {
            let interface = text(&sync.interface);
            let mapping = format!("{{ interface: {interface}, id: {} }}", sync.id);
            self.line(0, "sync", mapping);
        }
        if let Some(timeouts) = &config.ipvs_timeouts {
            self.line(0, "ipvs_timeouts", ipvs_timeouts(timeouts));
        }

        if config.xdp != Xdp::Off {
            self.line(0, "xdp", config.xdp);
        }
        if !config.on_event.is_empty() {
            self.line(0, "on_event", words(&config.on_event));
        }
    }

    fn host(&mut self, host: &Host) {
        self.entry(2, "name", &text(&host.name));
        self.line(4, "gossip", format_args!("\"{}\"", host.gossip));
        self.line(4, "interface", text(&host.interface));
        self.line(4, "weight", host.weight);
        if !host.accept_apply {
            self.line(4, "accept_apply", false);
        }
    }

    /// Writes one entry of `services`. Most keys are omitted if they have their default value.
    fn service(&mut self, service: &Service, cluster_affinity: Affinity) {
        self.entry(2, "name", &text(&service.name));
        self.ports_and_protocols(service);

        match &service.follows {
            Some(leader) => self.line(4, "follows", text(leader)),
            None => self.distribution(service, cluster_affinity),
        }
        if service.track != Track::Auto {
            self.line(4, "track", service.track);
        }
        if service.forwarded {
            self.line(4, "forwarded", true);
        }
        if !service.early_takeover {
            self.line(4, "early_takeover", false);
        }
        if !service.vips.is_empty() {
            let vips = service.vips.iter().copied().map(address);
            self.line(4, "vips", list(vips));
        }

        self.optional(4, "slow_start", service.slow_start.map(duration::print));
        if service.balance != Balance::Fixed {
            self.line(4, "balance", service.balance);
        }
        self.optional(
            4,
            "load_signal",
            service.load_signal.as_ref().map(load_signal),
        );

        if service.all_failed != AllFailed::Serve {
            self.line(4, "all_failed", service.all_failed);
        }
        match &service.check[..] {
            [] => {}
            [check] => self.line(4, "check", health_check(check)),
            several => self.entries("check", several.iter().map(health_check)),
        }
        if !service.track_interfaces.is_empty() {
            self.line(4, "track_interfaces", words(&service.track_interfaces));
        }

        if !service.addresses.is_empty() {
            self.entries("addresses", service.addresses.iter().map(service_address));
        }
        if !service.routes.is_empty() {
            self.entries("routes", service.routes.iter().map(service_route));
        }
        if !service.role_hooks.is_empty() {
            self.entries("role_hooks", service.role_hooks.iter().map(role_hook));
        }
        if let Some(backends) = &service.backends {
            self.backends(backends);
        }
    }

    fn ports_and_protocols(&mut self, service: &Service) {
        if !service.ports.is_empty() {
            let ports = service.ports.iter().copied().map(print_range);
            self.line(4, "ports", list(ports));
        }

        if !service.protocols.is_empty() {
            let with_ports = service.protocols.iter().map(ToString::to_string);
            let portless = service.portless.iter().map(ToString::to_string);
            self.line(4, "protocols", list(with_ports.chain(portless)));
        }
    }

    /// Writes the keys that control which hosts serve a service and how clients are distributed
    /// among them.
    fn distribution(&mut self, service: &Service, cluster_affinity: Affinity) {
        self.line(4, "mode", service.mode);
        if !service.hosts.is_empty() {
            self.line(4, "hosts", list(service.hosts.iter().map(service_host)));
        }

        if service.preempt {
            self.line(4, "preempt", service.preempt);
        }
        if let Some(delay) = service.preempt_delay {
            self.line(4, "preempt_delay", duration::print(delay));
        }
        if service.cut_connections {
            self.line(4, "cut_connections", true);
        }

        if service.affinity != cluster_affinity {
            self.line(4, "affinity", service.affinity);
        }
    }

    fn backends(&mut self, backends: &Backends) {
        self.open(4, "backends");
        self.line(6, "method", backends.method);
        self.optional(6, "tunnel", tunnel(backends.tunnel));
        self.line(6, "engine", backends.engine);

        self.line(6, "scheduler", backends.scheduler);
        if !backends.flags.is_empty() {
            let flags = backends.flags.iter().map(ToString::to_string);
            self.line(6, "flags", list(flags));
        }
        self.optional(6, "persistence", backends.persistence.map(duration::print));
        self.optional(6, "netmask", backends.netmask.map(netmask));
        self.optional(6, "fwmark", backends.fwmark);

        self.optional(6, "gateway", backends.gateway.as_ref().map(gateway));
        if backends.snat {
            self.line(6, "snat", true);
        }
        self.optional(6, "test_client", backends.test_client.map(address));

        self.optional(6, "quorum", quorum(backends.quorum));
        self.optional(6, "sorry", backends.sorry.as_ref().map(sorry));
        self.optional(6, "slow_start", backends.slow_start.map(duration::print));
        if !backends.inhibit_on_failure {
            self.line(6, "inhibit_on_failure", false);
        }

        self.open(6, "servers");
        for entry in &backends.servers {
            let _ = writeln!(self.0, "        - {}", server(entry));
        }
        if let Some(check) = &backends.check {
            self.line(6, "check", health_check(check));
        }
    }
}

fn tunnel(tunnel: Tunnel) -> Option<String> {
    match tunnel {
        Tunnel::Ipip => None,
        Tunnel::Gue { port } => Some(format!("{{ type: gue, port: {port} }}")),
        Tunnel::Gre => Some("{ type: gre }".into()),
    }
}

fn quorum(quorum: Quorum) -> Option<String> {
    match quorum {
        Quorum::Servers(1) => None,
        Quorum::Servers(least) => Some(least.to_string()),
        Quorum::Weight {
            weight,
            hysteresis: 0,
        } => Some(format!("{{ weight: {weight} }}")),
        Quorum::Weight { weight, hysteresis } => {
            Some(format!("{{ weight: {weight}, hysteresis: {hysteresis} }}"))
        }
    }
}

fn service_host(host: &ServiceHost) -> String {
    match host.weight {
        None => text(&host.name),
        Some(weight) => format!("{{ name: {}, weight: {weight} }}", text(&host.name)),
    }
}

fn service_address(entry: &ServiceAddress) -> String {
    let is_subnet = entry.prefix_length < bits(entry.address);
    let prefix_length = is_subnet.then_some(entry.prefix_length);
    format!(
        "{{ address: {}, interface: {} }}",
        vip(entry.address, prefix_length),
        text(&entry.interface)
    )
}

fn service_route(route: &ServiceRoute) -> String {
    let mut out = Flow::default();
    // `default` takes its IP version from the next hop.
    if route.prefix_length == 0 && route.via.is_some() {
        out.key("to", "default");
    } else {
        out.key("to", vip(route.to, Some(route.prefix_length)));
    }

    out.optional("via", route.via.map(address));
    out.optional("interface", route.interface.as_deref().map(text));
    out.optional("source", route.source.map(address));
    out.optional("metric", route.metric);
    out.optional("table", route.table);
    out.end()
}

fn load_signal(signal: &LoadSignal) -> String {
    let mut out = Flow::default();
    out.key("command", words(&signal.command));
    out.optional("user", signal.user.as_deref().map(text));
    out.key("timeout", duration::print(signal.timeout));
    out.end()
}

fn role_hook(hook: &RoleHook) -> String {
    let mut out = Flow::default();
    out.key("when", list(hook.when.iter().map(ToString::to_string)));
    out.key("command", words(&hook.command));
    out.optional("user", hook.user.as_deref().map(text));
    out.key("timeout", duration::print(hook.timeout));
    if !hook.kill {
        out.key("kill", false);
    }
    if !hook.repeat {
        out.key("repeat", false);
    }
    out.end()
}

impl Check {
    /// Formats the check as it appears in [`ClusterConfig::to_yaml`].
    #[must_use]
    pub fn to_yaml(&self) -> String {
        health_check(self)
    }
}

fn health_check(check: &Check) -> String {
    let mut out = Flow::default();
    kind(&mut out, &check.kind);
    out.optional("port", check.port);

    out.key("interval", duration::print(check.interval));
    out.optional(
        "healthy_interval",
        check.healthy_interval.map(duration::print),
    );
    out.key("timeout", duration::print(check.timeout));
    out.key("fall", check.fall);
    out.key("rise", check.rise);

    if check.feedback {
        out.key("feedback", true);
    }
    if let Some(role) = check.role {
        out.key("role", role.as_str());
    }
    if check.active_only {
        out.key("active_only", true);
        out.key("start_period", duration::print(check.start_period));
    }
    out.end()
}

/// Writes a check's `type` and the keys that are specific to that type.
fn kind(out: &mut Flow, kind: &CheckKind) {
    match kind {
        CheckKind::Tcp => out.key("type", "tcp"),
        CheckKind::Tls { tls } => {
            out.key("type", "tls");
            out.optional("host", tls.name.as_deref().map(quoted));
            out.tls(tls);
        }
        CheckKind::Http {
            tls,
            path,
            host,
            status,
            header,
            body,
            digest,
        } => {
            out.key("type", if tls.is_some() { "https" } else { "http" });
            out.key("path", quoted(path));
            out.optional("host", host.as_deref().map(quoted));

            out.optional("status", one_or_more(status, status_range));
            if let Some((name, value)) = header {
                out.key("header", quoted(&format!("{name}: {value}")));
            }
            out.optional("body", body.as_deref().map(quoted));
            out.optional("digest", digest.as_deref().map(quoted));
            if let Some(tls) = tls {
                out.tls(tls);
            }
        }
        CheckKind::Dns {
            query,
            random_label,
            record,
            rcode,
            answer,
        } => {
            out.key("type", "dns");
            out.key("query", quoted(query));
            if *random_label {
                out.key("random_label", true);
            }
            if *record != RecordType::A {
                out.key("record", record);
            }
            if *rcode != Rcode::defaults(*random_label) {
                out.optional("rcode", one_or_more(rcode, Rcode::to_string));
            }
            out.optional("answer", answer.as_deref().map(quoted));
        }
        CheckKind::Udp { send, reply } => {
            out.key("type", "udp");
            if !send.is_empty() {
                out.key("send", quoted(&send.to_string()));
            }
            out.optional("reply", reply.as_ref().map(udp_reply));
        }
        CheckKind::Smtp { host } => {
            out.key("type", "smtp");
            out.optional("host", host.as_deref().map(quoted));
        }
        CheckKind::Exec { command, user } => {
            out.key("type", "exec");
            out.key("command", words(command));
            out.optional("user", user.as_deref().map(text));
        }
    }
}

fn udp_reply(reply: &BytePattern) -> String {
    if reply.is_empty() {
        "any".to_owned()
    } else {
        quoted(&reply.to_string())
    }
}

fn status_range(range: &RangeInclusive<u16>) -> String {
    match (range.start(), range.end()) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    }
}

/// Formats the values of a key that takes one or a list. A single one is not wrapped in a list. That
/// must not change, because hosts compare the printed form.
fn one_or_more<T>(values: &[T], format: fn(&T) -> String) -> Option<String> {
    match values {
        [] => None,
        [one] => Some(format(one)),
        several => Some(list(several.iter().map(format))),
    }
}

/// Builds a single-line (flow style) YAML mapping.
#[derive(Default)]
struct Flow(String);

impl Flow {
    fn key(&mut self, key: &str, value: impl std::fmt::Display) {
        let opening = if self.0.is_empty() { "{" } else { "," };
        let _ = write!(self.0, "{opening} {key}: {value}");
    }

    fn optional(&mut self, key: &str, value: Option<impl std::fmt::Display>) {
        if let Some(value) = value {
            self.key(key, value);
        }
    }

    fn tls(&mut self, tls: &TlsOptions) {
        self.optional("ca", tls.ca.as_ref().map(|ca| text(&ca.to_string_lossy())));
        if !tls.verify {
            self.key("verify", false);
        }

        if let Some(client) = &tls.client {
            self.key("client_cert", text(&client.cert.to_string_lossy()));
            if let Some(key) = &client.key {
                self.key("client_key", text(&key.to_string_lossy()));
            }
        }
    }

    fn end(self) -> String {
        self.0 + " }"
    }
}

fn netmask(mask: Netmask) -> String {
    match mask {
        Netmask::V4(length) => ipv4_netmask(length).to_string(),
        Netmask::V6(length) => length.to_string(),
    }
}

fn ipvs_timeouts(IpvsTimeouts { tcp, tcpfin, udp }: &IpvsTimeouts) -> String {
    let mut out = Flow::default();
    for (key, timeout) in [("tcp", tcp), ("tcpfin", tcpfin), ("udp", udp)] {
        out.optional(key, timeout.map(duration::print));
    }
    out.end()
}

fn gateway(gateway: &Gateway) -> String {
    let mut out = Flow::default();
    out.key("address", address(gateway.address));
    out.key("interface", text(&gateway.interface));
    out.end()
}

fn sorry(sorry: &SorryServer) -> String {
    let mut out = Flow::default();
    out.key("address", server_address(sorry.address));
    out.optional("port", sorry.port);
    out.end()
}

fn server(server: &Server) -> String {
    let mut out = Flow::default();
    out.optional("name", server.name.as_deref().map(text));
    out.key("address", server_address(server.address));
    out.optional("port", server.port);
    out.key("weight", server.weight);

    if server.u_threshold != 0 {
        out.key("u_threshold", server.u_threshold);
    }
    if server.l_threshold != 0 {
        out.key("l_threshold", server.l_threshold);
    }

    out.optional("check", server.check.as_ref().map(health_check));
    out.end()
}

fn server_address(server: ServerAddress) -> String {
    match server {
        ServerAddress::Ip(ip) => address(ip),
        ServerAddress::Local => "local".to_owned(),
    }
}

fn words(words: &[String]) -> String {
    list(words.iter().map(|word| text(word)))
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(", "))
}

fn vip(vip: IpAddr, prefix_length: Option<u8>) -> String {
    match prefix_length {
        None => address(vip),
        Some(length) if vip.is_ipv6() => format!("\"{vip}/{length}\""),
        Some(length) => format!("{vip}/{length}"),
    }
}

fn address(address: IpAddr) -> String {
    if address.is_ipv6() {
        format!("\"{address}\"")
    } else {
        address.to_string()
    }
}

/// Formats a string, quoting it unless every YAML parser would read the unquoted form as the same
/// string.
fn text(text: &str) -> String {
    const RESERVED: [&str; 9] = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"];

    let has_plain_start = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/');
    let has_plain_characters = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/'));
    let is_reserved = RESERVED.iter().any(|word| word.eq_ignore_ascii_case(text));

    if has_plain_start && has_plain_characters && !is_reserved {
        text.to_owned()
    } else {
        quoted(text)
    }
}

/// Formats a double-quoted string. Validated strings contain no control characters. All non-ASCII
/// characters are escaped, because YAML does not allow some of them.
fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            ' '..='~' => out.push(c),
            c => {
                let _ = write!(out, "\\U{:08x}", u32::from(c));
            }
        }
    }
    out.push('"');
    out
}
