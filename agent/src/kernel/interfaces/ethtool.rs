//! Reads and changes a NIC's offload settings through the legacy ethtool ioctl. Reading requires no
//! privileges.

use std::io;

use onemac_linux::sys::{ethtool_features, ethtool_flags, set_ethtool_flags};

/// From linux/ethtool.h.
const ETH_FLAG_LRO: u32 = 1 << 15;

/// Large receive offload, in which the NIC merges packets before the kernel sees them.
pub const LRO: &str = "rx-lro";
/// Layer 2 forwarding offload, in which the NIC delivers frames directly to macvlan interfaces.
pub const L2_FWD_OFFLOAD: &str = "l2-fwd-offload";

/// Returns whether a NIC feature, named as in `ethtool -k`, is enabled. Returns `false` if the NIC
/// does not report it.
pub fn is_enabled(device: &str, feature: &str) -> bool {
    state(device, feature).unwrap_or(false)
}

/// Returns whether LRO is on. This takes a single call, so it is cheap enough to check every
/// second.
pub fn lro(device: &str) -> io::Result<bool> {
    Ok(ethtool_flags(device)? & ETH_FLAG_LRO != 0)
}

/// Turns LRO on or off.
pub fn set_lro(device: &str, is_on: bool) -> io::Result<()> {
    let other_flags = ethtool_flags(device)? & !ETH_FLAG_LRO;
    let lro_flag = if is_on { ETH_FLAG_LRO } else { 0 };
    set_ethtool_flags(device, other_flags | lro_flag)?;

    // A driver can overrule the request without an error.
    if lro(device)? == is_on {
        Ok(())
    } else {
        Err(io::Error::other("the driver ignores the setting"))
    }
}

/// Returns the state of a feature, or `None` if the kernel does not know the feature.
fn state(device: &str, feature: &str) -> Option<bool> {
    let features = ethtool_features(device).ok()?;
    let (_, is_on) = features.into_iter().find(|(name, _)| name == feature)?;
    Some(is_on)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_loopback_features_by_name() {
        assert_eq!(state("lo", "loopback"), Some(true));
        assert_eq!(state("lo", LRO), Some(false));
        assert_eq!(state("lo", L2_FWD_OFFLOAD), Some(false));
        assert_eq!(state("lo", "no-such-feature"), None);
        assert_eq!(state("nosuchdevice", LRO), None);
    }
}
