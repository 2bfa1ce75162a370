//! Monitors usage of the host-wide conntrack table.

use crate::kernel::{conntrack_limit, sysctl};
use crate::observe::conditions::ClientFault;
use crate::observe::conditions::codes::host::CONNTRACK_FULL;
use crate::observe::status::Conntrack;
use crate::observe::warnings::Warnings;

/// Table usage, in percent, at which the warning is raised and below which it is cleared.
const NEARLY_FULL: u64 = 90;
const CLEAR_THRESHOLD: u64 = 80;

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

/// Raises or clears the warning about a full table.
pub(crate) fn check_usage(table: Option<Conntrack>, warnings: &Warnings) {
    let Some(Conntrack { count, max }) = table.filter(|table| table.max > 0) else {
        return;
    };

    let is_warning = warnings.is_open(&CONNTRACK_FULL);
    let threshold = if is_warning {
        CLEAR_THRESHOLD
    } else {
        NEARLY_FULL
    };

    if count >= max {
        warnings.raise(ClientFault::ConntrackFull { max });
    } else if count * 100 >= max * threshold {
        warnings.raise(ClientFault::ConntrackNearlyFull { max });
    } else {
        warnings.clear(&CONNTRACK_FULL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_full_table_until_usage_drops() {
        let warnings = Warnings::default();
        let warning_at = |count| {
            check_usage(Some(Conntrack { count, max: 1000 }), &warnings);
            warnings
                .list()
                .into_iter()
                .next()
                .map(|warning| warning.what)
                .unwrap_or_default()
        };
        assert_eq!(warning_at(899), "");
        assert!(warning_at(900).contains("nearly full"));
        assert!(warning_at(1000).contains("drops new connections"));
        assert!(warning_at(1001).contains("drops new connections"));
        assert!(warning_at(850).contains("nearly full"));
        assert!(warning_at(950).contains("nearly full"));
        assert!(warning_at(801).contains("nearly full"));
        assert_eq!(warning_at(799), "");
        check_usage(None, &warnings);
        assert_eq!(warnings.list(), []);
    }
}
