//! Times after which the kernel's IPVS forgets idle connections.
//!
//! IPVS has one set of timeouts for all virtual services of a host. So they are changed only while all of these are the
//! agent's, and restored when it leaves. Their former values are in the run directory before they are changed.

use std::path::Path;
use std::time::Duration;

use onemac_config::IpvsTimeouts;
use onemac_ipvs::Ipvs;
use onemac_ipvs::table::Timeouts;
use serde::{Deserialize, Serialize};

use crate::storage::kernel_objects::Remembered;
use crate::util::error::{Failure, Result};

/// Timeouts before and after this agent's change.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Change {
    from: Timeouts,
    to: Timeouts,
}

pub struct Kept(Remembered<Option<Change>>);

/// The timeouts of a definition; 0 leaves one as it is.
pub fn named(of: &IpvsTimeouts) -> Timeouts {
    let seconds = |timeout: Option<Duration>| {
        timeout.map_or(0, |timeout| u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX))
    };
    Timeouts { tcp: seconds(of.tcp), tcp_fin: seconds(of.tcpfin), udp: seconds(of.udp) }
}

impl Kept {
    pub fn load(dir: &Path) -> Result<Self> {
        Remembered::load(dir, "timeouts.json").map(Self)
    }

    /// Whether the agent has changed no timeout.
    pub fn is_off(&self) -> bool {
        self.0.value.is_none()
    }

    /// Sets the timeouts that the definition names, and restores the others; returns what it did. `shared`: other
    /// programs have virtual services here too.
    pub fn follow(
        &mut self,
        ipvs: &mut Ipvs,
        wanted: Option<&IpvsTimeouts>,
        shared: bool,
    ) -> Result<Option<String>> {
        let Some(wanted) = wanted else { return self.restore(ipvs) };
        let now = ipvs.timeouts().map_err(Failure::failed)?;
        let from = self.0.value.map_or(now, |change| change.from);
        let to = over(from, named(wanted));
        if now == to {
            return Ok(None);
        }
        if shared {
            return Err(Failure::failed(
                "IPVS timeouts apply to the whole host, and other programs have virtual services here (see `ipvsadm -Ln`)",
            ));
        }
        self.0.value = Some(Change { from, to });
        self.0.save()?;
        ipvs.set_timeouts(to).map_err(Failure::failed)?;
        Ok(Some(to.to_string()))
    }

    /// Restores the former timeouts, unless another program has changed them since; returns what it did.
    pub fn restore(&mut self, ipvs: &mut Ipvs) -> Result<Option<String>> {
        let Some(Change { from, to }) = self.0.value else { return Ok(None) };
        let ours = ipvs.timeouts().map_err(Failure::failed)? == to;
        if ours {
            ipvs.set_timeouts(from).map_err(Failure::failed)?;
        }
        self.0.value = None;
        self.0.save()?;
        Ok(ours.then(|| from.to_string()))
    }
}

/// The named timeouts; those that are not named stay.
fn over(from: Timeouts, named: Timeouts) -> Timeouts {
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
    fn what_the_definition_does_not_name_stays() {
        let wanted = IpvsTimeouts { tcp: Some(Duration::from_secs(7200)), ..IpvsTimeouts::default() };
        let from = Timeouts { tcp: 900, tcp_fin: 120, udp: 300 };
        assert_eq!(over(from, named(&wanted)), Timeouts { tcp: 7200, ..from });
    }
}
