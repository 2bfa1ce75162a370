//! Bytes of a datagram in hexadecimal digits.

use std::fmt;

/// Bytes, in which some half bytes may have any value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bytes(Vec<Byte>);

/// The value of a byte, and the bits of it that count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Byte {
    value: u8,
    mask: u8,
}

impl Bytes {
    /// Reads pairs of digits, with blanks between them if you like; a digit that stands alone is a byte. `x` is any digit.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut bytes = Vec::new();
        for word in text.split_whitespace() {
            for pair in word.as_bytes().chunks(2) {
                let mut byte = Byte { value: 0, mask: 0 };
                for digit in pair {
                    let known = char::from(*digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
                    if known.is_none() && !digit.eq_ignore_ascii_case(&b'x') {
                        return None;
                    }
                    byte.value = byte.value << 4 | known.unwrap_or(0);
                    byte.mask = byte.mask << 4 | if known.is_some() { 0xf } else { 0 };
                }
                byte.mask |= if pair.len() == 1 { 0xf0 } else { 0 };
                bytes.push(byte);
            }
        }
        Some(Bytes(bytes))
    }

    /// Number of bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The bytes themselves; `None` if some may have any value.
    #[must_use]
    pub fn exact(&self) -> Option<Vec<u8>> {
        self.0.iter().map(|byte| (byte.mask == 0xff).then_some(byte.value)).collect()
    }

    /// Whether these bytes and the data agree, as far as both go.
    #[must_use]
    pub fn agree_with(&self, data: &[u8]) -> bool {
        self.0.iter().zip(data).all(|(byte, found)| (byte.value ^ found) & byte.mask == 0)
    }
}

impl From<&[u8]> for Bytes {
    fn from(bytes: &[u8]) -> Self {
        Bytes(bytes.iter().map(|value| Byte { value: *value, mask: 0xff }).collect())
    }
}

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Byte { value, mask } in &self.0 {
            for shift in [4, 0] {
                match mask >> shift & 0xf {
                    0 => f.write_str("x")?,
                    _ => write!(f, "{:x}", value >> shift & 0xf)?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digits_are_read_as_keepalived_reads_them() {
        let bytes = Bytes::parse("Ab12f 3 456 546443123").unwrap();
        assert_eq!(bytes.to_string(), "ab120f0345065464431203");
        assert_eq!(bytes.exact().unwrap().len(), bytes.len());
        assert_eq!(Bytes::parse(&bytes.to_string()), Some(bytes));
        assert_eq!(Bytes::parse("0g"), None);
        assert!(Bytes::parse("é").is_none());
    }

    #[test]
    fn some_half_bytes_may_be_anything() {
        let bytes = Bytes::parse("1x X2 x").unwrap();
        assert_eq!((bytes.to_string().as_str(), bytes.exact()), ("1xx20x", None));
        assert!(bytes.agree_with(&[0x1f, 0xf2, 0x05, 9]) && bytes.agree_with(&[0x10]));
        assert!(!bytes.agree_with(&[0x20]) && !bytes.agree_with(&[0x10, 0x02, 0x10]));
    }
}
