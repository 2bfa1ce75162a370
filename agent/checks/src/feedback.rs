//! Parses the load that a real server reports.

/// Parses the percentage at the start of a response, such as `75`, `75%` or `75 busy`. Returns
/// `None` if the response starts with anything else.
pub(crate) fn percentage(response: &[u8]) -> Option<u8> {
    let response = response.trim_ascii_start();
    let digits = response
        .iter()
        .take_while(|byte| byte.is_ascii_digit())
        .count();
    let (number, rest) = response.split_at(digits);

    // Fractions and larger numbers mean something else, and digits followed by a letter are part of
    // a word.
    let is_whole_word = rest
        .first()
        .is_none_or(|next| *next == b'%' || next.is_ascii_whitespace());
    let number: u8 = std::str::from_utf8(number).ok()?.parse().ok()?;
    (is_whole_word && number <= 100).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_integer_percentages() {
        for (response, expected) in [
            ("75", 75),
            (" 0%\n", 0),
            ("100 % idle", 100),
            ("007\r\nok", 7),
        ] {
            assert_eq!(
                percentage(response.as_bytes()),
                Some(expected),
                "{response}"
            );
        }
        for response in [
            "",
            "ok",
            "0.5",
            "101",
            "256",
            "-1",
            "7up",
            "% 5",
            "99999999999999999999",
        ] {
            assert_eq!(percentage(response.as_bytes()), None, "{response}");
        }
    }
}
