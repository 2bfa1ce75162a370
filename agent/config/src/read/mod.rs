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
mod mac;
mod metrics;
mod name;
mod ports;
mod roles;
mod servers;
mod service_hosts;
mod services;
mod sync;
mod timing;
mod vips;

pub(crate) use backends::ipv4_netmask;
pub(crate) use check::kind::{TYPE_SPECIFIC_KEYS as CHECK_TYPE_KEYS, Type as CheckType};
pub use hosts::GOSSIP_PLACEHOLDER;
pub(crate) use ports::print as print_range;

use std::path::PathBuf;

use crate::contradictions;
use crate::fields::Fields;
use crate::keywords::{Affinity, Link, Partition, Xdp};
use crate::limits::{DEFAULT_SLICES, MAX_SLICES, MIN_SLICES};
use crate::mac::MacAddr;
use crate::model::{ClusterConfig, Timing};
use crate::problem::Sink;
use crate::schema;
use crate::slot::Slot;
use crate::tree::Node;

/// Reads the whole config.
pub(crate) fn config(root: &Node, sink: &mut Sink) -> Option<ClusterConfig> {
    let slot = Slot {
        label: "the configuration".to_owned(),
        expected: "a mapping with at least `cluster`, `secret_file`, `vips` and `hosts`".into(),
        declared: &schema::Type::Text,
        at: root.at,
        node: root,
    };
    let top = Fields::open(&slot, &schema::TOP, sink)?;
    let cluster = top.get("cluster").and_then(|slot| name::label(slot, sink));
    let secret_file = top.get("secret_file").and_then(|slot| path(slot, sink));
    let (vips, vip_prefixes) = top
        .get("vips")
        .map(|slot| vips::read(slot, sink))
        .unwrap_or_default();
    let link = optional(top.get("link"), Link::Unicast, |slot| slot.keyword(sink));
    let mac = mac::read(top.get("mac"), link, &vips, sink);
    let slices = optional(top.get("slices"), DEFAULT_SLICES, |slot| slices(slot, sink));
    let affinity = optional(top.get("affinity"), Affinity::Client, |slot| {
        slot.keyword(sink)
    });
    let partition = optional(top.get("partition"), Partition::Serve, |slot| {
        slot.keyword(sink)
    });
    let router = optional(top.get("router"), false, |slot| slot.boolean(sink));
    let timing = timing::read(top.get("timing"), sink);
    let hosts = top
        .get("hosts")
        .map(|slot| hosts::read(slot, sink))
        .unwrap_or_default();
    let metrics = optional(top.get("metrics"), None, |slot| {
        metrics::read(slot, &vips, sink).map(Some)
    });
    let sync = optional(top.get("sync"), None, |slot| {
        sync::read(slot, sink).map(Some)
    });
    let ipvs_timeouts = optional(top.get("ipvs_timeouts"), None, |slot| {
        ipvs_timeouts::read(slot, sink).map(Some)
    });
    let xdp = optional(top.get("xdp"), Xdp::Off, |slot| slot.keyword(sink));
    let on_event = optional(top.get("on_event"), Vec::new(), |slot| {
        argv::read(slot, sink)
    });
    let context = services::Context {
        vips: &vips,
        hosts: &hosts,
        affinity: affinity.unwrap_or(Affinity::Client),
    };
    let services = top
        .get("services")
        .map_or_else(services::Services::none, |slot| {
            services::read(slot, &context, sink)
        });

    vips::reject_host_addresses(&vips, &hosts.gossip, sink);
    if let (Some(slot), Some(slices)) = (top.get("slices"), slices)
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
    let mut whole = true;
    let config = ClusterConfig {
        cluster: or(cluster, String::new(), &mut whole),
        secret_file: or(secret_file, PathBuf::new(), &mut whole),
        vips: vips.into_iter().map(|vip| vip.value).collect(),
        vip_prefixes,
        mac: or(mac, MacAddr::new([0; 6]), &mut whole),
        link: or(link, Link::Unicast, &mut whole),
        slices: or(slices, DEFAULT_SLICES, &mut whole),
        affinity: or(affinity, Affinity::Client, &mut whole),
        partition: or(partition, Partition::Serve, &mut whole),
        router: or(router, false, &mut whole),
        timing: or(timing, Timing::default(), &mut whole),
        metrics: or(metrics, None, &mut whole),
        sync: or(sync, None, &mut whole),
        ipvs_timeouts: or(ipvs_timeouts, None, &mut whole),
        xdp: or(xdp, Xdp::Off, &mut whole),
        on_event: or(on_event, Vec::new(), &mut whole),
        hosts: hosts.hosts,
        services: services.services,
    };
    contradictions::report(&config, root, (&services.places, services.whole), sink);
    whole.then_some(config)
}

/// Returns the parsed value if there is one. Otherwise, clears `whole` and returns the placeholder.
fn or<T>(read: Option<T>, other: T, whole: &mut bool) -> T {
    *whole &= read.is_some();
    read.unwrap_or(other)
}

/// Returns the default if the key is absent, else the result of `read`.
fn optional<'a, 'n, T>(
    slot: Option<&'a Slot<'n>>,
    default: T,
    read: impl FnOnce(&'a Slot<'n>) -> Option<T>,
) -> Option<T> {
    slot.map_or(Some(default), read)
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
    let within = slices.clamp(MIN_SLICES, MAX_SLICES);
    let above = within.next_power_of_two();
    let nearest = if above - within <= within - above / 2 {
        above
    } else {
        above / 2
    };
    slot.report_invalid(sink, format_args!("is {slices}"))
        .did_you_mean(nearest);
    None
}
