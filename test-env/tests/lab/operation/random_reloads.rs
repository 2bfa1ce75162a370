//! Tests that a reload leaves the rules that a new agent would install, whichever key it changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, Rng, addr, generation};
use serde_json::Value;

const RELOADS: usize = 40;

/// Only h1 runs, so that every reload takes effect at once.
const TEMPLATE: &str = "cluster: lab
secret_file: secret.key
slices: 64
timing: { lease: 3s }
vips: [VIP4 {vips}]
hosts: [{ name: h1, gossip: '192.0.2.11:7946', interface: eth0, {weight} } {peers}]
services:
  - { name: web, ports: [{ports}], {mode}, {forwarded}, {check} }
  - { name: dns, ports: [53], protocols: [{protocols}], {track} }
  - { name: pool, ports: [8080], vips: [VIP4], {backends} }
";

/// The values for each placeholder of the template.
const CHOICES: [(&str, &[&str]); 10] = [
    ("{vips}", &["", ", 'VIP6'", ", 192.0.2.54"]),
    ("{weight}", &["weight: 1", "weight: 3"]),
    (
        "{peers}",
        &[
            "",
            ", { name: h2, gossip: '192.0.2.12:7946', interface: eth0 }",
            ", { name: h2, gossip: '192.0.2.12:7900', interface: eth0 }",
        ],
    ),
    ("{ports}", &["80", "80, 443", "80, 7946"]),
    ("{mode}", &["mode: shared", "mode: single"]),
    ("{forwarded}", &["forwarded: false", "forwarded: true"]),
    (
        "{check}",
        &[
            "check: { type: exec, command: [/bin/true] }",
            "check: { type: exec, command: [/bin/true, again] }",
        ],
    ),
    ("{protocols}", &["udp", "udp, tcp"]),
    ("{track}", &["track: never", "track: always"]),
    (
        "{backends}",
        &[
            "",
            "backends: { engine: nft, method: nat, snat: true, servers: [{ address: 192.0.2.12 }] }",
            "backends: { engine: nft, method: direct, servers: [{ address: local }] }",
            "backends: { engine: nft, method: direct, servers: [{ address: 192.0.2.11 }] }",
        ],
    ),
];

/// The index of the value for each of [`CHOICES`].
type Picks = [usize; CHOICES.len()];

fn config(picks: Picks) -> String {
    let mut text = TEMPLATE.to_owned();
    for ((placeholder, values), pick) in CHOICES.into_iter().zip(picks) {
        text = text.replace(placeholder, values[pick]);
    }
    text.replace("VIP4", &addr::VIP4.to_string())
        .replace("VIP6", &addr::VIP6.to_string())
}

fn run(lab: &Lab, command: &str) -> Result<()> {
    let host = lab.host(1);
    let output = host.onemac(&[command])?;
    ensure!(output.code == 0, "{output:?}");

    lab.wait_until("h1 to serve all slices of its config", PATIENCE, || {
        let status = host.status()?;
        let services = status["services"].as_array().context("no services")?;
        let is_served = |service: &Value| service["owned"] == 64 && service["unsettled"] == 0;
        Ok(services.iter().all(is_served))
    })?;
    Ok(())
}

/// Lists the rules with their positions, and the other objects without what packets put in them.
fn rules(host: &Host) -> Result<BTreeSet<String>> {
    let listing = host
        .netns()
        .run("nft", &["--json", "--stateless", "list", "ruleset"])?;
    let listing: Value = serde_json::from_str(&listing)?;

    let mut objects = BTreeSet::new();
    let mut positions: BTreeMap<String, usize> = BTreeMap::new();
    for entry in listing["nftables"].as_array().context("no objects")? {
        let (kind, object) = entry
            .as_object()
            .and_then(|it| it.iter().next())
            .context("no kind")?;
        let mut object = object.as_object().context("no object")?.clone();
        object.remove("handle");

        if object
            .get("flags")
            .is_some_and(|flags| flags.to_string().contains("timeout"))
        {
            object.remove("elem");
        }
        if let Some(Value::Array(elements)) = object.get_mut("elem") {
            elements.sort_by_key(Value::to_string);
        }
        if kind == "rule" {
            let chain = format!("{} {}", object["family"], object["chain"]);
            let position = positions.entry(chain).or_default();
            *position += 1;
            object.insert("position".into(), (*position).into());
        }
        objects.insert(format!("{kind} {}", Value::Object(object)));
    }
    Ok(objects)
}

fn start(picks: Picks) -> Result<Lab> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);
    fs::write(host.config_path(), config(picks))?;
    host.start_agent()?;

    lab.wait_until("h1 to serve", PATIENCE, || {
        Ok(host.status()?["state"] == "serving")
    })?;
    run(&lab, "reload")?;
    Ok(lab)
}

/// Each reload changes one key, because another change could hide that this one was missed.
#[test]
#[ignore = "needs root"]
fn new_agent_finds_nothing_to_change() -> Result<()> {
    let seed = std::env::var("ONEMAC_RELOAD_SEED").map_or(Ok(1), |seed| seed.parse())?;
    let mut rng = Rng::new(seed);
    let mut picks = CHOICES.map(|(_, values)| rng.below(values.len()));
    let lab = start(picks)?;
    let host = lab.host(1);

    for key in (0..CHOICES.len()).cycle().take(RELOADS) {
        let before = config(picks);
        let count = CHOICES[key].1.len();
        picks[key] = (picks[key] + 1 + rng.below(count - 1)) % count;
        let after = config(picks);
        let change = format!("seed {seed}, from\n{before}to\n{after}");

        fs::write(host.config_path(), &after)?;
        run(&lab, "reload").context(change.clone())?;
        let reloaded = rules_at_rest(&lab)?;

        run(&lab, "restart").context(change.clone())?;
        let restarted = rules_at_rest(&lab)?;
        let differences = Vec::from_iter(reloaded.symmetric_difference(&restarted));
        ensure!(differences.is_empty(), "{change}{differences:#?}");
    }
    Ok(())
}

/// Waits until no transaction has followed a listing for two heartbeats. The real servers' rules
/// and the end of a handover come a little after the reload.
fn rules_at_rest(lab: &Lab) -> Result<BTreeSet<String>> {
    let host = lab.host(1);
    let mut listing = BTreeSet::new();
    lab.wait_until("the rules to be at rest", PATIENCE, || {
        let before = generation(host.netns())?;
        listing = rules(host)?;
        std::thread::sleep(Duration::from_millis(750));
        Ok(generation(host.netns())? == before)
    })?;
    Ok(listing)
}

#[test]
#[ignore = "needs root"]
fn reload_that_changes_no_rule_sends_no_transaction() -> Result<()> {
    let mut picks = [0; CHOICES.len()];
    let lab = start(picks)?;
    let host = lab.host(1);
    rules_at_rest(&lab)?;
    let before = generation(host.netns())?;

    for placeholder in ["{weight}", "{check}", "{mode}"] {
        let key = CHOICES.iter().position(|(name, _)| *name == placeholder);
        picks[key.context("no such key")?] = 1;
        fs::write(host.config_path(), config(picks))?;
        run(&lab, "reload")?;

        rules_at_rest(&lab)?;
        assert_eq!(generation(host.netns())?, before, "{placeholder}");
    }
    Ok(())
}
