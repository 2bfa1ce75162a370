//! Datagram contents written as hexadecimal digits.

use std::fmt;

/// A byte pattern in which individual nibbles may be wildcards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct BytePattern(Vec<Byte>);

/// The value of a byte and a mask of its significant bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Byte {
    value: u8,
    mask: u8,
}

impl Byte {
    /// Parses one or two digits.
    fn parse(digits: &[u8]) -> Option<Self> {
        // Start with an exact zero, which remains as the upper half if there is only one digit.
        let mut byte = Byte {
            value: 0,
            mask: 0xff,
        };

        for &digit in digits {
            byte.value <<= 4;
            byte.mask <<= 4;
            if !digit.eq_ignore_ascii_case(&b'x') {
                let nibble = char::from(digit).to_digit(16)?;
                byte.value |= u8::try_from(nibble).ok()?;
                byte.mask |= 0xf;
            }
        }
        Some(byte)
    }
}

impl BytePattern {
    /// Parses pairs of hex digits, optionally separated by whitespace. An unpaired digit is a whole
    /// byte, and `x` matches any digit.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut bytes = Vec::new();
        for word in text.split_whitespace() {
            for pair in word.as_bytes().chunks(2) {
                bytes.push(Byte::parse(pair)?);
            }
        }
        Some(BytePattern(bytes))
    }

    /// Returns the number of bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the pattern is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the literal bytes, or `None` if the pattern contains wildcards.
    #[must_use]
    pub fn exact(&self) -> Option<Vec<u8>> {
        self.0
            .iter()
            .map(|byte| (byte.mask == 0xff).then_some(byte.value))
            .collect()
    }

    /// Returns whether the pattern matches `data`, up to the length of the shorter one.
    #[must_use]
    pub fn matches_prefix(&self, data: &[u8]) -> bool {
        self.0
            .iter()
            .zip(data)
            .all(|(byte, found)| (byte.value ^ found) & byte.mask == 0)
    }
}

impl From<&[u8]> for BytePattern {
    fn from(bytes: &[u8]) -> Self {
        let exact = bytes.iter().map(|&value| Byte { value, mask: 0xff });
        BytePattern(exact.collect())
    }
}

impl fmt::Display for BytePattern {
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
    fn parses_hex_like_keepalived() {
        let bytes = BytePattern::parse("Ab12f 3 456 546443123").unwrap();
        assert_eq!(bytes.to_string(), "ab120f0345065464431203");
        assert_eq!(bytes.exact().unwrap().len(), bytes.len());
        assert_eq!(BytePattern::parse(&bytes.to_string()), Some(bytes));
        assert_eq!(BytePattern::parse("0g"), None);
        assert!(BytePattern::parse("é").is_none());
    }

    #[test]
    fn supports_wildcard_nibbles() {
        let bytes = BytePattern::parse("1x X2 x").unwrap();
        assert_eq!(
            (bytes.to_string().as_str(), bytes.exact()),
            ("1xx20x", None)
        );
        assert!(bytes.matches_prefix(&[0x1f, 0xf2, 0x05, 9]) && bytes.matches_prefix(&[0x10]));
        assert!(!bytes.matches_prefix(&[0x20]) && !bytes.matches_prefix(&[0x10, 0x02, 0x10]));
    }
}
