//! Converts the YAML tree to a config. Each section has its own file, and this module holds the
//! rules that relate sections to each other.
//!
//! A reader only returns `None`, or omits a list entry, after reporting the reason. The other
//! readers can therefore continue and report their own errors, and [`crate::parse`] accepts a
//! config only if there are none.

mod addresses;
mod argv;
mod backends;
mod backends_context;
mod check;
mod follows;
mod hosts;
mod ipvs_timeouts;
mod load_signal;
mod mac;
mod metrics;
mod name;
mod ports;
mod roles;
mod routes;
mod servers;
mod service_hosts;
mod services;
mod sync;
mod timing;
mod vips;

pub(crate) use backends::ipv4_netmask;
pub use hosts::GOSSIP_PLACEHOLDER;
pub(crate) use ports::print as print_range;

use std::net::Ipv4Addr;
use std::path::PathBuf;

use crate::fields::Fields;
use crate::keywords::{Affinity, Link, Partition, Xdp};
use crate::limits::{DEFAULT_SLICES, MAX_SLICES, MIN_SLICES};
use crate::mac::MacAddr;
use crate::model::{ClusterConfig, Timing};
use crate::problem::Sink;
use crate::schema;
use crate::slot::Slot;
use crate::tree::Node;
use crate::{ConfigFile, contradictions};

/// Reads the whole config.
///
/// Even if this returns `Some`, the config is valid only if `sink` is empty.
pub(crate) fn file(root: &Node, sink: &mut Sink) -> Option<ConfigFile> {
    let top = Fields::open(&root_slot(root), &schema::TOP, sink)?;
    Some(ConfigFile {
        is_link_explicit: top.get("link").is_some(),
        config: config(root, &top, sink)?,
    })
}

fn config(root: &Node, top: &Fields<'_>, sink: &mut Sink) -> Option<ClusterConfig> {
    let cluster = top.required("cluster", |slot| name::label(slot, sink));
    let secret_file = top.required("secret_file", |slot| path(slot, sink));
    let is_without_vips = vips::are_left_out(top);
    let (vips, vip_prefixes) = match top.get("vips") {
        _ if is_without_vips => Default::default(),
        Some(slot) => vips::read(slot, sink),
        None => {
            top.report_missing("vips", sink);
            Default::default()
        }
    };
    let link = top.keyword_or("link", Link::Unicast, sink);

    let slices = top.read_or("slices", DEFAULT_SLICES, |slot| slices(slot, sink));
    let affinity = top.keyword_or("affinity", Affinity::Client, sink);
    let partition = top.keyword_or("partition", Partition::Serve, sink);
    let router = top.boolean_or("router", false, sink);
    let timing = timing::read(top.get("timing"), sink);
    let hosts = top
        .get("hosts")
        .map(|slot| hosts::read(slot, sink))
        .unwrap_or_default();

    let metrics = top.optional("metrics", |slot| metrics::read(slot, &vips, sink));
    let sync = top.optional("sync", |slot| sync::read(slot, sink));
    let ipvs_timeouts = top.optional("ipvs_timeouts", |slot| ipvs_timeouts::read(slot, sink));
    let xdp = top.keyword_or("xdp", Xdp::Off, sink);
    let on_event = top.read_or("on_event", Vec::new(), |slot| argv::read(slot, sink));

    let context = services::Context {
        vips: &vips,
        hosts: &hosts,
        affinity: affinity.unwrap_or(Affinity::Client),
    };
    let services = match top.get("services") {
        Some(slot) => services::read(slot, &context, sink),
        None => services::Services::none(),
    };

    vips::reject_host_addresses(&vips, &hosts.gossip, sink);
    if let Some(slot) = top.get("slices")
        && let Some(slices) = slices
        && hosts.count > slices as usize
    {
        slot.report_invalid(
            sink,
            format_args!("is {slices}, fewer than the {} hosts", hosts.count),
        )
        .expected("at least one slice per host");
    }

    // Errors in individual values have already been reported. Substitute placeholders for them so
    // that the config can still be checked as a whole.
    let mut placeholders = Placeholders::default();
    let are_vips_valid = is_without_vips || !vips.is_empty();
    let vips = are_vips_valid.then(|| vips.iter().map(|vip| vip.value).collect());
    let mut config = ClusterConfig {
        cluster: placeholders.fill(cluster, String::new()),
        secret_file: placeholders.fill(secret_file, PathBuf::new()),
        vips: placeholders.fill(vips, vec![Ipv4Addr::UNSPECIFIED.into()]),
        vip_prefixes,
        mac: MacAddr::new([0; 6]),
        link: placeholders.fill(link, Link::Unicast),
        slices: placeholders.fill(slices, DEFAULT_SLICES),
        affinity: placeholders.fill(affinity, Affinity::Client),
        partition: placeholders.fill(partition, Partition::Serve),
        router: placeholders.fill(router, false),
        timing: placeholders.fill(timing, Timing::default()),
        metrics: placeholders.fill(metrics, None),
        sync: placeholders.fill(sync, None),
        ipvs_timeouts: placeholders.fill(ipvs_timeouts, None),
        xdp: placeholders.fill(xdp, Xdp::Off),
        on_event: placeholders.fill(on_event, Vec::new()),
        hosts: hosts.hosts,
        services: services.services,
    };

    let mac_sources = if are_vips_valid {
        config.mac_sources()
    } else {
        Vec::new()
    };
    let mac = mac::read(top.get("mac"), link, &mac_sources, sink);
    config.mac = placeholders.fill(mac, config.mac);

    contradictions::report(
        &config,
        root,
        &services.file_indices,
        services.is_complete,
        sink,
    );
    if placeholders.are_used {
        return None;
    }
    Some(config)
}

fn root_slot(root: &Node) -> Slot<'_> {
    Slot {
        label: "the configuration".to_owned(),
        expected: "a mapping with at least `cluster`, `secret_file`, `vips` and `hosts`".into(),
        declared: &schema::Type::Text,
        at: root.at,
        node: root,
    }
}

/// Substitutes placeholders for invalid values, and remembers whether any was needed.
#[derive(Default)]
struct Placeholders {
    are_used: bool,
}

impl Placeholders {
    fn fill<T>(&mut self, value: Option<T>, placeholder: T) -> T {
        self.are_used |= value.is_none();
        value.unwrap_or(placeholder)
    }
}

/// Reads every entry of a list, so that all errors are reported. Returns `None` if there are any.
fn read_each<T>(
    entries: &[Slot<'_>],
    read: impl Fn(&Slot<'_>, &mut Sink) -> Option<T>,
    sink: &mut Sink,
) -> Option<Vec<T>> {
    let values: Vec<T> = entries
        .iter()
        .filter_map(|entry| read(entry, sink))
        .collect();
    (values.len() == entries.len()).then_some(values)
}

fn path(slot: &Slot<'_>, sink: &mut Sink) -> Option<PathBuf> {
    let text = slot.text(sink)?;
    if text.trim().is_empty() || text.chars().any(char::is_control) {
        slot.report_invalid_text(sink, text);
        return None;
    }

    if text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit()) {
        slot.report_invalid(sink, "looks like the secret itself")
            .hint(
                "this secret is now exposed, so create a new one with `onemac keygen FILE` and \
                 put the path of that file here",
            );
        return None;
    }
    Some(PathBuf::from(text))
}

fn slices(slot: &Slot<'_>, sink: &mut Sink) -> Option<u32> {
    let slices = slot.number_within(0..=u32::MAX, sink)?;
    if (MIN_SLICES..=MAX_SLICES).contains(&slices) && slices.is_power_of_two() {
        return Some(slices);
    }

    let nearest = nearest_power_of_two(slices.clamp(MIN_SLICES, MAX_SLICES));
    slot.report_invalid(sink, format_args!("is {slices}"))
        .did_you_mean(nearest);
    None
}

fn nearest_power_of_two(number: u32) -> u32 {
    let above = number.next_power_of_two();
    let below = above / 2;
    if above - number <= number - below {
        above
    } else {
        below
    }
}
