//! `onemac doctor` helps to choose the link mode, and finds the filters that break relay mode.

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, Plan};
use serde_json::Value;

use super::{PATIENCE, plan};

/// Waits until the doctor exits with `code` and has a finding that contains all of `words`.
fn wait_finding(lab: &Lab, host: &Host, code: i32, words: &[&str]) -> Result<()> {
    let found = || {
        let ended = host.onemac(&["doctor", "--json"])?;
        let report: Value = serde_json::from_str(&ended.stdout)?;
        let mut findings = report["findings"]
            .as_array()
            .into_iter()
            .flatten()
            .map(Value::to_string);
        let is_found = findings.any(|finding| words.iter().all(|word| finding.contains(word)));
        ensure!(is_found && ended.code == code, "{report:#}");
        Ok(true)
    };
    lab.wait_until(&format!("the doctor says {words:?}"), PATIENCE, found)
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn first_host_says_that_the_network_is_untested() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2).lease("3s"))?;
    lab.host(1).start_agent()?;
    wait_finding(
        &lab,
        lab.host(1),
        1,
        &[
            "untested until a second host runs",
            "`link: relay`",
            "sed -i",
        ],
    )?;
    wait_finding(
        &lab,
        lab.host(1),
        1,
        &["no heartbeat has been received from h2", "UDP port 7946"],
    )
}

#[test]
#[ignore = "needs root"]
fn recommends_relay_mode_only_if_the_network_does_not_flood() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    wait_finding(&lab, lab.host(1), 0, &["the agent is running"])?;
    ensure!(
        !lab.host(1)
            .onemac(&["doctor"])?
            .stdout
            .contains("link: relay")
    );
    lab.switch().make_strict(lab.hosts())?;
    lab.hosts().iter().try_for_each(|host| {
        wait_finding(
            &lab,
            host,
            1,
            &["cannot flood", "`link: relay`", "systemctl stop"],
        )
    })?;
    let is_logged = || {
        Ok(lab
            .host(1)
            .agent_log(30)
            .contains("[vip-traffic-not-received]"))
    };
    lab.wait_until("the outage to be logged", PATIENCE, is_logged)
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn detects_a_source_address_filter_on_either_port() -> Result<()> {
    let lab = Lab::start(&plan(2))?;
    lab.hosts()
        .iter()
        .try_for_each(|host| wait_finding(&lab, host, 0, &["does not filter"]))?;
    lab.switch().filter_source_addresses(&lab.hosts()[..1])?;
    let words = [
        "filters packets by source address",
        "get no reply: default",
        "`mode: single`",
    ];
    lab.hosts()
        .iter()
        .try_for_each(|host| wait_finding(&lab, host, 1, &words))
}

#[test]
#[ignore = "needs root"]
fn source_address_filter_is_only_a_note_in_single_mode() -> Result<()> {
    let mut plan = plan(2);
    plan.config.more += "services: [{ name: default, mode: single, hosts: [h2, h1] }]\n";
    let lab = Lab::start(&plan)?;
    lab.switch().filter_source_addresses(lab.hosts())?;
    wait_finding(&lab, lab.host(2), 0, &["filters packets by source address"])
}
