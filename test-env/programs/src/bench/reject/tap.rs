//! A tap device, which receives the frames that the benchmark writes to it.

use std::fs::File;
use std::io::Write;

use anyhow::{Context, Result};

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
        let file = crate::tap::create(name, 0)?;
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
