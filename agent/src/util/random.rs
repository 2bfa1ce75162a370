//! Random bytes for secrets and tokens.

use std::fs::File;
use std::io::Read;

use crate::util::error::Result;

/// Returns `N` bytes from the kernel's random number generator (random(4)).
pub fn bytes<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    let read = File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut bytes));
    read.map_err(cannot!("read /dev/urandom"))?;
    Ok(bytes)
}
