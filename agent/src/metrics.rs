//! Metrics in the text format of Prometheus, made from a status.
//!
//! To add one, add a row to [`METRICS`] and one to docs/metrics.md; a test compares the two.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::messages::{Backend, Status, Traffic, VERSION};

/// Media type of [`text()`].
pub const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Values of one metric, each with its labels.
type Samples = Vec<(Vec<(&'static str, String)>, f64)>;

/// Row of the table: a counter if the name ends in `_total`, else a gauge.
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
    metric("onemac_build_info", "The version of the agent and of its protocol", |_| {
        one([("version", env!("CARGO_PKG_VERSION").into()), ("protocol", VERSION.to_string())], 1.0)
    }),
    metric("onemac_start_time_seconds", "When the agent's program started, in Unix time", |s| plain(s.counters.started_s)),
    metric("onemac_state", "Where this host stands: 1 for its state, 0 for the others", |s| {
        each(["joining", "serving", "draining", "leaving", "left"], |state| ([("state", state.to_owned())], f64::from(s.state == state)))
    }),
    metric("onemac_lease_remaining_seconds", "For how long this host's kernel would accept if the agent died now", |s| plain_f(s.lease_ms as f64 / 1000.0)),
    metric("onemac_lease_lapses_total", "Leases that ran out while the agent was running", |s| plain(s.counters.leases_lapsed)),
    metric("onemac_lease_renewals_total", "Leases renewed in the kernel", |s| plain(s.counters.renewals)),
    metric("onemac_view_agreed", "Whether every host of the view computes with it", |s| plain(s.view.agreed)),
    metric("onemac_view_disagreement_seconds", "For how long the hosts have not agreed", |s| plain_f(s.view.disagreed_ms as f64 / 1000.0)),
    metric("onemac_view_changes_total", "Views that this host has computed with", |s| plain(s.counters.views)),
    metric("onemac_hosts", "Hosts of the definition", |s| plain(s.hosts.len() as u64)),
    metric("onemac_host_alive", "Whether a host was heard within the expiry", |s| {
        each(&s.hosts, |h| ([("host", h.name.clone())], f64::from(h.alive)))
    }),
    metric("onemac_host_heard_seconds", "Time since the last report of a host", |s| {
        some(&s.hosts, |h| Some(([("host", h.name.clone())], h.heard_ms? as f64 / 1000.0)))
    }),
    metric("onemac_host_slices", "Slices that a host says that it accepts", |s| {
        all(&s.hosts, |h| each(&h.slices, |(service, n)| ([("host", h.name.clone()), ("service", service.clone())], f64::from(*n))))
    }),
    metric("onemac_host_service_healthy", "Whether a service is well on a host; 1 where nothing checks it", |s| {
        all(&s.hosts, |h| each(&h.services, |(service, it)| ([("host", h.name.clone()), ("service", service.clone())], f64::from(it.healthy))))
    }),
    metric("onemac_host_blind", "Whether clients do not reach a host, though they reach others", |s| {
        each(&s.hosts, |h| ([("host", h.name.clone())], f64::from(h.blind)))
    }),
    metric("onemac_host_probe_seconds", "Time since this host received the last delivery probe of a host", |s| {
        all(&s.hosts, |h| some([("v4", h.seen_ms.v4), ("v6", h.seen_ms.v6)], |(family, ms)| {
            Some(([("host", h.name.clone()), ("family", family.to_owned())], ms? as f64 / 1000.0))
        }))
    }),
    metric("onemac_hosts_gone_total", "Hosts that were silent for longer than their lease can last", |s| plain(s.counters.hosts_gone)),
    metric("onemac_slices", "Slices of this host: accepted, changing hands now, or gone and perhaps with connections left", |s| {
        all(&s.services, |v| each([("accepted", v.owned), ("changing", v.unsettled), ("moved", v.moving)], |(state, n)| {
            ([("service", v.name.clone()), ("state", state.to_owned())], f64::from(n))
        }))
    }),
    metric("onemac_service_slices", "Slices of a service on all hosts together, when each has an owner; none of a service that is off", |s| {
        each(s.services.iter().filter(|v| v.mode != "off"), |v| ([("service", v.name.clone())], f64::from(s.slices)))
    }),
    metric("onemac_slices_acquired_total", "Slices that this host's kernel has begun to accept", |s| plain(s.counters.slices_acquired)),
    metric("onemac_slices_released_total", "Slices that this host's kernel has ceased to accept", |s| plain(s.counters.slices_released)),
    metric("onemac_moved_connections", "Connections left on slices that have moved on, by the last scan of conntrack there", |s| {
        each(&s.hosts, |h| ([("host", h.name.clone())], f64::from(h.connections)))
    }),
    metric("onemac_checks_total", "Health checks tried on this host", |s| {
        all(&s.counters.checks, |(service, it)| each([("passed", it.passed), ("failed", it.failed)], |(result, n)| {
            ([("service", service.clone()), ("result", result.to_owned())], n as f64)
        }))
    }),
    metric("onemac_backend_healthy", "Whether a real server may get clients of this host; 1 where nothing checks it", |s| {
        backends(s, |b| Some(f64::from(b.healthy)))
    }),
    metric("onemac_backend_weight", "The weight of a real server, by the definition or the operator; 0 if it is drained", |s| backends(s, |b| Some(f64::from(b.weight)))),
    metric("onemac_backend_connections", "TCP connections of a real server by way of this host", |s| backends(s, |b| b.connections.map(f64::from))),
    metric("onemac_backend_new_connections_total", "Connections that a real server has got by way of this host", |s| backends(s, |b| b.traffic.connections.map(|n| n as f64))),
    metric("onemac_backend_packets_total", "Packets to a real server by way of this host, and back", |s| of_backends(s, |t| [t.packets_in, t.packets_out])),
    metric("onemac_backend_bytes_total", "Bytes in these packets", |s| of_backends(s, |t| [t.bytes_in, t.bytes_out])),
    metric("onemac_backends_failed", "Whether too few real servers of a service are well, and its new clients go to the last resort", |s| {
        each(s.services.iter().filter(|v| !v.backends.is_empty()), |v| ([("service", v.name.clone())], f64::from(v.last_resort.is_some())))
    }),
    metric("onemac_forwarded_connections_total", "Connections that all real servers of a service have got by way of this host", |s| {
        some(&s.services, |it| Some(([("service", it.name.clone())], it.traffic.connections? as f64)))
    }),
    metric("onemac_forwarded_packets_total", "Packets to all of them by way of this host, and back", |s| of_services(s, |t| [t.packets_in, t.packets_out])),
    metric("onemac_forwarded_bytes_total", "Bytes in these packets too", |s| of_services(s, |t| [t.bytes_in, t.bytes_out])),
    metric("onemac_check_results_lost_total", "Results of health checks that found the agent busy", |s| plain(s.counters.checks_lost)),
    metric("onemac_commits_total", "Changes of slices in the kernel", |s| {
        let c = &s.counters.commits;
        each([("done", c.done), ("refused", c.refused)], |(result, n)| ([("result", result.to_owned())], n as f64))
    }),
    metric("onemac_commit_seconds_total", "Time that these changes took, from the decision to the kernel's answer", |s| plain_f(s.counters.commits.seconds)),
    metric("onemac_datagrams_total", "Gossip datagrams by what became of them", |s| {
        each(&s.counters.datagrams, |(outcome, n)| ([("outcome", outcome.clone())], *n as f64))
    }),
    metric("onemac_packets_total", "Packets for the shared addresses: accepted, rejected, or relayed to the new owner of their slice", |s| {
        all(s.counters.packets.iter().flatten(), |(service, it)| {
            each([("accepted", it.accepted), ("rejected", it.rejected), ("relayed", it.relayed)], |(outcome, n)| {
                ([("service", service.clone()), ("outcome", outcome.to_owned())], n as f64)
            })
        })
    }),
    metric("onemac_xdp_dropped_packets_total", "Packets for other hosts' slices that were dropped in the driver (`xdp`)", |s| some(s.xdp_dropped, |n| Some(([], n as f64)))),
    metric("onemac_conntrack_entries", "Connections that the kernel follows on the whole host", |s| some(s.conntrack, |c| Some(([], c.count as f64)))),
    metric("onemac_conntrack_entries_limit", "How many it can follow", |s| some(s.conntrack, |c| Some(([], c.max as f64)))),
    metric("onemac_warnings", "What is not as it should be, as `onemac status` tells it", |s| plain(s.warnings.len() as u64)),
    metric("onemac_faults", "By kind; `urgent`: clients lose answers", |s| {
        let mut kinds: BTreeMap<(&str, bool), u32> = BTreeMap::new();
        for it in &s.warnings {
            *kinds.entry((if it.kind.is_empty() { "other" } else { &it.kind }, it.urgent)).or_default() += 1;
        }
        each(kinds, |((kind, urgent), n)| ([("kind", kind.to_owned()), ("urgent", urgent.to_string())], f64::from(n)))
    }),
    metric("onemac_events_delivered_total", "Events that the command of `on_event` has taken", |s| plain(s.counters.events_delivered)),
    metric("onemac_events_undelivered_total", "Events that it has not taken", |s| plain(s.counters.events_undelivered)),
    metric("onemac_log_lines_lost_total", "Lines of the agent's log that nobody read", |s| plain(s.counters.log_lines_lost)),
];

/// Returns a value without labels.
fn plain(value: impl Into<Number>) -> Samples {
    plain_f(value.into().0)
}

fn plain_f(value: f64) -> Samples {
    one([], value)
}

fn one<const N: usize>(labels: [(&'static str, String); N], value: f64) -> Samples {
    vec![(labels.into(), value)]
}

/// Returns one value for each item.
fn each<T, const N: usize>(
    items: impl IntoIterator<Item = T>,
    sample: impl Fn(T) -> ([(&'static str, String); N], f64),
) -> Samples {
    some(items, |item| Some(sample(item)))
}

/// Returns one value for each item that has one.
fn some<T, const N: usize>(
    items: impl IntoIterator<Item = T>,
    sample: impl Fn(T) -> Option<([(&'static str, String); N], f64)>,
) -> Samples {
    let samples = items.into_iter().filter_map(sample);
    samples.map(|(labels, value)| (labels.into(), value)).collect()
}

/// Returns several values for each item.
fn all<T>(items: impl IntoIterator<Item = T>, samples: impl Fn(T) -> Samples) -> Samples {
    items.into_iter().flat_map(samples).collect()
}

/// Returns one value for each real server that has one.
fn backends(status: &Status, value: fn(&Backend) -> Option<f64>) -> Samples {
    all(&status.services, |service| {
        some(&service.backends, |it| {
            Some(([("service", service.name.clone()), ("server", server(it))], value(it)?))
        })
    })
}

fn server(backend: &Backend) -> String {
    backend.port.map_or(backend.address.clone(), |port| format!("{} port {port}", backend.address))
}

/// Returns the values of each real server for both directions: to it, and back.
fn of_backends(status: &Status, values: fn(&Traffic) -> [Option<u64>; 2]) -> Samples {
    all(&status.services, |service| {
        all(&service.backends, |it| {
            some(["in", "out"].into_iter().zip(values(&it.traffic)), |(direction, value)| {
                let labels = [
                    ("service", service.name.clone()),
                    ("server", server(it)),
                    ("direction", direction.to_owned()),
                ];
                Some((labels, value? as f64))
            })
        })
    })
}

fn of_services(status: &Status, values: fn(&Traffic) -> [Option<u64>; 2]) -> Samples {
    all(&status.services, |service| {
        some(["in", "out"].into_iter().zip(values(&service.traffic)), |(direction, value)| {
            Some(([("service", service.name.clone()), ("direction", direction.to_owned())], value? as f64))
        })
    })
}

/// Value of a metric, from a whole number or a truth value.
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

/// Returns the text of `onemac metrics`, which the listener serves too.
///
/// # Errors
/// Never, but the library's interface has one.
pub fn text(status: Arc<Status>) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Snapshot(status)));
    let mut text = String::new();
    text::encode_registry(&mut text, &registry)?;
    Ok(text.lines().map(|line| by_samples(line) + "\n").collect())
}

/// The library writes OpenMetrics, where a counter's description lacks the `_total` of its samples. The older format, which
/// every program reads, has the same name everywhere.
fn by_samples(line: &str) -> String {
    let mut words = line.splitn(4, ' ');
    if let (Some("#"), Some(what), Some(name), Some(rest)) =
        (words.next(), words.next(), words.next(), words.next())
        && let Some(metric) = METRICS.iter().find(|m| m.name.strip_suffix("_total") == Some(name))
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
            let kind = if counter.is_some() { MetricType::Counter } else { MetricType::Gauge };
            let mut family = encoder.encode_descriptor(counter.unwrap_or(name), help, None, kind)?;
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
    use crate::messages::example;

    #[test]
    fn the_documentation_lists_every_metric() {
        let page = include_str!("../../docs/reference/metrics.md");
        for Metric { name, help, .. } in METRICS {
            let row = |line: &&str| {
                line.starts_with(&format!("| `{name}` |")) && line.ends_with(&format!("| {help} |"))
            };
            assert_eq!(page.lines().filter(row).count(), 1, "{name}: {help}");
        }
        assert_eq!(page.lines().filter(|line| line.starts_with("| `onemac_")).count(), METRICS.len());
    }

    #[test]
    fn a_family_has_one_name_and_names_of_others_are_escaped() {
        let mut status = example();
        status.counters.leases_lapsed = 3;
        let packets = crate::messages::Packets { accepted: 5, rejected: 15, relayed: 0 };
        status.counters.packets = Some([("dns".into(), packets)].into());
        status.hosts[0].name = "a\"b".into();
        let text = text(Arc::new(status)).unwrap();
        for line in [
            "# HELP onemac_lease_lapses_total Leases that ran out while the agent was running",
            "# TYPE onemac_lease_lapses_total counter",
            "# TYPE onemac_host_alive gauge",
            "onemac_host_alive{cluster=\"c\",host=\"a\\\"b\"} 1.0",
            "onemac_slices{cluster=\"c\",service=\"dns\",state=\"accepted\"} 512.0",
            "onemac_packets_total{cluster=\"c\",service=\"dns\",outcome=\"rejected\"} 15.0",
        ] {
            assert!(text.lines().any(|it| it == line), "{line} is missing in\n{text}");
        }
        assert!(
            text.lines().any(|it| it.starts_with("onemac_lease_lapses_total{cluster=\"c\"} 3")),
            "{text}"
        );
    }
}
