//! A drain of an ordinary config must not stall the kernel. Many ports, both IP versions and relay
//! mode together are the worst case for Linux 6.1, which validates every path through the rules.

use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::trial::{self, Row, Traffic};
use onemac_test_env::clients::tcp::{Load, PORT};
use onemac_test_env::measure::machine::{is_user_mode_linux, retry_on_disturbance};
use onemac_test_env::moves::Operation::{Drain, Resume};
use onemac_test_env::moves::Script;
use onemac_test_env::{Plan, ensure_on_time};

const DEFAULT_LEASE: Duration = Duration::from_millis(800);

/// Retransmissions are allowed, because User Mode Linux can take longer than TCP's shortest timeout
/// to deliver a segment.
fn ensure_no_stall(row: &Row) -> Result<()> {
    let when = row.done.operation.to_string();
    ensure!(row.broken == 0, "{when}: connections broke: {}", row.report);
    row.newcomers.ensure_served(&when)?;

    let gap = row.longest_gap;
    ensure_on_time!(gap < DEFAULT_LEASE, "{when}: an echo took {gap:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn drain_and_resume_lose_nothing_with_the_default_lease() -> Result<()> {
    // The lab's echo server takes the place of SMTP.
    let mut plan = Plan::hosts(2).default_timing().link("relay");
    plan.config.more +=
        &format!("services: [{{ name: mail, ports: [{PORT}, 110, 143, 465, 587, 993, 995] }}]\n");

    // The clients have real-time priority, and must leave most of a single slow CPU to the hosts.
    let load = Load {
        interval: Duration::from_millis(500),
        ..Load::with_connections(20)
    };
    let traffic = Traffic {
        load,
        newcomers: 10,
        seed: 1,
    };
    let script = Script {
        seed: 1,
        moves: vec![Drain(2), Resume(2), Drain(1), Resume(1)],
    };

    let is_user_mode_linux = is_user_mode_linux()?;
    retry_on_disturbance(|| {
        let report = trial::run_operations(&plan, &script, traffic, |row| {
            eprintln!("{row}");
            ensure_on_time!(row.expired_leases == 0, "a lease has expired");

            if is_user_mode_linux {
                ensure_no_stall(row)
            } else {
                row.ensure_no_disruption()
            }
        })?;
        ensure!(
            report.lost() == 0 && report.sent == report.answered,
            "{report}"
        );
        Ok(())
    })
}
