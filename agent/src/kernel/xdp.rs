//! Loads and attaches the optional XDP program that runs ahead of the nftables rules.
//!
//! The program is only an optimisation, since it drops packets that the rules would drop anyway. It
//! passes everything if it is not renewed, so a failure costs performance and raises a warning but
//! never loses a packet. It stays attached when the agent exits, because detaching it resets some
//! NICs. The next agent replaces it, and `onemac clean` removes it.

use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use onemac_config::Keyword;
pub use onemac_config::Xdp as Mode;
use onemac_rules::DesiredState;
use onemac_xdp::{Program, is_ours};
use parking_lot::Mutex;

use super::link::{Interface, Links};
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::XDP_UNAVAILABLE;
use crate::observe::warnings::Warnings;

const OFF: &str = "off";

/// `XDP_FLAGS_SKB_MODE` and `XDP_FLAGS_DRV_MODE` from linux/if_link.h.
const GENERIC: u32 = 1 << 1;
const NATIVE: u32 = 1 << 2;

/// The XDP program, its configured mode and its state on the service interface.
pub struct XdpProgram {
    mode: Mode,
    program: Option<Program>,
    /// The mode in which the program is currently attached, as shown by `onemac status`.
    attached_mode: Mutex<&'static str>,
    /// Index of the interface that rejected the program. Attaching is not retried, because some
    /// drivers reset the NIC on each attempt.
    refused_by: AtomicU32,
    warnings: Warnings,
}

/// XDP state shown by `onemac status`.
#[derive(Clone, Copy, Debug)]
pub struct XdpStatus {
    /// Attach mode, which is `off`, `native` or `generic`.
    pub mode: &'static str,
    /// Number of packets dropped by the program, or `None` if there is no program.
    pub dropped: Option<u64>,
}

impl XdpProgram {
    /// Loads the program if the configuration enables it. The second return value is for the thread
    /// that updates the rules.
    pub fn load(mode: Mode, warnings: Warnings) -> (Self, XdpFilter) {
        let warn = |error| warnings.raise(KernelFault::XdpNotLoaded { error });
        let load = || {
            onemac_xdp::XdpFilter::load()
                .map_err(|error| warn(error.to_string()))
                .ok()
        };
        let (reject, program) = (mode != Mode::Off).then(load).flatten().unzip();
        (
            XdpProgram {
                mode,
                program,
                attached_mode: OFF.into(),
                refused_by: 0.into(),
                warnings,
            },
            XdpFilter(reject),
        )
    }

    /// Whether there is a program to attach.
    pub fn is_wanted(&self) -> bool {
        self.program.is_some()
    }

    /// Returns the XDP state for `onemac status`.
    pub fn status(&self) -> XdpStatus {
        let dropped = self
            .program
            .as_ref()
            .and_then(|program| program.dropped().ok());
        XdpStatus {
            mode: *self.attached_mode.lock(),
            dropped,
        }
    }

    /// Attaches the program to the service interface, or detaches one left by a previous agent.
    pub async fn ensure(&self, links: &Links, device: &Interface) {
        let stands = self.attach(links, device).await;
        *self.attached_mode.lock() = stands;
    }

    async fn attach(&self, links: &Links, device: &Interface) -> &'static str {
        let ours = device
            .xdp
            .is_some_and(|there| self.program.as_ref().is_some_and(|p| p.id == there.program));
        let name = |native: bool| if native { Mode::Native } else { Mode::Generic }.as_str();
        match device.xdp {
            Some(there) if ours => return name(there.native),
            None if self.program.is_none() || self.refused_by.load(Relaxed) == device.index => {
                return OFF;
            }
            _ => {}
        }
        if device.xdp.is_some_and(|there| !is_ours(there.program)) {
            if self.program.is_some() {
                self.warnings.raise(KernelFault::XdpInUse {
                    interface: device.name.clone(),
                });
            }
            return OFF;
        }
        let Some(program) = &self.program else {
            detach(links, device).await;
            return OFF;
        };
        let mode = if self.mode == Mode::Generic {
            GENERIC
        } else {
            NATIVE
        };
        // A program attached in the other mode must be detached first.
        if device
            .xdp
            .is_some_and(|there| there.native != (mode == NATIVE))
        {
            detach(links, device).await;
        }
        match links
            .set_xdp(device.index, program.fd.as_raw_fd(), mode)
            .await
        {
            Ok(()) => {
                self.warnings.clear(&XDP_UNAVAILABLE);
                name(mode == NATIVE)
            }
            Err(errno) => {
                self.refused_by.store(device.index, Relaxed);
                if self.mode == Mode::Auto {
                    tracing::info!(
                        "the driver of {} does not support XDP: {}",
                        device.name,
                        errno.desc()
                    );
                    return OFF;
                }
                let (interface, error) = (device.name.clone(), errno.desc().into());
                self.warnings.raise(KernelFault::XdpNotAttached {
                    interface,
                    mode: self.mode,
                    error,
                });
                OFF
            }
        }
    }
}

/// Detaches our program from an interface. Programs attached by other software are left alone.
pub async fn detach(links: &Links, device: &Interface) {
    let Some(there) = device.xdp.filter(|there| is_ours(there.program)) else {
        return;
    };
    let mode = if there.native { NATIVE } else { GENERIC };
    if let Err(errno) = links.set_xdp(device.index, -1, mode).await {
        tracing::warn!(
            "cannot detach the XDP program from {}: {}",
            device.name,
            errno.desc()
        );
    }
}

/// Keeps the XDP program in sync with the nftables rules.
#[derive(Default)]
pub struct XdpFilter(Option<onemac_xdp::XdpFilter>);

impl XdpFilter {
    /// Returns whether a program is loaded.
    pub fn is_loaded(&self) -> bool {
        self.0.is_some()
    }

    /// Prepares the program before the rules are changed to `wanted`.
    pub fn prepare(&mut self, wanted: &DesiredState) {
        self.attempt(|reject| reject.prepare(wanted));
    }

    /// Updates the program after the rules for `wanted` have been installed.
    pub fn sync(&mut self, wanted: &DesiredState) {
        self.attempt(|reject| reject.commit(wanted));
    }

    /// Keeps the program active for two more lease periods, so that it does not expire between
    /// renewals.
    pub fn renew(&mut self, lease: Duration) {
        self.attempt(|reject| reject.renew(lease * 2));
    }

    /// Disables the program because the rules are missing or about to be removed.
    pub fn stop(&mut self) {
        self.attempt(|reject| reject.renew(Duration::ZERO));
    }

    /// Runs an update. After a failure the program receives no more updates, so it starts passing
    /// everything two lease periods later.
    fn attempt(
        &mut self,
        act: impl FnOnce(&mut onemac_xdp::XdpFilter) -> Result<(), onemac_xdp::Error>,
    ) {
        if let Some(reject) = &mut self.0
            && let Err(error) = act(reject)
        {
            tracing::error!("{error}; XDP is now disabled");
            self.0 = None;
        }
    }
}
