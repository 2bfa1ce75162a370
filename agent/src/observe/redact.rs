//! Removes config values from text that others may read.

/// The text that stands for a removed value.
pub const MASK: &str = "***";

/// Masks the `body`, `header` or `reply` that the error of a health check quotes in this line.
pub fn mask_expected_values(line: &str) -> String {
    for opening in ["does not contain “", "” instead of “"] {
        if let Some((before, rest)) = line.split_once(opening) {
            // The closing quote is missing if the error has been truncated.
            let after = rest.rsplit_once('”').map_or("", |(_, after)| after);
            let before = mask_expected_values(before);
            return format!("{before}{opening}{MASK}”{}", mask_udp_replies(after));
        }
    }
    mask_udp_replies(line)
}

/// Masks the last word of "replied 00ff instead of 01xx".
fn mask_udp_replies(line: &str) -> String {
    let mut masked = String::new();
    let mut rest = line;

    while let Some((before, error)) = rest.split_once("replied ")
        && let Some((reply, expected)) = error.split_once(" instead of ")
    {
        masked += &format!("{before}replied {reply} instead of {MASK}");
        rest = expected.trim_start_matches(|c: char| c.is_ascii_hexdigit() || "x*".contains(c));
    }
    masked + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expected_values_are_masked() {
        for (line, masked) in [
            ("does not contain “a”b” (h1)", "does not contain “***” (h1)"),
            ("does not contain “trunc", "does not contain “***”"),
            ("X is “a” instead of “b”", "X is “a” instead of “***”"),
            (
                "replied 00 instead of 1x; ok",
                "replied 00 instead of ***; ok",
            ),
            ("returned 500 instead of 200", "returned 500 instead of 200"),
        ] {
            assert_eq!(mask_expected_values(line), masked);
            assert_eq!(mask_expected_values(masked), masked);
        }
    }
}
