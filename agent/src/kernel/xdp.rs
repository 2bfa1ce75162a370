//! The XDP program in front of the rules: whether there is one, and on which device.
//!
//! It only saves work: it drops what the rules would drop. So a failure costs speed and a warning, never a packet: a program that
//! is not renewed passes everything. It stays on its device when the agent ends, since removing it resets some cards; the next
//! agent replaces it, and `onemac clean` removes it.

use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use onemac_config::Keyword;
pub use onemac_config::Xdp as Mode;
use onemac_rules::Wanted;
use onemac_xdp::{Program, Reject, is_ours};
use parking_lot::Mutex;

use super::link::{Device, Links};
use crate::observe::warnings::Warnings;

/// Key of the warnings about the program.
const XDP: &str = "xdp";
const OFF: &str = "off";

/// `XDP_FLAGS_SKB_MODE` and `XDP_FLAGS_DRV_MODE` of linux/if_link.h.
const GENERIC: u32 = 1 << 1;
const NATIVE: u32 = 1 << 2;

/// The program, its mode, and its state on the service device.
pub struct Front {
    mode: Mode,
    program: Option<Program>,
    /// Mode in which the service device has the program, as `onemac status` shows it.
    standing: Mutex<&'static str>,
    /// Index of the device that refused the program; it is not tried again, since some drivers reset their card.
    refused_by: AtomicU32,
    warnings: Warnings,
}

/// Facts about the program for `onemac status`.
#[derive(Clone, Copy, Debug)]
pub struct Told {
    /// Mode of the program: `off`, `native` or `generic`.
    pub mode: &'static str,
    /// Packets dropped by the program; none without one.
    pub dropped: Option<u64>,
}

impl Front {
    /// Loads the program, if the definition asks for one. The second part belongs to the thread that changes the rules.
    pub fn load(mode: Mode, warnings: Warnings) -> (Self, Sieve) {
        let advice = "nftables drops the other hosts' packets instead, which uses more CPU";
        let load = || Reject::load().map_err(|error| warnings.raise(XDP, error.to_string(), advice)).ok();
        let (reject, program) = (mode != Mode::Off).then(load).flatten().unzip();
        (Front { mode, program, standing: OFF.into(), refused_by: 0.into(), warnings }, Sieve(reject))
    }

    /// Whether there is a program to attach.
    pub fn is_wanted(&self) -> bool {
        self.program.is_some()
    }

    /// Returns the facts for `onemac status`.
    pub fn tell(&self) -> Told {
        let dropped = self.program.as_ref().and_then(|program| program.dropped().ok());
        Told { mode: *self.standing.lock(), dropped }
    }

    /// Attaches the program to the service device, or detaches that of an earlier agent.
    pub async fn ensure(&self, links: &Links, device: &Device) {
        let stands = self.stand_on(links, device).await;
        *self.standing.lock() = stands;
    }

    async fn stand_on(&self, links: &Links, device: &Device) -> &'static str {
        let ours =
            device.xdp.is_some_and(|there| self.program.as_ref().is_some_and(|p| p.id == there.program));
        let name = |native: bool| if native { Mode::Native } else { Mode::Generic }.as_str();
        match device.xdp {
            Some(there) if ours => return name(there.native),
            None if self.program.is_none() || self.refused_by.load(Relaxed) == device.index => return OFF,
            _ => {}
        }
        if device.xdp.is_some_and(|there| !is_ours(there.program)) {
            if self.program.is_some() {
                let what = format!("another program has attached an XDP program to {}", device.name);
                self.warnings.raise(
                    XDP,
                    what,
                    "set `xdp: off`, or detach that program with `ip link set INTERFACE xdp off`",
                );
            }
            return OFF;
        }
        let Some(program) = &self.program else {
            detach(links, device).await;
            return OFF;
        };
        let mode = if self.mode == Mode::Generic { GENERIC } else { NATIVE };
        // A program in the other mode prevents this one.
        if device.xdp.is_some_and(|there| there.native != (mode == NATIVE)) {
            detach(links, device).await;
        }
        match links.set_xdp(device.index, program.fd.as_raw_fd(), mode).await {
            Ok(()) => {
                self.warnings.clear(XDP);
                name(mode == NATIVE)
            }
            Err(errno) => {
                self.refused_by.store(device.index, Relaxed);
                if self.mode == Mode::Auto {
                    tracing::info!("the driver of {} does not support XDP: {}", device.name, errno.desc());
                    return OFF;
                }
                let (mode, why) = (self.mode.as_str(), errno.desc());
                let what = format!("cannot attach the XDP program to {} (`xdp: {mode}`): {why}", device.name);
                self.warnings.raise(
                    XDP,
                    what,
                    "set `xdp: auto`; until then, nftables alone drops the other hosts' packets",
                );
                OFF
            }
        }
    }
}

/// Detaches our program from a device; that of another owner stays.
pub async fn detach(links: &Links, device: &Device) {
    let Some(there) = device.xdp.filter(|there| is_ours(there.program)) else { return };
    let mode = if there.native { NATIVE } else { GENERIC };
    if let Err(errno) = links.set_xdp(device.index, -1, mode).await {
        tracing::warn!("cannot detach the XDP program from {}: {}", device.name, errno.desc());
    }
}

/// The part of the program that follows the rules.
#[derive(Default)]
pub struct Sieve(Option<Reject>);

impl Sieve {
    /// Whether there is a program.
    pub fn is_there(&self) -> bool {
        self.0.is_some()
    }

    /// Prepares the program for a change of the rules to `wanted`.
    pub fn prepare(&mut self, wanted: &Wanted) {
        self.attempt(|reject| reject.prepare(wanted));
    }

    /// Notes that the rules for `wanted` stand.
    pub fn follow(&mut self, wanted: &Wanted) {
        self.attempt(|reject| reject.follow(wanted));
    }

    /// Lets the program work for another two leases, so that it does not pause between two renewals.
    pub fn renew(&mut self, lease: Duration) {
        self.attempt(|reject| reject.renew(lease * 2));
    }

    /// Stops the program, because the rules do not stand or are about to go.
    pub fn stop(&mut self) {
        self.attempt(|reject| reject.renew(Duration::ZERO));
    }

    /// After a failure the program gets no more updates, and so passes everything two leases later.
    fn attempt(&mut self, act: impl FnOnce(&mut Reject) -> Result<(), onemac_xdp::Error>) {
        if let Some(reject) = &mut self.0
            && let Err(error) = act(reject)
        {
            tracing::error!("{error}; XDP is now disabled");
            self.0 = None;
        }
    }
}
