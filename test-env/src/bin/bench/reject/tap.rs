//! A tap device, which receives the frames that the benchmark writes to it.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

use anyhow::{Context, Result};
use nix::libc;

use super::lab;

/// A tap device in the caller's network namespace. It is removed on drop.
pub struct Tap {
    file: File,
    /// Index of the interface.
    pub index: u32,
}

impl Tap {
    /// Creates the device and brings it up.
    pub fn open(name: &str) -> Result<Tap> {
        // The driver runs the XDP program itself only for non-blocking writers.
        let file = File::options()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK)
            .open("/dev/net/tun");
        let file = file.context("opening /dev/net/tun")?;
        // `struct ifreq` consists of a 16-byte name followed by the flags.
        let mut request = [0; 40];
        request[..name.len()].copy_from_slice(name.as_bytes());
        request[16..18].copy_from_slice(&((libc::IFF_TAP | libc::IFF_NO_PI) as u16).to_ne_bytes());
        // SAFETY: The file is open, and the request buffer is as large as the struct that the
        // kernel reads and writes.
        let made = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
        nix::errno::Errno::result(made).context("making a tap device")?;
        lab::run("ip", &["link", "set", name, "addrgenmode", "none", "up"])?;
        Ok(Tap {
            file,
            index: nix::net::if_::if_nametoindex(name)?,
        })
    }

    /// Writes `count` frames, cycling through `frames`. The device receives them.
    pub fn write(&self, frames: &[Vec<u8>], count: u32) -> Result<()> {
        let mut all = frames.iter().cycle().take(count as usize);
        all.try_for_each(|frame| (&self.file).write_all(frame))
            .context("writing to the tap device")
    }
}
