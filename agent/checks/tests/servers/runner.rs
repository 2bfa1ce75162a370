use std::collections::BTreeMap;
use std::io::{self, Read};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use onemac_checks::{Job, Outcome, Runner};
use onemac_config::{Check, CheckKind};
use onemac_core::time::Time;
use onemac_linux::sys::set_realtime_priority;
use rustix::process::geteuid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use super::support::{LONG, closed_port, read_until_closed, serve, target};

/// A clock that increments on every call, so that timestamps reveal the order of results.
fn clock() -> Time {
    static NOW: AtomicU64 = AtomicU64::new(0);
    Time(NOW.fetch_add(1, Ordering::SeqCst))
}

fn job(service: &str, kind: CheckKind, port: u16, interval_ms: u64, timeout_ms: u64) -> Job {
    let (interval, timeout) = (
        Duration::from_millis(interval_ms),
        Duration::from_millis(timeout_ms),
    );
    let check = Check {
        interval,
        timeout,
        ..Check::new(kind)
    };
    Job {
        service: service.to_owned(),
        index: 0,
        check,
        target: target(port, timeout),
        own_addresses: None,
        watched: None,
    }
}

async fn next(results: &mut Receiver<Outcome>) -> Outcome {
    timeout(LONG, results.recv())
        .await
        .expect("no result comes")
        .expect("the thread has ended")
}

/// Collects results until `services` services have at least `each` results each.
async fn gather(
    results: &mut Receiver<Outcome>,
    services: usize,
    each: usize,
) -> BTreeMap<String, Vec<Outcome>> {
    let mut found: BTreeMap<String, Vec<Outcome>> = BTreeMap::new();
    while found.len() < services || found.values().any(|outcomes| outcomes.len() < each) {
        let outcome = next(results).await;
        found
            .entry(outcome.service.clone())
            .or_default()
            .push(outcome);
    }
    found
}

/// Raises the open file limit, because both ends of each connection are in this process and other
/// tests run in parallel.
fn allow_many_files() {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
}

fn http() -> CheckKind {
    CheckKind::Http {
        tls: None,
        path: "/".to_owned(),
        host: None,
        status: Vec::new(),
        header: None,
        body: None,
        digest: None,
    }
}

#[tokio::test]
async fn healthy_interval_slows_down_only_a_check_that_has_passed() {
    let port = serve(read_until_closed).await;
    let mut jobs = vec![
        job("passing", CheckKind::Tcp, port, 100, 30_000),
        job("failing", CheckKind::Tcp, closed_port().await, 100, 30_000),
    ];
    for job in &mut jobs {
        job.check.healthy_interval = Some(Duration::from_hours(1));
    }
    let rise = usize::from(jobs[0].check.rise);

    let (_runner, mut results) = Runner::start(jobs, 1, clock).unwrap();
    let found = gather(&mut results, 2, rise).await;
    assert_eq!(found["passing"].len(), rise);
    for _ in 0..5 {
        assert_eq!(next(&mut results).await.service, "failing");
    }
}

#[tokio::test]
async fn delivers_timestamped_results_repeatedly() {
    let port = serve(read_until_closed).await;
    let jobs = vec![
        job("well", CheckKind::Tcp, port, 100, 30_000),
        job("ill", CheckKind::Tcp, closed_port().await, 100, 30_000),
    ];
    let (runner, mut results) = Runner::start(jobs, 1, clock).unwrap();
    let found = gather(&mut results, 2, 5).await;
    assert!(found["well"].iter().all(|outcome| outcome.result.is_ok()));
    let why = found["ill"][0].result.clone().unwrap_err();
    assert!(
        why.starts_with("127.0.0.1:") && why.ends_with("/tcp: connection refused"),
        "{why}"
    );
    assert!(
        found
            .values()
            .all(|outcomes| outcomes.is_sorted_by(|a, b| a.at < b.at))
    );
    assert_eq!(runner.dropped_results(), 0);
}

/// Broken servers of any kind must not affect the checks of healthy ones.
#[tokio::test]
async fn runs_two_hundred_checks_concurrently() {
    allow_many_files();
    let silent = serve(read_until_closed).await;
    let closing = serve(|_| async {}).await;
    let flooding = serve(|mut stream: TcpStream| async move {
        while stream.write_all(&[b'x'; 65536]).await.is_ok() {}
    })
    .await;
    let good = serve(|mut stream: TcpStream| async move {
        let _ = stream.read_u8().await;
        let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await;
        read_until_closed(stream).await;
    })
    .await;
    let jobs = (0..200).map(|number| match number % 5 {
        // Broken servers are checked often with a short timeout. Healthy ones get a timeout that is
        // long enough for a busy machine.
        0 => job(&format!("good {number}"), http(), good, 3_000, 30_000),
        1 => job(&format!("silent {number}"), http(), silent, 500, 200),
        2 => job(&format!("closing {number}"), http(), closing, 500, 200),
        3 => job(&format!("flooding {number}"), http(), flooding, 500, 200),
        _ => job(&format!("nobody {number}"), CheckKind::Tcp, 1, 500, 200),
    });
    let (_runner, mut results) = Runner::start(jobs.collect(), 2, clock).unwrap();
    let found = gather(&mut results, 200, 3).await;
    for (service, outcomes) in found {
        let well = service.starts_with("good");
        assert!(
            outcomes
                .iter()
                .all(|outcome| outcome.result.is_ok() == well),
            "{service}: {outcomes:?}"
        );
    }
}

#[tokio::test]
async fn attempts_never_overlap() {
    static OPEN: Mutex<Vec<std::net::TcpStream>> = Mutex::new(Vec::new());
    static MOST: AtomicUsize = AtomicUsize::new(0);
    let port = serve(|stream: TcpStream| async move {
        let mut open = OPEN.lock().unwrap();
        open.push(stream.into_std().unwrap());
        // Ask the kernel which connections are still open, because a delayed server accepts several
        // at once.
        open.retain_mut(|stream| {
            io::copy(stream, &mut io::sink())
                .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        });
        MOST.fetch_max(open.len(), Ordering::SeqCst);
    })
    .await;
    // The timeout is longer than the interval, which a config file would not allow.
    let (_runner, mut results) =
        Runner::start(vec![job("slow", http(), port, 100, 300)], 3, clock).unwrap();
    gather(&mut results, 1, 8).await;
    // The next connection may arrive before the last one is closed.
    assert!(MOST.load(Ordering::SeqCst) <= 2, "{MOST:?} at once");
}

/// The checks need more sockets than may be open at once. Each attempt waits for its sockets, and
/// the wait does not count towards its timeout.
#[tokio::test]
async fn waiting_for_sockets_does_not_count_towards_timeout() {
    allow_many_files();
    static NOW: AtomicUsize = AtomicUsize::new(0);
    static MOST: AtomicUsize = AtomicUsize::new(0);
    let silent = serve(|stream| async {
        MOST.fetch_max(NOW.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        read_until_closed(stream).await;
        NOW.fetch_sub(1, Ordering::SeqCst);
    })
    .await;
    let good = serve(read_until_closed).await;
    let mut jobs: Vec<Job> = (0..30)
        .map(|n| job(&format!("silent {n}"), http(), silent, 500, 500))
        .collect();
    for job in &mut jobs {
        job.target.addresses = vec![job.target.addresses[0]; 64];
    }
    jobs.push(job("good", CheckKind::Tcp, good, 500, 30_000));
    let (_runner, mut results) = Runner::start(jobs, 4, clock).unwrap();
    let found = gather(&mut results, 31, 2).await;
    assert!(found["good"].iter().all(|outcome| outcome.result.is_ok()));
    let why = found["silent 0"][0].result.clone().unwrap_err();
    assert!(why.ends_with("no response within 500 ms"), "{why}");
    // The limit is 256, but the server may not yet have noticed that some connections are closed.
    assert!(
        MOST.load(Ordering::SeqCst) <= 2 * 256,
        "{MOST:?} sockets at once"
    );
}

#[tokio::test]
async fn replacing_jobs_keeps_unchanged_ones_running() {
    let port = serve(read_until_closed).await;
    let (stays, goes) = (
        job("stays", CheckKind::Tcp, port, 100, 100),
        job("goes", CheckKind::Tcp, port, 100, 100),
    );
    let (runner, mut results) = Runner::start(vec![stays.clone(), goes], 5, clock).unwrap();
    gather(&mut results, 2, 1).await;
    runner.replace(vec![stays, job("comes", CheckKind::Tcp, port, 100, 100)]);
    while next(&mut results).await.service != "comes" {}
    let found = gather(&mut results, 2, 5).await;
    assert_eq!(found.keys().collect::<Vec<_>>(), ["comes", "stays"]);
}

#[tokio::test]
async fn changed_check_replaces_previous_one() {
    let (open, closed) = (serve(read_until_closed).await, closed_port().await);
    let (runner, mut results) = Runner::start(
        vec![job("web", CheckKind::Tcp, open, 100, 30_000)],
        6,
        clock,
    )
    .unwrap();
    assert!(next(&mut results).await.result.is_ok());
    runner.replace(vec![job("web", CheckKind::Tcp, closed, 100, 30_000)]);
    let mut left = 50;
    while next(&mut results).await.result.is_ok() {
        left -= 1;
        assert!(left > 0, "the former check goes on");
    }
    for _ in 0..5 {
        assert!(next(&mut results).await.result.is_err());
    }
}

#[tokio::test]
async fn dropping_runner_cancels_running_attempts() {
    let port = serve(read_until_closed).await;
    let (closed, mut connection_closed) = tokio::sync::mpsc::channel(1);
    let hangs = serve(move |stream| {
        let closed = closed.clone();
        async move {
            read_until_closed(stream).await;
            let _ = closed.send(()).await;
        }
    })
    .await;
    let jobs = vec![
        job("hangs", http(), hangs, 60_000, 60_000),
        job("well", CheckKind::Tcp, port, 600, 600),
    ];
    let (runner, mut results) = Runner::start(jobs, 7, clock).unwrap();
    // Both jobs make their first attempt within half a second, and the healthy job's second attempt
    // comes after that.
    gather(&mut results, 1, 2).await;
    drop(runner);
    let end = async { while results.recv().await.is_some() {} };
    timeout(LONG, end).await.expect("the thread goes on");
    timeout(LONG, connection_closed.recv())
        .await
        .expect("the try goes on");
}

/// If the receiver does not read, results are dropped so that memory use stays bounded, and the
/// checks keep running.
#[tokio::test]
async fn counts_results_dropped_by_full_queue() {
    let port = closed_port().await;
    let jobs = (0..400)
        .map(|n| job(&format!("{n}"), CheckKind::Tcp, port, 100, 100))
        .collect();
    let (runner, mut results) = Runner::start(jobs, 8, clock).unwrap();
    let lost = async {
        while runner.dropped_results() == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(LONG, lost).await.expect("no result is lost");
    assert_eq!(results.len(), 1024);
    gather(&mut results, 400, 1).await;
}

/// The agent's threads have real-time priority, which any threads and commands that they start
/// would inherit.
#[test]
#[ignore = "needs root"]
fn thread_and_commands_run_at_normal_priority() {
    let policy = std::thread::spawn(|| {
        set_realtime_priority(1).expect("this test has to run as root");
        let own = Arc::new(job(
            "exec",
            CheckKind::Exec {
                command: ["/bin/sh", "-c", "exit 1$(cut -d ' ' -f 41 /proc/self/stat)"]
                    .map(ToOwned::to_owned)
                    .to_vec(),
                user: None,
            },
            0,
            1000,
            30_000,
        ));
        let (_runner, mut results) = Runner::start(vec![own.as_ref().clone()], 9, clock).unwrap();
        results.blocking_recv().unwrap().result.unwrap_err()
    });
    // The last digit is the policy, which is 0 for SCHED_OTHER.
    assert_eq!(policy.join().unwrap(), "sh exited with status 10");
}

/// A lease on a file makes every `open` of it block, as on a mount that hangs.
#[tokio::test]
async fn script_that_cannot_be_opened_fails_only_its_own_check() {
    const HOLD_LEASE: &str = "$SIG{IO} = 'IGNORE'; open F, '<', shift; \
                              fcntl F, 1024, 1 or die $!; syswrite STDOUT, 'x'; <STDIN>";
    let directory = tempfile::tempdir().unwrap();
    let script = directory.path().join("check").display().to_string();
    std::fs::write(&script, "true").unwrap();

    let mut holder = Command::new("perl")
        .args(["-e", HOLD_LEASE, &script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    holder.stdout.take().unwrap().read_exact(&mut [0]).unwrap();

    let exec = |command: &[&str]| CheckKind::Exec {
        command: command.iter().map(|word| (*word).to_owned()).collect(),
        user: Some(geteuid().as_raw().to_string()),
    };
    let jobs = vec![
        job("hung", exec(&["/bin/sh", &script]), 1, 50, 300),
        job("other", exec(&["/bin/true"]), 1, 50, 30_000),
    ];
    let (_runner, mut results) = Runner::start(jobs, 1, clock).unwrap();

    let found = gather(&mut results, 2, 3).await;
    assert!(found["hung"].iter().all(|it| it.result.is_err()));
    assert!(found["hung"].iter().all(|it| !it.is_refused));
    let is_examined = geteuid().is_root();
    for outcome in &found["hung"] {
        assert_eq!(outcome.is_unexamined, is_examined);
    }
    assert!(found["other"].iter().all(|it| it.result.is_ok()));

    // This closes its standard input.
    holder.wait().unwrap();
    let recovery = async {
        loop {
            let outcome = next(&mut results).await;
            if outcome.service == "hung" && outcome.result.is_ok() {
                return;
            }
        }
    };
    timeout(LONG, recovery).await.unwrap();
}

#[test]
fn failed_command_is_named_without_its_directory_or_arguments() {
    let command = [
        "/usr/bin/env",
        "KEY=hunter2",
        "/bin/sh",
        "-c",
        "echo no; exit 7",
    ];
    let kind = CheckKind::Exec {
        command: command.map(ToOwned::to_owned).to_vec(),
        user: None,
    };
    let jobs = vec![job("named", kind, 0, 1000, 30_000)];
    let (_runner, mut results) = Runner::start(jobs, 9, clock).unwrap();

    assert_eq!(
        results.blocking_recv().unwrap().result.unwrap_err(),
        "sh exited with status 7 (see the output on its host)"
    );
}
