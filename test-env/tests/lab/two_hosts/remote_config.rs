//! What `onemac apply` on one host may do to the other, and what it reveals on the network.

use std::fs;

use anyhow::{Result, ensure};
use onemac_test_env::{Capture, CommandOutput, Lab, Plan};

fn apply(lab: &Lab, host: usize, config: &str) -> Result<CommandOutput> {
    let file = lab.dir().join("new.yaml");
    fs::write(&file, config)?;
    lab.host(host)
        .onemac(&["apply", &file.display().to_string()])
}

fn start_with(change: impl Fn(String) -> String) -> Result<(Lab, String)> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let config = change(lab.config().to_string());
    lab.hosts()
        .iter()
        .try_for_each(|host| fs::write(host.config_path(), &config))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok((lab, config))
}

#[test]
#[ignore = "needs root"]
fn applied_config_is_encrypted_on_the_network() -> Result<()> {
    let (lab, config) = start_with(|config| config)?;
    let config = config.replacen("weight: 1", "weight: 2", 1) + "# password: hunter2\n";
    let capture = Capture::start(lab.host(2).netns(), "eth0")?;
    let applied = apply(&lab, 1, &config)?;
    ensure!(
        applied.code == 0 && fs::read_to_string(lab.host(2).config_path())? == config,
        "{applied:?}"
    );
    let frames = capture.stop()?;
    ensure!(
        frames
            .iter()
            .any(|frame| !frame.outgoing && frame.data.len() > config.len()),
        "nothing was captured"
    );
    ensure!(
        !frames
            .iter()
            .any(|frame| frame.data.windows(7).any(|bytes| bytes == b"hunter2"))
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn peer_cannot_promote_a_check_command_to_a_hook() -> Result<()> {
    let check =
        "services: [{ name: web, ports: [80], check: { type: exec, command: [/bin/true] } }]\n";
    let (lab, config) = start_with(|config| config + check)?;
    let refused = apply(&lab, 1, &format!("{config}on_event: [/bin/true]\n"))?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("other privileges"),
        "{refused:?}"
    );
    ensure!(fs::read_to_string(lab.host(2).config_path())? == config);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_with_accept_apply_off_takes_only_its_own_changes() -> Result<()> {
    let (lab, config) =
        start_with(|config| config.replace("name: h2\n", "name: h2\n    accept_apply: false\n"))?;
    // The new config would allow remote changes, but the active one is what counts.
    let changed = config.replace("    accept_apply: false\n", "");
    let refused = apply(&lab, 1, &changed)?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("accept_apply"),
        "{refused:?}"
    );
    for host in lab.hosts() {
        ensure!(
            fs::read_to_string(host.config_path())? == config,
            "the file of {} has changed",
            host.name()
        );
    }
    let applied = apply(&lab, 2, &changed)?;
    ensure!(
        applied.code == 0 && fs::read_to_string(lab.host(1).config_path())? == changed,
        "{applied:?}"
    );
    Ok(())
}
