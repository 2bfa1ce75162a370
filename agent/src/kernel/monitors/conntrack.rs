//! Monitors usage of the host-wide conntrack table.

use onemac_rules::netlink::ConntrackOverflows;

use crate::kernel::netfilter::with_kept_socket;
use crate::kernel::{conntrack_limit, sysctl};
use crate::observe::conditions::ClientFault;
use crate::observe::conditions::codes::host::CONNTRACK_FULL;
use crate::observe::status::Conntrack;
use crate::observe::warnings::Warnings;

/// Table usage, in percent, at which the warning is raised and below which it is cleared.
const NEARLY_FULL: u64 = 90;
const CLEAR_THRESHOLD: u64 = 80;

/// A full table still admits its clients if it has more evictions than this for each drop.
const EVICTIONS_PER_DROP: u32 = 100;

/// Reads the current and maximum number of tracked connections. Returns `None` if the kernel has no
/// conntrack.
pub fn table() -> Option<Conntrack> {
    let count = sysctl::read("net/netfilter/nf_conntrack_count").ok()?;
    let max = sysctl::read(conntrack_limit::LIMIT).ok()?;
    Some(Conntrack {
        count: count.into(),
        max: max.into(),
    })
}

/// Logs at startup that connection tracking is enabled and which services need it.
pub fn log_tracked_services(services: &[String]) {
    if services.is_empty() {
        return;
    }

    let usage = match table() {
        Some(Conntrack { count, max }) => format!(" ({count} of {max} entries now)"),
        None => String::new(),
    };
    tracing::info!(
        "connection tracking is active on this host{usage}, so that the TCP connections of {} \
         survive when slices move; UDP-only services and services with `track: never` do not need \
         it",
        services.join(", ")
    );
}

/// Raises and clears the warning about a full table.
#[derive(Default)]
pub(crate) struct TableUsage {
    overflows: ConntrackOverflows,
    /// Whether the latest overflows were solved by evicting entries, as with a table full of DNS
    /// queries.
    makes_room: bool,
}

impl TableUsage {
    pub(crate) fn check(&mut self, warnings: &Warnings) {
        let Some(table) = table().filter(|table| table.max > 0) else {
            return;
        };

        if table.count >= table.max {
            match with_kept_socket(|rules| rules.conntrack_overflows()) {
                Ok(overflows) => self.record(overflows),
                Err(_) => self.makes_room = false,
            }
        }
        self.report(table, warnings);
    }

    fn record(&mut self, overflows: ConntrackOverflows) {
        let dropped = overflows.dropped.wrapping_sub(self.overflows.dropped);
        let evicted = overflows.evicted.wrapping_sub(self.overflows.evicted);

        if overflows != self.overflows {
            self.makes_room = evicted > dropped.saturating_mul(EVICTIONS_PER_DROP);
        }
        self.overflows = overflows;
    }

    fn report(&self, Conntrack { count, max }: Conntrack, warnings: &Warnings) {
        let is_warning = warnings.is_open(&CONNTRACK_FULL);
        let threshold = if is_warning {
            CLEAR_THRESHOLD
        } else {
            NEARLY_FULL
        };

        if count >= max && !self.makes_room {
            warnings.raise(ClientFault::ConntrackFull { max });
        } else if count * 100 >= max * threshold {
            warnings.raise(ClientFault::ConntrackNearlyFull { max });
        } else {
            warnings.clear(&CONNTRACK_FULL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning(usage: &TableUsage, warnings: &Warnings, count: u64) -> String {
        usage.report(Conntrack { count, max: 1000 }, warnings);
        let first = warnings.list().into_iter().next();
        first.map(|warning| warning.what).unwrap_or_default()
    }

    #[test]
    fn warns_about_full_table_until_usage_drops() {
        let warnings = Warnings::default();
        let warning_at = |count| warning(&TableUsage::default(), &warnings, count);

        assert_eq!(warning_at(899), "");
        assert!(warning_at(900).contains("nearly full"));
        assert!(warning_at(1000).contains("drops new connections"));
        assert!(warning_at(1001).contains("drops new connections"));
        assert!(warning_at(850).contains("nearly full"));
        assert!(warning_at(950).contains("nearly full"));
        assert!(warning_at(801).contains("nearly full"));
        assert_eq!(warning_at(799), "");
    }

    #[test]
    fn full_table_is_not_urgent_while_the_kernel_makes_room() {
        let warnings = Warnings::default();
        let mut usage = TableUsage::default();
        let mut is_urgent_at = |dropped, evicted| {
            usage.record(ConntrackOverflows { dropped, evicted });
            warning(&usage, &warnings, 1000).contains("drops new connections")
        };

        assert!(!is_urgent_at(0, 5000));
        assert!(!is_urgent_at(0, 5000));
        assert!(!is_urgent_at(1, 10_000));
        assert!(is_urgent_at(50, 10_010));
        assert!(is_urgent_at(50, 10_010));
    }
}
