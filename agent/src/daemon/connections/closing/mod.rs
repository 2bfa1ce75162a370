//! Closes both ends of the TCP connections that this host gives up, at `drain_timeout` or when a
//! stop has waited for long enough. A server would otherwise keep its locks, and a client that only
//! listens would wait for ever.

mod schedule;
mod sweep;
mod teardown;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::report::{Claims, HostState};
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::ConfigId;
use onemac_decisions::agent::Agent;
use onemac_decisions::waking::closed::Closed;
use tokio::sync::mpsc;

use self::schedule::Schedule;
use self::sweep::{Sweep, Swept};
pub use self::teardown::close_remaining_sockets;
use crate::config::setup;
use crate::daemon::context::Context;
use crate::daemon::process::signals::RestartWatch;
use crate::kernel::Kernel;
use crate::kernel::netfilter::with_kept_socket;
use crate::observe::events::{Kind, NewEvent};
use crate::observe::status::GivenUp;
use crate::util::error::Result;

/// How long a joining host has to regain its slices after a pause or a restart, however short
/// `drain_timeout` is, in multiples of the expiry time.
const REJOIN_EXPIRIES: u32 = 10;

const DRAIN_TIMEOUT_CAUSE: &str = "`timing.drain_timeout` has passed";
const STOP_CAUSE: &str = "the agent is stopping, and waits for at most `timing.stop_timeout`";

/// Runs one sweep at a time, on a thread of its own, and reports the results.
pub struct Closer {
    schedule: Schedule,
    /// The configuration that the schedule is for.
    config: Option<ConfigId>,
    sweeps: std::sync::mpsc::Sender<Arc<Sweep>>,
    results: mpsc::UnboundedReceiver<Swept>,
    running: Option<Arc<Sweep>>,
    restart: RestartWatch,
    given_up: GivenUp,
    published: GivenUp,
    /// The connections that the last sweep has closed, until they are taken.
    closed: Option<Closed>,
}

impl Closer {
    pub fn new() -> Result<Self> {
        let (done, results) = mpsc::unbounded_channel();
        let (sweeps, inbox) = std::sync::mpsc::channel();
        crate::util::runtime::thread("closer", move || sweep_all(&inbox, &done))?;

        Ok(Closer {
            schedule: Schedule::default(),
            config: None,
            sweeps,
            results,
            running: None,
            restart: RestartWatch::open()?,
            given_up: GivenUp::default(),
            published: GivenUp::default(),
            closed: None,
        })
    }

    /// Closes the connections that have reached `drain_timeout`. Call this after every step of the
    /// agent. No timer is needed, because the core wakes up at that time too.
    pub fn update(&mut self, now: Time, context: &Context, agent: &Agent, kernel: &Kernel) {
        self.follow_slices(now, &context.config, agent);
        if let Ok(swept) = self.results.try_recv() {
            self.complete(context, swept, DRAIN_TIMEOUT_CAUSE);
        }

        if let Some(sweep) = &self.running {
            if served_by_peers(context, agent, &sweep.slices) != sweep.slices {
                self.cancel();
            }
            return;
        }

        let timeout_start = |service: &str, slice| agent.drain_timeout_start(service, slice);
        let expired =
            self.schedule
                .expired(now, context.config.timing.drain_timeout, &timeout_start);
        let slices = served_by_peers(context, agent, &expired);
        if slices.is_empty() || self.restart.is_restart() {
            return;
        }

        let ends_a_wait = slices.iter().any(|(service, slices)| {
            slices
                .iter()
                .any(|slice| timeout_start(service, slice).is_some())
        });
        self.start(Sweep {
            ends_a_wait,
            ..new_sweep(context, kernel, slices)
        });
    }

    /// Returns whether the agent has been told that another one will replace it.
    pub fn is_restart(&mut self) -> bool {
        self.restart.is_restart()
    }

    /// Stops the sweep in progress. Its slices stay on the schedule.
    pub fn cancel(&self) {
        if let Some(sweep) = &self.running {
            sweep.is_cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// Closes the connections that a stopping agent has stopped waiting for, unless their clients
    /// can continue with the next agent.
    pub async fn finish(&mut self, context: &Context, agent: &Agent, kernel: &Kernel) {
        self.wait_for_sweep(context, DRAIN_TIMEOUT_CAUSE).await;

        let may_resume = self.restart.is_restart() || agent.exit_checkpoint().is_some();
        if may_resume || agent.abandoned_slices().is_empty() {
            return;
        }

        let mut slices = Claims::new();
        for (service, slice) in agent.abandoned_slices() {
            slices.entry(service.clone()).or_default().insert(*slice);
        }
        self.start(new_sweep(context, kernel, slices));
        self.wait_for_sweep(context, STOP_CAUSE).await;
    }

    /// Returns the connections that have been closed since the last call.
    pub fn take_closed(&mut self) -> Option<Closed> {
        self.closed.take()
    }

    /// Returns this agent's totals if they have changed since the last call.
    pub fn take_changed_totals(&mut self) -> Option<&GivenUp> {
        if self.published == self.given_up {
            return None;
        }
        self.published = self.given_up.clone();
        Some(&self.published)
    }

    /// Returns the services whose `routes` may be needed for replies on established connections, or
    /// for their resets.
    pub fn services_needing_routes(
        &self,
        config: &ClusterConfig,
        agent: &Agent,
    ) -> BTreeSet<String> {
        let is_closing = self.given_up.in_progress || !agent.abandoned_slices().is_empty();

        let mut services = BTreeSet::new();
        for service in &config.services {
            // A router gives up its connections together with its addresses.
            let loses_connections = config.router && !service.addresses.is_empty();
            if service.routes.is_empty() || service.cut_connections || loses_connections {
                continue;
            }

            let moving = agent.moving_slices().get(&service.name);
            let is_draining = !moving.is_none_or(BTreeMap::is_empty);
            if is_draining || is_closing || self.schedule.owns_slices_of(&service.name) {
                services.insert(service.name.clone());
            }
        }
        services
    }

    fn follow_slices(&mut self, now: Time, config: &ClusterConfig, agent: &Agent) {
        if self.config != Some(agent.config()) {
            self.cancel();
            self.config = Some(agent.config());
            let tracked = setup::connection_tracking(config).services;
            self.schedule.configure(tracked, config.slices);
        }

        let grace = match agent.state() {
            HostState::Joining => setup::timing(config).expiry() * REJOIN_EXPIRIES,
            _ => Duration::ZERO,
        };

        let mut slices = agent.own_claims();
        for (service, kept) in agent.kept_slices() {
            slices.entry(service).or_default().union_with(&kept);
        }

        let timeout_start = |service: &str, slice| agent.drain_timeout_start(service, slice);
        self.schedule.update(now, &slices, &timeout_start, grace);
    }

    fn start(&mut self, sweep: Sweep) {
        self.given_up.in_progress = sweep.ends_a_wait;

        let sweep = Arc::new(sweep);
        let _ = self.sweeps.send(Arc::clone(&sweep));
        self.running = Some(sweep);
    }

    async fn wait_for_sweep(&mut self, context: &Context, cause: &str) {
        if self.running.is_some()
            && let Some(swept) = self.results.recv().await
        {
            self.complete(context, swept, cause);
        }
    }

    fn complete(&mut self, context: &Context, swept: Swept, cause: &str) {
        if let Some(sweep) = self.running.take()
            && !sweep.is_cancelled.load(Ordering::Relaxed)
        {
            self.schedule.remove(&sweep.slices);
        }
        self.given_up.in_progress = false;
        self.closed = Some(swept.closed);

        for (service, count) in swept.counts {
            let text = format!("service {service}: this host {count}, because {cause}");
            let event = NewEvent::warning(Kind::ConnectionsClosed, text).service(&service);
            context.warnings.events().emit(event);

            *self.given_up.services.entry(service).or_default() += count;
        }
    }
}

fn new_sweep(context: &Context, kernel: &Kernel, slices: Claims) -> Sweep {
    Sweep {
        config: context.config.clone(),
        seed: context.secrets.hash_seed(),
        slices,
        guest_networks: kernel.guest_networks.borrow().clone(),
        ends_a_wait: true,
        is_cancelled: AtomicBool::new(false),
    }
}

/// Returns those of the slices that another host serves, and that are not about to return.
fn served_by_peers(context: &Context, agent: &Agent, slices: &Claims) -> Claims {
    let me = context.host.name.as_str();

    let mut served = Claims::new();
    for (service, slices) in slices {
        let mut claimed = SliceSet::new();
        for host in &context.config.hosts {
            let report = agent.live_report(&host.name);
            if let Some(claims) = report.and_then(|report| report.claims.get(service)) {
                claimed.union_with(claims);
            }
        }

        let table = agent.table(service);
        let is_returning = |slice| table.is_some_and(|table| table.owner(slice) == Some(me));
        let away: SliceSet = slices
            .intersection(&claimed)
            .iter()
            .filter(|&slice| !is_returning(slice))
            .collect();
        if !away.is_empty() {
            served.insert(service.clone(), away);
        }
    }
    served
}

/// Main loop of the closer's thread.
fn sweep_all(inbox: &std::sync::mpsc::Receiver<Arc<Sweep>>, done: &mpsc::UnboundedSender<Swept>) {
    while let Ok(sweep) = inbox.recv() {
        let run = || with_kept_socket(|rules| sweep.run(rules));
        let outcome = crate::util::panics::recover(run).unwrap_or_else(|| {
            // The slices of a cancelled sweep stay on the schedule.
            sweep.is_cancelled.store(true, Ordering::Relaxed);
            Ok(Swept::default())
        });

        if let Err(error) = &outcome {
            tracing::warn!("cannot close the connections of clients that have moved: {error}");
        }

        if done.send(outcome.unwrap_or_default()).is_err() {
            return;
        }
    }
}

fn warn_of_open_sockets(error: &std::io::Error) {
    tracing::warn!(
        "cannot close the servers' sockets: {error} (the kernel needs CONFIG_INET_DIAG_DESTROY); \
         the servers and their idle clients have to rely on their own timeouts"
    );
}
