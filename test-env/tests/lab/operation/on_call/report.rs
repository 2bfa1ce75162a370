//! What goes into a bug report, and what stays out of it?

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, PATIENCE};

use super::wait_for_events;
use crate::director::deploys::site;

// The test needs the checks' output in the status. On a slow machine, the default timeout would
// kill them before they print it.
const FAILING_SERVICE: &str = "  - { name: app, ports: [81], check: { type: exec, \
                               interval: 2s, timeout: 2s, \
                               command: [/bin/ls, /hidden-argument] } } # hidden-comment\n";
/// Its check prints a word that is not in the config.
const ECHOING_SERVICE: &str = "  - { name: api, ports: [82], check: { type: exec, \
                               interval: 2s, timeout: 2s, \
                               command: [/bin/sh, -c, 'echo neddih | rev; false'] } }\n";

fn write_report(host: &Host, name: &str) -> Result<String> {
    let file = host.dir().join(name);

    // On a busy machine, the report can take longer than `Host::onemac` allows.
    let mut command = host.netns().command(&host.binary_path()?.to_string_lossy());
    command.arg("report").arg(&file);
    command.arg("--config").arg(host.config_path());
    command.arg("--run-dir").arg(host.run_dir());

    let output = command.output()?;
    let has_warned = String::from_utf8_lossy(&output.stdout).contains("addresses");
    ensure!(output.status.success() && has_warned, "{output:?}");
    ensure!(
        !command.output()?.status.success(),
        "the file was overwritten"
    );

    ensure!(fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600);
    Ok(fs::read_to_string(file)?)
}

#[test]
#[ignore = "needs root"]
fn report_has_no_secrets_with_or_without_an_agent() -> Result<()> {
    let dns = site::service(site::DNS, "method: direct, persistence: 10m", 1);
    let (lab, _machines) = site::start(&[dns, FAILING_SERVICE.into(), ECHOING_SERVICE.into()])?;
    let host = lab.host(1);
    site::Resolvers::open(&lab, 30)?.wait_served_by(&lab, &["s1"])?;
    wait_for_events(&lab, host, "service app is unhealthy on this host", 1)?;
    wait_for_events(&lab, host, "service api is unhealthy on this host", 1)?;

    lab.wait_until("the output in the status", PATIENCE, || {
        let status = host.status()?.to_string();
        Ok(status.contains("hidden-argument") && status.contains("status 1: hidden"))
    })?;
    let rules = host.netns().run("nft", &["list", "ruleset"])?;
    let client_network = "198.18.";
    ensure!(rules.contains(client_network), "{rules}");
    let secret = fs::read_to_string(host.dir().join("secret.key"))?;
    let mut private = vec!["hidden", client_network, secret.trim()];
    for rest in rules.split(" seed 0x").skip(1) {
        private.push(rest.split_whitespace().next().context("no seed")?);
    }

    let running = write_report(host, "running.txt")?;
    ensure!(
        running.contains("host    h1") && running.contains("\nok  "),
        "{running}"
    );
    host.kill_agent();
    let crashed = write_report(host, "crashed.txt")?;
    fs::write(
        host.config_path(),
        "on_event: hidden-typo # hidden-comment\n",
    )?;
    let misconfigured = write_report(host, "misconfigured.txt")?;

    for report in [running, crashed, misconfigured] {
        for text in [
            "kernel: Linux",
            "/bin/ls",
            "host h2 is up",
            "seed ***",
            "elements = ",
        ] {
            ensure!(report.contains(text), "{text} is missing:\n{report}");
        }
        for line in report.lines() {
            ensure!(!private.iter().any(|text| line.contains(text)), "{line}");
        }
    }
    Ok(())
}
