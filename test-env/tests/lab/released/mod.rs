//! Tests the compatibility contract: the commands, flags, JSON keys and metrics of the last release
//! must still exist, and the recordings of every release must still open.
//!
//! The last release's binary wrote `commands.txt` and `keys.txt`, and each release's binary wrote
//! the recording in its directory. For a new release, add it to [`RELEASES`] and run
//! `ONEMAC_BIN=BINARY ONEMAC_WRITE_CONTRACT=VERSION test-env/test released::`. Then delete any new
//! keys that do not appear in every run.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{AgentOptions, Host, Lab, PATIENCE, Plan, binary};
use serde_json::Value;

const RELEASES: [&str; 12] = [
    "0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0",
    "0.11.0", "0.12.0",
];

/// One line for each command, flag, key or metric.
type Contract = BTreeSet<String>;

fn snapshot(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/lab/released")
        .join(name)
}

/// Returns the version of the binary, if this run takes its snapshot.
fn release_to_write() -> Option<String> {
    std::env::var("ONEMAC_WRITE_CONTRACT").ok()
}

/// Fails unless `found` includes the snapshot. A new snapshot replaces it only after that check,
/// so the newest includes all earlier ones.
fn check_contract(name: &str, found: &Contract) -> Result<()> {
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

    let file = snapshot(name);
    let text = fs::read_to_string(&file)?;
    ensure!(text.lines().count() > 20, "{} is truncated", file.display());

    let missing: Vec<&str> = text
        .lines()
        .filter(|line| !found.contains(*line) && !is_null(line))
        .collect();
    ensure!(
        missing.is_empty(),
        "these were part of the last release, and are missing now: {missing:#?}"
    );

    if release_to_write().is_some() {
        let mut lines: BTreeSet<&str> = text.lines().collect();
        lines.extend(found.iter().map(String::as_str));

        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        fs::write(&file, text).with_context(|| format!("could not write {}", file.display()))?;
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
    lab.wait_until("the hosts serve, and a check has failed", PATIENCE, || {
        let status = host.status()?;
        let serves = status["services"]
            .as_array()
            .is_some_and(|all| all.iter().any(|service| service["owned"] != 0));
        let failed = status["counters"]["checks"]["dns"]["failed"].as_u64() > Some(0);
        Ok(serves && failed && status["view"]["agreed"] == true)
    })?;
    // Some keys, such as rates, appear only after a while.
    let mut found = Contract::new();
    lab.wait_until("every key of the contract", PATIENCE, || {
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

/// Records a host that joins a cluster and serves alongside another host.
fn record(file: &Path) -> Result<()> {
    fs::create_dir_all(file.parent().context("no directory")?)?;
    // The agent would append to an existing file.
    fs::write(file, "")?;

    let lab = Lab::build(&Plan::hosts(2))?;
    lab.host(2).start_agent()?;
    lab.host(1).start_agent_with(AgentOptions {
        arguments: vec!["--record".into(), file.into()],
        ..AgentOptions::default()
    })?;
    lab.wait_settled()?;
    lab.host(1).stop_agent().map(drop)
}

/// Counts the entries of a recording without the agent's reader. Each begins with its length.
fn count_entries(mut recording: &[u8]) -> Result<usize> {
    let mut entries = 0;
    while let Some((length, rest)) = recording.split_first_chunk() {
        let length = usize::try_from(u32::from_le_bytes(*length))?;
        recording = rest.get(length..).context("an entry is truncated")?;
        entries += 1;
    }
    Ok(entries)
}

/// Counts the lines of `onemac replay` that begin with a time, which are those of the entries.
fn count_printed_entries(replay: &str) -> usize {
    let times = replay.lines().filter_map(|line| line.split_once(" s  "));
    times
        .filter(|(seconds, _)| seconds.trim().parse::<f64>().is_ok())
        .count()
}

#[test]
#[ignore = "needs root"]
fn recordings_of_every_release_print_all_entries() -> Result<()> {
    let recording_of = |release: &str| snapshot(release).join("recording");
    if let Some(release) = release_to_write() {
        record(&recording_of(&release))?;
    }

    for release in RELEASES {
        let file = recording_of(release);
        let output = Command::new(binary()?)
            .args(["replay", "--all"])
            .arg(&file)
            .output()?;
        ensure!(
            output.status.success(),
            "{release}: {}",
            String::from_utf8_lossy(&output.stderr)
        );

        let text = String::from_utf8(output.stdout)?;
        ensure!(text.contains("host h1 of cluster lab"), "{release}: {text}");

        let entries = count_entries(&fs::read(&file)?)?;
        ensure!(entries > 20, "{} is truncated", file.display());
        assert_eq!(count_printed_entries(&text), entries, "{release}: {text}");
    }
    Ok(())
}
