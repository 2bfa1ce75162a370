//! Names the program of a command in messages, without anything that may be a credential.

/// Returns a command's first entry up to its first space. In YAML, `[/usr/bin/mysqladmin -pSECRET]`
/// is a list with one entry, so the rest may be arguments.
#[must_use]
pub fn program_name(entry: &str) -> &str {
    entry.split(char::is_whitespace).next().unwrap_or_default()
}

/// Returns the last component of a path.
#[must_use]
pub fn base_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}
