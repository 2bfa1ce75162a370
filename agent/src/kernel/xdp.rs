//! Loads and attaches the optional XDP program that runs ahead of the nftables rules.
//!
//! The program is only an optimisation, since it drops packets that the rules would drop anyway. It
//! passes everything if it is not renewed, so a failure costs performance and raises a warning but
//! never loses a packet. Attaching and detaching it resets some NICs, so it stays attached for as
//! long as the rules stay, and the next agent replaces it. A normal stop and `onemac clean` remove
//! it.

use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use netlink_packet_route::link::XdpFlags;
use onemac_config::Keyword;
pub use onemac_config::Xdp as Mode;
use onemac_rules::DesiredState;
use onemac_xdp::{Program, is_ours};
use parking_lot::Mutex;

use super::interfaces::link::{Interface, Links};
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::XDP_UNAVAILABLE;
use crate::observe::warnings::Warnings;

const OFF: &str = "off";

const GENERIC: XdpFlags = XdpFlags::SkbMode;
const NATIVE: XdpFlags = XdpFlags::DrvMode;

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
        let mut xdp = XdpProgram {
            mode,
            program: None,
            attached_mode: OFF.into(),
            refused_by: 0.into(),
            warnings,
        };
        if mode == Mode::Off {
            return (xdp, XdpFilter(None));
        }

        match onemac_xdp::XdpFilter::load() {
            Ok((filter, program)) => {
                xdp.program = Some(program);
                (xdp, XdpFilter(Some(filter)))
            }
            Err(error) => {
                let error = error.to_string();
                xdp.warnings.raise(KernelFault::XdpNotLoaded { error });
                (xdp, XdpFilter(None))
            }
        }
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
        let mode = match &self.program {
            Some(program) => self.attach(program, links, device).await,
            None => {
                detach(links, device).await;
                OFF
            }
        };
        *self.attached_mode.lock() = mode;
    }

    /// Returns the name of the mode in which the program is attached afterwards.
    async fn attach(&self, program: &Program, links: &Links, device: &Interface) -> &'static str {
        let is_native = self.mode != Mode::Generic;

        if let Some(attached) = device.xdp {
            if attached.program == program.id {
                return mode_name(attached.native);
            }
            if !is_ours(attached.program) {
                self.warnings.raise(KernelFault::XdpInUse {
                    interface: device.name.clone(),
                });
                return OFF;
            }

            // A program attached in the other mode must be detached first.
            if attached.native != is_native {
                detach(links, device).await;
            }
        } else if self.refused_by.load(Relaxed) == device.index {
            return OFF;
        }

        let flags = if is_native { NATIVE } else { GENERIC };
        let fd = program.fd.as_raw_fd();
        if let Err(errno) = links.set_xdp(device.index, fd, flags).await {
            self.record_refusal(device, errno.desc());
            return OFF;
        }

        self.warnings.clear(&XDP_UNAVAILABLE);
        mode_name(is_native)
    }

    fn record_refusal(&self, device: &Interface, error: &str) {
        self.refused_by.store(device.index, Relaxed);

        if self.mode == Mode::Auto {
            tracing::info!(
                "the driver of {} does not support XDP: {error}",
                device.name
            );
        } else {
            self.warnings.raise(KernelFault::XdpNotAttached {
                interface: device.name.clone(),
                mode: self.mode,
                error: error.into(),
            });
        }
    }
}

fn mode_name(is_native: bool) -> &'static str {
    if is_native {
        Mode::Native.as_str()
    } else {
        Mode::Generic.as_str()
    }
}

/// Detaches our program from an interface. Programs attached by other software are left alone.
pub async fn detach(links: &Links, device: &Interface) {
    let Some(attached) = device.xdp.filter(|attached| is_ours(attached.program)) else {
        return;
    };

    let mode = if attached.native { NATIVE } else { GENERIC };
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
        self.attempt(|filter| filter.prepare(wanted));
    }

    /// Updates the program after the rules for `wanted` have been installed.
    pub fn sync(&mut self, wanted: &DesiredState) {
        self.attempt(|filter| filter.commit(wanted));
    }

    /// Keeps the program active for two more lease periods, so that it does not expire between
    /// renewals.
    pub fn renew(&mut self, lease: Duration) {
        self.attempt(|filter| filter.renew(lease * 2));
    }

    /// Disables the program because the rules are missing or about to be removed.
    pub fn stop(&mut self) {
        self.attempt(|filter| filter.renew(Duration::ZERO));
    }

    /// Runs an update. After a failure the program receives no more updates, so it starts passing
    /// everything two lease periods later.
    fn attempt(
        &mut self,
        act: impl FnOnce(&mut onemac_xdp::XdpFilter) -> Result<(), onemac_xdp::Error>,
    ) {
        if let Some(filter) = &mut self.0
            && let Err(error) = act(filter)
        {
            tracing::error!("{error}; XDP is now disabled");
            self.0 = None;
        }
    }
}
