//! Tests the compatibility contract: the commands, flags, JSON keys, metrics and recordings of
//! every release must still work.
//!
//! Each directory next to this file was written by that release's binary: 0.1.0 by commit 620b324,
//! 0.2.0 by 103584ba, 0.3.0 by 9df27780, 0.4.0 by 1733909d, 0.5.0 by ddc7aaa8, 0.6.0 by f1b84ae3,
//! 0.7.0 by a9232a31, 0.8.0 by bd74f4fe, 0.9.0 by fc2bd24e and 0.10.0 by ec7e0ce8. For a new
//! release, add it to [`RELEASES`], create its directory, update `test-env/release-tests/released.txt`, and run
//! `ONEMAC_BIN=BINARY ONEMAC_WRITE_CONTRACT=VERSION test-env/test released::`. Then delete any keys
//! that do not appear in every run.
//!
//! `replayed.txt` lists the changes to the kernel that a recording replays to. For the releases
//! before 0.6.0, that release has written it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Plan, binary};
use serde_json::Value;

const RELEASES: [&str; 10] = [
    "0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0",
];

/// One line for each command, flag, key or metric.
type Contract = BTreeSet<String>;

fn snapshot(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/lab/released")
        .join(release)
        .join(name)
}

/// Returns the file to write, if this run takes a snapshot.
fn snapshot_to_write(name: &str) -> Option<PathBuf> {
    std::env::var("ONEMAC_WRITE_CONTRACT")
        .ok()
        .map(|release| snapshot(&release, name))
}

/// Fails unless `found` includes the snapshot of every release.
fn check_contract(name: &str, found: &Contract) -> Result<()> {
    if let Some(file) = snapshot_to_write(name) {
        let text: String = found.iter().map(|line| format!("{line}\n")).collect();
        fs::write(&file, text).with_context(|| format!("could not write {}", file.display()))?;
    }
    // A field that had a value in the snapshot may currently be null.
    let is_null = |line: &str| {
        let typed = |path: &str| {
            found
                .iter()
                .any(|line| line.starts_with(&format!("{path}: ")))
        };
        line.split_once(": ")
            .is_some_and(|(path, _)| found.contains(path) && !typed(path))
    };
    for release in RELEASES {
        let file = snapshot(release, name);
        let text = fs::read_to_string(&file)?;
        ensure!(text.lines().count() > 20, "{} is truncated", file.display());
        let missing: Vec<&str> = text
            .lines()
            .filter(|line| !found.contains(*line) && !is_null(line))
            .collect();
        ensure!(
            missing.is_empty(),
            "these were part of release {release}, and are missing now: {missing:#?}"
        );
    }
    Ok(())
}

fn help(program: &Path, command: &[String]) -> Result<String> {
    let output = Command::new(program)
        .args(command)
        .arg("--help")
        .env("COLUMNS", "100")
        .output()?;
    ensure!(output.status.success(), "{command:?} --help failed");
    Ok(String::from_utf8(output.stdout)?)
}

/// Collects the flags of a command and its subcommands, along with their values and defaults.
fn flags(program: &Path, command: &[String], found: &mut Contract) -> Result<()> {
    let text = help(program, command)?;
    let name = ["onemac".to_owned()]
        .into_iter()
        .chain(command.iter().cloned())
        .collect::<Vec<_>>()
        .join(" ");
    found.insert(name.clone());
    let usage = text
        .lines()
        .find_map(|line| line.strip_prefix("Usage: "))
        .context("no usage")?;
    // Collect positional arguments. Skip the program name, which depends on the binary's file name.
    let mut words = usage
        .split_whitespace()
        .skip(1 + command.len())
        .filter(|word| !word.contains("OPTIONS"));
    while let Some(word) = words.next() {
        match word.starts_with("--") {
            true => drop(words.next()),
            // A required argument may become optional in a later release.
            false => found.extend([
                format!("{name} {word}"),
                format!("{name} {}", word.replace('[', "<").replace(']', ">")),
            ]),
        }
    }
    let mut section = "";
    let mut flag = None;
    for line in text.lines().filter(|line| !line.is_empty()) {
        if !line.starts_with(' ') {
            section = line;
            continue;
        }
        let words = line.trim_start();
        let indent = line.len() - words.len();
        if section.to_lowercase().ends_with("commands:")
            && indent == 2
            && !words.starts_with("help ")
        {
            let below = words
                .split_whitespace()
                .next()
                .context("no name")?
                .to_owned();
            flags(program, &[command, &[below]].concat(), found)?;
        }
        if section.ends_with("ptions:") && words.starts_with('-') {
            let spelled = words.split("  ").next().unwrap_or_default();
            flag = Some(format!("{name} {spelled}"));
            found.extend(flag.clone());
        }
        if let Some((_, default)) = line.split_once("[default: ")
            && let Some((default, _)) = default.split_once(']')
            && let Some(flag) = &flag
        {
            found.insert(format!("{flag} = {default}"));
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn commands_and_flags_still_exist() -> Result<()> {
    let mut found = Contract::new();
    flags(&binary()?, &[], &mut found)?;
    check_contract("commands.txt", &found)
}

/// Collects each key of a JSON value by its path, with the type of its value.
fn keys(path: &str, value: &Value, found: &mut Contract) {
    let kind = match value {
        Value::Object(object) => {
            object
                .iter()
                .for_each(|(key, value)| keys(&format!("{path}.{key}"), value, found));
            return;
        }
        Value::Array(values) => {
            values
                .iter()
                .for_each(|value| keys(&format!("{path}[]"), value, found));
            "list"
        }
        // The key may have a value at other times.
        Value::Null => {
            found.insert(path.to_owned());
            return;
        }
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "text",
    };
    found.extend([path.to_owned(), format!("{path}: {kind}")]);
}

const SERVICES: &str = "
metrics: { listen: '127.0.0.1:9946' }
services:
  - { name: dns, ports: [53], protocols: [udp, tcp], check: { type: tcp, port: 9 } }
  - { name: vpn, ports: [51820], protocols: [udp], mode: single }
  - name: web
    ports: [80]
    backends: { method: nat, engine: nft, snat: true, servers: [{ address: 192.0.2.200, weight: 2 }], check: { type: tcp } }
";

fn lab() -> Result<Lab> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = SERVICES.into();
    Lab::build(&plan)
}

fn json(host: &Host, command: &[&str]) -> Result<Vec<Value>> {
    let said = host.onemac(command)?;
    let values = serde_json::Deserializer::from_str(&said.stdout).into_iter();
    values
        .collect::<serde_json::Result<Vec<_>>>()
        .with_context(|| format!("{command:?}: {said:?}"))
}

#[test]
#[ignore = "needs root"]
fn json_keys_and_metrics_still_exist() -> Result<()> {
    let lab = lab()?;
    lab.start_agents()?;
    let host = lab.host(1);
    lab.wait_until(
        "the hosts serve, and a check has failed",
        Duration::from_secs(60),
        || {
            let status = host.status()?;
            let serves = status["services"]
                .as_array()
                .is_some_and(|all| all.iter().any(|service| service["owned"] != 0));
            let failed = status["counters"]["checks"]["dns"]["failed"].as_u64() > Some(0);
            Ok(serves && failed && status["view"]["agreed"] == true)
        },
    )?;
    // Some keys, such as rates, appear only after a while.
    let mut found = Contract::new();
    lab.wait_until("every key of the contract", Duration::from_secs(30), || {
        collect_keys(host, &mut found)?;
        check_contract("keys.txt", &found).map(|()| true)
    })
    .map(drop)
}

fn collect_keys(host: &Host, found: &mut Contract) -> Result<()> {
    let config = host.config_path().display().to_string();
    let commands: [&[&str]; 8] = [
        &["status", "--json"],
        &["owner", "198.51.100.7", "--service", "dns", "--json"],
        &["slices", "--json"],
        &["events", "--json"],
        &["doctor", "--json"],
        &["backend", "list", "--json"],
        &["plan", &config, "--host", "h1", "--json"],
        &["doctor", &config, "--host", "h1", "--json"],
    ];
    for command in commands {
        let name = command[..command.len() - 1]
            .iter()
            .filter(|word| !word.contains('/'))
            .copied()
            .collect::<Vec<_>>();
        json(host, command)?
            .iter()
            .for_each(|value| keys(&name.join(" "), value, found));
    }
    for line in host
        .onemac(&["metrics"])?
        .stdout
        .lines()
        .filter(|line| !line.starts_with('#'))
    {
        // Record only metric and label names, because the values vary.
        let (name, labels) = line
            .split_once('{')
            .unwrap_or((line.split(' ').next().unwrap_or_default(), ""));
        found.insert(format!("metric {name}"));
        let names = labels
            .split("\",")
            .filter_map(|label| label.split_once("=\""));
        found.extend(names.map(|(label, _)| format!("metric {name} {label}")));
    }
    Ok(())
}

/// Name of the file with a three-second recording, in which a host joins a cluster and serves
/// alongside another host.
const RECORDING: &str = "recording";
const REPLAYED: &str = "replayed.txt";

#[test]
#[ignore = "needs root"]
fn recordings_still_replay() -> Result<()> {
    if let Some(file) = snapshot_to_write(RECORDING) {
        let lab = Lab::build(&Plan::hosts(2))?;
        let _ = fs::remove_file(&file);
        let arguments = vec!["--record".into(), file.into_os_string()];
        lab.host(2).start_agent()?;
        lab.host(1)
            .start_agent_with(onemac_test_env::AgentOptions {
                arguments,
                ..Default::default()
            })?;
        lab.wait_settled()?;
        lab.host(1).stop_agent()?;
    }
    for release in RELEASES {
        let output = Command::new(binary()?)
            .arg("replay")
            .arg(snapshot(release, RECORDING))
            .output()?;
        let text = String::from_utf8(output.stdout)?;
        ensure!(
            output.status.success(),
            "{release}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        ensure!(text.contains("host h1 of cluster lab"), "{release}: {text}");

        let changes = kernel_changes(&text);
        let pinned = snapshot(release, REPLAYED);
        if snapshot_to_write(REPLAYED).as_ref() == Some(&pinned) {
            fs::write(&pinned, &changes)?;
        }
        ensure!(!changes.is_empty(), "{release}: {text}");
        assert_eq!(changes, fs::read_to_string(pinned)?, "{release}");
    }
    Ok(())
}

/// Returns the changes to the kernel in the output of `onemac replay`, each with its time.
fn kernel_changes(replay: &str) -> String {
    let mut changes = String::new();
    let mut time = "";
    for line in replay.lines().map(str::trim) {
        if let Some(change) = line.strip_prefix("-> kernel, ") {
            changes += &format!("{time} {change}\n");
        } else if let Some((seconds, _)) = line.split_once(" s  ") {
            time = seconds;
        }
    }
    changes
}
