//! Detects a dnsmasq that is restricted to the service interface.
//!
//! Such a dnsmasq rejects TCP connections to a VIP, because the VIP belongs to the macvlan
//! interface. With `bind-dynamic` it also ignores UDP. The restriction is not visible on its
//! sockets, so this module reads its configuration.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::process::Owner;
use crate::config::instance::names;
use crate::observe::conditions::ServerFault;

/// Binaries that are or embed dnsmasq, with their default config files.
const BINARIES: [(&str, &[&str]); 2] = [
    ("dnsmasq", &["/etc/dnsmasq.conf"]),
    (
        "pihole-FTL",
        &["/etc/pihole/dnsmasq.conf", "/etc/dnsmasq.conf"],
    ),
];
/// Short and long forms of the relevant command-line options.
const SHORT: [(&str, &str); 4] = [
    ("-i", "interface"),
    ("-a", "listen-address"),
    ("-C", "conf-file"),
    ("-7", "conf-dir"),
];
const BIND_DYNAMIC: &str = "bind-dynamic";
/// Maximum number of config files to read, since includes can form a cycle.
const FILES_MAX: usize = 256;

/// An option's long name and its value.
type Setting = (String, String);

/// Returns a fault if this process is a dnsmasq that listens on the service interface but not on
/// the VIPs.
pub fn check(owner: &Owner, interface: &str, vips: &[IpAddr]) -> Option<ServerFault> {
    let settings = read_settings(owner)?;

    let macvlan = &names().vip_interface;
    misses_vips(&settings, interface, macvlan, vips).then(|| ServerFault::RestrictedToInterface {
        program: owner.program.clone(),
        interface: interface.into(),
        macvlan: macvlan.clone(),
    })
}

/// Whether this process is a dnsmasq that binds addresses as they appear.
pub fn binds_dynamically(owner: &Owner) -> bool {
    let settings = read_settings(owner).unwrap_or_default();
    settings.iter().any(|(name, _)| name == BIND_DYNAMIC)
}

/// Returns `None` unless the process is a dnsmasq.
fn read_settings(owner: &Owner) -> Option<Vec<Setting>> {
    let (_, default_files) = BINARIES
        .into_iter()
        .find(|(name, _)| *name == owner.program)?;

    let process = PathBuf::from(format!("/proc/{}", owner.pid));
    let command_line = fs::read_to_string(process.join("cmdline")).ok()?;
    let mut settings = parse_command_line(&command_line);
    if values(&settings, "conf-file").next().is_none() {
        for &file in default_files {
            settings.push(("conf-file".into(), file.into()));
        }
    }

    read_included(&mut settings, &process.join("root"));
    Some(settings)
}

fn misses_vips(settings: &[Setting], interface: &str, macvlan: &str, vips: &[IpAddr]) -> bool {
    listens_on_interface(settings, interface)
        && !listens_on_interface(settings, macvlan)
        && !vips.iter().all(|vip| listens_on_address(settings, *vip))
}

fn listens_on_interface(settings: &[Setting], name: &str) -> bool {
    values(settings, "interface").any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    })
}

fn listens_on_address(settings: &[Setting], address: IpAddr) -> bool {
    values(settings, "listen-address").any(|value| value.parse() == Ok(address))
}

fn values<'a>(settings: &'a [Setting], name: &'a str) -> impl Iterator<Item = &'a str> {
    settings
        .iter()
        .filter(move |(key, _)| key == name)
        .flat_map(|(_, value)| value.split(','))
        .map(str::trim)
}

fn parse_command_line(command_line: &str) -> Vec<Setting> {
    let mut words = command_line.split('\0');
    let mut settings = Vec::new();

    while let Some(word) = words.next() {
        if word.strip_prefix("--") == Some(BIND_DYNAMIC) {
            settings.push((BIND_DYNAMIC.to_owned(), String::new()));
        }

        for (short, long) in SHORT {
            let value = match word.strip_prefix("--") {
                Some(rest) if rest == long => words.next(),
                Some(rest) => rest
                    .strip_prefix(long)
                    .and_then(|rest| rest.strip_prefix('=')),
                None if word == short => words.next(),
                None => word.strip_prefix(short),
            };
            if let Some(value) = value {
                settings.push((long.to_owned(), value.to_owned()));
            }
        }
    }
    settings
}

fn parse_config_file(text: &str) -> impl Iterator<Item = Setting> {
    let lines = text.lines().filter_map(|line| line.split('#').next());
    lines.filter(|line| !line.trim().is_empty()).map(|line| {
        let (key, value) = line.split_once('=').unwrap_or((line, ""));
        (key.trim().to_owned(), value.trim().to_owned())
    })
}

/// Appends the settings from all files included by `settings`. `root` is the root directory of the
/// process.
fn read_included(settings: &mut Vec<Setting>, root: &Path) {
    let mut files_left = FILES_MAX;

    // The list grows during the loop, so nested includes are read too.
    let mut next = 0;
    while let Some(setting) = settings.get(next) {
        next += 1;
        let paths = included_paths(setting, root);
        for file in paths.iter().filter(|path| path.is_file()).take(files_left) {
            files_left -= 1;
            let text = fs::read_to_string(file).unwrap_or_default();
            settings.extend(parse_config_file(&text));
        }
    }
}

fn included_paths((key, value): &Setting, root: &Path) -> Vec<PathBuf> {
    let mut parts = value.split(',');
    let path = root.join(parts.next().unwrap_or_default().trim_start_matches('/'));
    match key.as_str() {
        "conf-file" => vec![path],
        "conf-dir" => list_conf_dir(&path, &parts.collect::<Vec<_>>()),
        _ => Vec::new(),
    }
}

/// Lists the files in a `conf-dir`. A suffix that starts with `*` includes matching files, and any
/// other suffix excludes them.
fn list_conf_dir(directory: &Path, suffixes: &[&str]) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| is_included(&entry.file_name().to_string_lossy(), suffixes))
        .map(|entry| entry.path())
        .collect()
}

fn is_included(name: &str, suffixes: &[&str]) -> bool {
    let is_excluded = suffixes.iter().any(|suffix| name.ends_with(suffix));
    if is_excluded || name.starts_with('.') || name.ends_with('~') {
        return false;
    }

    let selected: Vec<&str> = suffixes
        .iter()
        .filter_map(|suffix| suffix.strip_prefix('*'))
        .collect();
    selected.is_empty() || selected.iter().any(|suffix| name.ends_with(suffix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn misses(command_line: &str, files: &[(&str, &str)]) -> bool {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("d")).unwrap();
        files
            .iter()
            .for_each(|(name, text)| fs::write(root.path().join(name), text).unwrap());
        let mut settings = parse_command_line(&command_line.replace(' ', "\0"));
        read_included(&mut settings, root.path());
        misses_vips(
            &settings,
            "eth0",
            "onemac0",
            &["192.0.2.53".parse().unwrap()],
        )
    }

    #[test]
    fn detects_restriction_on_command_line() {
        for restricted in [
            "--interface=eth0",
            "--interface eth0",
            "-i eth0",
            "-ieth*",
            "-i lo,eth0",
        ] {
            assert!(misses(restricted, &[]), "{restricted}");
        }
        for fine in [
            "",
            "-i virbr0",
            "-i eth0 -i onemac0",
            "-i eth0,onemac*",
            "-i eth0 -a 192.0.2.53",
        ] {
            assert!(!misses(fine, &[]), "{fine}");
        }
    }

    #[test]
    fn detects_restriction_in_included_files() {
        let main = (
            "main",
            "conf-file=/main\n#interface=onemac0\nconf-dir=/d,.old\n",
        );
        assert!(misses(
            "-7 /d,.old",
            &[
                ("d/lan", "interface = eth0 # LAN"),
                ("d/vip.old", "interface=onemac0")
            ]
        ));
        assert!(misses("-C /main", &[main, ("d/lan", "interface=eth0")]));
        assert!(!misses(
            "-C /main",
            &[
                main,
                ("d/lan", "interface=eth0"),
                ("d/vip", "interface=onemac0")
            ]
        ));
        assert!(!misses("-7 /d,*.conf", &[("d/lan", "interface=eth0")]));
    }
}
