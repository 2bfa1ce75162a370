//! Checks the README, the changelog and the manual: the package has what they link to, the paths
//! that they mention exist, their commands parse, and the quick start works. `test-env/site` checks
//! the anchors and the index.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Parser;
use clap::error::ErrorKind;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .canonicalize()
        .unwrap()
}

/// Returns the path (relative to the repository root) and the text of every page.
fn pages() -> Vec<(PathBuf, String)> {
    let mut pages = Vec::from(["README.md", "CHANGELOG.md", "CONTRIBUTING.md"].map(PathBuf::from));
    for folder in [
        "docs",
        "docs/getting-started",
        "docs/how-to",
        "docs/reference",
        "docs/internals",
    ] {
        let entries = fs::read_dir(root().join(folder)).unwrap();
        let names = entries.map(|entry| Path::new(folder).join(entry.unwrap().file_name()));
        pages.extend(
            names.filter(|path| path.extension().is_some_and(|extension| extension == "md")),
        );
    }
    assert!(pages.len() > 30);
    let read = |page: PathBuf| (page.clone(), fs::read_to_string(root().join(page)).unwrap());
    pages.into_iter().map(read).collect()
}

/// Returns the lines that are inside fenced code blocks, or those that are outside.
fn lines(text: &str, of_code: bool) -> impl Iterator<Item = &str> {
    let mut code = false;
    text.lines().filter(move |line| {
        let fence = line.trim_start().starts_with("```");
        code ^= fence;
        !fence && code == of_code
    })
}

/// Returns the files that a page links to.
fn linked_files(text: &str) -> Vec<&str> {
    let targets = lines(text, false).flat_map(|line| line.split("](").skip(1));
    let targets = targets.map(|rest| rest.split([')', '#']).next().unwrap());
    targets
        .filter(|target| !target.is_empty() && !target.starts_with("http"))
        .collect()
}

#[test]
fn package_includes_every_linked_file() {
    // Parse each asset into its source folder, its file name or pattern, and its destination folder
    // in the package.
    let list = fs::read_to_string(root().join("packaging/files.txt")).unwrap();
    let assets: Vec<(PathBuf, String, String)> = list
        .lines()
        .filter_map(|line| line.strip_prefix("both "))
        .map(|line| {
            let columns: Vec<_> = line.split_whitespace().collect();
            let from = PathBuf::from(columns[1]);
            let pattern = from.file_name().unwrap().to_str().unwrap().to_owned();
            (
                from.parent().unwrap().to_owned(),
                pattern,
                columns[2].to_owned(),
            )
        })
        .collect();
    let is_packaged = |path: &Path| {
        let (folder, name) = (
            path.parent().unwrap(),
            path.file_name().unwrap().to_str().unwrap(),
        );
        let place = Path::new("usr/share/doc/onemac").join(folder);
        assets.iter().any(|(from, pattern, to)| {
            let (begin, end) = pattern.split_once('*').unwrap_or((pattern, ""));
            let fits = name == pattern
                || pattern.contains('*') && name.starts_with(begin) && name.ends_with(end);
            from == folder && fits && Path::new(to) == place
        })
    };
    let mut found = 0;
    for (page, text) in pages().into_iter().filter(|(page, _)| is_packaged(page)) {
        for file in linked_files(&text) {
            let to = root()
                .join(page.parent().unwrap())
                .join(file)
                .canonicalize();
            let is_included = to.is_ok_and(|to| is_packaged(to.strip_prefix(root()).unwrap()));
            assert!(
                is_included,
                "{}: {file} is not in the package",
                page.display()
            );
            found += 1;
        }
    }
    assert!(found > 100, "{found}");
}

/// Checks paths that appear in inline code or at the start of a command line.
#[test]
fn mentioned_files_exist() {
    let mut found = 0;
    for (page, text) in pages() {
        let quoted = lines(&text, false).flat_map(|line| line.split('`').skip(1).step_by(2));
        let typed = text.lines().map(str::trim_start);
        for named in quoted.chain(typed) {
            let path = named.split([' ', ':', '"', ')']).next().unwrap_or_default();
            let folders = [
                "agent/",
                "rules/",
                "test-env/",
                "examples/",
                "docs/",
                "packaging/",
                "fuzz/",
            ];
            if folders.iter().any(|folder| path.starts_with(folder)) && !path.contains(['*', '…'])
            {
                assert!(
                    root().join(path).exists(),
                    "{} names {path}",
                    page.display()
                );
                found += 1;
            }
        }
    }
    assert!(found > 80, "{found}");
}

/// [`mentioned_files_exist`] cannot check a file that is named without its folder.
#[test]
fn code_map_uses_full_paths() {
    for page in [
        "CONTRIBUTING.md",
        "docs/internals/architecture.md",
        "docs/internals/testing.md",
    ] {
        let text = fs::read_to_string(root().join(page)).unwrap();
        let quoted = lines(&text, false).flat_map(|line| line.split('`').skip(1).step_by(2));

        for path in quoted.map(|name| root().join(name)) {
            let is_source = path.extension() == Some("rs".as_ref());
            assert!(
                !is_source || path.exists(),
                "{page} names {}",
                path.display()
            );
        }
    }
}

#[test]
fn operator_pages_do_not_link_to_the_internals() {
    // The index lists every page.
    let exempt = ["docs/internals", "docs/README.md"];

    for (page, text) in pages() {
        if !page.starts_with("docs") || exempt.iter().any(|path| page.starts_with(path)) {
            continue;
        }
        for file in linked_files(&text) {
            assert!(
                !file.contains("internals/"),
                "{} links to {file}",
                page.display()
            );
        }
    }
}

fn files_below(path: PathBuf) -> Vec<PathBuf> {
    if !path.is_dir() {
        return vec![path];
    }

    let entries = fs::read_dir(path).unwrap();
    entries
        .flat_map(|entry| files_below(entry.unwrap().path()))
        .collect()
}

/// Returns the anchor of each heading.
fn anchors(text: &str) -> impl Iterator<Item = String> {
    let headings = lines(text, false).filter(|line| line.starts_with('#'));
    headings.map(|heading| {
        let title = heading.trim_start_matches(['#', ' ']).to_lowercase();
        title
            .replace(' ', "-")
            .replace(|c: char| !c.is_alphanumeric() && c != '-', "")
    })
}

/// Messages, `--help`, man pages, examples and alert rules send their readers to the manual.
#[test]
fn pages_named_in_the_source_exist() {
    let folders = ["agent", "rules", "examples", "packaging"].map(|name| root().join(name));
    let is_path_character = |c: char| c.is_ascii_alphanumeric() || "/-".contains(c);

    let mut found = 0;
    for file in folders.into_iter().flat_map(files_below) {
        let bytes = fs::read(&file).unwrap();
        let text = String::from_utf8_lossy(&bytes);
        let candidates = text
            .split("docs/")
            .skip(1)
            .filter_map(|rest| rest.split_once(".md"));

        for (name, rest) in candidates.filter(|(name, _)| name.chars().all(is_path_character)) {
            let page = format!("docs/{name}.md");
            let Ok(contents) = fs::read_to_string(root().join(&page)) else {
                panic!("{} names {page}", file.display());
            };

            if let Some(fragment) = rest.strip_prefix('#') {
                let anchor = fragment.split(|c| !is_path_character(c)).next().unwrap();
                let exists = anchors(&contents).any(|heading| heading == anchor);
                assert!(exists, "{} names {page}#{anchor}", file.display());
            }
            found += 1;
        }
    }
    assert!(found > 80, "{found}");
}

#[test]
fn documented_commands_parse() {
    let (mut found, mut wrong) = (0, String::new());
    for (page, text) in pages() {
        // This page is generated, and the examples in `--help` have their own test.
        if page.ends_with("commands.md") {
            continue;
        }

        let quoted = lines(&text, false).flat_map(|line| line.split('`').skip(1).step_by(2));
        // Only code blocks count, because a sentence can start with "onemac" too.
        let indented = lines(&text, false).filter(|line| line.starts_with("    "));
        let typed = lines(&text, true)
            .chain(indented)
            .map(str::trim)
            .filter(|line| !line.contains('`'));
        for command in typed
            .chain(quoted)
            .filter(|line| line.starts_with("onemac "))
        {
            let command = command
                .split(['#', '|', '&', '>'])
                .next()
                .unwrap()
                .replace("CLIENT", "192.0.2.1");
            let Err(error) = onemac::cli::Cli::try_parse_from(command.split_whitespace()) else {
                found += 1;
                continue;
            };
            // clap reports `--help` and `--version` as errors with exit code 0. In prose, a command
            // may appear without its arguments.
            let short = matches!(
                error.kind(),
                ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
                    | ErrorKind::MissingRequiredArgument
            );
            if error.exit_code() != 0 && (!short || text.lines().any(|line| line.trim() == command))
            {
                wrong += &format!("{}: {command}: {error}", page.display());
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
    assert!(found > 100, "{found}");
}

/// External tools depend on these keys, so each one must be documented.
#[test]
fn status_keys_are_documented() {
    let source = fs::read_to_string(root().join("agent/src/observe/status/mod.rs")).unwrap();
    let page = fs::read_to_string(root().join("docs/reference/status.md")).unwrap();
    let (_, shown) = source.split_once("\npub struct Status {").unwrap();
    let (shown, _) = shown.split_once("\n#[cfg(test)]").unwrap();
    let mut found = 0;
    let mut renamed = None;
    for line in shown.lines() {
        if let Some((_, rest)) = line.split_once("serde(rename = \"") {
            renamed = rest.split('"').next();
        }
        let field = line
            .strip_prefix("    pub ")
            .and_then(|line| line.split_once(": "));
        let Some((field, _)) = field.filter(|(name, _)| !name.contains(' ')) else {
            continue;
        };
        let key = renamed.take().unwrap_or(field);
        assert!(
            page.contains(&format!("`{key}`")),
            "docs/reference/status.md does not explain {key}"
        );
        found += 1;
    }
    assert!(found > 80, "{found}");
}

/// Other programs use the agent's sockets and set its environment variables.
#[test]
fn sockets_and_variables_are_listed() {
    let page = fs::read_to_string(root().join("docs/reference/files.md")).unwrap();
    let mut folders = vec![root().join("agent/src")];
    let mut found = BTreeSet::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            let shipped = text.split("#[cfg(test)]\nmod ").next().unwrap();
            for quoted in shipped.split('"').skip(1).step_by(2) {
                let is_socket = quoted.strip_suffix(".sock").is_some_and(|name| {
                    name.chars().all(|c| c.is_ascii_lowercase()) && !name.is_empty()
                });
                let is_variable = quoted.starts_with("ONEMAC_")
                    || ["NO_COLOR", "NOTIFY_SOCKET"].contains(&quoted);
                if is_socket || is_variable {
                    found.insert(quoted.to_owned());
                }
            }
        }
    }
    assert!(found.contains("control.sock"), "{found:?}");
    assert!(found.contains("ONEMAC_LOG"), "{found:?}");
    for name in found {
        assert!(
            page.contains(&format!("`{name}`")),
            "docs/reference/files.md does not list {name}"
        );
    }
}

/// Runs the README's commands on two hosts with nginx, and compares the output that it quotes with
/// the real output. The same cluster then runs the how-to guides that
/// `test-env/release-tests/package` does not cover.
#[test]
#[ignore = "needs root"]
fn readme_quick_start_works() {
    run_guide_script("quickstart.py");
}

/// Pastes the blocks that add a host and rotate the secret, also while a host fails half-way.
#[test]
#[ignore = "needs root"]
fn blocks_with_ssh_loops_work() {
    run_guide_script("ssh_loops.py");
}

fn run_guide_script(name: &str) {
    let mut script = Command::new("python3");
    script
        .arg("-B")
        .arg(root().join("test-env/guides").join(name))
        .arg(env!("CARGO_BIN_EXE_onemac"));
    let output = script.output().unwrap();
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(output.status.success(), "{stdout}{stderr}");
}
