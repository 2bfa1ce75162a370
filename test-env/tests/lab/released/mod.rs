//! Interfaces since the released program (`test-env/released`) on which programs and people rely: commands, flags, keys of every
//! JSON, metrics. And its stored data: recordings, run directory.
//!
//! The lists beside this file were written by the released program:
//! `ONEMAC_BIN=PROGRAM ONEMAC_WRITE_CONTRACT=1 cargo test -p onemac-test-env --test lab -- --ignored released`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Plan, binary};
use serde_json::Value;

/// Lines that hold for the released program.
type Contract = BTreeSet<String>;

fn beside(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/lab/released").join(name)
}

/// Compares with the released program's list, or writes that list.
fn keeps(name: &str, found: &Contract) -> Result<()> {
    let file = beside(name);
    if std::env::var_os("ONEMAC_WRITE_CONTRACT").is_some() {
        let text: String = found.iter().map(|line| format!("{line}\n")).collect();
        return fs::write(&file, text).context("could not write the contract");
    }
    let text = fs::read_to_string(&file)?;
    ensure!(text.lines().count() > 20, "{} is too short to be it", file.display());
    // A field that had a number then may be null at this moment.
    let is_null = |line: &str| {
        let typed = |path: &str| found.iter().any(|line| line.starts_with(&format!("{path}: ")));
        line.split_once(": ").is_some_and(|(path, _)| found.contains(path) && !typed(path))
    };
    let missing: Vec<&str> = text.lines().filter(|line| !found.contains(*line) && !is_null(line)).collect();
    ensure!(missing.is_empty(), "the released program has these, and this one has not: {missing:#?}");
    Ok(())
}

fn help(program: &Path, command: &[String]) -> Result<String> {
    let output = Command::new(program).args(command).arg("--help").env("COLUMNS", "100").output()?;
    ensure!(output.status.success(), "{command:?} --help failed");
    Ok(String::from_utf8(output.stdout)?)
}

/// Collects the flags, with their values and defaults, of a command and of those below it.
fn flags(program: &Path, command: &[String], found: &mut Contract) -> Result<()> {
    let text = help(program, command)?;
    let name = ["onemac".to_owned()].into_iter().chain(command.iter().cloned()).collect::<Vec<_>>().join(" ");
    found.insert(name.clone());
    let usage = text.lines().find_map(|line| line.strip_prefix("Usage: ")).context("no usage")?;
    // Arguments without a flag. The program's own name is that of its file.
    let mut words = usage.split_whitespace().skip(1 + command.len()).filter(|word| !word.contains("OPTIONS"));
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
        if section == "Commands:" && indent == 2 && !words.starts_with("help ") {
            let below = words.split_whitespace().next().context("no name")?.to_owned();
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
fn every_command_and_flag_is_there() -> Result<()> {
    let mut found = Contract::new();
    flags(&binary()?, &[], &mut found)?;
    keeps("commands.txt", &found)
}

/// Collects each key of a JSON value by its path, with the type of its value.
fn keys(path: &str, value: &Value, found: &mut Contract) {
    let kind = match value {
        Value::Object(object) => {
            object.iter().for_each(|(key, value)| keys(&format!("{path}.{key}"), value, found));
            return;
        }
        Value::Array(values) => {
            values.iter().for_each(|value| keys(&format!("{path}[]"), value, found));
            "list"
        }
        // The key may have a value at another time.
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
    plan.definition.more = SERVICES.into();
    Lab::build(&plan)
}

fn json(host: &Host, command: &[&str]) -> Result<Vec<Value>> {
    let said = host.onemac(command)?;
    let values = serde_json::Deserializer::from_str(&said.stdout).into_iter();
    values.collect::<serde_json::Result<Vec<_>>>().with_context(|| format!("{command:?}: {said:?}"))
}

#[test]
#[ignore = "needs root"]
fn every_key_and_every_metric_is_there() -> Result<()> {
    let lab = lab()?;
    lab.start_agents()?;
    let host = lab.host(1);
    lab.wait_until("the hosts serve, and a check has failed", Duration::from_secs(60), || {
        let status = host.status()?;
        let serves =
            status["services"].as_array().is_some_and(|all| all.iter().any(|service| service["owned"] != 0));
        let failed = status["counters"]["checks"]["dns"]["failed"].as_u64() > Some(0);
        Ok(serves && failed && status["view"]["agreed"] == true)
    })?;
    let definition = host.definition_path().display().to_string();
    let commands: [&[&str]; 8] = [
        &["status", "--json"],
        &["owner", "198.51.100.7", "--service", "dns", "--json"],
        &["slices", "--json"],
        &["events", "--json"],
        &["doctor", "--json"],
        &["backend", "list", "--json"],
        &["plan", &definition, "--host", "h1", "--json"],
        &["doctor", &definition, "--host", "h1", "--json"],
    ];
    let mut found = Contract::new();
    for command in commands {
        let name = command[..command.len() - 1]
            .iter()
            .filter(|word| !word.contains('/'))
            .copied()
            .collect::<Vec<_>>();
        json(host, command)?.iter().for_each(|value| keys(&name.join(" "), value, &mut found));
    }
    for line in host.onemac(&["metrics"])?.stdout.lines().filter(|line| !line.starts_with('#')) {
        // Names and labels; their values vary.
        let (name, labels) = line.split_once('{').unwrap_or((line.split(' ').next().unwrap_or_default(), ""));
        found.insert(format!("metric {name}"));
        let names = labels.split("\",").filter_map(|label| label.split_once("=\""));
        found.extend(names.map(|(label, _)| format!("metric {name} {label}")));
    }
    keeps("keys.txt", &found)
}

/// File with a recording of three seconds, in which a host joins and serves with another one.
const RECORDING: &str = "recording";

#[test]
#[ignore = "needs root"]
fn its_recordings_are_replayed() -> Result<()> {
    let file = beside(RECORDING);
    if std::env::var_os("ONEMAC_WRITE_CONTRACT").is_some() {
        let lab = Lab::build(&Plan::hosts(2))?;
        let _ = fs::remove_file(&file);
        let arguments = vec!["--record".into(), file.clone().into_os_string()];
        lab.host(2).start_agent()?;
        lab.host(1).start_agent_in(onemac_test_env::Surroundings { arguments, ..Default::default() })?;
        lab.wait_settled()?;
        lab.host(1).stop_agent()?;
    }
    let said = Command::new(binary()?).arg("replay").arg(&file).output()?;
    let text = String::from_utf8(said.stdout)?;
    ensure!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr));
    ensure!(text.contains("host h1 of cluster lab") && text.contains("kernel, change"), "{text}");
    Ok(())
}
