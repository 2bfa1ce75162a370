//! Relay mode: notes each `flush ruleset` that a reload or restart of the firewall would run.
//!
//! Clients send to the receiver's own MAC address, so only our rules keep its kernel from resetting
//! the connections of other hosts. The tc filters of the secondary fence never see these packets.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use onemac_config::{ClusterConfig, Link};

use super::Report;
use super::unit::{is_under_systemd, systemctl};
use crate::config::keepalived::input::glob;
use crate::kernel::monitors::boot_file::{BOOT_FILES, boot_text};

const UNIT: &str = "nftables.service";
/// Where nft looks for an included file with a relative name.
const INCLUDE_DIRECTORY: &str = "/etc";
const WHY: &str = "that removes onemac's rules for a moment, and in relay mode this host then \
                   resets the connections that it should pass on to other hosts";
const REPLACE_OWN_TABLES: &str = "`table inet filter; delete table inet filter`, and likewise for \
                                  each of your other tables";

pub fn check(report: &mut Report, config: &ClusterConfig) {
    if config.link != Link::Relay || config.hosts.len() < 2 {
        return;
    }

    if !is_under_systemd() {
        // Nothing shows which file is in use.
        for file in BOOT_FILES {
            note_files(report, Path::new(file));
        }
    } else if let Some(unit) = unit_in_use() {
        note_unit(report, &unit);
    }
}

/// Returns the unit and its drop-ins. Debian installs it on most machines, but leaves it disabled.
fn unit_in_use() -> Option<String> {
    systemctl(&["is-active", UNIT]).or_else(|| systemctl(&["is-enabled", UNIT]))?;
    systemctl(&["cat", UNIT])
}

/// Notes the unit's own commands, and the files that it loads.
fn note_unit(report: &mut Report, unit: &str) {
    let start = commands(unit, "ExecStart");
    let before_start = commands(unit, "ExecStartPre");
    let reload = commands(unit, "ExecReload");
    let stop = commands(unit, "ExecStop");

    for command in before_start.iter().chain(&start).chain(&reload) {
        if let Some(file) = loaded_file(command) {
            note_files(report, Path::new(file));
        }
    }

    // The unit is not a stock one then, so no drop-in can be derived from its start.
    let is_flush = |command: &&str| command.contains("flush ruleset");
    if before_start.iter().chain(&start).any(is_flush) {
        report.note(
            format!("{UNIT} runs `flush ruleset` when it starts"),
            WHY,
            format!(
                "remove each flush with `systemctl edit --full nftables`, and begin your rules \
                 with {REPLACE_OWN_TABLES}"
            ),
        );
        return;
    }

    let mut overrides = Vec::new();
    if reload.iter().any(is_flush) {
        overrides.push("`ExecReload=`".to_owned());
        overrides.extend(start.iter().map(|start| format!("`ExecReload={start}`")));
    }
    if stop.iter().any(is_flush) {
        overrides.push("`ExecStop=`".to_owned());
    }
    if overrides.is_empty() {
        return;
    }

    let action = if reload.iter().any(is_flush) {
        "reloaded"
    } else {
        "restarted"
    };
    report.note(
        format!("{UNIT} runs `flush ruleset` when it is {action}"),
        WHY,
        format!(
            "begin your rules with {REPLACE_OWN_TABLES}. Then run `systemctl edit nftables`, and \
             add these lines: `[Service]`, {}. Stopping the unit then leaves your rules in place",
            overrides.join(", ")
        ),
    );
}

/// Returns the commands of one setting of a unit. An empty assignment discards the earlier ones.
fn commands<'a>(unit: &'a str, setting: &str) -> Vec<&'a str> {
    let mut commands = Vec::new();
    for (key, value) in unit.lines().filter_map(|line| line.split_once('=')) {
        match value.trim() {
            _ if key.trim() != setting => {}
            "" => commands.clear(),
            command => commands.push(command),
        }
    }
    commands
}

fn loaded_file(command: &str) -> Option<&str> {
    let words = command.split_whitespace();
    let mut from_option = words.skip_while(|word| !matches!(*word, "-f" | "--file"));
    from_option.nth(1)
}

/// Notes the flushes in a file, and in all files that it includes.
fn note_files(report: &mut Report, first: &Path) {
    let mut pending = vec![first.to_owned()];
    let mut seen = BTreeSet::<PathBuf>::new();

    while let Some(file) = pending.pop() {
        let is_new = file.canonicalize().is_ok_and(|path| seen.insert(path));
        if !is_new {
            continue;
        }

        let text = boot_text(&file).unwrap_or_default();
        for (line, statement) in statements(&text) {
            if let Some(pattern) = included_pattern(statement) {
                pending.extend(glob(Path::new(INCLUDE_DIRECTORY), pattern));
            } else if removes_our_rules(statement) {
                report.note(
                    format!("{} has `{statement}` in line {line}", file.display()),
                    WHY,
                    format!("replace it with {REPLACE_OWN_TABLES}"),
                );
            }
        }
    }
}

/// Returns the statements of an nft script without comments, each with the number of its line.
fn statements(text: &str) -> Vec<(usize, &str)> {
    let mut statements = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let code = line.split_once('#').map_or(line, |(code, _)| code);
        statements.extend(code.split(';').map(|statement| (number, statement.trim())));
    }
    statements
}

fn included_pattern(statement: &str) -> Option<&str> {
    let quoted = statement.strip_prefix("include")?.trim_start();
    quoted.strip_prefix('"')?.strip_suffix('"')
}

fn removes_our_rules(statement: &str) -> bool {
    let words: Vec<&str> = statement.split_whitespace().collect();
    matches!(
        words[..],
        ["flush", "ruleset"] | ["flush", "ruleset", "netdev" | "inet"]
    )
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::doctor::Finding;

    /// The commands of the unit on Debian and Ubuntu.
    const DEBIAN: &str = "ExecStart=/usr/sbin/nft -f DIR/main.conf\n\
                          ExecReload=/usr/sbin/nft -f DIR/main.conf\n\
                          ExecStop=/usr/sbin/nft flush ruleset\n";
    const RHEL: &str = "ExecStart=/sbin/nft -f DIR/main.conf\n\
                        ExecReload=/sbin/nft 'flush ruleset; include \"DIR/main.conf\";'\n\
                        ExecStop=/sbin/nft flush ruleset\n";

    /// Returns the findings for a unit and its files, in whose texts `DIR` is their directory.
    fn findings(unit: &str, files: &[(&str, &str)]) -> Vec<Finding> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_str().unwrap();
        for (name, text) in files {
            fs::write(directory.path().join(name), text.replace("DIR", path)).unwrap();
        }

        let mut report = Report::default();
        note_unit(&mut report, &unit.replace("DIR", path));
        for finding in &mut report.findings {
            finding.what = finding.what.replace(path, "DIR");
            finding.advice = finding.advice.replace(path, "DIR");
        }
        report.findings
    }

    fn headlines(unit: &str, files: &[(&str, &str)]) -> Vec<String> {
        let findings = findings(unit, files).into_iter();
        findings.map(|finding| finding.what).collect()
    }

    #[test]
    fn debian_flushes_in_its_file_and_at_a_restart() {
        let file = "#!/usr/sbin/nft -f\n\nflush ruleset\n\ntable inet filter {\n}\n";
        assert_eq!(
            headlines(DEBIAN, &[("main.conf", file)]),
            [
                "DIR/main.conf has `flush ruleset` in line 3",
                "nftables.service runs `flush ruleset` when it is restarted",
            ]
        );
    }

    #[test]
    fn rhel_flushes_in_its_unit_and_in_an_included_file() {
        let files = [
            (
                "main.conf",
                "#include \"DIR/unused.txt\"\ninclude \"DIR/*.nft\"; # site\n",
            ),
            ("unused.txt", "flush ruleset\n"),
            ("loop.nft", "include \"DIR/./main.conf\"\n"),
            ("site.nft", "# Start afresh\ntable ip nat; flush ruleset;\n"),
        ];
        assert_eq!(
            headlines(RHEL, &files),
            [
                "DIR/site.nft has `flush ruleset` in line 2",
                "nftables.service runs `flush ruleset` when it is reloaded",
            ]
        );
    }

    #[test]
    fn advised_drop_in_ends_the_note_and_still_reloads() {
        for unit in [DEBIAN, RHEL] {
            let advice = findings(unit, &[]).remove(0).advice;
            let drop_in = Vec::from_iter(advice.split('`').skip(1).step_by(2)).join("\n");
            let edited = format!("{unit}{drop_in}");

            assert_eq!(findings(&edited, &[]), []);
            assert_eq!(commands(&edited, "ExecReload"), commands(unit, "ExecStart"));
        }
    }

    #[test]
    fn flush_at_the_start_is_noted_and_never_advised() {
        let unit = "ExecStart=nft 'flush ruleset; include \"a\"'\nExecReload=nft flush ruleset\n";
        assert_eq!(
            headlines(unit, &[]),
            ["nftables.service runs `flush ruleset` when it starts"]
        );
        assert!(!findings(unit, &[])[0].advice.contains("ExecReload"));
    }

    #[test]
    fn only_a_flush_of_our_families_counts() {
        assert!(removes_our_rules("flush  ruleset netdev"));
        assert!(!removes_our_rules("flush ruleset ip6"));
        assert!(!removes_our_rules("flush table inet filter"));
    }
}
