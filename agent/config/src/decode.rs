//! Converts the bytes of a config file to text.
//!
//! `encoding_rs` would do this in one call, but a stored file must keep loading. A Unix tool that
//! appends a newline to UTF-16 adds a single byte, which that crate turns into U+FFFD.

use std::string::FromUtf8Error;

use crate::problem::{Pos, Problems, Sink};

/// Decodes a config file as UTF-8, or as UTF-16 if it has a byte order mark, which is how some
/// editors save files.
///
/// # Errors
///
/// Returns the position of the first invalid byte if the file is in neither encoding.
pub fn decode(file_name: &str, bytes: Vec<u8>) -> Result<String, Problems> {
    match bytes[..] {
        [0xff, 0xfe, ..] => Ok(decode_utf16(&bytes, u16::from_le_bytes)),
        [0xfe, 0xff, ..] => Ok(decode_utf16(&bytes, u16::from_be_bytes)),
        _ => String::from_utf8(bytes).map_err(|error| invalid_utf8(file_name, &error)),
    }
}

fn decode_utf16(bytes: &[u8], to_unit: fn([u8; 2]) -> u16) -> String {
    let units: Vec<u16> = bytes
        .chunks(2)
        .map(|pair| to_unit([pair[0], pair.get(1).copied().unwrap_or_default()]))
        .collect();
    String::from_utf16_lossy(&units)
}

fn invalid_utf8(file_name: &str, error: &FromUtf8Error) -> Problems {
    let valid_bytes = error.utf8_error().valid_up_to();
    let text = String::from_utf8_lossy(error.as_bytes());
    // Lossy conversion leaves the valid prefix unchanged.
    let valid = text.get(..valid_bytes).unwrap_or_default();

    let line_start = valid.rfind('\n').map_or(0, |end| end + 1);
    let at = Pos {
        line: valid.matches('\n').count() + 1,
        column: valid[line_start..].chars().count() + 1,
        width: 1,
    };

    let mut sink = Sink::default();
    sink.report(at, "this character is not valid UTF-8")
        .hint("save the file as UTF-8, or replace the character");
    sink.into_problems(file_name, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf16_may_end_with_a_newline_of_one_byte() {
        let bytes = b"\xff\xfea\0\n".to_vec();
        assert_eq!(decode("f", bytes).as_deref(), Ok("\u{feff}a\n"));
    }

    #[test]
    fn decodes_utf8_and_utf16_and_locates_invalid_bytes() {
        let text = "\u{feff}cluster: a # caf\u{e9}\n";
        assert_eq!(decode("f", text.into()).as_deref(), Ok(text));
        let little = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(decode("f", little).as_deref(), Ok(text));
        let big = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        assert_eq!(decode("f", big).as_deref(), Ok(text));
        let message = decode("f", b"cluster: a\n# \xc3\xa9 caf\xe9 \n".to_vec())
            .unwrap_err()
            .to_string();
        assert!(
            message.starts_with("f:2:8: ") && message.contains("# \u{e9} caf"),
            "{message}"
        );
    }
}
