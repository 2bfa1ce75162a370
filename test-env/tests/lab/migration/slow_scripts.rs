//! Tests imported notify scripts that sleep or hang. keepalived waits for none of them.

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, addr, client_v4, fetch_tcp};

use super::advice::{import, install, serve};
use super::probe::PORT;
use super::read_template;

/// Logs the state, and then keeps running while the file `block-STATE` exists. The hosts share a
/// file system, so the script finds its directory through the network namespace.
///
/// With the file `slow-STATE`, it takes two seconds to stop a server, and logs that too.
const SCRIPT: &str = "cd $(cat /sys/class/net/lo/ifalias); echo $3 >>states
if test -e slow-$3; then sleep 2; echo stopped >>states; fi
while test -e block-$3; do sleep 1; done";

/// Fails while the file `broken` exists.
const CHECK: &str = "test ! -e $(cat /sys/class/net/lo/ifalias)/broken";

/// How long clients may reach a host before its script for MASTER starts. The hooks' timeouts add up
/// to a fraction of a second, and the rest is for a busy machine.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// Makes keepalived stay a backup for 7 s, in which a slow script ends even on a busy machine.
const SLOW_ADVERTS: &str = "advert_int 2";

/// In a common Redis recipe, the script for BACKUP sleeps, and the one for MASTER first replaces
/// the local data with the peer's. Every write that the host has acknowledged until then is lost.
#[test]
#[ignore = "needs root"]
fn failback_does_not_wait_for_a_sleeping_backup_script() -> Result<()> {
    let lab = start_pair()?;
    let first = lab.host(1);
    let _servers = [serve(first, PORT)?, serve(lab.host(2), PORT)?];

    run(first, "drain")?;
    wait_for_states(&lab, 1, "BACKUP")?;
    wait_for_states(&lab, 2, "MASTER")?;

    block(lab.host(2), "BACKUP")?;
    run(first, "resume")?;
    ensure_prompt_promotion(&lab)?;
    wait_for_states(&lab, 1, "BACKUP MASTER")?;
    wait_for_states(&lab, 2, "MASTER BACKUP")
}

#[test]
#[ignore = "needs root"]
fn rebooted_host_does_not_wait_for_its_own_backup_script() -> Result<()> {
    let lab = start_pair()?;
    let first = lab.host(1);

    first.power_off()?;
    wait_for_states(&lab, 2, "MASTER")?;

    first.boot()?;
    name_directory(first)?;
    let _server = serve(first, PORT)?;
    block(first, "BACKUP")?;
    first.start_agent()?;
    ensure_prompt_promotion(&lab)?;
    wait_for_states(&lab, 1, "BACKUP MASTER")
}

#[test]
#[ignore = "needs root"]
fn script_that_still_hangs_runs_again_at_the_next_failover() -> Result<()> {
    let lab = start_pair()?;
    let first = lab.host(1);
    block(lab.host(2), "MASTER")?;
    block(lab.host(2), "BACKUP")?;

    first.power_off()?;
    wait_for_states(&lab, 2, "MASTER")?;
    first.boot()?;
    name_directory(first)?;
    first.start_agent()?;
    wait_for_states(&lab, 2, "MASTER BACKUP")?;

    first.power_off()?;
    wait_for_states(&lab, 2, "MASTER BACKUP MASTER")
}

#[test]
#[ignore = "needs root"]
fn returning_host_stops_its_server_before_it_starts_it() -> Result<()> {
    let lab = import_pair(SLOW_ADVERTS)?;
    let first = lab.host(1);
    lab.start_agents()?;
    wait_for_states(&lab, 1, "BACKUP MASTER")?;
    lab.wait_settled()?;

    ensure!(first.stop_agent()?.success());
    wait_for_states(&lab, 2, "BACKUP MASTER")?;
    wait_for_states(&lab, 1, "BACKUP MASTER STOP")?;
    fs::remove_file(first.dir().join("states"))?;

    slow_down(first, "BACKUP")?;
    first.start_agent()?;
    wait_for_states(&lab, 1, "BACKUP stopped MASTER")?;
    wait_for_states(&lab, 2, "BACKUP MASTER BACKUP")
}

/// As in a cutover, only the first host has a server to stop. The second must not take its place.
#[test]
#[ignore = "needs root"]
fn cold_start_stops_the_server_before_it_starts_it() -> Result<()> {
    let lab = import_pair(&format!("{SLOW_ADVERTS}\nnopreempt"))?;
    slow_down(lab.host(1), "BACKUP")?;
    lab.start_agents()?;

    wait_for_states(&lab, 1, "BACKUP stopped MASTER")?;
    lab.wait_settled()?;
    wait_for_states(&lab, 2, "BACKUP")
}

#[test]
#[ignore = "needs root"]
fn host_whose_check_recovers_stops_its_server_before_it_starts_it() -> Result<()> {
    let lab = start_checked_pair("")?;
    let first = lab.host(1);

    break_check(first)?;
    wait_for_states(&lab, 1, "FAULT")?;
    wait_for_states(&lab, 2, "MASTER")?;

    slow_down(first, "BACKUP")?;
    mend_check(first)?;
    wait_for_states(&lab, 1, "FAULT BACKUP stopped MASTER")?;
    wait_for_states(&lab, 2, "MASTER BACKUP")
}

#[test]
#[ignore = "needs root"]
fn recovered_host_waits_for_its_script_although_its_peer_is_faulty() -> Result<()> {
    let lab = start_checked_pair("nopreempt")?;
    let first = lab.host(1);

    break_check(lab.host(2))?;
    wait_for_states(&lab, 2, "FAULT")?;
    break_check(first)?;
    wait_for_states(&lab, 1, "FAULT")?;

    slow_down(first, "BACKUP")?;
    mend_check(first)?;
    wait_for_states(&lab, 1, "FAULT BACKUP stopped MASTER")
}

#[test]
#[ignore = "needs root"]
fn recovered_host_does_not_wait_for_a_hanging_backup_script() -> Result<()> {
    let lab = start_checked_pair("")?;
    let first = lab.host(1);

    break_check(first)?;
    wait_for_states(&lab, 1, "FAULT")?;

    block(first, "BACKUP")?;
    mend_check(first)?;
    wait_for_states(&lab, 1, "FAULT BACKUP MASTER")
}

#[test]
#[ignore = "needs root"]
fn replugged_host_stops_its_server_before_it_starts_it() -> Result<()> {
    let lab = start_in_turn(import_pair(SLOW_ADVERTS)?)?;
    let first = lab.host(1);

    first.set_cable(false)?;
    wait_for_states(&lab, 1, "FAULT")?;
    wait_for_states(&lab, 2, "MASTER")?;

    slow_down(first, "BACKUP")?;
    first.set_cable(true)?;
    lab.wait_until("the script for MASTER", PATIENCE, || {
        Ok(states(first).contains("MASTER"))
    })?;

    // The host may find its delivery faulty once more while the link comes up.
    let log = states(first);
    let have_all_ended = log.matches("BACKUP").count() == log.matches("stopped").count();
    ensure!(
        have_all_ended && log.ends_with("stopped MASTER"),
        "the script has run for `{log}`"
    );
    Ok(())
}

/// Only the first host has a server to stop. The second must not take its place.
#[test]
#[ignore = "needs root"]
fn preferred_host_wins_if_both_recover_together() -> Result<()> {
    let lab = start_checked_pair("nopreempt")?;
    let (first, second) = (lab.host(1), lab.host(2));

    break_check(second)?;
    wait_for_states(&lab, 2, "FAULT")?;
    break_check(first)?;
    wait_for_states(&lab, 1, "FAULT")?;

    block(first, "BACKUP")?;
    mend_check(first)?;
    wait_for_states(&lab, 1, "FAULT BACKUP")?;
    mend_check(second)?;

    wait_for_states(&lab, 1, "FAULT BACKUP MASTER")?;
    wait_for_states(&lab, 2, "FAULT BACKUP")
}

/// Installs an imported pair in which h1 has the higher priority, with further `settings`.
fn import_pair(settings: &str) -> Result<Lab> {
    let lab = Lab::build(&Plan::hosts(2))?;
    install_pair(&lab, "", settings)?;
    Ok(lab)
}

/// `blocks` come before the instance, and `settings` go into it.
fn install_pair(lab: &Lab, blocks: &str, settings: &str) -> Result<()> {
    let script = lab.dir().join("notify");
    fs::write(&script, SCRIPT)?;

    let notify = format!("notify \"/bin/sh {}\" root\n{settings}", script.display());
    let template = read_template("nopreempt")?.replace("nopreempt", &notify);
    install(lab, &import(lab, &format!("{blocks}{template}"))?)?;
    lab.hosts().iter().try_for_each(name_directory)
}

/// Like [`start_pair`], with slow advertisements, a `track_script` and further `settings`.
fn start_checked_pair(settings: &str) -> Result<Lab> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let check = lab.dir().join("check");
    fs::write(&check, CHECK)?;

    // A busy machine must not make the check time out.
    let block = format!(
        "vrrp_script server {{\nscript \"/bin/sh {}\"\nuser root\ninterval 1\ntimeout 20\n}}\n",
        check.display()
    );
    let settings = format!("{SLOW_ADVERTS}\n{settings}\ntrack_script {{\nserver\n}}");
    install_pair(&lab, &block, &settings)?;
    start_in_turn(lab)
}

/// Starts an imported pair in which h1 is the preferred master, and empties the scripts' logs.
fn start_pair() -> Result<Lab> {
    start_in_turn(import_pair("")?)
}

fn start_in_turn(lab: Lab) -> Result<Lab> {
    lab.host(1).start_agent()?;
    wait_for_states(&lab, 1, "BACKUP MASTER")?;
    lab.host(2).start_agent()?;
    wait_for_states(&lab, 2, "BACKUP")?;
    lab.wait_settled()?;

    for host in lab.hosts() {
        fs::remove_file(host.dir().join("states"))?;
    }
    Ok(lab)
}

fn name_directory(host: &Host) -> Result<()> {
    let command = format!("link set lo alias {}", host.dir().display());
    host.netns().ip(&command).map(drop)
}

fn block(host: &Host, state: &str) -> Result<()> {
    Ok(fs::write(host.dir().join(format!("block-{state}")), "")?)
}

fn slow_down(host: &Host, state: &str) -> Result<()> {
    Ok(fs::write(host.dir().join(format!("slow-{state}")), "")?)
}

fn break_check(host: &Host) -> Result<()> {
    Ok(fs::write(host.dir().join("broken"), "")?)
}

fn mend_check(host: &Host) -> Result<()> {
    Ok(fs::remove_file(host.dir().join("broken"))?)
}

fn run(host: &Host, command: &str) -> Result<()> {
    let output = host.onemac(&[command])?;
    ensure!(output.code == 0, "{command}: {output:?}");
    Ok(())
}

fn states(host: &Host) -> String {
    let log = fs::read_to_string(host.dir().join("states")).unwrap_or_default();
    Vec::from_iter(log.lines()).join(" ")
}

fn wait_for_states(lab: &Lab, host: usize, expected: &str) -> Result<()> {
    let has_run = || {
        let found = states(lab.host(host));
        ensure!(found == expected, "the script has run for `{found}`");
        Ok(true)
    };
    lab.wait_until(&format!("`{expected}` on h{host}"), PATIENCE, has_run)
        .map(drop)
}

/// Waits until clients reach h1, and checks that its script for MASTER starts soon afterwards.
fn ensure_prompt_promotion(lab: &Lab) -> Result<()> {
    let server = SocketAddr::new(addr::VIP4.into(), PORT);
    let timeout = Duration::from_secs(1);
    lab.wait_until("h1 to serve clients", PATIENCE, || {
        Ok(fetch_tcp(lab.clients(), client_v4(1)[0], server, 1, timeout)? == "h1")
    })?;

    let first_reply = Instant::now();
    lab.wait_until("the script for MASTER", PATIENCE, || {
        Ok(states(lab.host(1)).ends_with("MASTER"))
    })?;

    let delay = first_reply.elapsed();
    ensure!(
        delay < MAX_DELAY,
        "h1 has served clients for {delay:?} before its script for MASTER started"
    );
    Ok(())
}
