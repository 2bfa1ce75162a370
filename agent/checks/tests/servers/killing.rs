//! How commands are ended, and hooks that never are.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_checks::{Checker, LastingHook, Target, run_role_hook};
use onemac_config::{CheckKind, Role, RoleHook};
use rustix::process::geteuid;

use super::support::LONG;

/// A timeout that is expected to expire, but only after a busy machine has started the command.
const AFTER_START: Duration = Duration::from_secs(3);
const GRACE: Duration = Duration::from_secs(2);

/// Returns a hook that runs the script in `directory`.
fn hook(directory: &Path, script: &str) -> RoleHook {
    let text = "{ cluster: c, secret_file: s, vips: [192.0.2.53], \
         hosts: [{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }], \
         services: [{ name: default, mode: single, \
         role_hooks: [{ when: [active], command: [/bin/true] }] }] }";
    let config = onemac_config::parse("", text).unwrap();
    let script = format!("cd '{}'; {script}", directory.display());

    RoleHook {
        command: vec!["/bin/sh".into(), "-c".into(), script],
        timeout: AFTER_START,
        ..config.services[0].role_hooks[0].clone()
    }
}

/// Runs a hook on a thread and a runtime that both end with it, as when the agent exits.
fn run_and_exit(hook: RoleHook) -> Result<(), String> {
    let agent = std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        runtime.block_on(run_role_hook(&hook, "db", Role::Active, None))
    });
    agent.join().unwrap()
}

fn wait_until(what: &str, is_done: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < LONG, "timed out waiting until {what}");
        sleep(Duration::from_millis(10));
    }
}

fn is_running(process: &str) -> bool {
    fs::read_to_string(format!("/proc/{process}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
fn killed_hook_can_clean_up_and_still_fails() {
    let directory = tempfile::tempdir().unwrap();
    let script = "trap 'sleep 0.2; echo bye; touch cleaned; exit 0' TERM; sleep 1000 & wait";

    let failure = run_and_exit(hook(directory.path(), script)).unwrap_err();

    assert!(failure.starts_with("did not finish within"), "{failure}");
    wait_until("the hook has cleaned up", || {
        directory.path().join("cleaned").exists()
    });
}

#[test]
fn hook_that_ignores_sigterm_fails_at_once_and_is_killed_later() {
    let directory = tempfile::tempdir().unwrap();
    let script = "trap '' TERM; sleep 1000 & echo $$ $! >processes; wait";

    let start = Instant::now();
    run_and_exit(hook(directory.path(), script)).unwrap_err();
    let processes = fs::read_to_string(directory.path().join("processes")).unwrap();
    let processes: Vec<&str> = processes.split_whitespace().collect();
    assert!(processes.iter().all(|process| is_running(process)));

    wait_until("the hook is reaped and its child killed", || {
        !Path::new("/proc").join(processes[0]).exists() && !is_running(processes[1])
    });
    assert!(start.elapsed() >= AFTER_START + GRACE);
}

#[tokio::test]
async fn runs_that_ignore_sigterm_neither_fail_later_runs_nor_pile_up() {
    let directory = tempfile::tempdir().unwrap();
    let script = "trap '' TERM; echo $$ >>processes; exec sleep 1000";
    let kind = CheckKind::Exec {
        command: hook(directory.path(), script).command,
        user: Some(geteuid().as_raw().to_string()),
    };
    let target = Target {
        addresses: vec![],
        remote: false,
        port: 0,
        protocols: vec![],
        timeout: GRACE / 10,
        base: PathBuf::new(),
    };

    let mut checker = Checker::new(kind, target);
    for _ in 0..5 {
        let failure = checker.check_once().await.unwrap_err().to_string();
        assert!(failure.ends_with("within 200 ms"), "{failure}");
    }

    let processes = fs::read_to_string(directory.path().join("processes")).unwrap_or_default();
    wait_until("all runs are killed", || !processes.lines().any(is_running));
}

#[test]
fn lasting_hook_outlives_the_wait_and_reports_its_outcome() {
    let directory = tempfile::tempdir().unwrap();
    let script = "until [ -e go ]; do sleep 0.05; done; head -c 2000000 /dev/zero; exit 3";

    let hook =
        LastingHook::start(&hook(directory.path(), script), "db", Role::Standby, None).unwrap();
    assert_eq!(hook.wait(Duration::from_millis(100)), None);
    assert!(is_running(&hook.process_id().to_string()));

    fs::write(directory.path().join("go"), "").unwrap();
    assert_eq!(hook.wait(LONG), Some(Err("exited with status 3".into())));
}

#[test]
fn lasting_hook_outlives_its_handle_and_is_reaped() {
    let directory = tempfile::tempdir().unwrap();
    let script = "until [ -e go ]; do sleep 0.05; done; head -c 2000000 /dev/zero && touch done";

    let hook =
        LastingHook::start(&hook(directory.path(), script), "db", Role::Standby, None).unwrap();
    let process = Path::new("/proc").join(hook.process_id().to_string());
    drop(hook);

    fs::write(directory.path().join("go"), "").unwrap();
    wait_until("the hook is reaped", || !process.exists());
    assert!(directory.path().join("done").exists());
}

#[test]
fn lasting_hook_that_cannot_start_says_why() {
    let hook = RoleHook {
        user: Some("no-such-user".into()),
        ..hook(Path::new("/"), "true")
    };

    let why = LastingHook::start(&hook, "db", Role::Standby, None).unwrap_err();
    assert!(why.contains("does not exist"), "{why}");
}

/// The test runs itself in a second process, which stands for the agent.
#[test]
fn only_a_lasting_hook_outlives_the_agent() {
    const DIRECTORY: &str = "ONEMAC_TEST_HOOK_DIRECTORY";
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        start_hooks_and_exit(Path::new(&directory));
    }

    let directory = tempfile::tempdir().unwrap();
    let agent = std::process::Command::new(std::env::current_exe().unwrap())
        .arg("only_a_lasting_hook_outlives_the_agent")
        .env(DIRECTORY, directory.path())
        .output()
        .unwrap();
    assert!(agent.status.success(), "{agent:?}");

    let ordinary = fs::read_to_string(directory.path().join("ordinary")).unwrap();
    wait_until("the ordinary hook is killed", || {
        !is_running(ordinary.trim())
    });
    fs::write(directory.path().join("go"), "").unwrap();
    wait_until("the lasting hook has finished", || {
        directory.path().join("done").exists()
    });
}

fn start_hooks_and_exit(directory: &Path) -> ! {
    let script = "timeout 60 sh -c 'until [ -e go ]; do sleep 0.05; done' && \
                  head -c 2000000 /dev/zero && touch done";
    let _lasting = LastingHook::start(&hook(directory, script), "db", Role::Standby, None).unwrap();

    let script = "trap '' TERM; sleep 1; echo $$ >id; mv id ordinary; exec sleep 100";
    let ordinary = RoleHook {
        timeout: LONG,
        ..hook(directory, script)
    };
    std::thread::spawn(move || run_and_exit(ordinary));
    wait_until("the hook has started", || {
        directory.join("ordinary").exists()
    });
    std::process::exit(0)
}
