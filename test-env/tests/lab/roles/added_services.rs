//! Tests that a reload promotes only the host that is to serve a new active/standby service.

use std::fs;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, Plan};

use super::{PATIENCE, run};

/// Returns a service for h2, whose hook records each promotion in the host's directory.
fn database(number: u16) -> String {
    format!(
        "  - {{ name: db{number}, ports: [{}], mode: single, hosts: [h2], role_hooks: [{{ when: \
         [active], command: [/bin/sh, -c, 'echo $ONEMAC_SERVICE >>$(cat \
         /sys/class/net/lo/ifalias)/promoted'] }}] }}\n",
        5432 + number
    )
}

fn promotions(host: &Host) -> String {
    fs::read_to_string(host.dir().join("promoted")).unwrap_or_default()
}

/// Each new service begins with the slices of `default`, which are all on h1.
#[test]
#[ignore = "needs root"]
fn host_that_inherits_all_slices_is_not_promoted() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.more +=
        "services:\n  - { name: default, mode: single, hosts: [h1, h2], preempt: true }\n";
    let lab = Lab::start(&plan)?;
    for host in lab.hosts() {
        let alias = format!("link set lo alias {}", host.dir().display());
        host.netns().ip(&alias)?;
    }

    let mut config = lab.config().to_string();
    for (number, order) in (0..).zip([[1, 2], [2, 1], [1, 2]]) {
        config += &database(number);
        for host in order.map(|host| lab.host(host)) {
            fs::write(host.config_path(), &config)?;
            run(host, &["reload"])?;
        }

        lab.wait_until("h2 to be promoted", PATIENCE, || {
            Ok(promotions(lab.host(2)).contains(&format!("db{number}")))
        })?;
        let on_h1 = promotions(lab.host(1));
        ensure!(on_h1.is_empty(), "h1 was promoted for {on_h1}");
    }
    Ok(())
}
