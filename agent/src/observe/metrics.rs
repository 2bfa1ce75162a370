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

use crate::observe::status::{Backend, ServiceMode, State, Status, Traffic, Warning};

/// Media type of [`text()`].
pub const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The samples of one metric, each with its labels.
type Samples = Vec<(Vec<(&'static str, String)>, f64)>;

/// A metric definition. It is a counter if the name ends in `_total`, and a gauge otherwise.
struct Metric {
    name: &'static str,
    help: &'static str,
    read: fn(&Status) -> Samples,
}

const fn metric(name: &'static str, help: &'static str, read: fn(&Status) -> Samples) -> Metric {
    Metric { name, help, read }
}

#[rustfmt::skip] // One row per metric.
const METRICS: &[Metric] = &[
    metric("onemac_build_info", "Version of the agent and of its wire format", |_| {
        one([("version", env!("CARGO_PKG_VERSION").into()), ("protocol", VERSION.to_string())], 1.0)
    }),
    metric("onemac_start_time_seconds", "Start time of the agent process, in seconds since the Unix epoch", |s| plain(s.counters.started_s)),
    metric("onemac_state", "State of this host: 1 for the current state, 0 for the others", |s| {
        each(State::LOCAL, |state| ([("state", state.to_string())], f64::from(s.state == state)))
    }),
    metric("onemac_lease_remaining_seconds", "Time until the lease expires and the kernel stops accepting VIP traffic, unless it is renewed", |s| plain_f(s.lease_ms as f64 / 1000.0)),
    metric("onemac_lease_lapses_total", "Number of times the lease expired while the agent was running", |s| plain(s.counters.leases_expired)),
    metric("onemac_lease_renewals_total", "Number of lease renewals", |s| plain(s.counters.renewals)),
    metric("onemac_view_agreed", "Whether all hosts agree on the cluster membership", |s| plain(s.view.agreed)),
    metric("onemac_view_disagreement_seconds", "Time for which the hosts have disagreed on the cluster membership; 0 if they agree", |s| plain_f(s.view.disagreed_ms as f64 / 1000.0)),
    metric("onemac_view_changes_total", "Number of cluster membership changes seen by this host", |s| plain(s.counters.views)),
    metric("onemac_hosts", "Number of hosts in the configuration", |s| plain(s.hosts.len() as u64)),
    metric("onemac_host_alive", "Whether a host is up, meaning that its last heartbeat is recent enough", |s| {
        each(&s.hosts, |h| ([("host", h.name.clone())], f64::from(h.alive)))
    }),
    metric("onemac_host_heard_seconds", "Time since the last heartbeat from a host", |s| {
        some(&s.hosts, |h| Some(([("host", h.name.clone())], h.heard_ms? as f64 / 1000.0)))
    }),
    metric("onemac_host_slices", "Number of slices that a host reports serving", |s| {
        all(&s.hosts, |h| each(&h.slices, |(service, n)| ([("host", h.name.clone()), ("service", service.clone())], f64::from(*n))))
    }),
    metric("onemac_host_service_healthy", "Whether a service is healthy on a host; 1 if it has no health check", |s| {
        all(&s.hosts, |h| each(&h.services, |(service, it)| ([("host", h.name.clone()), ("service", service.clone())], f64::from(it.healthy))))
    }),
    metric("onemac_host_blind", "Whether a host cannot receive or reply to VIP traffic although other hosts can", |s| {
        each(&s.hosts, |h| ([("host", h.name.clone())], f64::from(h.no_delivery)))
    }),
    metric("onemac_host_probe_seconds", "Time since the last delivery probe from a host", |s| {
        all(&s.hosts, |h| some([("v4", h.seen_ms.v4), ("v6", h.seen_ms.v6)], |(family, ms)| {
            Some(([("host", h.name.clone()), ("family", family.to_owned())], ms? as f64 / 1000.0))
        }))
    }),
    metric("onemac_hosts_gone_total", "Number of times a host was declared down", |s| plain(s.counters.hosts_down)),
    metric("onemac_slices", "Number of slices on this host by state: accepted, changing (handover in progress) or moved (handed over, connections may remain)", |s| {
        all(&s.services, |v| each([("accepted", v.owned), ("changing", v.unsettled), ("moved", v.moving)], |(state, n)| {
            ([("service", v.name.clone()), ("state", state.to_owned())], f64::from(n))
        }))
    }),
    metric("onemac_service_slices", "Total number of slices of a service across the cluster; absent if the service is off", |s| {
        each(s.services.iter().filter(|v| v.mode != ServiceMode::Off), |v| ([("service", v.name.clone())], f64::from(s.slices)))
    }),
    metric("onemac_service_role", "Role of this host in a service with `mode: single`: 1 for the current role, 0 for the others", |s| {
        all(s.services.iter().filter(|v| v.role.is_some()), |v| each(Role::ALL, |role| {
            ([("service", v.name.clone()), ("role", role.to_string())], f64::from(v.role.as_deref() == Some(role.as_str())))
        }))
    }),
    metric("onemac_slices_acquired_total", "Number of slices that this host has taken over", |s| plain(s.counters.slices_acquired)),
    metric("onemac_slices_released_total", "Number of slices that this host has released", |s| plain(s.counters.slices_released)),
    metric("onemac_moved_connections", "Number of connections that remain on a host for slices that it has handed over", |s| {
        each(&s.hosts, |h| ([("host", h.name.clone())], f64::from(h.connections)))
    }),
    metric("onemac_checks_total", "Number of health checks run on this host, by result", |s| {
        all(&s.counters.checks, |(service, it)| each([("passed", it.passed), ("failed", it.failed)], |(result, n)| {
            ([("service", service.clone()), ("result", result.to_owned())], n as f64)
        }))
    }),
    metric("onemac_backend_healthy", "Whether this director considers a real server healthy; 1 if it has no health check", |s| {
        backends(s, |b| Some(f64::from(b.healthy)))
    }),
    metric("onemac_backend_weight", "Current weight of a real server; 0 if it is drained", |s| backends(s, |b| Some(f64::from(b.weight)))),
    metric("onemac_backend_connections", "Number of open TCP connections to a real server through this director", |s| backends(s, |b| b.connections.map(f64::from))),
    metric("onemac_backend_new_connections_total", "Number of connections that this director has forwarded to a real server", |s| backends(s, |b| b.traffic.connections.map(|n| n as f64))),
    metric("onemac_backend_packets_total", "Number of packets to and from a real server through this director", |s| backend_traffic(s, |t| [t.packets_in, t.packets_out])),
    metric("onemac_backend_bytes_total", "Number of bytes to and from a real server through this director", |s| backend_traffic(s, |t| [t.bytes_in, t.bytes_out])),
    metric("onemac_backends_failed", "Whether a service has too few healthy real servers, so that new connections go to the sorry server or follow `all_failed`", |s| {
        each(s.services.iter().filter(|v| !v.backends.is_empty()), |v| ([("service", v.name.clone())], f64::from(v.last_resort.is_some())))
    }),
    metric("onemac_forwarded_connections_total", "Number of connections that this director has forwarded for a service", |s| {
        some(&s.services, |it| Some(([("service", it.name.clone())], it.traffic.connections? as f64)))
    }),
    metric("onemac_forwarded_packets_total", "Number of packets to and from a service's real servers through this director", |s| service_traffic(s, |t| [t.packets_in, t.packets_out])),
    metric("onemac_forwarded_bytes_total", "Number of bytes to and from a service's real servers through this director", |s| service_traffic(s, |t| [t.bytes_in, t.bytes_out])),
    metric("onemac_check_results_lost_total", "Number of health check results dropped because the agent was busy", |s| plain(s.counters.checks_lost)),
    metric("onemac_commits_total", "Number of nftables updates that changed this host's slices, by result", |s| {
        let c = &s.counters.commits;
        each([("done", c.done), ("refused", c.refused)], |(result, n)| ([("result", result.to_owned())], n as f64))
    }),
    metric("onemac_commit_seconds_total", "Total time spent on nftables updates that changed this host's slices", |s| plain_f(s.counters.commits.seconds)),
    metric("onemac_datagrams_total", "Number of gossip datagrams, by outcome", |s| {
        each(&s.counters.datagrams, |(outcome, n)| ([("outcome", outcome.clone())], *n as f64))
    }),
    metric("onemac_packets_total", "Number of VIP packets by outcome: accepted, rejected, or relayed to the new owner of their slice", |s| {
        all(s.counters.packets.iter().flatten(), |(service, it)| {
            each([("accepted", it.accepted), ("rejected", it.rejected), ("relayed", it.relayed)], |(outcome, n)| {
                ([("service", service.clone()), ("outcome", outcome.to_owned())], n as f64)
            })
        })
    }),
    metric("onemac_xdp_dropped_packets_total", "Number of packets for other hosts' slices that XDP has dropped", |s| some(s.xdp_dropped, |n| Some(([], n as f64)))),
    metric("onemac_conntrack_entries", "Number of conntrack entries on the whole host", |s| some(s.conntrack, |c| Some(([], c.count as f64)))),
    metric("onemac_conntrack_entries_limit", "Maximum number of conntrack entries", |s| some(s.conntrack, |c| Some(([], c.max as f64)))),
    metric("onemac_warnings", "Number of active warnings in `onemac status`", |s| plain(s.warnings.len() as u64)),
    metric("onemac_faults", "Number of active warnings by kind; `urgent` is true if clients are affected", |s| {
        count_warnings(s, "kind", |it| &it.kind)
    }),
    metric("onemac_active_warnings", "Number of active warnings by the code that `onemac explain` describes; `urgent` is true if clients are affected", |s| {
        count_warnings(s, "code", |it| &it.code)
    }),
    metric("onemac_events_delivered_total", "Number of events delivered to the `on_event` command", |s| plain(s.counters.events_delivered)),
    metric("onemac_events_undelivered_total", "Number of events that could not be delivered to the `on_event` command", |s| plain(s.counters.events_undelivered)),
    metric("onemac_log_lines_lost_total", "Number of log lines dropped because the log destination was blocked or closed", |s| plain(s.counters.log_lines_lost)),
];

/// Returns a single sample without labels.
fn plain(value: impl Into<Number>) -> Samples {
    plain_f(value.into().0)
}

fn plain_f(value: f64) -> Samples {
    one([], value)
}

fn one<const N: usize>(labels: [(&'static str, String); N], value: f64) -> Samples {
    vec![(labels.into(), value)]
}

/// Returns one sample per item.
fn each<T, const N: usize>(
    items: impl IntoIterator<Item = T>,
    sample: impl Fn(T) -> ([(&'static str, String); N], f64),
) -> Samples {
    some(items, |item| Some(sample(item)))
}

/// Returns one sample per item, skipping items that have no value.
fn some<T, const N: usize>(
    items: impl IntoIterator<Item = T>,
    sample: impl Fn(T) -> Option<([(&'static str, String); N], f64)>,
) -> Samples {
    let samples = items.into_iter().filter_map(sample);
    samples
        .map(|(labels, value)| (labels.into(), value))
        .collect()
}

/// Returns any number of samples per item.
fn all<T>(items: impl IntoIterator<Item = T>, samples: impl Fn(T) -> Samples) -> Samples {
    items.into_iter().flat_map(samples).collect()
}

/// Counts the warnings by urgency and one other label.
fn count_warnings(status: &Status, label: &'static str, value: fn(&Warning) -> &str) -> Samples {
    let mut counts: BTreeMap<(&str, bool), u32> = BTreeMap::new();
    for it in &status.warnings {
        *counts
            .entry((
                if value(it).is_empty() {
                    "other"
                } else {
                    value(it)
                },
                it.urgent,
            ))
            .or_default() += 1;
    }
    each(counts, |((value, urgent), n)| {
        (
            [(label, value.to_owned()), ("urgent", urgent.to_string())],
            f64::from(n),
        )
    })
}

/// Returns one sample per real server, skipping servers that have no value.
fn backends(status: &Status, value: fn(&Backend) -> Option<f64>) -> Samples {
    all(&status.services, |service| {
        some(&service.backends, |it| {
            Some((
                [("service", service.name.clone()), ("server", server(it))],
                value(it)?,
            ))
        })
    })
}

fn server(backend: &Backend) -> String {
    backend.port.map_or(backend.address.clone(), |port| {
        format!("{} port {port}", backend.address)
    })
}

/// Returns an inbound and an outbound sample for each real server.
fn backend_traffic(status: &Status, values: fn(&Traffic) -> [Option<u64>; 2]) -> Samples {
    all(&status.services, |service| {
        all(&service.backends, |it| {
            some(
                ["in", "out"].into_iter().zip(values(&it.traffic)),
                |(direction, value)| {
                    let labels = [
                        ("service", service.name.clone()),
                        ("server", server(it)),
                        ("direction", direction.to_owned()),
                    ];
                    Some((labels, value? as f64))
                },
            )
        })
    })
}

fn service_traffic(status: &Status, values: fn(&Traffic) -> [Option<u64>; 2]) -> Samples {
    all(&status.services, |service| {
        some(
            ["in", "out"].into_iter().zip(values(&service.traffic)),
            |(direction, value)| {
                Some((
                    [
                        ("service", service.name.clone()),
                        ("direction", direction.to_owned()),
                    ],
                    value? as f64,
                ))
            },
        )
    })
}

/// A metric value converted from an integer or a boolean.
struct Number(f64);

impl From<u64> for Number {
    fn from(number: u64) -> Self {
        Number(number as f64)
    }
}

impl From<bool> for Number {
    fn from(is_so: bool) -> Self {
        Number(f64::from(is_so))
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
    let mut words = line.splitn(4, ' ');
    if let (Some("#"), Some(what), Some(name), Some(rest)) =
        (words.next(), words.next(), words.next(), words.next())
        && let Some(metric) = METRICS
            .iter()
            .find(|m| m.name.strip_suffix("_total") == Some(name))
    {
        return format!("# {what} {} {rest}", metric.name);
    }
    line.to_owned()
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
            for (mut labels, value) in samples {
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
