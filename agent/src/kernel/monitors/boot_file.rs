//! Checks the firewall's boot file for a saved copy of our tables that would keep it from loading.
//! nft loads all of a file or nothing, so the host would boot without its firewall.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use netlink_packet_route::link::InfoKind;
use onemac_linux::release::{Feature, Release};
use onemac_rules::model::is_agent_table;
use onemac_rules::netlink::Netfilter;

use crate::kernel::interfaces::link::Links;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::RULES_SAVED_FOR_BOOT;
use crate::observe::warnings::Warnings;
use crate::util::priority::without_realtime;

/// The files from which nftables.service loads its rules, on Debian and on RHEL.
pub const BOOT_FILES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];

/// Interval between reads of the boot files, and the maximum number of bytes read from each.
const INTERVAL: Duration = Duration::from_mins(1);
const MAX_BYTES: u64 = 16 << 20;

/// Checks the boot files periodically, without blocking the event loop on disk I/O.
pub async fn watch(warnings: Warnings) {
    let search = || without_realtime(|| find_copies(Path::new("/")));
    while let Ok(copies) = tokio::task::spawn_blocking(search).await {
        let mut fault = None;
        for (file, copy) in copies {
            if !copy.loads_at_boot().await {
                fault.get_or_insert(KernelFault::RulesSavedForBoot { file });
            }
        }

        warnings.set(&RULES_SAVED_FOR_BOOT, fault);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Whether the kernel attaches chains by the interface's name (see
/// [`Netfilter::has_hooks_by_name`]).
pub fn has_hooks_by_name() -> bool {
    static HAS_THEM: LazyLock<bool> = LazyLock::new(|| {
        Release::running().has(Feature::HooksWithoutInterface)
            || Netfilter::open().is_ok_and(|mut rules| rules.has_hooks_by_name())
    });
    *HAS_THEM
}

/// Reads a regular file up to the size limit. Does not block if the path is a FIFO.
pub fn boot_text(path: &Path) -> io::Result<String> {
    let file = File::options()
        .read(true)
        .custom_flags(nix::libc::O_NONBLOCK)
        .open(path)?;

    let mut text = String::new();
    if file.metadata()?.is_file() {
        file.take(MAX_BYTES).read_to_string(&mut text)?;
    }
    Ok(text)
}

/// Returns what each boot file below `root` has of our tables.
fn find_copies(root: &Path) -> Vec<(&'static str, SavedCopy)> {
    let copies = BOOT_FILES.into_iter().filter_map(|file| {
        let text = boot_text(&root.join(file.trim_start_matches('/'))).ok()?;
        Some((file, SavedCopy::parse(&text)))
    });
    copies.collect()
}

/// What decides whether the agents' tables in a listing can be loaded.
#[derive(Debug, Default, PartialEq, Eq)]
struct SavedCopy {
    /// The interfaces to which chains are attached, except `lo`.
    hooked: BTreeSet<String>,
    /// Whether a set fails on every kernel. nft 1.0.2 lists the slice maps in a form that it cannot
    /// load, and release 0.11.0 had a set of the guests' interfaces, which must exist. An element
    /// can also [outlive its timeout](outlives_its_timeout).
    has_unloadable_set: bool,
}

impl SavedCopy {
    fn parse(text: &str) -> Self {
        let mut copy = Self::default();
        let mut is_ours = false;
        let mut has_index_keys = false;

        for line in text.lines() {
            let words: Vec<&str> = line
                .split(|it: char| it.is_whitespace() || "\"{}=".contains(it))
                .filter(|word| !word.is_empty())
                .collect();

            copy.has_unloadable_set |= is_ours && words.windows(4).any(outlives_its_timeout);
            match words[..] {
                ["table", _, name, ..] => is_ours = is_agent_table(name),
                ["table", ..] => is_ours = false,
                _ if !is_ours => {}
                _ if line.contains("[invalid type]") => copy.has_unloadable_set = true,
                ["set" | "map", ..] => has_index_keys = false,
                ["type", "iface_index"] => has_index_keys = true,
                ["elements", ..] => copy.has_unloadable_set |= has_index_keys,
                ["type", _, "hook", _, "device" | "devices", name, ..] if name != "lo" => {
                    copy.hooked.insert(name.into());
                }
                _ => {}
            }
        }
        copy
    }

    async fn loads_at_boot(&self) -> bool {
        if self.has_unloadable_set {
            return false;
        }
        if has_hooks_by_name() {
            return true;
        }

        for name in &self.hooked {
            if !exists_at_boot(name).await {
                return false;
            }
        }
        true
    }
}

/// Whether these words are of an element that has more time left than its timeout. Release 0.11.0
/// stored connections like that, and a longer `persistence` does it to the known clients.
fn outlives_its_timeout(words: &[&str]) -> bool {
    let ["timeout", timeout, "expires", left] = words else {
        return false;
    };
    match [timeout, left].map(|time| humantime::parse_duration(time)) {
        [Ok(timeout), Ok(left)] => left > timeout,
        _ => false,
    }
}

/// Whether an interface exists before the network is configured. That holds for a NIC, and for a
/// container's end of a veth pair, but not for a bond, a VLAN, a bridge or our own interfaces.
async fn exists_at_boot(name: &str) -> bool {
    let Ok(links) = Links::open() else {
        return false;
    };
    match links.by_name(name).await {
        Ok(Some(device)) => matches!(device.kind, None | Some(InfoKind::Veth)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const HOOKED: &str = "chain egress {\ntype filter hook egress device \"eth0\" priority 500;\n}";

    fn in_table(table: &str, body: &str) -> SavedCopy {
        SavedCopy::parse(&format!("table {table} {{\n{body}\n}}\n"))
    }

    #[test]
    fn finds_the_interfaces_of_our_chains() {
        for (hook, expected) in [
            ("device \"onemac0\"", &["onemac0"][..]),
            ("devices = { eth1 }", &["eth1"]),
            ("devices = { \"eth1\" }", &["eth1"]),
            ("device \"lo\"", &[]),
        ] {
            let chain = format!("chain c {{\n\ttype filter hook egress {hook} priority 500;\n}}");
            let copy = in_table("netdev onemac-second", &chain);
            assert_eq!(Vec::from_iter(copy.hooked), expected, "{hook}");
        }
    }

    #[test]
    fn ignores_other_tables() {
        for table in ["netdev onemac_notes", "netdev clients", "filter"] {
            let text = format!("table netdev onemac {{\n}}\ntable {table} {{\n{HOOKED}\n}}");
            assert_eq!(SavedCopy::parse(&text), SavedCopy::default(), "{table}");
        }
    }

    #[test]
    fn finds_sets_that_no_kernel_loads() {
        for (sets, is_unloadable) in [
            ("map a {\nelements = { 0 : 0x0 [invalid type] }\n}", true),
            ("elements = { 1 timeout 1m expires 14m59s496ms : 2 }", true),
            ("elements = { 1 timeout 1m expires 59s496ms : 2 }", false),
            ("map ports {\ntypeof @th,0,32 : verdict\n}", false),
            ("set a {\ntype iface_index\nelements = { \"br0\" }\n}", true),
            ("set a {\ntype ifname\nelements = { \"br0\" }\n}", false),
            (
                "set a {\ntype iface_index\n}\nset b {\ntype mark\nelements = { 1 }\n}",
                false,
            ),
        ] {
            let copy = in_table("inet onemac", sets);
            assert_eq!(copy.has_unloadable_set, is_unloadable, "{sets}");
        }
    }

    #[test]
    fn reading_a_fifo_does_not_block() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(boot_text(&path).unwrap(), "");
    }

    #[test]
    fn finds_rules_saved_on_rhel() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("etc/sysconfig")).unwrap();
        assert_eq!(find_copies(root.path()), []);

        let text = format!("table netdev onemac {{\n{HOOKED}\n}}\n");
        fs::write(root.path().join("etc/sysconfig/nftables.conf"), text).unwrap();
        let expected = in_table("netdev onemac", HOOKED);
        assert_eq!(expected.hooked.len(), 1);
        assert_eq!(find_copies(root.path()), [(BOOT_FILES[1], expected)]);
    }
}
