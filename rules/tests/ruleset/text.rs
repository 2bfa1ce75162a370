//! Tests the text form of the ruleset against golden files and the documentation.

use std::{collections::BTreeMap, fs, path::PathBuf};

use crate::common::*;
use onemac_rules::ruleset;

fn golden(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(format!("{name}.nft"))
}

/// docs/reference/sysctls.md explains every setting.
#[test]
fn every_sysctl_is_documented() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/sysctls.md");
    let page = fs::read_to_string(path).unwrap();
    for (v4, v6) in [(true, true), (true, false)] {
        for setting in onemac_rules::sysctl::for_interfaces("DEVICE", "onemac0", v4, v6, true) {
            let row = format!(
                "`{}` | {} |",
                setting.path.replace("DEVICE", "*device*"),
                setting.value
            );
            assert!(
                page.contains(&row),
                "docs/reference/sysctls.md has no row {row}"
            );
        }
    }
}

/// The files let a reviewer see how a change affects the rules of a plain host, a relay and a
/// director. All cases are also loaded into the kernel, by
/// `text_and_netlink_install_identical_rules`.
///
/// `ONEMAC_GOLDEN=write cargo test --workspace --test ruleset text` rewrites the files.
#[test]
fn text_matches_golden_files() {
    let cases = BTreeMap::from_iter(example_states());
    for name in ["v4-v6", "relay", "director"] {
        let text = ruleset(&cases[name]).to_nft();
        let path = golden(name);
        if std::env::var_os("ONEMAC_GOLDEN").is_some_and(|v| v == "write") {
            fs::write(&path, &text).unwrap();
        }
        let kept = fs::read_to_string(&path).unwrap_or_default();
        assert_eq!(
            text,
            kept,
            "{} is not what `ruleset` prints now",
            path.display()
        );
    }
}
