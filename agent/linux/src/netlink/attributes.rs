//! Encodes and decodes netlink attributes, which consist of a length, a type and a value padded to
//! four bytes.

use super::field;

/// The flag that marks an attribute as containing nested attributes.
const NESTED: u16 = 0x8000;
/// Mask that extracts the attribute type without its flags.
const TYPE_MASK: u16 = 0x3fff;
const HEADER: usize = 4;

/// Builds a sequence of attributes.
#[derive(Default)]
pub struct Writer(pub Vec<u8>);

impl Writer {
    /// Writes any value.
    pub fn bytes(&mut self, kind: u16, value: &[u8]) {
        let length = u16::try_from(HEADER + value.len()).unwrap_or(u16::MAX);
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }

    /// Writes a byte.
    pub fn u8(&mut self, kind: u16, value: u8) {
        self.bytes(kind, &[value]);
    }

    /// Writes a number in host byte order.
    pub fn u16(&mut self, kind: u16, value: u16) {
        self.bytes(kind, &value.to_ne_bytes());
    }

    /// Writes a port in network byte order.
    pub fn port(&mut self, kind: u16, value: u16) {
        self.bytes(kind, &value.to_be_bytes());
    }

    /// Writes a number in host byte order.
    pub fn u32(&mut self, kind: u16, value: u32) {
        self.bytes(kind, &value.to_ne_bytes());
    }

    /// Writes a NUL-terminated string.
    pub fn text(&mut self, kind: u16, value: &str) {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat());
    }

    /// Writes an attribute that contains those which `inner` writes.
    pub fn nested(&mut self, kind: u16, inner: impl FnOnce(&mut Writer)) {
        let mut writer = Writer::default();
        inner(&mut writer);
        self.bytes(kind | NESTED, &writer.0);
    }
}

/// Parses a sequence of received attributes.
#[derive(Clone, Copy)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// Iterates over the types and values, stopping at the first invalid length.
    pub fn all(self) -> impl Iterator<Item = (u16, &'a [u8])> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let length = usize::from(u16::from_ne_bytes(field(rest, 0)?));
            let kind = u16::from_ne_bytes(field(rest, 2)?);
            let value = rest.get(HEADER..length)?;

            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            Some((kind & TYPE_MASK, value))
        })
    }

    /// Returns the value of the first attribute of this type.
    pub fn get(self, kind: u16) -> Option<&'a [u8]> {
        self.all()
            .find(|(found, _)| *found == kind)
            .map(|(_, value)| value)
    }

    /// Returns the attributes inside an attribute.
    pub fn nested(self, kind: u16) -> Option<Reader<'a>> {
        self.get(kind).map(Reader)
    }

    /// Reads a byte.
    pub fn u8(self, kind: u16) -> Option<u8> {
        self.get(kind)?.first().copied()
    }

    /// Reads a number in host byte order.
    pub fn u16(self, kind: u16) -> Option<u16> {
        Some(u16::from_ne_bytes(*self.get(kind)?.first_chunk()?))
    }

    /// Reads a port in network byte order.
    pub fn port(self, kind: u16) -> Option<u16> {
        Some(u16::from_be_bytes(*self.get(kind)?.first_chunk()?))
    }

    /// Reads a number in host byte order.
    pub fn u32(self, kind: u16) -> Option<u32> {
        Some(u32::from_ne_bytes(*self.get(kind)?.first_chunk()?))
    }

    /// Reads a number in host byte order.
    pub fn u64(self, kind: u16) -> Option<u64> {
        Some(u64::from_ne_bytes(*self.get(kind)?.first_chunk()?))
    }

    /// Reads a NUL-terminated string.
    pub fn text(self, kind: u16) -> Option<String> {
        let bytes = self.get(kind)?;
        let end = bytes
            .iter()
            .position(|byte| *byte == 0)
            .unwrap_or(bytes.len());
        Some(String::from_utf8_lossy(&bytes[..end]).into_owned())
    }
}
