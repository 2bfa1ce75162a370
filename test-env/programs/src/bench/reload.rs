//! Measures how long `onemac apply` takes to add a service to a pair, and what that costs the
//! clients of an unchanged service.
//!
//! Run it with `test-env/bench/reload`.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use onemac_test_env::clients::numbered::{Clients, Load};
use onemac_test_env::{Lab, Plan};
use onemac_testkit::{progress, say};

use crate::target::Target;

const LOAD: Load = Load {
    v4: 50,
    v6: 50,
    interval: Duration::from_millis(100),
};
const TIMEOUT: Duration = Duration::from_mins(1);
/// Target for the duration of `onemac apply`.
const TARGET_MS: f64 = 1000.0;
/// Numbers of services after the change, and of slices. The last two are the largest without a
/// warning from `check`.
const SIZES: [(u16, u32); 4] = [(4, 1024), (32, 1024), (64, 1024), (16, 4096)];

/// Adds a service to pairs of several sizes while clients use another service.
#[derive(Args)]
pub struct Options {
    /// Smoke test: only the smallest size.
    #[arg(long)]
    quick: bool,
}

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    let mut lost = 0;
    for &(services, slices) in if options.quick { &SIZES[..1] } else { &SIZES } {
        let mut plan = Plan::hosts(2).default_timing();
        (plan.config.slices, plan.config.more) = (slices, services_section(services - 1));
        let lab = Lab::build(&plan)?;
        lab.start_responders()?;
        lab.start_agents()?;
        lab.wait_settled()?;
        plan.config.more = services_section(services);
        let file = lab.dir().join("new.yaml");
        fs::write(&file, plan.config.to_string())?;
        // Only the reload is measured, so the router has to have resolved the VIPs before.
        let (warm_up, started) = (Clients::start(lab.clients(), LOAD)?, Instant::now());
        lab.wait_until("every client is served", TIMEOUT, || {
            Ok(warm_up.all_answered_since(started))
        })?;
        warm_up.stop()?;
        let clients = Clients::start(lab.clients(), LOAD)?;
        sleep(Duration::from_secs(3));

        let began = Instant::now();
        let applied = lab.host(1).onemac(&["apply", &file.to_string_lossy()])?;
        let took = began.elapsed();
        ensure!(applied.code == 0, "{applied:?}");
        lab.wait_settled()?;
        sleep(Duration::from_secs(2));

        let results = clients.stop()?;
        results.ensure_no_duplicates("while a service was added")?;
        let size = format!("{services} services with {slices} slices");
        say!(
            "{size}: an unchanged service lost {} of {} queries",
            results.lost(),
            results.sent()
        );
        say!(
            "{}",
            Target::new(
                format!("{size}, apply in ms"),
                took.as_millis() as f64,
                TARGET_MS
            )
        );
        lost += results.lost();
    }
    ensure!(lost == 0, "an unchanged service lost {lost} queries");
    Ok(())
}

fn services_section(count: u16) -> String {
    let other = |n| format!("  - {{ name: s{n}, ports: [{}] }}\n", 10_000 + n);
    let others: String = (1..count).map(other).collect();
    format!("services:\n  - {{ name: clients, ports: [7007], protocols: [udp, tcp] }}\n{others}")
}
