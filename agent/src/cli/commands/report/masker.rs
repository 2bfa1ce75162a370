//! Masks secrets and sensitive config values wherever they appear in the report.
//!
//! onemac's own messages are masked by their form, which also covers the values of earlier
//! configurations. Any other text is searched for the values that are known.
//!
//! A value that a server's reply repeats is therefore masked only if it is long enough, is in the
//! current or the previous config file, and is not also the value of a key that is not masked.

use std::cmp::Reverse;
use std::path::Path;

use onemac_config::ClusterConfig;

use super::config::MaskedConfig;
use crate::observe::command_output;
use crate::observe::redact::{MASK, mask_expected_values};

/// Shorter values, such as `/` or `-c`, would match unrelated text everywhere.
const MIN_VALUE_LEN: usize = 4;
/// A value of this length is unlikely to appear by chance, even inside a word.
const DISTINCTIVE_LEN: usize = 8;
/// The length of a secret, or of the seed in a secret file, in hex digits.
const SECRET_LEN: usize = 64;

pub struct Masker {
    /// What precedes the line number in an error about the config file.
    error_prefix: String,
    /// The values to mask, longest first.
    values: Vec<String>,
}

impl Masker {
    pub fn new(config_file: &Path) -> Self {
        let name = config_file.file_name().unwrap_or_default();
        Masker {
            error_prefix: format!("{}:", name.display()),
            values: Vec::new(),
        }
    }

    /// Remembers the sensitive values of a configuration, and returns its text without them.
    pub fn learn(&mut self, config: &ClusterConfig) -> String {
        let MaskedConfig { text, values } = MaskedConfig::of(config);

        for value in values.iter().flat_map(|value| with_parts(value)) {
            // An argument such as an interface or a VIP is no secret, and the report needs it.
            let is_public = mask_value(&text, value) != text;
            if value.len() >= MIN_VALUE_LEN && !is_public {
                self.values.push(value.into());
            }
        }

        self.values
            .sort_by_key(|value| (Reverse(value.len()), value.clone()));
        self.values.dedup();
        text
    }

    pub fn mask(&self, text: &str) -> String {
        let mut masked = String::new();
        for line in text.lines().filter(|line| !is_config_excerpt(line)) {
            let line = self.mask_config_error(&command_output::leave_out(line));
            let line: String = line.split_inclusive(' ').map(mask_word).collect();
            masked += &mask_keys(&mask_expected_values(&line));
            masked.push('\n');
        }

        for value in &self.values {
            masked = mask_truncated(&mask_value(&masked, value), value);
        }
        masked
    }

    /// Keeps only the position of an error in the config file, because its text may quote a value.
    fn mask_config_error(&self, line: &str) -> String {
        for (start, prefix) in line.match_indices(&self.error_prefix) {
            let rest = &line[start + prefix.len()..];
            let message = rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == ':');
            if message.len() < rest.len() {
                let position = &line[..line.len() - message.len()];
                return format!("{position} {MASK} (`onemac check` shows the error)");
            }
        }
        line.into()
    }
}

/// Returns a value, and those of its parts that look like credentials, as in `--password=s3cret`.
fn with_parts(value: &str) -> impl Iterator<Item = &str> {
    let parts = value.split(|c: char| c.is_whitespace() || "=&?:;@'\"".contains(c));
    let credentials = parts.filter(|part| {
        part.len() >= DISTINCTIVE_LEN || part.contains(|c: char| c.is_ascii_digit())
    });
    std::iter::once(value).chain(credentials)
}

/// Returns whether this is the quoted line below a config error, such as `12 | path: /x`.
fn is_config_excerpt(line: &str) -> bool {
    let Some((before, _)) = line.split_once(" | ") else {
        return false;
    };

    // The journal puts its own prefix before each line.
    let margin = before.rsplit(": ").next().unwrap_or(before);
    margin.trim().chars().all(|c| c.is_ascii_digit())
}

/// Masks the path of a URL, or the value in `NAME=value`. The log may have these from a
/// configuration that is gone or invalid, and whose values are therefore unknown.
fn mask_word(word: &str) -> String {
    let trailing_space = &word[word.trim_end().len()..];

    if let Some((scheme, rest)) = word.split_once("://")
        && let Some((server, _)) = rest.split_once('/')
    {
        return format!("{scheme}://{server}{MASK}{trailing_space}");
    }

    // Lower case would also match the sysctls in `doctor`'s advice.
    match word.split_once('=') {
        Some((name, _))
            if name.contains(char::is_uppercase) && !name.contains(char::is_lowercase) =>
        {
            format!("{name}={MASK}{trailing_space}")
        }
        _ => word.into(),
    }
}

/// Masks the seed of a hash expression, and anything that looks like a secret.
fn mask_keys(line: &str) -> String {
    let mut masked = String::new();
    for piece in line.split_inclusive(|c: char| !c.is_ascii_alphanumeric()) {
        let word = piece.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
        let is_seed = masked.ends_with("seed ") && word.starts_with(|c: char| c.is_ascii_digit());
        let is_secret = word.len() >= SECRET_LEN && word.chars().all(|c| c.is_ascii_hexdigit());

        masked += if is_seed || is_secret { MASK } else { word };
        masked += &piece[word.len()..];
    }
    masked
}

fn mask_value(text: &str, value: &str) -> String {
    let mut masked = String::new();
    let mut copied = 0;

    for (start, _) in text.match_indices(value) {
        let end = start + value.len();
        let is_inside_word = text[..start].ends_with(char::is_alphanumeric)
            || text[end..].starts_with(char::is_alphanumeric);
        if value.len() >= DISTINCTIVE_LEN || !is_inside_word {
            masked += &text[copied..start];
            masked += MASK;
            copied = end;
        }
    }
    masked + &text[copied..]
}

/// Masks the start of a value before an ellipsis, since errors are truncated to fit in a heartbeat.
fn mask_truncated(text: &str, value: &str) -> String {
    let mut pieces: Vec<String> = text.split('…').map(String::from).collect();
    for piece in pieces.iter_mut().rev().skip(1) {
        let mut starts = (MIN_VALUE_LEN..value.len())
            .rev()
            .filter_map(|length| value.get(..length));
        if let Some(before) = starts.find_map(|start| piece.strip_suffix(start)) {
            *piece = format!("{before}{MASK}");
        }
    }
    pieces.join("…")
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "
cluster: c # hidden0
secret_file: s
vips: [192.0.2.80]
on_event: [/bin/page, --token=hidden1, eth0]
hosts: [{ name: a, gossip: '192.0.2.1:7946', interface: eth0 }]
services:
  - name: web
    ports: [80]
    balance: load
    load_signal: { command: [/bin/load, hidden2] }
    check: { type: http, path: '/?key=hidden3', header: 'hidden4: hidden5', body: hidden6 }
  - name: vpn
    ports: [500]
    protocols: [udp]
    mode: single
    role_hooks: [{ when: [active], command: [/bin/sh, -c, 'login hidden7'] }]
    check: { type: udp, send: c0ffee01, reply: c0ffee02 }
  - name: app
    ports: [81]
    backends:
      method: direct
      check: { type: exec, command: [/bin/check, hidden8] }
      servers: [{ address: 192.0.2.9, check: { type: http, path: /hidden9 } }]
";

    fn masker() -> Masker {
        Masker::new(Path::new("/etc/onemac/cluster.yaml"))
    }

    #[test]
    fn values_are_masked_in_the_config_and_elsewhere() {
        let mut masker = masker();
        let text = masker.learn(&onemac_config::parse("cluster.yaml", CONFIG).unwrap());
        assert!(
            !text.contains("hidden") && !text.contains("c0ffee"),
            "{text}"
        );
        assert!(text.contains("/bin/page"), "{text}");
        assert_eq!(masker.mask("bad token hidd… on b"), "bad token ***… on b\n");

        assert_eq!(
            masker.mask("eth0: bad token hidden1, hidden7 or c0ffee01 for http://a/hidden9"),
            "eth0: bad token ***, *** or *** for http://a***\n"
        );
    }

    #[test]
    fn paths_and_variables_are_masked_without_a_config() {
        assert_eq!(
            masker().mask("hook PASSWORD=hidden and http://a/?key=hidden failed: rp_filter=1"),
            "hook PASSWORD=*** and http://a*** failed: rp_filter=1\n"
        );
    }

    #[test]
    fn config_errors_quote_nothing() {
        let broken = CONFIG.replace("'/?key=hidden3'", "hidden3");
        let error = onemac_config::parse("cluster.yaml", &broken)
            .unwrap_err()
            .to_string();
        assert!(error.contains("hidden"));

        for separator in ["\n", " ", "\n2027-01-01T03:00:00+0000 a onemac[7]: "] {
            let masked = masker().mask(&error.replace('\n', separator));
            assert!(
                !masked.contains("hidden") && masked.contains("cluster.yaml:12:"),
                "{masked}"
            );
        }
    }

    #[test]
    fn seeds_and_secrets_are_masked() {
        let text = format!(
            "flags & (syn | ack) jhash mod 16 seed 0xbeef vmap, {}",
            "5a".repeat(32)
        );
        assert_eq!(
            masker().mask(&text),
            "flags & (syn | ack) jhash mod 16 seed *** vmap, ***\n"
        );
    }
}
