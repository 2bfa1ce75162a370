//! Tests that the modules of this crate form the layers that `docs/internals/architecture.md`
//! shows.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns each module's row in the diagram, counted from the top.
fn documented_rows() -> BTreeMap<&'static str, usize> {
    let page = include_str!("../../docs/internals/architecture.md");
    let diagram = page
        .split_once("## The binary")
        .unwrap()
        .1
        .split("```")
        .nth(1)
        .unwrap();
    let rows = diagram.lines().enumerate();
    rows.flat_map(|(row, line)| line.split_whitespace().map(move |module| (module, row)))
        .collect()
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
}

fn files(path: PathBuf) -> Vec<PathBuf> {
    if path.is_dir() {
        entries(&path).flat_map(files).collect()
    } else {
        vec![path]
    }
}

/// Returns the words of `crate::a` and `crate::{a, b}` that can name a module. Comments may link
/// anywhere.
fn used_modules(line: &str) -> Vec<&str> {
    let code = line.split("//").next().unwrap();
    let mut used = Vec::new();
    for path in code.split("crate::").skip(1) {
        let words = path.split(|c: char| !c.is_alphanumeric() && c != '_');
        used.extend(words.take(if path.starts_with('{') { usize::MAX } else { 1 }));
    }
    used
}

#[test]
fn modules_use_only_the_layers_below_them() {
    let rows = documented_rows();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for dir in entries(&source).filter(|path| path.is_dir() && !path.ends_with("malformed_input")) {
        let module = dir.file_name().unwrap().to_str().unwrap();
        let own_row = rows
            .get(module)
            .unwrap_or_else(|| panic!("{module} is missing in the diagram"));
        for file in files(dir.clone())
            .into_iter()
            .filter(|file| file.extension() == Some("rs".as_ref()))
        {
            for used in fs::read_to_string(&file)
                .unwrap()
                .lines()
                .flat_map(used_modules)
            {
                let is_allowed = used == module || rows.get(used).is_none_or(|row| row > own_row);
                assert!(
                    is_allowed,
                    "{} uses {used}, which is not below {module}",
                    file.display()
                );
            }
        }
    }
}
