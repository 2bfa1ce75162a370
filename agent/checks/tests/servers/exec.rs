use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use onemac_checks::{Target, Trier, try_once};
use onemac_config::CheckKind;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio::time::{sleep, timeout};

use super::support::{LONG, SHORT};

fn exec(script: &str, user: Option<&str>) -> CheckKind {
    let command = ["/bin/sh", "-c", script].map(ToOwned::to_owned).to_vec();
    CheckKind::Exec { command, user: user.map(ToOwned::to_owned) }
}

fn target(timeout: Duration) -> Target {
    Target { addresses: vec![], elsewhere: false, port: 0, protocols: vec![], timeout, base: PathBuf::new() }
}

/// The failure text of a check by this script; "" for a success.
async fn said(script: &str, timeout: Duration) -> String {
    let result = try_once(&exec(script, None), &target(timeout)).await;
    result.err().map(|failure| failure.to_string()).unwrap_or_default()
}

/// The last number in a script's output.
fn last_number(said: &str) -> i32 {
    said.rsplit(' ').next().unwrap().parse().unwrap_or_else(|_| panic!("no number at the end of {said:?}"))
}

/// Waits until this process has ended; it may remain as a zombie.
async fn wait_for_the_end_of(process: i32) {
    let gone = async {
        while std::fs::read_to_string(format!("/proc/{process}/stat"))
            .is_ok_and(|stat| !stat.contains(") Z "))
        {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(LONG, gone).await.unwrap_or_else(|_| panic!("process {process} is still there"));
}

#[tokio::test]
async fn the_status_decides_and_the_last_words_are_told() {
    assert_eq!(said("echo all is well", LONG).await, "");
    assert_eq!(said("exit 3", LONG).await, "exited with status 3");
    assert_eq!(said("echo out; echo error >&2; exit 2", LONG).await, "exited with status 2: out error");
    assert_eq!(said("kill -9 $$", LONG).await, "was killed by signal 9");
    let long = said("i=0; while [ $i -lt 300 ]; do i=$((i+1)); echo line $i; done; exit 1", LONG).await;
    assert!(long.starts_with("exited with status 1: ") && long.ends_with("line 299 line 300"), "{long}");
    assert!(long.len() < 230, "{long}");
}

#[tokio::test]
async fn a_command_for_a_real_server_learns_which() {
    let script = "test \"$SERVER_ADDRESS $SERVER_PORT\" = '192.0.2.21 25'";
    let server =
        Target { addresses: vec!["192.0.2.21".parse().unwrap()], elsewhere: true, port: 25, ..target(LONG) };
    assert_eq!(try_once(&exec(script, None), &server).await, Ok(()));
    assert!(try_once(&exec(script, None), &target(LONG)).await.is_err());
}

#[tokio::test]
async fn a_command_that_is_not_there_is_told() {
    let check = CheckKind::Exec { command: vec!["/nonexistent/check".to_owned()], user: None };
    let said = try_once(&check, &target(LONG)).await.unwrap_err().to_string();
    assert!(said.contains("/nonexistent/check") && said.contains("No such file"), "{said}");
}

#[tokio::test]
async fn an_unknown_user_is_told() {
    let check = exec("true", Some("no-such-user"));
    let said = try_once(&check, &target(LONG)).await.unwrap_err().to_string();
    assert!(said.starts_with("user no-such-user does not exist in /etc/passwd"), "{said}");
}

#[tokio::test]
async fn it_runs_unprivileged_with_a_small_environment_and_nothing_else_open() {
    let who = said("id -un; exit 1", LONG).await;
    let rights = said("grep -e NoNewPrivs -e CapEff /proc/self/status; exit 1", LONG).await;
    if geteuid().is_root() {
        assert_eq!(who, "exited with status 1: nobody");
        assert_eq!(rights, "exited with status 1: CapEff: 0000000000000000 NoNewPrivs: 1");
        let root = try_once(&exec("id -un; exit 1", Some("root")), &target(LONG)).await;
        assert_eq!(root.unwrap_err().to_string(), "exited with status 1: root");
    } else {
        assert_ne!(who, "exited with status 1: root");
    }
    let environment = said("tr '\\0' ' ' </proc/self/environ; exit 1", LONG).await;
    let words = environment.strip_prefix("exited with status 1: ").unwrap().split(' ');
    let mut names: Vec<_> = words.map(|word| word.split('=').next().unwrap()).collect();
    names.sort_unstable();
    assert_eq!(names, ["LC_ALL", "PATH"]);
    assert_eq!(
        said("readlink /proc/self/fd/0; pwd; exit 1", LONG).await,
        "exited with status 1: /dev/null /"
    );
    // An open file without close-on-exec, as C libraries have them.
    let _unmarked = nix::unistd::dup(std::fs::File::open("/dev/null").unwrap()).unwrap();
    // The fourth descriptor is the directory that ls reads.
    assert_eq!(said("ls /proc/self/fd; exit 1", LONG).await, "exited with status 1: 0 1 2 3");
}

#[tokio::test]
async fn a_command_that_hangs_is_killed_at_the_timeout() {
    let hung = said("echo $$; exec sleep 1000", SHORT).await;
    assert!(hung.starts_with("did not finish within 300 ms: "), "{hung}");
    wait_for_the_end_of(last_number(&hung)).await;
}

#[tokio::test]
async fn no_signal_that_can_be_ignored_is_used() {
    let stubborn = said("trap '' TERM INT HUP; echo $$; while :; do sleep 1; done", SHORT).await;
    assert!(stubborn.starts_with("did not finish within 300 ms: "), "{stubborn}");
    wait_for_the_end_of(last_number(&stubborn)).await;
}

#[tokio::test]
async fn what_it_has_forked_ends_with_it() {
    let forked = said("sleep 1000 & echo $!; exit 1", LONG).await;
    assert!(forked.starts_with("exited with status 1: "), "{forked}");
    wait_for_the_end_of(last_number(&forked)).await;
    assert_eq!(said("sleep 1000 & exit 0", LONG).await, "");
}

#[tokio::test]
async fn who_leaves_the_group_and_keeps_the_output_open_is_not_waited_for() {
    let left = said("setsid sleep 1000 & echo $!; sleep 0.2; exit 1", LONG).await;
    assert!(left.starts_with("exited with status 1: "), "{left}");
    let left = last_number(&left);
    assert!(Path::new(&format!("/proc/{left}")).exists(), "it was not asked to end");
    kill_process(Pid::from_raw(left).unwrap(), Signal::KILL).unwrap();
}

#[tokio::test]
async fn a_command_that_fills_its_output_is_ended() {
    let full = said("echo $$; exec yes", LONG).await;
    assert!(full.starts_with("wrote more than 1024 KiB: y y y"), "{full}");
}

/// Each process of a fork bomb is of the group, which is killed at once.
#[tokio::test]
async fn many_children_end_at_once() {
    let many = said(
        "i=0; while [ $i -lt 100 ]; do i=$((i+1)); sleep 1000 & done; echo $!; wait",
        Duration::from_secs(5),
    );
    let many = many.await;
    assert!(many.starts_with("did not finish within 5 s: "), "{many}");
    wait_for_the_end_of(last_number(&many)).await;
}

/// An argument for sleep that no other test's command has: the seconds, with this process's id as the fraction.
fn seconds(seconds: u32) -> String {
    format!("{seconds}.{}", std::process::id())
}

/// The id of the sleep process with this argument.
fn sleeper(seconds: &str) -> Option<i32> {
    let processes =
        std::fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let numbers = processes.filter_map(|name| name.parse().ok());
    numbers.into_iter().find(|number| {
        std::fs::read(format!("/proc/{number}/cmdline"))
            .is_ok_and(|line| line == format!("sleep\0{seconds}\0").as_bytes())
    })
}

#[tokio::test]
async fn a_try_that_is_dropped_ends_its_command() {
    let seconds = seconds(1001);
    let check = exec(&format!("exec sleep {seconds}"), None);
    let mut running = None;
    {
        let target = target(LONG);
        let mut attempt = std::pin::pin!(try_once(&check, &target));
        while running.is_none() {
            tokio::select! {
                result = &mut attempt => panic!("{result:?}"),
                () = sleep(Duration::from_millis(10)) => running = sleeper(&seconds),
            }
        }
    }
    wait_for_the_end_of(running.unwrap()).await;
}

/// The same happens when the agent is killed.
#[tokio::test]
async fn a_command_does_not_outlive_the_thread_that_started_it() {
    let started = std::thread::spawn(|| {
        let seconds = seconds(1002);
        let script = format!("exec sleep {seconds}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut attempt = Box::pin(async { Trier::new(exec(&script, None), target(LONG)).try_once().await });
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
    let running = tokio::task::spawn_blocking(|| started.join().unwrap()).await.unwrap();
    wait_for_the_end_of(running).await;
}

/// A fork would hold the allocator's locks, for which a thread of real-time priority then waits.
#[tokio::test]
async fn a_command_is_started_without_fork() {
    static FORKS: AtomicUsize = AtomicUsize::new(0);
    extern "C" fn count() {
        FORKS.fetch_add(1, Ordering::SeqCst);
    }
    unsafe extern "C" {
        fn pthread_atfork(
            prepare: Option<extern "C" fn()>,
            parent: Option<extern "C" fn()>,
            child: Option<extern "C" fn()>,
        ) -> std::ffi::c_int;
    }
    // SAFETY: as pthread_atfork(3) declares it; `count` is a function for as long as the program runs.
    assert_eq!(unsafe { pthread_atfork(Some(count), None, None) }, 0);
    assert_eq!(said("true", LONG).await, "");
    assert_eq!(FORKS.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn refused_signal_says_how_to_run_as_root() {
    // Process 1 belongs to root, and signal 0 only tests the permission.
    for script in ["kill -0 1", "kill -0 1 2>/dev/null"] {
        let said = said(script, LONG).await;
        assert!(said.ends_with("; set `user: root` if it needs privileges)"), "{said}");
    }
}
