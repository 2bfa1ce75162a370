//! Pauses a real guest together with its clocks, which a network namespace cannot imitate.
//!
//! The guest resumes with a lease that looks valid, so for a short time both hosts accept its
//! slices. This measures for how long clients notice that. Run it with
//! `test-env/bench/guest-pause`.

mod guest;

use std::path::PathBuf;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use onemac_test_env::clients::numbered::{self, Clients};
use onemac_test_env::clients::tcp::{ConnectionPool, Load};
use onemac_test_env::network::frames;
use onemac_test_env::{Capture, FatalError, Frame, Lab, Plan, owned_slices};
use onemac_testkit::{progress, say};

use crate::pause::{count_broken, seconds};
use guest::Guest;

/// Four times the defaults.
const TIMING: &str = "timing: { heartbeat: 400ms, lease: 3200ms, reset_after: 20s }\n";
/// By this time into a pause, the peer has taken over.
const FAILOVER: Duration = Duration::from_secs(4);
/// The time between pauses. After it, a hold-down is as short as the first one.
const REST: Duration = Duration::from_secs(70);
/// For how long the guest must have had its share before the first pause. The emulator is slow on
/// code that runs for the first time, so the guest may lose its slices again right after it has
/// booted.
const WARM_UP: Duration = Duration::from_secs(15);
const BOOT_TIMEOUT: Duration = Duration::from_mins(15);
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(1);
/// The load is light, so that a queue of 1,000 frames still has room after the failover.
const CONNECTIONS: Load = Load {
    connections: 40,
    interval: Duration::from_secs(1),
    ..Load::DEFAULT
};
const DATAGRAMS: numbered::Load = numbered::Load {
    v4: 20,
    v6: 20,
    interval: Duration::from_millis(800),
};
const TCP_RST: u8 = 0x04;

/// Pauses a QEMU guest with its clocks, and measures the effects on clients.
#[derive(Args)]
pub struct Options {
    /// Lengths of the pauses in seconds.
    #[arg(long, value_name = "S,S", value_delimiter = ',', value_parser = seconds, default_value = "2,8,12")]
    pauses: Vec<Duration>,
    /// The link mode.
    #[arg(long, value_name = "MODE", default_value = "unicast", value_parser = ["unicast", "relay"])]
    link: String,
    /// Frames that wait for the paused guest.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    queue: u32,
    /// Print the agents' logs at the end, and not only after a failure.
    #[arg(long)]
    logs: bool,
    /// Run as the guest, with this config file.
    #[arg(long, hide = true)]
    guest_config: Option<PathBuf>,
    /// The guest's own addresses.
    #[arg(long, hide = true, value_delimiter = ',')]
    guest_addresses: Vec<String>,
}

pub fn run(options: Options) -> Result<ExitCode> {
    if let Some(config) = &options.guest_config {
        return guest::serve(config, &options.guest_addresses).map(|()| ExitCode::SUCCESS);
    }
    let _line = progress::show();
    let mut plan = Plan::hosts(2).default_timing().link(&options.link);
    plan.config.more += TIMING;
    let lab = Lab::build(&plan)?;
    lab.host(2).start_echo()?;
    lab.host(2).start_responder()?;
    lab.host(2).start_agent()?;
    let mut guest = Guest::start(&lab, options.queue)?;
    wait_for_share(&lab, &mut guest, WARM_UP, BOOT_TIMEOUT)?;
    say!(
        "| Pause | Broken on the guest | Broken on the peer | Broken of those opened during the \
         pause | Last reset | Duplicate replies | Last duplicate | The peer lost its lease \
         |\n|---|---|---|---|---|---|---|---|"
    );
    let mut broken = 0;
    for (index, pause) in options.pauses.iter().enumerate() {
        if index > 0 {
            progress::sleep_with_progress("waiting before the pause", REST);
        }
        broken += measure(&lab, &mut guest, *pause)?;
    }
    if options.logs || broken > 0 {
        lab.hosts()
            .iter()
            .for_each(|host| eprintln!("Log of {}:\n{}", host.name(), host.agent_log(200)));
    }
    say!(
        "\nThe times of the last reset and the last duplicate count from the end of the pause. \
         The lease is 3.2 s."
    );
    ensure!(
        broken == 0,
        "{broken} connections from before a pause are broken"
    );
    Ok(ExitCode::SUCCESS)
}

/// Waits until the guest has had its share of the slices for `span` without interruption.
fn wait_for_share(lab: &Lab, guest: &mut Guest, span: Duration, limit: Duration) -> Result<()> {
    let mut since = None;
    lab.wait_until("the guest has its share", limit, || {
        ensure!(
            guest.is_running(),
            FatalError(format!(
                "the guest has stopped:\n{}",
                lab.host(1).agent_log(40)
            ))
        );
        // Frequent status requests would take CPU time from the emulator.
        sleep(Duration::from_millis(500));
        let has_share = owned_slices(&lab.host(2).status()?)? == 512;
        since = has_share.then(|| since.unwrap_or_else(Instant::now));
        Ok(since.is_some_and(|since| since.elapsed() >= span))
    })
    .map(drop)
}

/// Pauses the guest once and prints a row. Returns the number of broken connections among those
/// from before the pause.
fn measure(lab: &Lab, guest: &mut Guest, pause: Duration) -> Result<usize> {
    let established = ConnectionPool::open_with(lab.clients(), CONNECTIONS)?;
    ensure!(
        established
            .connections()
            .iter()
            .any(|connection| connection.host == Some(1)),
        "the guest has accepted no connection. It needs most of a CPU. The end of its log:\n{}",
        lab.host(1).agent_log(20)
    );
    let datagrams = Clients::start(lab.clients(), DATAGRAMS)?;
    let incarnation = lab.host(2).incarnation()?;
    sleep(FAILOVER);
    let capture = Capture::start(lab.switch().netns(), &lab.host(1).port())?;

    guest.execute("stop")?;
    let end = Instant::now() + pause;
    let open_on_peer = || {
        sleep(FAILOVER);
        ConnectionPool::open_with(lab.clients(), CONNECTIONS)
    };
    let opened_meanwhile = (pause > FAILOVER).then(open_on_peer).transpose()?;
    sleep(end.saturating_duration_since(Instant::now()));
    let resumed = Instant::now();
    guest.execute("cont")?;

    sleep(2 * FAILOVER);
    wait_for_share(lab, guest, Duration::ZERO, RECOVERY_TIMEOUT)?;
    let (connections, broken) = count_broken(&established, RECOVERY_TIMEOUT);
    // The pool must outlive the capture, because dropping its connections causes resets.
    let (new, new_broken) = opened_meanwhile
        .as_ref()
        .map(|pool| count_broken(pool, RECOVERY_TIMEOUT))
        .unwrap_or_default();
    let is_reset = |frame: &Frame| {
        !frame.outgoing
            && frames::tcp(&frame.data).is_some_and(|(_, _, flags, _)| flags & TCP_RST != 0)
    };
    let frames = capture.stop()?;
    let last_reset = frames
        .iter()
        .filter(|frame| is_reset(frame))
        .map(|frame| frame.at)
        .max();
    let results = datagrams.stop()?;
    let duplicates = results.duplicates();
    let last_duplicate = duplicates
        .iter()
        .flat_map(|it| &it.replies)
        .map(|(_, at)| results.started() + *at)
        .max();
    let [last_reset, last_duplicate] = [last_reset, last_duplicate].map(|at| {
        at.map_or("none".into(), |at| {
            format!(
                "{:.2} s",
                at.saturating_duration_since(resumed).as_secs_f64()
            )
        })
    });
    let [on_guest, on_peer] =
        [0, 1].map(|host| format!("{} of {}", broken[host], connections[host]));
    say!(
        "| {} s | {on_guest} | {on_peer} | {} of {} | {last_reset} | {} | {last_duplicate} | {} |",
        pause.as_secs_f64(),
        new_broken.iter().sum::<usize>(),
        new.iter().sum::<usize>(),
        duplicates.len(),
        if lab.host(2).incarnation()? == incarnation {
            "no"
        } else {
            "yes"
        },
    );
    // A graceful close keeps these connections from causing resets in the next measurement.
    established.close()?;
    if let Some(pool) = opened_meanwhile {
        pool.close()?;
    }
    Ok(broken.iter().sum())
}
