//! Creates tap devices.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

use anyhow::{Context, Result};
use nix::libc;

/// Creates a device in the caller's network namespace. It exists until the file is closed.
pub fn create(name: &str, extra_flags: libc::c_int) -> Result<File> {
    // The driver runs the XDP program itself only for non-blocking writers.
    let file = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun");
    let file = file.context("opening /dev/net/tun")?;

    let flags = libc::IFF_TAP | libc::IFF_NO_PI | extra_flags;
    // `struct ifreq` consists of a 16-byte name followed by the flags.
    let mut request = [0; 40];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[16..18].copy_from_slice(&(flags as u16).to_ne_bytes());

    // SAFETY: The file is open, and the request buffer is as large as the struct that the
    // kernel reads and writes.
    let made = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    nix::errno::Errno::result(made).context("making a tap device")?;
    Ok(file)
}
