//! Reads and changes a NIC's offload settings through the legacy ethtool ioctl. Reading requires no
//! privileges.

use std::io;
use std::os::fd::AsRawFd;

use nix::libc;
use socket2::{Domain, Socket, Type};

/// Constants from linux/ethtool.h. They are the commands that get the feature names, count and
/// states, the ID of the feature name set, and the length of a name.
const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GSSET_INFO: u32 = 0x37;
const ETHTOOL_GFEATURES: u32 = 0x3a;
const ETH_SS_FEATURES: u32 = 4;
const ETH_GSTRING_LEN: usize = 32;
/// The commands that get and set a few features as one word, and the bit for LRO in it.
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_SFLAGS: u32 = 0x26;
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
    Ok(flags(device)? & ETH_FLAG_LRO != 0)
}

/// Turns LRO on or off.
pub fn set_lro(device: &str, is_on: bool) -> io::Result<()> {
    let other_flags = flags(device)? & !ETH_FLAG_LRO;
    let lro_flag = if is_on { ETH_FLAG_LRO } else { 0 };
    // SAFETY: the command reads a `struct ethtool_value`, which has two words.
    unsafe { ethtool_ioctl(device, &mut [ETHTOOL_SFLAGS, other_flags | lro_flag]) }?;

    // A driver can overrule the request without an error.
    if lro(device)? == is_on {
        Ok(())
    } else {
        Err(io::Error::other("the driver ignores the setting"))
    }
}

fn flags(device: &str) -> io::Result<u32> {
    let mut request = [ETHTOOL_GFLAGS, 0];
    // SAFETY: the command writes a `struct ethtool_value`, which has two words.
    unsafe { ethtool_ioctl(device, &mut request) }?;
    Ok(request[1])
}

/// Returns the state of a feature, or `None` if the kernel does not know the feature.
fn state(device: &str, feature: &str) -> Option<bool> {
    let names = feature_names(device).ok()?;
    let index = names.iter().position(|name| name == feature.as_bytes())?;

    // Each block covers 32 features and has four bitmasks: available, requested, active and fixed.
    let blocks = names.len().div_ceil(32);
    let mut request = vec![0; 2 + blocks * 4];
    request[..2].copy_from_slice(&[ETHTOOL_GFEATURES, blocks as u32]);
    // SAFETY: after the two-word header, the kernel writes at most the requested number of blocks.
    unsafe { ethtool_ioctl(device, &mut request) }.ok()?;

    let active = request.get(2 + index / 32 * 4 + 2)?;
    Some(active >> (index % 32) & 1 == 1)
}

/// Returns the names of the kernel's features, in the order of their bits.
fn feature_names(device: &str) -> io::Result<Vec<Vec<u8>>> {
    let count = feature_count(device)?;
    let mut request = vec![0; 3 + count as usize * ETH_GSTRING_LEN / 4];
    request[..3].copy_from_slice(&[ETHTOOL_GSTRINGS, ETH_SS_FEATURES, count]);
    // SAFETY: after the three-word header, the kernel writes one name for each feature. It may
    // ignore the requested count, but the number of features is fixed when the kernel is built.
    unsafe { ethtool_ioctl(device, &mut request) }?;

    let bytes: Vec<u8> = request[3..]
        .iter()
        .flat_map(|word| word.to_ne_bytes())
        .collect();
    let names = bytes.chunks(ETH_GSTRING_LEN).map(|padded| {
        padded
            .iter()
            .copied()
            .take_while(|byte| *byte != 0)
            .collect()
    });
    Ok(names.collect())
}

fn feature_count(device: &str) -> io::Result<u32> {
    // The fields are the command, a reserved word, the two-word set mask and the size of the set.
    let mut request = [ETHTOOL_GSSET_INFO, 0, 0, 0, 0];
    let low_mask_word = if cfg!(target_endian = "little") { 2 } else { 3 };
    request[low_mask_word] = 1 << ETH_SS_FEATURES;

    // SAFETY: after the four-word header, the kernel writes one word for the one bit in the mask.
    unsafe { ethtool_ioctl(device, &mut request) }?;
    Ok(request[4])
}

/// Sends an ethtool request whose first word is the command. The kernel writes the reply into
/// `words`.
///
/// # Safety
///
/// `words` must be large enough for the command's request and for its reply. The kernel is not told
/// the length of the slice.
unsafe fn ethtool_ioctl(device: &str, words: &mut [u32]) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;

    // SAFETY: `ifreq` contains only integers and raw pointers, so all zeros is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // Leave the last byte as the NUL terminator.
    let room = request.ifr_name.len() - 1;
    for (target, byte) in request.ifr_name.iter_mut().zip(device.bytes().take(room)) {
        *target = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_data = words.as_mut_ptr().cast();

    // SAFETY: the socket is open, `request` and `words` outlive the call, and the caller guarantees
    // that `words` is large enough.
    let result =
        unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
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
