//! Finds out what the keepalived in this network namespace is configured to do.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use onemac_linux::processes;

use super::input::Input;

const DEFAULT_CONFIG: &str = "/etc/keepalived/keepalived.conf";

/// Whether keepalived runs, and is not known to manage only other addresses.
pub fn manages(vips: &[IpAddr]) -> bool {
    configs().any(|config| config.is_none_or(|config| config.may_list(vips)))
}

/// Like [`manages`], for the addresses that a cluster's clients use.
pub fn serves(cluster: &onemac_config::ClusterConfig) -> bool {
    manages(&cluster.main_addresses())
}

/// Whether a running keepalived has created this ipvlan interface for `use_ipvlan`. Unless its
/// config gives a name, that starts with `vrrp`.
pub fn owns_ipvlan(name: &str) -> bool {
    let names_it = |config: Config| {
        config
            .words
            .windows(2)
            .any(|pair| pair == ["use_ipvlan", name])
    };
    configs().any(|config| name.starts_with("vrrp") || config.is_some_and(names_it))
}

/// Returns the config of each keepalived process, or `None` for one that cannot be read.
fn configs() -> impl Iterator<Item = Option<Config>> {
    let own_namespace = network_namespace(Path::new("/proc/self"));

    processes::directories()
        .filter(move |process| {
            is_keepalived(process) && network_namespace(process) == own_namespace
        })
        .map(|process| Config::read(&process))
}

fn is_keepalived(process: &Path) -> bool {
    fs::read_to_string(process.join("comm")).is_ok_and(|name| name.trim() == "keepalived")
}

/// Returns a number that identifies a process's network namespace. The agent lacks the capability
/// to read `ns/net`, but each namespace also has its own inodes under `net`.
fn network_namespace(process: &Path) -> Option<u64> {
    Some(fs::metadata(process.join("net/dev")).ok()?.ino())
}

fn config_path(process: &Path) -> Option<PathBuf> {
    let command_line = fs::read_to_string(process.join("cmdline")).ok()?;
    let mut words = command_line
        .split(['\0', '='])
        .skip_while(|word| !matches!(*word, "-f" | "--use-file"));
    let path = words.nth(1).unwrap_or(DEFAULT_CONFIG);

    // keepalived may run in a container, into which only root with all capabilities can look.
    let in_own_root = process.join("root").join(path.strip_prefix('/')?);
    [in_own_root, path.into()]
        .into_iter()
        .find(|file| file.is_file())
}

/// A config file with the files that it includes, and without comments.
struct Config {
    words: Vec<String>,
}

impl Config {
    fn read(process: &Path) -> Option<Self> {
        let has_includes = true;
        let text = Input::default()
            .read(&config_path(process)?, has_includes)
            .ok()?;
        Some(Self::parse(&text))
    }

    fn parse(text: &str) -> Self {
        let statements = text
            .lines()
            .filter_map(|line| line.split(['#', '!']).next());
        let words = statements
            .flat_map(|line| line.split(|c: char| c.is_whitespace() || "/{}".contains(c)))
            .filter(|word| !word.is_empty());

        Config {
            words: words.map(String::from).collect(),
        }
    }

    /// Whether it lists one of the VIPs, or may do so through a parameter or an included file that
    /// could not be read.
    fn may_list(&self, vips: &[IpAddr]) -> bool {
        // The address of a virtual server alone stays on the host when keepalived stops.
        let has_vips = self
            .words
            .iter()
            .any(|word| word.starts_with("virtual_ipaddress"));

        self.words.iter().any(|word| {
            let is_vip = has_vips && word.parse().is_ok_and(|ip| vips.contains(&ip));
            is_vip || word.starts_with("include") || word.starts_with('$')
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keepalived_for_other_addresses_does_not_count() {
        let may_list = |config| Config::parse(config).may_list(&[[192, 0, 2, 8].into()]);
        assert!(may_list("virtual_ipaddress { 192.0.2.8/24 }") && may_list("include conf.d/*"));
        assert!(!may_list("virtual_server 192.0.2.8 80 { }"));
        assert!(!may_list("virtual_ipaddress { 192.0.2.80 }"));
    }

    #[test]
    fn comments_do_not_count() {
        let vips = ["192.0.2.8".parse().unwrap()];
        let may_list = |config| Config::parse(config).may_list(&vips);
        assert!(may_list("virtual_ipaddress { 192.0.2.8 } # web"));
        assert!(!may_list("# include a\n! include b"));
    }
}
