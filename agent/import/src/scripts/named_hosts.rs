//! Finds the addresses and host names that a command or a script mentions.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{base_name, is_message, mentions, precedes_program, simple_commands};

/// Programs whose arguments name processes or units, which a host may be named after.
const PROCESS_TOOLS: [&str; 7] = [
    "pgrep",
    "pidof",
    "pkill",
    "killall",
    "systemctl",
    "service",
    "grep",
];
/// What precedes the host in a URL, and in bash's network redirections.
const HOST_PREFIXES: [&str; 3] = ["://", "/dev/tcp/", "/dev/udp/"];
/// Words that scripts use in another sense, even if a host or its file has that name.
const RESERVED_NAMES: [&str; 3] = ["localhost", "master", "backup"];

/// The addresses in some code, apart from loopback, and the words that could be host names.
#[derive(Debug, Default)]
pub struct NamedHosts {
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// The names that can only be hosts, because they follow `://`, `@` or `/dev/tcp/`. In lower
    /// case.
    pub(crate) url_hosts: BTreeSet<String>,
    /// The other arguments and assigned values, in lower case.
    words: BTreeSet<String>,
}

impl NamedHosts {
    /// Searches a command line, but not the script that it runs.
    #[must_use]
    pub fn in_command(command: &[String]) -> Self {
        Self::in_code(&command.join(" "))
    }

    pub(super) fn in_code(code: &str) -> Self {
        let mut found = NamedHosts::default();
        for mut words in code.lines().flat_map(simple_commands) {
            // `echo >/dev/tcp/HOST/PORT` opens a connection, and `$` is what remains of `$(`.
            if is_message(&words) && !words.contains(&"$") {
                words.retain(|word| word.contains("/dev/"));
            }

            let addresses = words.iter().flat_map(|word| addresses_in(word));
            found.addresses.extend(addresses);

            if !mentions(&words, &PROCESS_TOOLS) {
                found.add_names(&words);
            }
        }
        found
    }

    fn add_names(&mut self, command: &[&str]) {
        for (index, word) in command.iter().enumerate() {
            let name = host_part(word).to_ascii_lowercase();
            if !is_possible_name(&name) {
                continue;
            }

            if word.contains('@') || HOST_PREFIXES.iter().any(|prefix| word.contains(prefix)) {
                self.url_hosts.insert(name);
            } else if word.contains('=') || !is_program(command, index) {
                self.words.insert(name);
            }
        }
    }

    /// Returns the address or the name by which the code refers to this host, if it does.
    #[must_use]
    pub fn find(&self, names: &[String], addresses: &[IpAddr]) -> Option<String> {
        if let Some(address) = addresses.iter().find(|it| self.addresses.contains(it)) {
            return Some(address.to_string());
        }

        let words = self.url_hosts.union(&self.words);
        find_name(words, names)
    }

    /// Like [`Self::find`], for names that may be ordinary words, such as `primary`.
    pub(crate) fn find_in_urls(&self, names: &[String]) -> Option<String> {
        find_name(self.url_hosts.iter(), names)
    }
}

fn find_name<'a>(mut words: impl Iterator<Item = &'a String>, names: &[String]) -> Option<String> {
    let found = words.find(|word| names.iter().any(|name| is_same_host(word, name)));
    found.cloned()
}

fn is_program(command: &[&str], index: usize) -> bool {
    let Some(previous) = command[..index].last() else {
        return true;
    };
    precedes_program(previous) || ["env", "sudo"].contains(&base_name(previous))
}

fn addresses_in(word: &str) -> Vec<IpAddr> {
    let mut addresses: Vec<IpAddr> = Vec::new();
    for token in word.split(|c: char| !c.is_ascii_alphanumeric() && !".:".contains(c)) {
        if let Ok(address) = token.parse::<IpAddr>() {
            addresses.push(address.to_canonical());
            continue;
        }

        // An IPv4 address may have a port, or follow an option's letter as in `-h192.0.2.11`.
        for part in token.split(':') {
            let part = part.trim_start_matches(char::is_alphabetic);
            addresses.extend(part.parse::<IpAddr>());
        }
    }

    addresses.retain(|address| !address.is_loopback() && !address.is_unspecified());
    addresses
}

/// Returns the host in a word such as `http://user@HOST:80/` or `--server=HOST`. It is empty for an
/// absolute path.
fn host_part(word: &str) -> &str {
    let after_prefix = HOST_PREFIXES
        .iter()
        .find_map(|prefix| word.split_once(prefix))
        .or_else(|| word.split_once('='))
        .map_or(word, |(_, rest)| rest);

    let authority = after_prefix.split('/').next().unwrap_or_default();
    let host_and_port = authority.rsplit('@').next().unwrap_or_default();
    host_and_port.split(':').next().unwrap_or_default()
}

fn is_possible_name(word: &str) -> bool {
    let is_name_char = |c: char| c.is_alphanumeric() || "-._".contains(c);
    word.contains(char::is_alphabetic)
        && word.chars().all(is_name_char)
        && !RESERVED_NAMES.contains(&word)
}

/// Whether two names are equal, or one is the other without its domain. `word` is in lower case.
pub(crate) fn is_same_host(word: &str, name: &str) -> bool {
    let is_short_form = |short: &str, full: &str| full.split('.').next() == Some(short);

    let name = name.to_ascii_lowercase();
    word == name || is_short_form(word, &name) || is_short_form(&name, word)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(code: &str, name: &str) -> Option<String> {
        let addresses = ["192.0.2.11", "2001:db8::b", "127.0.0.1"].map(|it| it.parse().unwrap());
        NamedHosts::in_code(code).find(&[name.into()], &addresses)
    }

    #[test]
    fn finds_a_host_in_urls_and_arguments() {
        for (code, expected) in [
            ("curl http://192.0.2.11:8080/health", "192.0.2.11"),
            ("bash -c </dev/tcp/192.0.2.11/80", "192.0.2.11"),
            ("echo >/dev/tcp/192.0.2.11/80", "192.0.2.11"),
            ("mysqladmin -h192.0.2.11 ping", "192.0.2.11"),
            ("socat - TCP:192.0.2.11:80", "192.0.2.11"),
            ("ss -ltn | grep 192.0.2.11:80", "192.0.2.11"),
            ("curl http://[2001:DB8:0::b]:80/", "2001:db8::b"),
            ("nc -z 2001:db8::b 80", "2001:db8::b"),
            ("nc -z LB1 80", "lb1"),
            ("dig @lb1 example.org", "lb1"),
            ("pg_isready --host=lb1", "lb1"),
            ("HOST=lb1", "lb1"),
            ("echo >/dev/tcp/lb1/80", "lb1"),
            ("curl https://u:p@lb1.example.org:1/?a=b", "lb1.example.org"),
        ] {
            assert_eq!(find(code, "lb1").as_deref(), Some(expected), "{code}");
        }
        assert_eq!(find("ping lb1", "lb1.example.org").unwrap(), "lb1");
    }

    #[test]
    fn ignores_what_only_resembles_the_host() {
        for (code, name) in [
            ("nc -z 192.0.2.110 80", "lb1"),
            ("nc -z 2001:db8::b1 80; nc -z 2001:db8::b:80 80", "lb1"),
            ("curl http://127.0.0.1/lb1", "lb1"),
            ("ping lb10; ping lb1-db; ping db.lb1", "lb1"),
            ("/etc/lb1/check /run/lb1.pid", "lb1"),
            ("logger lb1 at 192.0.2.11 is down", "lb1"),
            ("true # 192.0.2.11", "lb1"),
            ("killall -0 haproxy", "haproxy"),
            ("nginx", "nginx"),
            ("/usr/bin/env nginx -t", "nginx"),
            ("true && nginx; if ! nginx -t; then sudo nginx; fi", "nginx"),
            ("check master", "master"),
            ("ping lb1.example.com", "lb1.example.org"),
        ] {
            assert_eq!(find(code, name), None, "{code}");
        }
    }
}
