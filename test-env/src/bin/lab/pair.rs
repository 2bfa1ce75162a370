//! Runs the same faults against a pair with onemac and a pair with keepalived, both with default timing, and prints the outages.
//!
//! Run it with `test-env/bench/pair`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use onemac_test_env::Vrrp;
use onemac_test_env::pair::Scenario;
use onemac_test_env::{Lab, Plan};
use onemac_testkit::{progress, say};

/// Interval between a client's queries, which is also the resolution of the outage measurement.
const QUERY_INTERVAL: Duration = Duration::from_millis(50);

/// Compares the outages of onemac and keepalived in fault scenarios with two hosts. Fails if onemac answers a query twice.
#[derive(Args)]
pub struct Options {
    /// How long clients are observed after each fault.
    #[arg(long, value_name = "N", default_value_t = 8)]
    seconds: u64,
    /// How many seconds the pair runs before the clients start. The fault follows one second later.
    #[arg(long, value_name = "N", default_value_t = 6)]
    warm_up: u64,
    /// Run only the faults whose description contains this text.
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
}

pub fn run(options: Options) -> Result<()> {
    let options = &options;
    let shown = progress::show();
    let only = options.only.as_deref().unwrap_or_default();
    let (mut rows, mut duplicates) = (Vec::new(), 0);
    for (scenario, description) in Scenario::ALL.into_iter().filter(|(_, text)| text.contains(only)) {
        let [onemac, keepalived] = std::thread::scope(|scope| {
            let runs =
                [false, true].map(|keepalived| scope.spawn(move || outage(scenario, keepalived, options)));
            runs.map(|run| run.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        let (onemac, keepalived) = (onemac?, keepalived?);
        rows.push(format!("| {description} | {} | {} |", onemac.0, keepalived.0));
        duplicates += onemac.1;
    }
    drop(shown);
    ensure!(!rows.is_empty(), "no fault's description contains \"{only}\"");
    say!("| Fault | onemac | keepalived |\n|---|---|---|\n{}", rows.join("\n"));
    ensure!(duplicates == 0, "onemac answered {duplicates} queries twice");
    Ok(())
}

/// Returns the longest time for which any client got no reply, counted from the moment when it could have been served,
/// and the number of duplicate replies.
fn outage(scenario: Scenario, use_keepalived: bool, options: &Options) -> Result<(String, usize)> {
    let observed = Duration::from_secs(options.seconds);
    let lab = Lab::build(&Plan::hosts(2))?;
    scenario.prepare(&lab)?;
    lab.start_nameservers()?;
    let _keepalived = match use_keepalived {
        true => Vrrp::every(1000).start(lab.hosts())?,
        false => lab.start_agents().and_then(|()| lab.wait_settled()).map(|_| Vec::new())?,
    };
    sleep(Duration::from_secs(options.warm_up));
    let watch = || scenario.clients(&lab).watch(QUERY_INTERVAL);
    let early = (scenario != Scenario::NeighbourUnplugged).then(watch).transpose()?;
    sleep(Duration::from_secs(1));
    scenario.inject(&lab)?;
    let from = Instant::now();
    let watch = early.map_or_else(watch, Ok)?;
    sleep(observed);
    let to = Instant::now();
    let log = watch.stop()?;
    let (silence, _) = log.longest_outage(from, to).context("no client has sent a query")?;
    let outage = match log.answered_since(to - Duration::from_millis(500)) {
        true => format!("{:.1} s", silence.as_secs_f64()),
        false => format!("not recovered after {} s", observed.as_secs()),
    };
    Ok(match log.duplicates().len() {
        0 => (outage, 0),
        duplicates => (format!("{outage}, {duplicates} duplicate replies"), duplicates),
    })
}
