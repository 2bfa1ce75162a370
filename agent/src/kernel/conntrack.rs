//! Fill of conntrack's table, which covers the whole host, and a check of the boot file for our rules.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::thread;
use std::time::Duration;

use crate::control::messages::Conntrack;
use crate::observe::warnings::Warnings;
use crate::util::error::Result;

const EVERY: Duration = Duration::from_secs(1);
/// Interval of reading the boot file, in checks of the table, and limit of what is read, in bytes.
const BOOT_FILE_EVERY: u64 = 60;
const BOOT_FILE_MAX: u64 = 16 << 20;
/// Fill of the table, in percent, from which on the agent warns, and below which the warning ends.
const NEARLY_FULL: u64 = 90;
const ROOM_AGAIN: u64 = 80;

/// Keys of the two warnings: table nearly full, rules in the boot file.
const TABLE: &str = "conntrack";
const BOOT_FILE: &str = "boot_file";
/// File from which Debian's nftables.service loads its rules.
const NFTABLES_CONF: &str = "/etc/nftables.conf";

/// Reads the number of tracked connections and its limit; `None` where the kernel has no conntrack.
pub fn table() -> Option<Conntrack> {
    let read = |what| super::sysctl::read(&format!("net/netfilter/nf_conntrack_{what}")).ok().map(u64::from);
    Some(Conntrack { count: read("count")?, max: read("max")? })
}

/// Logs at the start the cost of following connections.
pub fn tell(followed: &[String]) {
    if followed.is_empty() {
        return;
    }
    let filled = table().map_or_else(String::new, |t| format!(" ({} of {} entries now)", t.count, t.max));
    tracing::info!(
        "connection tracking is active on this host{filled}, so that the TCP connections of {} survive when \
         slices move; UDP-only services and services with `track: never` do not need it",
        followed.join(", ")
    );
}

/// Checks the table and the boot file while the agent runs, in a thread of its own: the loop does not wait for a disk.
pub fn watch(warnings: Warnings) -> Result<()> {
    let checks = move || {
        for check in 0u64.. {
            judge(table(), &warnings);
            if check.is_multiple_of(BOOT_FILE_EVERY) {
                let text = boot_text(Path::new(NFTABLES_CONF));
                judge_boot_file(text.is_ok_and(|text| holds_our_rules(&text)), &warnings);
            }
            thread::sleep(EVERY);
        }
    };
    crate::util::runtime::thread("conntrack", checks).map(drop)
}

/// Reads an ordinary file up to the limit; never waits for the other end of a pipe.
fn boot_text(path: &Path) -> io::Result<String> {
    let file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)?;
    let mut text = String::new();
    if file.metadata()?.is_file() {
        file.take(BOOT_FILE_MAX).read_to_string(&mut text)?;
    }
    Ok(text)
}

fn judge(table: Option<Conntrack>, warnings: &Warnings) {
    let Some(Conntrack { count, max }) = table.filter(|table| table.max > 0) else { return };
    let advice = "raise the sysctl net.netfilter.nf_conntrack_max, or set `track: never` for busy services; until \
         then, `onemac drain` sends new clients to the other hosts (`conntrack -S` counts the drops)";
    if count >= max {
        let what = format!("the conntrack table is full ({max} entries), so this host drops new connections");
        warnings.raise(TABLE, what, advice);
    } else if count * 100 >= max * NEARLY_FULL {
        let what = format!("the conntrack table is nearly full (limit: {max} entries)");
        warnings.raise(TABLE, what, advice);
    } else if count * 100 < max * ROOM_AGAIN {
        warnings.clear(TABLE);
    }
}

/// Whether a text for `nft -f` creates the table that the agent has on its device.
fn holds_our_rules(text: &str) -> bool {
    let table = format!("table netdev {}", onemac_rules::TABLE);
    text.lines().any(|line| line.trim_start().strip_prefix(&table).is_some_and(|rest| !rest.starts_with('_')))
}

fn judge_boot_file(saved: bool, warnings: &Warnings) {
    let what = saved.then(|| format!("{NFTABLES_CONF} contains a saved copy of onemac's nftables tables"));
    let advice = "remove the tables `netdev onemac`, `inet onemac` and `arp onemac` from the file; if their \
         interfaces do not exist yet at boot, Linux 6.1 and 6.12 reject the whole file, including this \
         host's own firewall";
    warnings.set(BOOT_FILE, what, advice);
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_full_table_is_told_until_there_is_room_again() {
        let warnings = Warnings::default();
        let told = |count| {
            judge(Some(Conntrack { count, max: 1000 }), &warnings);
            warnings.list().into_iter().next().map(|warning| warning.what).unwrap_or_default()
        };
        assert_eq!(told(899), "");
        assert!(told(900).contains("nearly full"));
        assert!(told(1000).contains("drops new connections"));
        assert!(told(1001).contains("drops new connections"));
        assert!(told(950).contains("nearly full"));
        assert!(told(801).contains("nearly full"));
        assert_eq!(told(799), "");
        judge(None, &warnings);
        assert_eq!(warnings.list(), []);
    }

    #[test]
    fn a_boot_file_that_is_a_pipe_holds_nobody_up() {
        let path = tempfile::tempdir().unwrap();
        let path = path.path().join("file");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(boot_text(&path).unwrap(), "");
        fs::remove_file(&path).unwrap();
        fs::write(&path, "table netdev onemac {\n}\n").unwrap();
        assert!(holds_our_rules(&boot_text(&path).unwrap()));
    }

    #[test]
    fn every_table_of_the_agent_is_named_to_be_removed() {
        let warnings = Warnings::default();
        judge_boot_file(true, &warnings);
        let advice = warnings.list().remove(0).advice;
        for table in ["`netdev onemac`", "`inet onemac`", "`arp onemac`"] {
            assert!(advice.contains(table), "{table}: {advice}");
        }
    }

    #[test]
    fn our_rules_are_found_in_a_boot_file() {
        for (text, ours) in [
            ("#!/usr/sbin/nft -f\nflush ruleset\n\ntable inet filter {\n}\n", false),
            ("table inet filter {\n}\ntable netdev onemac {\n}\n", true),
            ("  table netdev onemac\n", true),
            ("# table netdev onemac {\n", false),
            ("table netdev onemac_notes {\n}\n", false),
        ] {
            assert_eq!(holds_our_rules(text), ours, "{text}");
        }
    }
}
