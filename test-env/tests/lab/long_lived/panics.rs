//! Tests that background threads finish their work after a panic.

use std::fs;

use anyhow::{Result, ensure};
use onemac_test_env::Lab;

use super::{PATIENCE, ensure_alive, ensure_closed, open_sessions, plan, run};

#[test]
#[ignore = "needs root"]
fn scanner_closer_and_exporters_restart_with_a_warning() -> Result<()> {
    let lab = Lab::build(&plan(2, "unicast", "drain_timeout: 15s", ""))?;
    let h1 = lab.host(1);
    let mail = lab.dir().join("mail");
    let mut config = lab.config().clone();
    config.more += &format!("on_event: [/bin/sh, -c, 'cat >> {}']\n", mail.display());
    h1.write_config(&config)?;

    let threads = ["exporters", "scanner", "closer"];
    lab.start_echo_servers()?;
    h1.start_agent_with_panics(&threads)?;
    lab.host(2).start_agent()?;
    lab.wait_settled()?;

    let (mut on_h1, mut others) = open_sessions(&lab)?;
    run(h1, &["drain"])?;
    lab.wait_until("the scanner to count connections", PATIENCE, || {
        Ok(h1.status()?["hosts"][0]["connections"] == on_h1.len())
    })?;
    lab.wait_until("`on_event` to hear of the closer", PATIENCE, || {
        Ok(fs::read_to_string(&mail)?.contains("connections_closed"))
    })?;
    ensure_closed(&lab, &mut on_h1)?;
    ensure_alive(&mut others)?;

    let log = h1.agent_log(1000);
    for thread in threads {
        ensure!(log.contains(&format!("`{thread}` crashed")), "{log}");
    }
    ensure!(run(h1, &["status"])?.contains("[thread-restarted]"));
    ensure!(fs::read_to_string(&mail)?.contains("thread-restarted"));
    Ok(())
}
