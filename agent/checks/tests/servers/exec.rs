use std::path::{Path, PathBuf};
use std::time::Duration;

use onemac_checks::{Checker, Target, check_once};
use onemac_config::CheckKind;
use onemac_linux::sys::ForkCounter;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio::time::{sleep, timeout};

use super::support::LONG;

/// A timeout that is expected to expire, but only after a busy machine has started the command.
const AFTER_START: Duration = Duration::from_secs(5);

fn exec(script: &str, user: Option<&str>) -> CheckKind {
    let command = ["/bin/sh", "-c", script].map(ToOwned::to_owned).to_vec();
    CheckKind::Exec {
        command,
        user: user.map(ToOwned::to_owned),
    }
}

fn target(timeout: Duration) -> Target {
    Target {
        addresses: vec![],
        remote: false,
        port: 0,
        protocols: vec![],
        timeout,
        base: PathBuf::new(),
    }
}

/// Runs this script as a check and returns the failure message, or an empty string on success.
async fn failure_message(script: &str, timeout: Duration) -> String {
    let result = check_once(&exec(script, None), &target(timeout)).await;
    result
        .err()
        .map(|failure| failure.with_local_output())
        .unwrap_or_default()
}

/// Returns the last number in a script's output.
fn last_number(said: &str) -> i32 {
    said.rsplit(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap_or_else(|_| panic!("no number at the end of {said:?}"))
}

/// Waits until this process has exited. It may remain as a zombie.
async fn wait_for_exit(process: i32) {
    let gone = async {
        while std::fs::read_to_string(format!("/proc/{process}/stat"))
            .is_ok_and(|stat| !stat.contains(") Z "))
        {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(LONG, gone)
        .await
        .unwrap_or_else(|_| panic!("process {process} is still there"));
}

#[tokio::test]
async fn reports_exit_status_and_end_of_output() {
    assert_eq!(failure_message("echo all is well", LONG).await, "");
    assert_eq!(
        failure_message("exit 3", LONG).await,
        "exited with status 3"
    );
    assert_eq!(
        check_once(&exec("exit 3", None), &target(LONG))
            .await
            .unwrap_err()
            .exit_code(),
        Some(3)
    );
    assert_eq!(
        failure_message("echo out; echo error >&2; exit 2", LONG).await,
        "exited with status 2: out error"
    );
    assert_eq!(
        failure_message("kill -9 $$", LONG).await,
        "was killed by signal 9"
    );
    let long = failure_message(
        "i=0; while [ $i -lt 300 ]; do i=$((i+1)); echo line $i; done; exit 1",
        LONG,
    )
    .await;
    assert!(
        long.starts_with("exited with status 1: ") && long.ends_with("line 299 line 300"),
        "{long}"
    );
    assert!(long.len() < 230, "{long}");
}

#[tokio::test]
async fn passes_real_server_address_in_environment() {
    let script = "test \"$SERVER_ADDRESS $SERVER_PORT\" = '192.0.2.21 25'";
    let server = Target {
        addresses: vec!["192.0.2.21".parse().unwrap()],
        remote: true,
        port: 25,
        ..target(LONG)
    };
    assert_eq!(check_once(&exec(script, None), &server).await, Ok(()));
    assert!(
        check_once(&exec(script, None), &target(LONG))
            .await
            .is_err()
    );
}

#[tokio::test]
async fn reports_missing_command() {
    let check = CheckKind::Exec {
        command: vec!["/nonexistent/check".to_owned()],
        user: None,
    };
    let said = check_once(&check, &target(LONG))
        .await
        .unwrap_err()
        .with_local_output();
    assert!(
        said.contains("/nonexistent/check") && said.contains("No such file"),
        "{said}"
    );
}

#[tokio::test]
async fn reports_unknown_user() {
    let check = exec("true", Some("no-such-user"));
    let said = check_once(&check, &target(LONG))
        .await
        .unwrap_err()
        .with_local_output();
    assert!(
        said.starts_with("user no-such-user does not exist in /etc/passwd"),
        "{said}"
    );
}

#[tokio::test]
async fn reports_unknown_group() {
    let check = exec("true", Some("root:no-such-group"));
    let failure = check_once(&check, &target(LONG)).await.unwrap_err();

    let message = failure.with_local_output();
    assert!(
        message.starts_with("group no-such-group does not exist in /etc/group"),
        "{message}"
    );
}

#[tokio::test]
async fn runs_a_script_that_only_its_group_may_read() {
    use std::os::unix::fs::{PermissionsExt, chown};

    if !geteuid().is_root() {
        return;
    }
    let script = tempfile::NamedTempFile::new_in("/tmp").unwrap();
    chown(&script, None, Some(4242)).unwrap();
    std::fs::set_permissions(&script, PermissionsExt::from_mode(0o640)).unwrap();

    let command = format!("/bin/sh {}", script.path().display());
    for (user, passes) in [("nobody", false), ("nobody:4242", true)] {
        let result = check_once(&exec(&command, Some(user)), &target(LONG)).await;
        assert_eq!(result.is_ok(), passes, "{user}");
    }
}

#[tokio::test]
async fn runs_unprivileged_with_minimal_environment_and_no_inherited_files() {
    let who = failure_message("id -un; exit 1", LONG).await;
    let rights = failure_message(
        "grep -e NoNewPrivs -e CapEff /proc/self/status; exit 1",
        LONG,
    )
    .await;
    if geteuid().is_root() {
        assert_eq!(who, "exited with status 1: nobody");
        assert_eq!(
            rights,
            "exited with status 1: CapEff: 0000000000000000 NoNewPrivs: 1"
        );
        let root = check_once(&exec("id -un; exit 1", Some("root")), &target(LONG)).await;
        assert_eq!(
            root.unwrap_err().with_local_output(),
            "exited with status 1: root"
        );
    } else {
        assert_ne!(who, "exited with status 1: root");
    }
    let names = failure_message(
        "tr '\\0' '\\n' </proc/$$/environ | cut -d= -f1 | sort; exit 1",
        LONG,
    )
    .await;
    assert_eq!(names, "exited with status 1: HOME LC_ALL PATH");
    assert_eq!(
        failure_message(
            "getent passwd $(id -u) | cut -d: -f6 | grep -Fx \"$HOME\"",
            LONG
        )
        .await,
        ""
    );
    assert_eq!(
        failure_message("readlink /proc/self/fd/0; pwd; exit 1", LONG).await,
        "exited with status 1: /dev/null /"
    );
    // Open a file without close-on-exec, as C libraries do.
    let _unmarked = nix::unistd::dup(std::fs::File::open("/dev/null").unwrap()).unwrap();
    // The fourth descriptor is the directory that ls reads.
    assert_eq!(
        failure_message("ls /proc/self/fd; exit 1", LONG).await,
        "exited with status 1: 0 1 2 3"
    );
}

#[tokio::test]
async fn kills_hung_command_on_timeout() {
    let hung = failure_message("echo $$; exec sleep 1000", AFTER_START).await;
    assert!(hung.starts_with("did not finish within 5 s: "), "{hung}");
    wait_for_exit(last_number(&hung)).await;
}

#[tokio::test]
async fn kills_command_that_ignores_signals() {
    let stubborn = failure_message(
        "trap '' TERM INT HUP; echo $$; while :; do sleep 1; done",
        AFTER_START,
    )
    .await;
    assert!(
        stubborn.starts_with("did not finish within 5 s: "),
        "{stubborn}"
    );
    wait_for_exit(last_number(&stubborn)).await;
}

#[tokio::test]
async fn kills_children_when_command_exits() {
    let forked = failure_message("sleep 1000 & echo $!; exit 1", LONG).await;
    assert!(forked.starts_with("exited with status 1: "), "{forked}");
    wait_for_exit(last_number(&forked)).await;
    assert_eq!(failure_message("sleep 1000 & exit 0", LONG).await, "");
}

#[tokio::test]
async fn does_not_wait_for_detached_child_holding_output() {
    // The child has left the process group once setsid has executed sleep.
    let script = "setsid sleep 1000 & echo $!; until grep -qx sleep /proc/$!/comm; do sleep 0.01; \
                  done; exit 1";
    let left = failure_message(script, LONG).await;
    assert!(left.starts_with("exited with status 1: "), "{left}");
    let left = last_number(&left);
    assert!(
        Path::new(&format!("/proc/{left}")).exists(),
        "it was not asked to end"
    );
    kill_process(Pid::from_raw(left).unwrap(), Signal::KILL).unwrap();
}

#[tokio::test]
async fn kills_command_with_excessive_output() {
    let full = failure_message("echo $$; exec yes", LONG).await;
    assert!(
        full.starts_with("wrote more than 1024 KiB: y y y"),
        "{full}"
    );
}

/// All processes of a fork bomb belong to the same group, which is killed as a whole.
#[tokio::test]
async fn kills_all_children_on_timeout() {
    let many = failure_message(
        "i=0; while [ $i -lt 100 ]; do i=$((i+1)); sleep 1000 & done; echo $!; wait",
        AFTER_START,
    );
    let many = many.await;
    assert!(many.starts_with("did not finish within 5 s: "), "{many}");
    wait_for_exit(last_number(&many)).await;
}

/// Returns an argument for `sleep` that no other test uses, with this process's ID as the
/// fractional part of the seconds.
fn seconds(seconds: u32) -> String {
    format!("{seconds}.{}", std::process::id())
}

/// Returns the ID of the `sleep` process that has this argument.
fn sleeper(seconds: &str) -> Option<i32> {
    let processes = std::fs::read_dir("/proc")
        .unwrap()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let numbers = processes.filter_map(|name| name.parse().ok());
    numbers.into_iter().find(|number| {
        std::fs::read(format!("/proc/{number}/cmdline"))
            .is_ok_and(|line| line == format!("sleep\0{seconds}\0").as_bytes())
    })
}

#[tokio::test]
async fn dropping_attempt_kills_command() {
    let seconds = seconds(1001);
    let check = exec(&format!("exec sleep {seconds}"), None);
    let mut running = None;
    {
        let target = target(LONG);
        let mut attempt = std::pin::pin!(check_once(&check, &target));
        while running.is_none() {
            tokio::select! {
                result = &mut attempt => panic!("{result:?}"),
                () = sleep(Duration::from_millis(10)) => running = sleeper(&seconds),
            }
        }
    }
    wait_for_exit(running.unwrap()).await;
}

/// The same happens when the agent is killed.
#[tokio::test]
async fn command_does_not_outlive_parent_thread() {
    let started = std::thread::spawn(|| {
        let seconds = seconds(1002);
        let script = format!("exec sleep {seconds}");
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let mut attempt = Box::pin(async {
            Checker::new(exec(&script, None), target(LONG))
                .check_once()
                .await
        });
        let running = runtime.block_on(async {
            loop {
                tokio::select! {
                    result = &mut attempt => panic!("{result:?}"),
                    () = sleep(Duration::from_millis(10)) => {}
                }
                if let Some(running) = sleeper(&seconds) {
                    return running;
                }
            }
        });
        // Skips all destructors.
        std::mem::forget((attempt, runtime));
        running
    });
    let running = tokio::task::spawn_blocking(|| started.join().unwrap())
        .await
        .unwrap();
    wait_for_exit(running).await;
}

/// A fork would hold the allocator's locks and block threads with real-time priority.
#[tokio::test]
async fn spawns_command_without_fork() {
    let forks = ForkCounter::start().unwrap();
    assert_eq!(failure_message("true", LONG).await, "");
    assert_eq!(forks.count(), 0);
}

#[tokio::test]
async fn denied_signal_suggests_running_as_root() {
    // Process 1 belongs to root, and signal 0 only tests the permission.
    for script in ["kill -0 1", "kill -0 1 2>/dev/null"] {
        let said = failure_message(script, LONG).await;
        assert!(
            said.ends_with("; set `user: root` if it needs privileges)"),
            "{said}"
        );
    }
}

#[tokio::test]
async fn command_without_commas_fails_without_showing_its_arguments() {
    let check = |program: String| async move {
        let kind = CheckKind::Exec {
            command: vec![program],
            user: Some(geteuid().as_raw().to_string()),
        };
        check_once(&kind, &target(LONG)).await
    };

    let failure = check("/bin/true -phunter2".into()).await.unwrap_err();
    let message = failure.with_local_output();
    assert!(message.contains("commas") && !message.contains("hunter2"));

    let directory = tempfile::tempdir().unwrap();
    let with_space = directory.path().join("my check");
    std::os::unix::fs::symlink("/bin/true", &with_space).unwrap();
    check(with_space.display().to_string()).await.unwrap();
}

#[tokio::test]
async fn text_of_a_failure_only_refers_to_the_output() {
    let check = exec("echo hunter2; exit 3", None);
    let failure = check_once(&check, &target(LONG)).await.unwrap_err();

    assert_eq!(
        failure.to_string(),
        "exited with status 3 (see the output on its host)"
    );
    assert!(!format!("{failure:?}").contains("hunter2"));
}
