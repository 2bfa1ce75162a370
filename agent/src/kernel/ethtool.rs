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
    let flags = flags(device)? & !ETH_FLAG_LRO | if is_on { ETH_FLAG_LRO } else { 0 };
    ethtool_ioctl(device, &mut [ETHTOOL_SFLAGS, flags])?;
    // A driver can overrule the request without an error.
    if lro(device)? == is_on {
        Ok(())
    } else {
        Err(io::Error::other("the driver ignores the setting"))
    }
}

fn flags(device: &str) -> io::Result<u32> {
    let mut request = [ETHTOOL_GFLAGS, 0];
    ethtool_ioctl(device, &mut request).map(|()| request[1])
}

/// Returns the state of a feature, or `None` if the kernel does not know the feature.
fn state(device: &str, feature: &str) -> Option<bool> {
    // The fields are the command, a reserved word, the two-word set mask and the size of the set.
    let mut info = [ETHTOOL_GSSET_INFO, 0, 0, 0, 0];
    let (low, high) = if cfg!(target_endian = "little") {
        (2, 3)
    } else {
        (3, 2)
    };
    (info[low], info[high]) = (1 << ETH_SS_FEATURES, 0);
    ethtool_ioctl(device, &mut info).ok()?;
    let count = info[4] as usize;
    let mut names = vec![0; 3 + count * ETH_GSTRING_LEN / 4];
    names[..3].copy_from_slice(&[ETHTOOL_GSTRINGS, ETH_SS_FEATURES, count as u32]);
    ethtool_ioctl(device, &mut names).ok()?;
    let names: Vec<u8> = names[3..]
        .iter()
        .flat_map(|word| word.to_ne_bytes())
        .collect();
    let is_it = |name: &[u8]| name.split(|byte| *byte == 0).next() == Some(feature.as_bytes());
    let place = names.chunks(ETH_GSTRING_LEN).position(is_it)?;
    // Each block covers 32 features and has four bitmasks: available, requested, active and fixed.
    let blocks = count.div_ceil(32);
    let mut features = vec![0; 2 + blocks * 4];
    features[..2].copy_from_slice(&[ETHTOOL_GFEATURES, blocks as u32]);
    ethtool_ioctl(device, &mut features).ok()?;
    Some(features.get(2 + place / 32 * 4 + 2)? >> (place % 32) & 1 == 1)
}

/// Sends an ethtool request whose first word is the command. The kernel writes the reply into
/// `words`, which must be large enough for it.
fn ethtool_ioctl(device: &str, words: &mut [u32]) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    // SAFETY: `ifreq` contains only integers and raw pointers, so all zeros is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // Leave the last byte as the NUL terminator.
    let room = request.ifr_name.len() - 1;
    request
        .ifr_name
        .iter_mut()
        .zip(device.bytes().take(room))
        .for_each(|(to, byte)| *to = byte as libc::c_char);
    request.ifr_ifru.ifru_data = words.as_mut_ptr().cast();
    // SAFETY: the socket is open, `request` and `words` outlive the call, and the sizes in the
    // request match the length of `words`.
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
