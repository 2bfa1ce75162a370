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

use crate::storage::kernel_objects::Persisted;
use crate::util::error::{Failure, Result};

/// Timeouts before and after this agent's change.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Change {
    from: Timeouts,
    to: Timeouts,
}

pub struct ManagedTimeouts(Persisted<Option<Change>>);

/// Converts the configured timeouts. A value of 0 leaves that timeout unchanged.
pub fn from_config(of: &IpvsTimeouts) -> Timeouts {
    let seconds = |timeout: Option<Duration>| {
        timeout.map_or(0, |timeout| {
            u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX)
        })
    };
    Timeouts {
        tcp: seconds(of.tcp),
        tcp_fin: seconds(of.tcpfin),
        udp: seconds(of.udp),
    }
}

impl ManagedTimeouts {
    pub fn load(dir: &Path) -> Result<Self> {
        Persisted::load(dir, "timeouts.json").map(Self)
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
        let now = ipvs.timeouts().map_err(Failure::failed)?;
        let from = self.0.value.map_or(now, |change| change.from);
        let to = overlay(from, from_config(wanted));
        if now == to {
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
        let ours = ipvs.timeouts().map_err(Failure::failed)? == to;
        if ours {
            ipvs.set_timeouts(from).map_err(Failure::failed)?;
        }
        self.0.value = None;
        self.0.save()?;
        Ok(ours.then(|| from.to_string()))
    }
}

/// Overlays the configured timeouts on `from`, leaving the unset ones unchanged.
fn overlay(from: Timeouts, named: Timeouts) -> Timeouts {
    let one = |from, named| if named == 0 { from } else { named };
    Timeouts {
        tcp: one(from.tcp, named.tcp),
        tcp_fin: one(from.tcp_fin, named.tcp_fin),
        udp: one(from.udp, named.udp),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_timeouts_are_unchanged() {
        let wanted = IpvsTimeouts {
            tcp: Some(Duration::from_secs(7200)),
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
