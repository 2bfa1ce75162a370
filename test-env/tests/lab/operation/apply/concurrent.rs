//! Tests two `onemac apply` commands that run at the same time.

use std::{fs, thread};

use anyhow::{Result, anyhow, ensure};
use onemac_test_env::{CommandOutput, Lab, PATIENCE, Plan};
use serde_json::json;

use super::storage::{ensure_confirmed, send_command, with_weight};

fn apply(lab: &Lab, host: usize, weight: u32) -> Result<CommandOutput> {
    let file = lab.dir().join(format!("weight-{weight}.yaml"));
    fs::write(&file, with_weight(lab, weight))?;
    lab.host(host).onemac(&["apply", &file.to_string_lossy()])
}

/// Does on one host what a command that is still running would have done.
fn stage(lab: &Lab, host: usize, weight: u32) -> Result<()> {
    let command = json!({ "apply": { "definition": with_weight(lab, weight), "force": false } });
    ensure_confirmed(send_command(lab.host(host), &command)?)
}

/// Applies `weight` on h1 and the next weight on host `other`, and checks that exactly one wins.
fn race(lab: &Lab, other: usize, weight: u32) -> Result<()> {
    let (first, second) = thread::scope(|scope| {
        let first = scope.spawn(|| apply(lab, 1, weight));
        let second = apply(lab, other, weight + 1);
        (first.join(), second)
    });
    let first = first.map_err(|_| anyhow!("the thread panicked"))??;
    let second = second?;

    let stored = fs::read_to_string(lab.host(1).config_path())?;
    let (winner, loser) = if stored == with_weight(lab, weight) {
        (first, second)
    } else {
        (second, first)
    };
    ensure!(winner.code == 0, "{winner:?} {loser:?}");

    // On a busy machine, one command may start only after the other has taken effect.
    let ran_in_turn = [weight, weight + 1]
        .iter()
        .any(|from| winner.stdout.contains(&format!("h2 from {from} to")));
    let was_refused = loser.code == 1 && loser.stderr.contains("Merge the other change");
    ensure!(was_refused || ran_in_turn, "{winner:?} {loser:?}");

    for host in lab.hosts() {
        ensure!(fs::read_to_string(host.config_path())? == stored);
        lab.wait_until("nothing is staged", PATIENCE, || {
            Ok(host.status()?["staged"].is_null())
        })?;
    }
    lab.wait_settled().map(drop)
}

#[test]
#[ignore = "needs root"]
fn one_command_wins_when_each_has_locked_a_host() -> Result<()> {
    for hosts in [2, 4] {
        let lab = Lab::start(&Plan::hosts(hosts).lease("3s"))?;
        stage(&lab, 2, 2)?;
        stage(&lab, 1, 3)?;
        race(&lab, 2, 2)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn one_of_two_commands_on_the_same_host_wins() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    stage(&lab, 2, 2)?;

    let refused = apply(&lab, 1, 3)?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("is in progress"),
        "{refused:?}"
    );
    race(&lab, 1, 2)
}
