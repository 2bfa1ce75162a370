//! Encodes requests, and splits a received datagram into its messages.

use nix::errno::Errno;
use nix::libc;

use super::field;

const HEADER_BYTES: usize = size_of::<libc::nlmsghdr>();

/// A message from the kernel.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    /// The message type.
    pub kind: u16,
    /// The `NLM_F_*` flags.
    pub flags: u16,
    /// The sequence number of the request.
    pub sequence: u32,
    /// What follows the header.
    pub payload: &'a [u8],
    /// The header together with the payload.
    pub bytes: &'a [u8],
}

impl Message<'_> {
    /// Returns the result of the request, if this is an acknowledgement, an error or the end of a
    /// dump.
    pub fn status(&self) -> Option<Result<(), Errno>> {
        if !matches!(i32::from(self.kind), libc::NLMSG_ERROR | libc::NLMSG_DONE) {
            return None;
        }

        Some(match field(self.payload, 0).map(i32::from_ne_bytes) {
            Some(0..) => Ok(()),
            Some(code) => Err(Errno::from_raw(code.saturating_neg())),
            None => Err(Errno::EBADMSG),
        })
    }
}

/// Encodes a message to the kernel. `NLM_F_REQUEST` is added to the flags.
pub fn encode_request(kind: u16, flags: i32, sequence: u32, payload: &[u8]) -> Vec<u8> {
    let length = HEADER_BYTES + payload.len();
    let flags = (libc::NLM_F_REQUEST | flags) as u16;

    let mut bytes = Vec::with_capacity(length);
    bytes.extend((length as u32).to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    bytes.extend(sequence.to_ne_bytes());
    // The kernel does not need the sender's port ID.
    bytes.extend([0; 4]);
    bytes.extend(payload);
    bytes
}

/// Iterates over the messages of a datagram, up to the first invalid length. Each one starts at a
/// multiple of four bytes.
pub fn messages(datagram: &[u8]) -> impl Iterator<Item = Message<'_>> {
    let mut rest = datagram;
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(field(rest, 0)?) as usize;
        let bytes = rest.get(..length)?;
        let message = Message {
            kind: u16::from_ne_bytes(field(bytes, 4)?),
            flags: u16::from_ne_bytes(field(bytes, 6)?),
            sequence: u32::from_ne_bytes(field(bytes, 8)?),
            payload: bytes.get(HEADER_BYTES..)?,
            bytes,
        };

        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_padding_and_stops_at_a_truncated_message() {
        let mut datagram = encode_request(20, 0, 1, b"odd");
        datagram.push(0);
        datagram.extend(encode_request(21, 0, 2, b"even"));
        datagram.extend(encode_request(22, 0, 3, b"half"));
        datagram.pop();

        let found = messages(&datagram).map(|found| (found.kind, found.sequence, found.payload));

        assert_eq!(
            Vec::from_iter(found),
            [(20, 1, &b"odd"[..]), (21, 2, b"even")]
        );
    }

    #[test]
    fn length_of_zero_ends_the_datagram() {
        assert_eq!(messages(&[0; 64]).count(), 0);
    }

    #[test]
    fn end_of_a_dump_can_carry_an_error() {
        let code = (-libc::ENOENT).to_ne_bytes();
        let datagram = encode_request(libc::NLMSG_DONE as u16, 0, 1, &code);

        let message = messages(&datagram).next().unwrap();

        assert_eq!(message.status(), Some(Err(Errno::ENOENT)));
    }
}
