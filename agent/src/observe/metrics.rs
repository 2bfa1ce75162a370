//! Renders a status as metrics in the Prometheus text format.
//!
//! To add a metric, add a row to both [`METRICS`] and docs/reference/metrics.md. A test checks that
//! they match.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use onemac_config::{Keyword, Role};
use onemac_decisions::message::VERSION;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::observe::status::{
    Backend, CheckState, Host, Service, ServiceEligibility, ServiceMode, State, Status, Traffic,
    Warning,
};

/// Media type of [`text()`].
pub const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The samples of one metric, each with its labels.
type Samples = Vec<Sample>;

struct Sample {
    labels: Vec<(&'static str, String)>,
    value: f64,
}

/// A metric definition. It is a counter if the name ends in `_total`, and a gauge otherwise.
struct Metric {
    name: &'static str,
    help: &'static str,
    read: fn(&Status) -> Samples,
}

const fn metric(name: &'static str, help: &'static str, read: fn(&Status) -> Samples) -> Metric {
    Metric { name, help, read }
}

const METRICS: &[Metric] = &[
    metric(
        "onemac_build_info",
        "Version of the agent and of its wire format",
        build_info,
    ),
    metric(
        "onemac_start_time_seconds",
        "Start time of the agent process, in seconds since the Unix epoch",
        |status| plain(status.counters.started_s),
    ),
    metric(
        "onemac_state",
        "State of this host: 1 for the current state, 0 for the others",
        local_state,
    ),
    metric(
        "onemac_lease_remaining_seconds",
        "Time until the lease expires and the kernel stops accepting VIP traffic, unless it is \
         renewed",
        |status| plain(seconds(status.lease_ms)),
    ),
    metric(
        "onemac_lease_lapses_total",
        "Number of times the lease expired while the agent was running",
        |status| plain(status.counters.leases_expired),
    ),
    metric(
        "onemac_lease_renewals_total",
        "Number of lease renewals",
        |status| plain(status.counters.renewals),
    ),
    metric(
        "onemac_view_agreed",
        "Whether all hosts agree on the cluster membership",
        |status| plain(status.view.agreed),
    ),
    metric(
        "onemac_view_disagreement_seconds",
        "Time for which the hosts have disagreed on the cluster membership; 0 if they agree",
        |status| plain(seconds(status.view.disagreed_ms)),
    ),
    metric(
        "onemac_view_changes_total",
        "Number of cluster membership changes seen by this host",
        |status| plain(status.counters.views),
    ),
    metric(
        "onemac_hosts",
        "Number of hosts in the configuration",
        |status| plain(status.hosts.len() as u64),
    ),
    metric(
        "onemac_host_alive",
        "Whether a host is up, meaning that its last heartbeat is recent enough",
        |status| per_host(status, |host| Some(host.alive)),
    ),
    metric(
        "onemac_host_heard_seconds",
        "Time since the last heartbeat from a host",
        |status| per_host(status, |host| host.heard_ms.map(seconds)),
    ),
    metric(
        "onemac_host_slices",
        "Number of slices that a host reports serving",
        host_slices,
    ),
    metric(
        "onemac_host_weight_ratio",
        "Part of its weight that a host has for a service; below 1 during `slow_start` or with \
         `balance: load`",
        weight_ratios,
    ),
    metric(
        "onemac_host_share_reduced",
        "Present with the value 1 while a host has a reduced share of a service, by reason: \
         slow-start or load",
        reduced_shares,
    ),
    metric(
        "onemac_host_overloaded",
        "Whether a host's server has not kept up with its clients for several seconds",
        |status| per_host_and_service(status, |state| Some(state.overload.is_some())),
    ),
    metric(
        "onemac_host_loss_ratio",
        "Part of its requests that an overloaded host loses; absent unless that is measured",
        loss_ratios,
    ),
    metric(
        "onemac_host_service_healthy",
        "Whether a service is healthy on a host; 1 if it has no health check",
        host_service_health,
    ),
    metric(
        "onemac_host_zone_serial",
        "Serial of a DNS zone, as a host's SOA check receives it",
        zone_serials,
    ),
    metric(
        "onemac_host_blind",
        "Whether a host cannot receive or reply to VIP traffic although other hosts can",
        |status| per_host(status, |host| Some(host.no_delivery)),
    ),
    metric(
        "onemac_host_probe_seconds",
        "Time since the last delivery probe from a host",
        probe_ages,
    ),
    metric(
        "onemac_hosts_gone_total",
        "Number of times a host was declared down",
        |status| plain(status.counters.hosts_down),
    ),
    metric(
        "onemac_slices",
        "Number of slices on this host by state: accepted, changing (handover in progress) or \
         moved (handed over, connections may remain)",
        local_slices,
    ),
    metric(
        "onemac_service_slices",
        "Total number of slices of a service across the cluster; absent if the service is off",
        |status| {
            per_service(status, |service| {
                (service.mode != ServiceMode::Off).then_some(status.slices)
            })
        },
    ),
    metric(
        "onemac_service_role",
        "Role of this host in a service with `mode: single`: 1 for the current role, 0 for the \
         others",
        service_roles,
    ),
    metric(
        "onemac_slices_acquired_total",
        "Number of slices that this host has taken over",
        |status| plain(status.counters.slices_acquired),
    ),
    metric(
        "onemac_slices_released_total",
        "Number of slices that this host has released",
        |status| plain(status.counters.slices_released),
    ),
    metric(
        "onemac_early_takeovers_total",
        "Number of times this host has begun to answer the DNS queries of a host in doubt",
        |status| {
            let counts = &status.counters.early_takeovers;
            per_service(status, |service| counts.get(&service.name).copied())
        },
    ),
    metric(
        "onemac_moved_connections",
        "Number of connections that remain on a host for slices that it has handed over",
        |status| per_host(status, |host| Some(host.connections)),
    ),
    metric(
        "onemac_checks_total",
        "Number of health checks run on this host, by result",
        check_results,
    ),
    metric(
        "onemac_backend_healthy",
        "Whether this director considers a real server healthy; 1 if it has no health check",
        |status| per_backend(status, |backend| Some(backend.healthy)),
    ),
    metric(
        "onemac_backend_weight",
        "Current weight of a real server; 0 if it is drained",
        |status| per_backend(status, |backend| Some(f64::from(backend.weight))),
    ),
    metric(
        "onemac_backend_connections",
        "Number of open TCP connections to a real server through this director",
        |status| per_backend(status, |backend| backend.connections),
    ),
    metric(
        "onemac_backend_new_connections_total",
        "Number of connections that this director has forwarded to a real server",
        |status| per_backend(status, |backend| backend.traffic.connections),
    ),
    metric(
        "onemac_backend_packets_total",
        "Number of packets to and from a real server through this director",
        |status| backend_traffic(status, |traffic| [traffic.packets_in, traffic.packets_out]),
    ),
    metric(
        "onemac_backend_bytes_total",
        "Number of bytes to and from a real server through this director",
        |status| backend_traffic(status, |traffic| [traffic.bytes_in, traffic.bytes_out]),
    ),
    metric(
        "onemac_backends_failed",
        "Whether a service has too few healthy real servers, so that new connections go to the \
         sorry server or follow `all_failed`",
        |status| {
            per_service(status, |service| {
                let has_backends = !service.backends.is_empty();
                has_backends.then_some(service.last_resort.is_some())
            })
        },
    ),
    metric(
        "onemac_forwarded_connections_total",
        "Number of connections that this director has forwarded for a service",
        |status| per_service(status, |service| service.traffic.connections),
    ),
    metric(
        "onemac_forwarded_packets_total",
        "Number of packets to and from a service's real servers through this director",
        |status| service_traffic(status, |traffic| [traffic.packets_in, traffic.packets_out]),
    ),
    metric(
        "onemac_forwarded_bytes_total",
        "Number of bytes to and from a service's real servers through this director",
        |status| service_traffic(status, |traffic| [traffic.bytes_in, traffic.bytes_out]),
    ),
    metric(
        "onemac_check_results_lost_total",
        "Number of health check results dropped because the agent was busy",
        |status| plain(status.counters.checks_lost),
    ),
    metric(
        "onemac_commits_total",
        "Number of nftables updates that changed this host's slices, by result",
        commit_results,
    ),
    metric(
        "onemac_commit_seconds_total",
        "Total time spent on nftables updates that changed this host's slices",
        |status| plain(status.counters.commits.seconds),
    ),
    metric(
        "onemac_datagrams_total",
        "Number of gossip datagrams, by outcome",
        datagram_outcomes,
    ),
    metric(
        "onemac_packets_total",
        "Number of VIP packets by outcome: accepted, rejected, or relayed to the new owner of \
         their slice",
        packet_outcomes,
    ),
    metric(
        "onemac_xdp_dropped_packets_total",
        "Number of packets for other hosts' slices that XDP has dropped",
        |status| optional(status.xdp_dropped),
    ),
    metric(
        "onemac_conntrack_entries",
        "Number of conntrack entries on the whole host",
        |status| optional(status.conntrack.map(|table| table.count)),
    ),
    metric(
        "onemac_conntrack_entries_limit",
        "Maximum number of conntrack entries",
        |status| optional(status.conntrack.map(|table| table.max)),
    ),
    metric(
        "onemac_warnings",
        "Number of active warnings in `onemac status`",
        |status| plain(status.warnings.len() as u64),
    ),
    metric(
        "onemac_faults",
        "Number of active warnings by kind; `urgent` is true if clients are affected",
        |status| count_warnings(status, "kind", |warning| &warning.kind),
    ),
    metric(
        "onemac_active_warnings",
        "Number of active warnings by the code that `onemac explain` describes; `urgent` is true \
         if clients are affected",
        |status| count_warnings(status, "code", |warning| &warning.code),
    ),
    metric(
        "onemac_events_delivered_total",
        "Number of events delivered to the `on_event` command",
        |status| plain(status.counters.events_delivered),
    ),
    metric(
        "onemac_events_undelivered_total",
        "Number of events that could not be delivered to the `on_event` command",
        |status| plain(status.counters.events_undelivered),
    ),
    metric(
        "onemac_log_lines_lost_total",
        "Number of log lines dropped because the log destination was blocked or closed",
        |status| plain(status.counters.log_lines_lost),
    ),
];

fn sample(labels: &[(&'static str, &str)], value: impl Into<Number>) -> Sample {
    let labels = labels.iter().map(|&(name, text)| (name, text.to_owned()));
    Sample {
        labels: labels.collect(),
        value: value.into().0,
    }
}

/// Returns a single sample without labels.
fn plain(value: impl Into<Number>) -> Samples {
    vec![sample(&[], value)]
}

/// Returns a single sample without labels, if there is a value.
fn optional(value: Option<u64>) -> Samples {
    value.map_or(Vec::new(), plain)
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

/// Returns one sample per host, skipping hosts that have no value.
fn per_host<T: Into<Number>>(status: &Status, value: fn(&Host) -> Option<T>) -> Samples {
    status
        .hosts
        .iter()
        .filter_map(|host| Some(sample(&[("host", &host.name)], value(host)?)))
        .collect()
}

/// Returns one sample per service, skipping services that have no value.
fn per_service<T: Into<Number>>(status: &Status, value: impl Fn(&Service) -> Option<T>) -> Samples {
    status
        .services
        .iter()
        .filter_map(|service| Some(sample(&[("service", &service.name)], value(service)?)))
        .collect()
}

/// Returns one sample per host and service, skipping those that have no value.
fn per_host_and_service<T: Into<Number>>(
    status: &Status,
    value: fn(&ServiceEligibility) -> Option<T>,
) -> Samples {
    let mut samples = Vec::new();
    for host in &status.hosts {
        for (service, state) in &host.services {
            let labels = [("host", host.name.as_str()), ("service", service)];
            samples.extend(value(state).map(|value| sample(&labels, value)));
        }
    }
    samples
}

/// Returns one sample per real server, skipping servers that have no value.
fn per_backend<T: Into<Number>>(status: &Status, value: fn(&Backend) -> Option<T>) -> Samples {
    let mut samples = Vec::new();
    for service in &status.services {
        for backend in &service.backends {
            let server = server(backend);
            let labels = [("service", service.name.as_str()), ("server", &server)];
            samples.extend(value(backend).map(|value| sample(&labels, value)));
        }
    }
    samples
}

fn build_info(_: &Status) -> Samples {
    let version = env!("CARGO_PKG_VERSION");
    let protocol = VERSION.to_string();
    vec![sample(
        &[("version", version), ("protocol", &protocol)],
        1.0,
    )]
}

fn local_state(status: &Status) -> Samples {
    State::LOCAL
        .map(|state| sample(&[("state", &state.to_string())], status.state == state))
        .into()
}

fn host_slices(status: &Status) -> Samples {
    let mut samples = Vec::new();
    for host in &status.hosts {
        for (service, count) in &host.slices {
            let labels = [("host", host.name.as_str()), ("service", service)];
            samples.push(sample(&labels, *count));
        }
    }
    samples
}

fn weight_ratios(status: &Status) -> Samples {
    per_host_and_service(status, |state| {
        let percent = state.reduced_share.map_or(100, |share| share.percent);
        Some(f64::from(percent) / 100.0)
    })
}

fn loss_ratios(status: &Status) -> Samples {
    per_host_and_service(status, |state| {
        let percent = state.overload?.loss_percent?;
        Some(f64::from(percent) / 100.0)
    })
}

fn reduced_shares(status: &Status) -> Samples {
    let mut samples = Vec::new();
    for host in &status.hosts {
        for (service, state) in &host.services {
            if let Some(share) = state.reduced_share {
                let labels = [
                    ("host", host.name.as_str()),
                    ("service", service),
                    ("reason", share.reason.name()),
                ];
                samples.push(sample(&labels, true));
            }
        }
    }
    samples
}

fn host_service_health(status: &Status) -> Samples {
    per_host_and_service(status, |state| {
        Some(state.healthy || state.check == CheckState::NoEndpoint)
    })
}

fn zone_serials(status: &Status) -> Samples {
    let mut samples = Vec::new();
    for host in &status.hosts {
        for entry in &host.zones {
            let labels = [
                ("host", host.name.as_str()),
                ("service", &entry.service),
                ("zone", &entry.zone),
            ];
            samples.push(sample(&labels, entry.serial));
        }
    }
    samples
}

fn probe_ages(status: &Status) -> Samples {
    let mut samples = Vec::new();
    for host in &status.hosts {
        for (family, age_ms) in [("v4", host.seen_ms.v4), ("v6", host.seen_ms.v6)] {
            let labels = [("host", host.name.as_str()), ("family", family)];
            samples.extend(age_ms.map(|ms| sample(&labels, seconds(ms))));
        }
    }
    samples
}

fn local_slices(status: &Status) -> Samples {
    let mut samples = Vec::new();
    for service in &status.services {
        let counts = [
            ("accepted", service.owned),
            ("changing", service.unsettled),
            ("moved", service.moving),
        ];
        for (state, count) in counts {
            let labels = [("service", service.name.as_str()), ("state", state)];
            samples.push(sample(&labels, count));
        }
    }
    samples
}

fn service_roles(status: &Status) -> Samples {
    let mut samples = Vec::new();
    for service in &status.services {
        let Some(current) = &service.role else {
            continue;
        };
        for role in Role::ALL {
            let name = role.to_string();
            let labels = [("service", service.name.as_str()), ("role", &name)];
            samples.push(sample(&labels, current == role.as_str()));
        }
    }
    samples
}

fn check_results(status: &Status) -> Samples {
    let mut samples = Vec::new();
    for (service, checks) in &status.counters.checks {
        for (result, count) in [("passed", checks.passed), ("failed", checks.failed)] {
            samples.push(sample(&[("service", service), ("result", result)], count));
        }
    }
    samples
}

fn commit_results(status: &Status) -> Samples {
    let commits = &status.counters.commits;
    vec![
        sample(&[("result", "done")], commits.done),
        sample(&[("result", "refused")], commits.refused),
    ]
}

fn datagram_outcomes(status: &Status) -> Samples {
    status
        .counters
        .datagrams
        .iter()
        .map(|(outcome, count)| sample(&[("outcome", outcome)], *count))
        .collect()
}

fn packet_outcomes(status: &Status) -> Samples {
    let mut samples = Vec::new();
    for (service, packets) in status.counters.packets.iter().flatten() {
        let counts = [
            ("accepted", packets.accepted),
            ("rejected", packets.rejected),
            ("relayed", packets.relayed),
        ];
        for (outcome, count) in counts {
            samples.push(sample(&[("service", service), ("outcome", outcome)], count));
        }
    }
    samples
}

/// Counts the warnings by urgency and one other label.
fn count_warnings(status: &Status, label: &'static str, value: fn(&Warning) -> &str) -> Samples {
    let mut counts: BTreeMap<(&str, bool), u32> = BTreeMap::new();
    for warning in &status.warnings {
        let value = match value(warning) {
            "" => "other",
            value => value,
        };
        *counts.entry((value, warning.urgent)).or_default() += 1;
    }

    counts
        .into_iter()
        .map(|((value, urgent), count)| {
            sample(&[(label, value), ("urgent", &urgent.to_string())], count)
        })
        .collect()
}

fn server(backend: &Backend) -> String {
    backend.port.map_or(backend.address.clone(), |port| {
        format!("{} port {port}", backend.address)
    })
}

/// Returns an inbound and an outbound sample for each real server.
fn backend_traffic(status: &Status, values: fn(&Traffic) -> [Option<u64>; 2]) -> Samples {
    let mut samples = Vec::new();
    for service in &status.services {
        for backend in &service.backends {
            let server = server(backend);
            let labels = [("service", service.name.as_str()), ("server", &server)];
            samples.extend(per_direction(&labels, values(&backend.traffic)));
        }
    }
    samples
}

fn service_traffic(status: &Status, values: fn(&Traffic) -> [Option<u64>; 2]) -> Samples {
    status
        .services
        .iter()
        .flat_map(|service| per_direction(&[("service", &service.name)], values(&service.traffic)))
        .collect()
}

/// Returns the inbound and the outbound sample, skipping a direction that has no value.
fn per_direction(labels: &[(&'static str, &str)], values: [Option<u64>; 2]) -> Samples {
    let mut samples = Vec::new();
    for (direction, value) in ["in", "out"].into_iter().zip(values) {
        let labels = [labels, &[("direction", direction)]].concat();
        samples.extend(value.map(|value| sample(&labels, value)));
    }
    samples
}

/// A metric value converted from a number or a boolean.
struct Number(f64);

impl From<f64> for Number {
    fn from(number: f64) -> Self {
        Number(number)
    }
}

impl From<u32> for Number {
    fn from(number: u32) -> Self {
        Number(number.into())
    }
}

impl From<u64> for Number {
    fn from(number: u64) -> Self {
        Number(number as f64)
    }
}

impl From<bool> for Number {
    fn from(flag: bool) -> Self {
        Number(f64::from(flag))
    }
}

/// Renders the metrics for `onemac metrics` and the HTTP endpoint.
///
/// # Errors
/// Never fails in practice. The error type comes from the metrics library's API.
pub fn text(status: Arc<Status>) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Snapshot(status)));

    let mut text = String::new();
    text::encode_registry(&mut text, &registry)?;
    Ok(text
        .lines()
        .map(|line| add_total_suffix(line) + "\n")
        .collect())
}

/// Converts a line from OpenMetrics, which the library writes, to the older and more widely
/// supported text format. OpenMetrics omits the `_total` suffix from a counter's metadata, whereas
/// the older format uses the same name everywhere.
fn add_total_suffix(line: &str) -> String {
    let words: Vec<&str> = line.splitn(4, ' ').collect();
    let ["#", keyword, name, rest] = words[..] else {
        return line.to_owned();
    };

    let counter = METRICS
        .iter()
        .find(|metric| metric.name.strip_suffix("_total") == Some(name));
    match counter {
        Some(counter) => format!("# {keyword} {} {rest}", counter.name),
        None => line.to_owned(),
    }
}

#[derive(Debug)]
struct Snapshot(Arc<Status>);

impl Collector for Snapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for Metric { name, help, read } in METRICS {
            let samples = read(&self.0);
            if samples.is_empty() {
                continue;
            }

            let counter = name.strip_suffix("_total");
            let kind = if counter.is_some() {
                MetricType::Counter
            } else {
                MetricType::Gauge
            };
            let mut family =
                encoder.encode_descriptor(counter.unwrap_or(name), help, None, kind)?;

            for Sample { mut labels, value } in samples {
                labels.insert(0, ("cluster", self.0.cluster.clone()));
                write(family.encode_family(&labels)?, kind, value)?;
            }
        }
        Ok(())
    }
}

fn write(sample: MetricEncoder<'_>, kind: MetricType, value: f64) -> Result<(), fmt::Error> {
    match kind {
        MetricType::Counter => ConstCounter::new(value).encode(sample),
        _ => ConstGauge::new(value).encode(sample),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::conditions::Code;
    use crate::observe::status::example;

    #[test]
    fn documentation_lists_every_metric() {
        let page = include_str!("../../../docs/reference/metrics.md");
        for Metric { name, help, .. } in METRICS {
            let row = |line: &&str| {
                line.starts_with(&format!("| `{name}` |")) && line.ends_with(&format!("| {help} |"))
            };
            assert_eq!(page.lines().filter(row).count(), 1, "{name}: {help}");
        }
        assert_eq!(
            page.lines()
                .filter(|line| line.starts_with("| `onemac_"))
                .count(),
            METRICS.len()
        );
    }

    #[test]
    fn example_alerts_name_known_codes() {
        let rules = include_str!("../../../examples/prometheus/onemac.rules.yml");
        let named = rules
            .split("`onemac explain ")
            .skip(1)
            .filter_map(|rest| rest.split('`').next());
        let codes: Vec<&str> = named.filter(|code| !code.starts_with("{{")).collect();
        assert!(
            codes.len() > 5 && codes.iter().all(|code| Code::find(code).is_some()),
            "{codes:?}"
        );
    }

    #[test]
    fn counter_names_are_consistent_and_labels_are_escaped() {
        let mut status = example();
        status.counters.leases_expired = 3;
        let packets = crate::observe::status::Packets {
            accepted: 5,
            rejected: 15,
            relayed: 0,
        };
        status.counters.packets = Some([("dns".into(), packets)].into());
        status.hosts[0].name = "a\"b".into();
        status.warnings.push(Warning {
            code: "host-down".into(),
            kind: "gone".into(),
            ..Warning::example("", "")
        });
        let text = text(Arc::new(status)).unwrap();
        for line in [
            "# HELP onemac_lease_lapses_total Number of times the lease expired while the agent \
             was running",
            "# TYPE onemac_lease_lapses_total counter",
            "# TYPE onemac_host_alive gauge",
            "onemac_faults{cluster=\"c\",kind=\"gone\",urgent=\"false\"} 1.0",
            "onemac_active_warnings{cluster=\"c\",code=\"host-down\",urgent=\"false\"} 1.0",
            "onemac_host_alive{cluster=\"c\",host=\"a\\\"b\"} 1.0",
            "onemac_slices{cluster=\"c\",service=\"dns\",state=\"accepted\"} 512.0",
            "onemac_packets_total{cluster=\"c\",service=\"dns\",outcome=\"rejected\"} 15.0",
        ] {
            assert!(
                text.lines().any(|it| it == line),
                "{line} is missing in\n{text}"
            );
        }
        assert!(
            text.lines()
                .any(|it| it.starts_with("onemac_lease_lapses_total{cluster=\"c\"} 3")),
            "{text}"
        );
    }
}
