//! Simulates a third-party firewall that continuously reloads and lists a table with thousands of
//! addresses.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use onemac_testkit::command;

use crate::lab::Lab;
use crate::network::netns::Netns;

/// Interval between two loads of the table.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Results of the loads and listings.
#[derive(Clone, Debug, Default)]
pub struct ReloadStats {
    /// Number of times that the table was loaded and listed.
    pub done: usize,
    /// Number of rounds in which the load or the listing failed.
    pub failed: usize,
    /// Error message of the first failure.
    pub first_error: Option<String>,
    /// Duration of the slowest load.
    pub slowest_load: Duration,
    /// Duration of the slowest `nft list ruleset`.
    pub slowest_list: Duration,
}

/// Loads a third-party table and lists the ruleset once per second on every host. It stops when
/// dropped.
#[derive(Debug)]
pub struct ForeignRules {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<ReloadStats>>,
}

impl ForeignRules {
    /// Starts loading a table with the given number of addresses on each host.
    #[must_use]
    pub fn start(lab: &Lab, addresses: u32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let text = Arc::new(table(addresses));
        let start = |netns: Netns| {
            let (stop, text) = (Arc::clone(&stop), Arc::clone(&text));
            spawn(move || repeat(&netns, &text, &stop))
        };
        let threads = lab
            .hosts()
            .iter()
            .map(|host| start(host.netns().clone()))
            .collect();
        Self { stop, threads }
    }

    /// Stops, and returns the combined results of all hosts.
    ///
    /// # Errors
    /// Returns an error if a thread panicked.
    pub fn stop(mut self) -> Result<ReloadStats> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = ReloadStats::default();
        for thread in std::mem::take(&mut self.threads) {
            let one = thread
                .join()
                .map_err(|_| anyhow!("a thread that loads foreign rules panicked"))?;
            all.done += one.done;
            all.failed += one.failed;
            all.first_error = all.first_error.or(one.first_error);
            all.slowest_load = all.slowest_load.max(one.slowest_load);
            all.slowest_list = all.slowest_list.max(one.slowest_list);
        }
        Ok(all)
    }
}

impl Drop for ForeignRules {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Builds a script that replaces the table the way firewalls do, by deleting the old one and adding
/// the new one in a single transaction.
fn table(addresses: u32) -> String {
    // Use every other address, so that the kernel cannot merge them into ranges.
    let elements: Vec<String> = (0..addresses)
        .map(|n| std::net::Ipv4Addr::from(0x0a00_0000 + 2 * n).to_string())
        .collect();
    format!(
        "table inet foreign {{}}\ndelete table inet foreign\ntable inet foreign {{\n set banned {{ type ipv4_addr; \
         elements = {{ {} }} }}\n chain input {{ type filter hook input priority 10; ip saddr @banned drop; }}\n}}\n",
        elements.join(", ")
    )
}

fn repeat(netns: &Netns, text: &str, stop: &AtomicBool) -> ReloadStats {
    let mut rounds = ReloadStats::default();
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        let loaded =
            command::run_with_input(netns.command("nft").args(["-f", "-"]), text).map(drop);
        rounds.slowest_load = rounds.slowest_load.max(began.elapsed());
        let began_to_list = Instant::now();
        // Time out a listing that does not finish.
        let listed = list(
            netns
                .command("timeout")
                .args(["30", "nft", "list", "ruleset"]),
        );
        rounds.slowest_list = rounds.slowest_list.max(began_to_list.elapsed());
        rounds.done += 1;
        if let Err(error) = loaded.and(listed) {
            rounds.failed += 1;
            rounds.first_error.get_or_insert_with(|| first_line(&error));
        }
        while began.elapsed() < RELOAD_INTERVAL && !stop.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(20));
        }
    }
    rounds
}

fn list(command: &mut Command) -> Result<()> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let output = command
        .output()
        .with_context(|| format!("could not start {command:?}"))?;
    ensure!(
        output.status.success(),
        "{}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Returns the first line of an error, to omit the input with its thousands of addresses.
fn first_line(error: &anyhow::Error) -> String {
    format!("{:#}", error.root_cause())
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned()
}
