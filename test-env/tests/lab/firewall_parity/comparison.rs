//! Opens flows to the VIPs and to the host's own address, and compares their outcomes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use onemac_test_env::{LAB_LEASE, PATIENCE, Rng, poll_until};

use super::differences::{Causes, alternative_address, is_right, reference_address};
use super::flow::{Family, Flow, Method, Outcome, Protocol};
use super::site::Site;

/// The time within which the agent adapts to a new firewall.
pub const ADAPTATION: Duration = Duration::from_secs(15);

/// How long a flow waits for a reply at first. Nearly every firewall drops a flow, and so costs
/// this much. It is doubled whenever a flow is repeated, up to a lease.
const FIRST_PATIENCE: Duration = Duration::from_millis(400);

/// The number of wrong flows that a failure shows.
const SHOWN: usize = 16;

/// A flow with its two outcomes.
pub struct Pair {
    pub flow: Flow,
    pub own: Outcome,
    pub vip: Outcome,
    /// The outcome at [`alternative_address`].
    alternative: Option<Outcome>,
    /// Whether the own address has answered, but needed more than half of the patience.
    is_slow: bool,
}

impl Pair {
    fn is_right(&self, causes: &Causes) -> bool {
        is_right(&self.flow, causes, &self.own, &self.vip)
            || self.alternative.as_ref() == Some(&self.vip)
    }
}

impl fmt::Display for Pair {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { flow, own, vip, .. } = self;
        write!(
            out,
            "{:?}, {:?} from {} ({:?}) to port {}: {own:?} at the own address, {vip:?} at the VIP",
            flow.method, flow.protocol, flow.client, flow.group, flow.port
        )
    }
}

/// Compares the flows. A wrong one is repeated only if it has timed out.
pub fn compare(site: &Site, flows: &[Flow], causes: &Causes) -> Result<Vec<Pair>> {
    compare_within(site, flows, causes, Duration::ZERO)
}

/// Compares the flows, and repeats the wrong ones until the agents have had `limit` to adapt.
pub fn compare_within(
    site: &Site,
    flows: &[Flow],
    causes: &Causes,
    limit: Duration,
) -> Result<Vec<Pair>> {
    let start = Instant::now();
    let mut right = Vec::new();
    let mut remaining = flows.to_vec();
    let mut patience = FIRST_PATIENCE;

    loop {
        let is_late = start.elapsed() >= limit;
        let pairs = attempt_all(site, &remaining, causes, patience)?;

        // On a busy machine, two timeouts would agree although both flows were admitted.
        let is_busy = pairs.iter().any(|pair| pair.is_slow);
        let doubts_drops = is_busy && patience < LAB_LEASE;
        let is_settled =
            |pair: &Pair| pair.is_right(causes) && !(doubts_drops && pair.vip == Outcome::Dropped);

        let (agreed, mut wrong): (Vec<Pair>, Vec<Pair>) = pairs.into_iter().partition(is_settled);
        right.extend(agreed);
        if wrong.is_empty() {
            return Ok(right);
        }

        let is_final = patience == LAB_LEASE || !wrong.iter().all(may_be_slow);
        if is_late && is_final {
            wrong.retain(|pair| !pair.is_right(causes));
            bail!(describe(&wrong, flows.len()));
        }

        if !wrong.iter().any(may_be_slow) {
            thread::sleep(FIRST_PATIENCE);
        }
        remaining = wrong.iter().map(|pair| pair.flow).collect();
        if is_late || wrong.iter().all(may_be_slow) {
            patience = LAB_LEASE.min(patience * 2);
        }
    }
}

/// Waits until a cluster without a firewall serves every flow.
pub fn wait_until_all_are_served(site: &Site) -> Result<()> {
    ensure_admits_within(site, PATIENCE, |_| true)
}

/// Ensures that the VIPs behave like the host's own address, and serve exactly the admitted flows.
pub fn ensure_admits(site: &Site, is_admitted: impl Fn(&Flow) -> bool) -> Result<()> {
    ensure_admits_within(site, ADAPTATION, is_admitted)
}

fn ensure_admits_within(
    site: &Site,
    limit: Duration,
    is_admitted: impl Fn(&Flow) -> bool,
) -> Result<()> {
    let mut flows = site.flows(&mut Rng::new(1));
    let total = flows.len();

    poll_until(limit, || {
        let mut wrong = compare(site, &flows, &Causes::default())?;
        wrong.retain(|pair| pair.vip.is_served() != is_admitted(&pair.flow));
        if wrong.is_empty() {
            return Ok(true);
        }

        flows = wrong.iter().map(|pair| pair.flow).collect();
        bail!(describe(&wrong, total))
    })?;
    Ok(())
}

/// Returns whether a late reply could explain the outcomes.
fn may_be_slow(pair: &Pair) -> bool {
    let has_timed_out = |outcome| matches!(outcome, &Outcome::Dropped | &Outcome::Broken(_));
    [&pair.own, &pair.vip]
        .into_iter()
        .chain(&pair.alternative)
        .any(has_timed_out)
}

fn describe(wrong: &[Pair], total: usize) -> String {
    // An even step could show only one family.
    let step = wrong.len().div_ceil(SHOWN) | 1;
    let lines: Vec<String> = wrong.iter().step_by(step).map(Pair::to_string).collect();
    format!(
        "{} of {total} flows are wrong, such as:\n{}",
        wrong.len(),
        lines.join("\n")
    )
}

struct Attempt {
    outcome: Outcome,
    duration: Duration,
}

/// Opens all flows at once.
fn attempt_all(
    site: &Site,
    flows: &[Flow],
    causes: &Causes,
    patience: Duration,
) -> Result<Vec<Pair>> {
    let host = site.lab.host(1);
    site.lab.clients().within(|| {
        thread::scope(|scope| {
            let attempt = |flow: Flow, destination: IpAddr| {
                let thread = scope.spawn(move || -> Result<Attempt> {
                    let start = Instant::now();
                    let outcome = flow.attempt(destination, patience)?;
                    Ok(Attempt {
                        outcome,
                        duration: start.elapsed(),
                    })
                });
                move || thread.join().unwrap_or_else(|panic| resume_unwind(panic))
            };

            let mut pending = Vec::new();
            for &flow in flows {
                let own = attempt(flow, reference_address(host, &flow));
                let alternative =
                    alternative_address(host, &flow, causes).map(|address| attempt(flow, address));
                let vip = attempt(flow, flow.family.vip());
                pending.push(move || {
                    let own = own()?;
                    let alternative = alternative.map(|finish| finish()).transpose()?;
                    Ok(Pair {
                        flow,
                        is_slow: own.outcome != Outcome::Dropped && own.duration > patience / 2,
                        own: own.outcome,
                        vip: vip()?.outcome,
                        alternative: alternative.map(|attempt| attempt.outcome),
                    })
                });
            }
            pending.into_iter().map(|finish| finish()).collect()
        })
    })
}

/// Ensures that the comparison has meant something: for every method, protocol and family, some
/// flows were served at the VIP and some were refused.
pub fn ensure_both_outcomes(pairs: &[Pair]) -> Result<()> {
    let mut kinds: BTreeMap<(Method, Protocol, Family), Vec<&Outcome>> = BTreeMap::new();
    for Pair { flow, vip, .. } in pairs {
        let kind = (flow.method, flow.protocol, flow.family);
        kinds.entry(kind).or_default().push(vip);
    }

    for (kind, outcomes) in kinds {
        let served = outcomes.iter().filter(|vip| vip.is_served()).count();
        ensure!(
            0 < served && served < outcomes.len(),
            "{served} of {} flows of the kind {kind:?} were served",
            outcomes.len()
        );
    }
    Ok(())
}
