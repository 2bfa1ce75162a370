//! Makes room in the conntrack table.
//!
//! The rules turn conntrack on, and the kernel's default limit on a machine with 1 GB of RAM allows
//! fewer than 70 new connections per second. The limit applies to the whole machine, so it is never
//! lowered, enforced or restored. The kernel lets only the initial network namespace change it.
//!
//! The kernel also drops connections if its hash chains get too long, so the buckets have to grow
//! with the limit, whether the agent or the operator has set it.
//!
//! The new limit is one entry per 8 KB of RAM, and at most 1,048,576. A limit that equals
//! `nf_conntrack_buckets` is taken for the kernel's default. Any other is the operator's, and is
//! left alone.

use std::path::Path;

use onemac_rules::Service;
use parking_lot::Mutex;

use super::sysctl;
use crate::util::error::Result;
use crate::util::{container, memory};

pub(super) const LIMIT: &str = "net/netfilter/nf_conntrack_max";
const BUCKETS: &str = "net/netfilter/nf_conntrack_buckets";

const MEMORY_PER_ENTRY_KIB: u64 = 8;
const MAX_ENTRIES: u32 = 1 << 20;
/// The kernel rounds the buckets up to whole pages. This many fill a page of the largest size.
const BUCKETS_PER_PAGE: u32 = 8192;
/// The kernel begins to drop connections at about 21 entries per bucket.
const MAX_ENTRIES_PER_BUCKET: u32 = 16;
const UNLIMITED: u32 = 0;

/// Whether the rules for these services turn conntrack on.
pub fn is_tracking(services: &[Service]) -> bool {
    services
        .iter()
        .any(|service| service.tracked || service.datagrams_tracked)
}

/// The size of the conntrack table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub limit: u32,
    pub buckets: u32,
}

impl Size {
    /// Returns `None` until conntrack has been loaded.
    pub fn read() -> Option<Self> {
        Some(Size {
            limit: sysctl::read(LIMIT).ok()?,
            buckets: sysctl::read(BUCKETS).ok()?,
        })
    }

    /// Whether the kernel would drop connections before the table is full.
    pub fn lacks_buckets(self) -> bool {
        self.limit > self.buckets.saturating_mul(MAX_ENTRIES_PER_BUCKET)
    }

    /// Returns the size that a starting agent would leave behind.
    pub fn after_start(self) -> Self {
        if !is_writable() {
            return self;
        }
        self.raised(affordable_entries(memory::total_kib()))
    }

    fn raised(self, affordable: u32) -> Self {
        let is_kernel_default = self.limit == self.buckets;
        if !is_kernel_default {
            return self.with_more_buckets(affordable);
        }

        let entries = self.limit.max(affordable);
        Size {
            limit: entries,
            buckets: entries,
        }
    }

    /// The buckets stay below the limit, or the next agent would take it for the kernel's default.
    fn with_more_buckets(self, affordable: u32) -> Self {
        let below_limit = match self.limit {
            UNLIMITED => u32::MAX,
            limit => (limit - 1) / BUCKETS_PER_PAGE * BUCKETS_PER_PAGE,
        };
        let wanted = below_limit.min(affordable);

        Size {
            limit: self.limit,
            buckets: self.buckets.max(wanted),
        }
    }
}

/// Raises a default limit the first time that this process tracks connections, and the buckets
/// whenever the limit has changed.
pub(super) fn make_room(services: &[Service]) {
    static HANDLED_LIMIT: Mutex<Option<u32>> = Mutex::new(None);

    if !is_tracking(services) {
        return;
    }
    let Some(old) = Size::read() else {
        return;
    };

    let mut handled_limit = HANDLED_LIMIT.lock();
    let new = match *handled_limit {
        None => old.after_start(),
        Some(limit) if limit != old.limit && is_writable() => {
            old.with_more_buckets(affordable_entries(memory::total_kib()))
        }
        Some(_) => old,
    };
    *handled_limit = Some(new.limit);

    if new != old
        && let Err(error) = resize(old, new)
    {
        tracing::info!("the conntrack table keeps its size: {error}");
    }
}

fn resize(old: Size, new: Size) -> Result<()> {
    // The buckets come first, so that the hash chains never get too long.
    sysctl::write(BUCKETS, new.buckets)?;
    let settings = if new.limit == old.limit {
        "nf_conntrack_buckets"
    } else {
        sysctl::write(LIMIT, new.limit)?;
        "nf_conntrack_max and nf_conntrack_buckets"
    };

    tracing::info!(
        "raised net.netfilter.{settings} from {} to {}, to make room for the clients' \
         connections; this lasts until the next reboot",
        old.buckets,
        new.buckets
    );
    Ok(())
}

fn is_writable() -> bool {
    let metadata = Path::new("/proc/sys").join(BUCKETS).metadata();
    let is_initial_namespace = metadata.is_ok_and(|file| !file.permissions().readonly());
    is_initial_namespace && !container::sysctls_are_read_only()
}

fn affordable_entries(memory_kib: u64) -> u32 {
    let entries = u32::try_from(memory_kib / MEMORY_PER_ENTRY_KIB).unwrap_or(u32::MAX);
    entries.min(MAX_ENTRIES).next_multiple_of(BUCKETS_PER_PAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 20;

    /// Returns the limit and the buckets after a start.
    fn raised(limit: u32, buckets: u32, memory_kib: u64) -> (u32, u32) {
        let size = Size { limit, buckets }.raised(affordable_entries(memory_kib));
        (size.limit, size.buckets)
    }

    #[test]
    fn default_limit_grows_with_memory_up_to_a_million() {
        assert_eq!(raised(7680, 7680, 984_000), (131_072, 131_072));
        assert_eq!(raised(65_536, 65_536, 4 * GIB), (524_288, 524_288));
        assert_eq!(raised(262_144, 262_144, 512 * GIB), (1_048_576, 1_048_576));
    }

    #[test]
    fn operators_limit_is_kept_and_gets_buckets() {
        for (limit, buckets) in [
            (UNLIMITED, 131_072),
            (1000, 7680),
            (20_000, 16_384),
            (131_072, 122_880),
            (4_000_000, 131_072),
        ] {
            assert_eq!(raised(limit, 7680, GIB), (limit, buckets));
        }
    }

    #[test]
    fn second_start_changes_nothing() {
        for limit in [7680, 8192, 8193, 65_535, 65_536, 131_072, 131_073] {
            let (limit, buckets) = raised(limit, 7680, GIB);
            assert_eq!(raised(limit, buckets, GIB), (limit, buckets));
        }
    }

    #[test]
    fn nothing_is_lowered() {
        assert_eq!(raised(262_144, 262_144, GIB), (262_144, 262_144));
        assert_eq!(raised(500_000, 262_144, GIB), (500_000, 262_144));
        assert_eq!(raised(7680, 7680, 0), (7680, 7680));
    }

    #[test]
    fn limit_far_above_the_buckets_lacks_buckets() {
        let lacks_buckets = |limit, buckets| Size { limit, buckets }.lacks_buckets();
        assert!(lacks_buckets(147_456, 3072));
        assert!(!lacks_buckets(2_000_000, 131_072));
    }
}
