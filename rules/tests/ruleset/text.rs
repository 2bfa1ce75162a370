//! Tests the text form of the ruleset against golden files.

use std::{collections::BTreeMap, fs, path::PathBuf};

use crate::common::*;
use onemac_rules::ruleset;

fn golden(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(format!("{name}.nft"))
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
