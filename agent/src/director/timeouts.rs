//! Manages the timeouts after which IPVS expires idle connections.
//!
//! IPVS has a single set of timeouts for all virtual services on a host. They are therefore only
//! changed if all virtual services belong to the agent, and are restored when it shuts down. The
//! previous values are saved in the run directory before they are changed.

use std::path::Path;
use std::time::Duration;

use onemac_config::IpvsTimeouts;
use onemac_ipvs::Ipvs;
use onemac_ipvs::table::Timeouts;
use serde::{Deserialize, Serialize};

use crate::storage::boot_file::BootFile;
use crate::storage::catalog::IPVS_TIMEOUTS;
use crate::util::error::{Failure, Result};

/// Timeouts before and after this agent's change.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Change {
    from: Timeouts,
    to: Timeouts,
}

pub struct ManagedTimeouts(BootFile<Option<Change>>);

/// Converts the configured timeouts. A value of 0 leaves that timeout unchanged.
pub fn from_config(config: &IpvsTimeouts) -> Timeouts {
    Timeouts {
        tcp: seconds(config.tcp),
        tcp_fin: seconds(config.tcpfin),
        udp: seconds(config.udp),
    }
}

fn seconds(timeout: Option<Duration>) -> u32 {
    u32::try_from(timeout.unwrap_or_default().as_secs()).unwrap_or(u32::MAX)
}

impl ManagedTimeouts {
    pub fn load(dir: &Path) -> Result<Self> {
        BootFile::load(dir, &IPVS_TIMEOUTS).map(Self)
    }

    /// Returns whether the agent has left all timeouts unchanged.
    pub fn is_unchanged(&self) -> bool {
        self.0.value.is_none()
    }

    /// Sets the configured timeouts and restores the others. Returns a description of the change,
    /// if any. `shared` is true if other software also has virtual services on this host.
    pub fn reconcile(
        &mut self,
        ipvs: &mut Ipvs,
        wanted: Option<&IpvsTimeouts>,
        shared: bool,
    ) -> Result<Option<String>> {
        let Some(wanted) = wanted else {
            return self.restore(ipvs);
        };

        let current = ipvs.timeouts().map_err(Failure::failed)?;
        let from = self.0.value.map_or(current, |change| change.from);
        let to = overlay(from, from_config(wanted));
        if current == to {
            return Ok(None);
        }
        if shared {
            return Err(Failure::failed(
                "IPVS timeouts apply to the whole host, and other programs have virtual services \
                 here (see `ipvsadm -Ln`)",
            ));
        }

        self.0.value = Some(Change { from, to });
        self.0.save()?;
        ipvs.set_timeouts(to).map_err(Failure::failed)?;
        Ok(Some(to.to_string()))
    }

    /// Restores the previous timeouts, unless other software has changed them in the meantime.
    /// Returns a description of the change, if any.
    pub fn restore(&mut self, ipvs: &mut Ipvs) -> Result<Option<String>> {
        let Some(Change { from, to }) = self.0.value else {
            return Ok(None);
        };

        let is_unmodified = ipvs.timeouts().map_err(Failure::failed)? == to;
        if is_unmodified {
            ipvs.set_timeouts(from).map_err(Failure::failed)?;
        }

        self.0.value = None;
        self.0.save()?;
        Ok(is_unmodified.then(|| from.to_string()))
    }
}

/// Overlays the configured timeouts on `from`, leaving the unset ones unchanged.
fn overlay(from: Timeouts, configured: Timeouts) -> Timeouts {
    Timeouts {
        tcp: nonzero_or(configured.tcp, from.tcp),
        tcp_fin: nonzero_or(configured.tcp_fin, from.tcp_fin),
        udp: nonzero_or(configured.udp, from.udp),
    }
}

fn nonzero_or(value: u32, fallback: u32) -> u32 {
    if value == 0 { fallback } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_timeouts_are_unchanged() {
        let wanted = IpvsTimeouts {
            tcp: Some(Duration::from_hours(2)),
            ..IpvsTimeouts::default()
        };
        let from = Timeouts {
            tcp: 900,
            tcp_fin: 120,
            udp: 300,
        };
        assert_eq!(
            overlay(from, from_config(&wanted)),
            Timeouts { tcp: 7200, ..from }
        );
    }
}
