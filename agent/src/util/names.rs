//! Formats and sorts lists of names for display.

/// Maximum number of names to show in full. Longer lists are abbreviated.
pub const MAX_NAMES: usize = 4;

/// Joins names with commas. A long list is shortened to the first few names and a count of the
/// rest.
pub fn join_abbreviated(names: &[impl AsRef<str>]) -> String {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    match names.len() {
        0..=MAX_NAMES => names.join(", "),
        many => format!(
            "{} and {} others",
            names[..MAX_NAMES - 1].join(", "),
            many + 1 - MAX_NAMES
        ),
    }
}

/// Number of connections whose clients are named to the operator.
pub const NAMED_CONNECTIONS: usize = 3;

/// Names the clients of some of `total` connections, as in " (from 192.0.2.7:4000 and 2 more)".
pub fn format_clients(clients: &[std::net::SocketAddr], total: u32) -> String {
    if clients.is_empty() {
        return String::new();
    }

    let names: Vec<String> = clients.iter().map(ToString::to_string).collect();
    match (total as usize).saturating_sub(names.len()) {
        0 => format!(" (from {})", names.join(", ")),
        more => format!(" (from {} and {more} more)", names.join(", ")),
    }
}

/// Returns a count with its noun, such as "1 slice" or "2 slices".
pub fn pluralize(count: impl Into<u64>, noun: &str) -> String {
    let count = count.into();
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Joins names as in a sentence, such as "a, b and c". A long list is shortened.
pub fn join_with_and(names: &[impl AsRef<str>]) -> String {
    match names.split_last() {
        Some((last, rest)) if (1..MAX_NAMES).contains(&rest.len()) => {
            format!("{} and {}", join_abbreviated(rest), last.as_ref())
        }
        _ => join_abbreviated(names),
    }
}

/// Formats a duration in the largest suitable unit.
pub fn format_age(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Returns a key for natural sort order, in which numbers within a name are compared by value.
pub fn natural_sort_key(name: &str) -> Vec<(u64, String)> {
    // Each part is a number followed by some text, which may be empty.
    let mut parts = Vec::new();
    let mut number = 0_u64;
    let mut text = String::new();

    for letter in name.chars() {
        match letter.to_digit(10) {
            Some(digit) if text.is_empty() => {
                number = number.saturating_mul(10).saturating_add(digit.into());
            }
            Some(digit) => {
                parts.push((number, std::mem::take(&mut text)));
                number = digit.into();
            }
            None => text.push(letter),
        }
    }

    parts.push((number, text));
    parts
}

/// Wraps words into lines of at most `width` characters, indenting every line except the first.
pub fn wrap_words<'a>(
    mut words: impl Iterator<Item = &'a str>,
    width: usize,
    indent: usize,
) -> Vec<String> {
    let mut rows = Vec::new();
    let mut row = words.next().unwrap_or_default().to_owned();

    for word in words {
        if row.chars().count() + word.chars().count() >= width {
            rows.push(row);
            row = " ".repeat(indent);
        } else {
            row.push(' ');
        }
        row += word;
    }

    rows.push(row);
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorts_names_in_natural_order() {
        let mut names = [
            "h10", "web-2", "h2", "h2b", "h02a", "a", "web-10", "1a", "h1", "web",
        ];
        names.sort_by_key(|name| natural_sort_key(name));
        assert_eq!(
            names,
            [
                "a", "h1", "h2", "h02a", "h2b", "h10", "web", "web-2", "web-10", "1a"
            ]
        );
    }
}
