//! The framing that all netlink(7) protocols share, and a socket for blocking requests.

pub mod attributes;
mod message;
mod socket;

pub use self::message::{Message, encode_request, messages};
pub use self::socket::{Error, Expect, Socket};

/// Returns the bytes of a field of a C struct, unless the struct is too short.
pub(crate) fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
