//! Tests what `onemac apply` says about a cluster that has had a failover.

use std::fs;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, Plan};

const ORDER: &str = "hosts: [h1, h2]";

/// Starts a pair whose services have moved to h2, so that h1 has no slices.
fn after_switchover() -> Result<Lab> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = format!(
        "services:
  - name: db
    ports: [9000]
    mode: single
    {ORDER}
    role_hooks:
      - when: [active, standby, fault, stopped]
        command: [/bin/sh, -c, 'echo $ONEMAC_ROLE >>$(cat /sys/class/net/lo/ifalias)/roles']
  - {{ name: default, follows: db }}
"
    );
    let lab = Lab::build(&plan)?;
    for host in lab.hosts() {
        let alias = format!("link set lo alias {}", host.dir().display());
        host.netns().ip(&alias)?;
        host.start_agent()?;
    }
    lab.wait_settled()?;

    let switched = lab.host(1).onemac(&["switchover", "h2"])?;
    ensure!(switched.code == 0, "{switched:?}");
    lab.wait_until("the hooks of the switchover", PATIENCE, || {
        let [h1, h2] = hook_runs(&lab);
        Ok(h1.ends_with("standby\n") && h2.ends_with("active\n"))
    })?;
    lab.wait_settled()?;
    Ok(lab)
}

/// Returns the roles for which h1 and h2 have run the hook.
fn hook_runs(lab: &Lab) -> [String; 2] {
    [1, 2].map(|host| fs::read_to_string(lab.host(host).dir().join("roles")).unwrap_or_default())
}

/// Writes a file in which the service's `hosts` are replaced by these keys, and returns its path.
fn edited_file(lab: &Lab, keys: &str) -> Result<String> {
    let file = lab.dir().join("new.yaml");
    fs::write(&file, lab.config().to_string().replace(ORDER, keys))?;
    Ok(file.display().to_string())
}

#[test]
#[ignore = "needs root"]
fn preview_starts_from_the_active_host() -> Result<()> {
    let lab = after_switchover()?;
    let h1 = lab.host(1);
    let [on_h1, on_h2] = hook_runs(&lab);

    let file = edited_file(&lab, "hosts: [h2, h1]")?;
    let output = h1.onemac(&["apply", &file])?;
    ensure!(
        output.code == 0 && !output.stdout.contains("move") && !output.stdout.contains("hooks"),
        "{output:?}"
    );
    lab.wait_settled()?;

    let file = edited_file(&lab, "hosts: [h1, h2]\n    preempt: true")?;
    let effects = "service db will move from h2 to h1\n\
                   role hooks of db will run: `standby` on h2; `active` on h1\n";
    for command in [&["apply", "--dry-run", &file][..], &["apply", &file]] {
        let output = h1.onemac(command)?;
        ensure!(
            output.code == 0 && output.stdout.contains(effects),
            "{output:?}"
        );
    }

    let expected = [on_h1 + "active\n", on_h2 + "standby\n"];
    lab.wait_until("just the predicted hooks to run", PATIENCE, || {
        Ok(hook_runs(&lab) == expected)
    })
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn refusal_blames_neither_an_unchanged_file_nor_a_standby() -> Result<()> {
    let lab = after_switchover()?;

    let file = edited_file(&lab, "hosts: [h1, h2]\n    affinity: network")?;
    let output = lab.host(1).onemac(&["apply", &file])?;
    let unchanged = lab.host(2).config_path().display().to_string();
    ensure!(
        output.code == 1
            && output.stderr.contains("cannot be changed by a reload")
            && !output.stderr.contains(&unchanged)
            && !output.stderr.contains("new to the cluster"),
        "{output:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn dry_run_summarises_a_file_that_is_too_large_to_send() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    host.start_agent()?;
    lab.wait_settled()?;

    let file = lab.dir().join("large.yaml").display().to_string();
    let service = "services: [{ name: mail, ports: [25] }]";
    let padding = "# padding\n".repeat(6_000);
    fs::write(&file, format!("{}\n{service}\n{padding}", lab.config()))?;

    let dry_run = host.onemac(&["apply", "--dry-run", &file])?;
    ensure!(
        dry_run.stdout.contains("added services: mail"),
        "{dry_run:?}"
    );
    ensure!(dry_run.stdout.contains("too large"), "{dry_run:?}");
    ensure!(dry_run.code == 1, "{dry_run:?}");

    let applied = host.onemac(&["apply", &file])?;
    ensure!(applied.stderr.contains("too large"), "{applied:?}");
    ensure!(applied.code == 1, "{applied:?}");
    Ok(())
}
