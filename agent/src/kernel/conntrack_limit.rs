//! Makes room in the conntrack table.
//!
//! The rules turn conntrack on, and the kernel's default limit on a machine with 1 GB of RAM allows
//! fewer than 70 new connections per second. The limit applies to the whole machine, so it is never
//! lowered, enforced or restored. The kernel lets only the initial network namespace change it.

use std::path::Path;
use std::sync::Once;

use onemac_rules::Service;

use super::sysctl;
use crate::util::error::Result;
use crate::util::{container, memory};

pub(super) const LIMIT: &str = "net/netfilter/nf_conntrack_max";
const BUCKETS: &str = "net/netfilter/nf_conntrack_buckets";

const MEMORY_PER_ENTRY_KIB: u64 = 8;
const MAX_ENTRIES: u32 = 1 << 20;
/// The kernel rounds the buckets up to whole pages. This many fill a page of the largest size.
const BUCKETS_PER_PAGE: u32 = 8192;

/// Whether the rules for these services turn conntrack on.
pub fn is_tracking(services: &[Service]) -> bool {
    services
        .iter()
        .any(|service| service.tracked || service.datagrams_tracked)
}

/// Returns the limit that a starting agent would set, or `None` if it would leave it alone.
pub fn planned() -> Option<u32> {
    if !is_writable() {
        return None;
    }

    let limit = sysctl::read(LIMIT).ok()?;
    let buckets = sysctl::read(BUCKETS).ok()?;
    raised_limit(limit, buckets, memory::total_kib())
}

/// Raises a default limit the first time that this process tracks connections.
pub(super) fn raise_once(services: &[Service]) {
    static RAISE: Once = Once::new();
    if RAISE.is_completed() || !is_tracking(services) {
        return;
    }

    // The setting exists only once the rules have loaded conntrack.
    if let Ok(old_limit) = sysctl::read(LIMIT) {
        RAISE.call_once(|| raise_from(old_limit));
    }
}

fn raise_from(old_limit: u32) {
    let Some(new_limit) = planned() else {
        return;
    };

    match resize(new_limit) {
        Ok(()) => tracing::info!(
            "raised net.netfilter.nf_conntrack_max and nf_conntrack_buckets from {old_limit} to \
             {new_limit}, to make room for the clients' connections; this lasts until the next \
             reboot"
        ),
        Err(error) => tracing::info!("the conntrack limit stays at {old_limit}: {error}"),
    }
}

fn resize(entries: u32) -> Result<()> {
    // The buckets come first, because the kernel drops packets if its hash chains get too long.
    sysctl::write(BUCKETS, entries)?;
    sysctl::write(LIMIT, entries)
}

fn is_writable() -> bool {
    let metadata = Path::new("/proc/sys").join(BUCKETS).metadata();
    let is_initial_namespace = metadata.is_ok_and(|file| !file.permissions().readonly());
    is_initial_namespace && !container::sysctls_are_read_only()
}

fn raised_limit(limit: u32, buckets: u32, memory_kib: u64) -> Option<u32> {
    let affordable = u32::try_from(memory_kib / MEMORY_PER_ENTRY_KIB).unwrap_or(u32::MAX);
    let wanted = affordable
        .min(MAX_ENTRIES)
        .next_multiple_of(BUCKETS_PER_PAGE);

    let is_kernel_default = limit == buckets;
    (is_kernel_default && wanted > limit).then_some(wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 20;

    #[test]
    fn default_limit_grows_with_memory_up_to_a_million() {
        assert_eq!(raised_limit(7680, 7680, 984_000), Some(131_072));
        assert_eq!(raised_limit(65_536, 65_536, 4 * GIB), Some(524_288));
        assert_eq!(raised_limit(262_144, 262_144, 512 * GIB), Some(1_048_576));
    }

    #[test]
    fn operators_limit_is_kept() {
        for limit in [0, 1000, 20_000, 4_000_000] {
            assert_eq!(raised_limit(limit, 7680, GIB), None, "{limit}");
        }
    }

    #[test]
    fn limit_is_never_lowered_or_raised_twice() {
        assert_eq!(raised_limit(131_072, 131_072, GIB), None);
        assert_eq!(raised_limit(262_144, 262_144, GIB), None);
        assert_eq!(raised_limit(7680, 7680, 0), None);
    }
}
