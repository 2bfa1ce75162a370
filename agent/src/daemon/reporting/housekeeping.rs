//! The parts of the daemon that report its state externally and monitor its environment. None of
//! them provides input to the agent, or affects clients.

use std::sync::Arc;
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::node::{Event, Node};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;

use super::event_counts::EventCounts;
use super::event_log::EventLog;
use super::shares::Shares;
use super::stop_wait::WaitLog;
use super::traffic_history::TrafficHistory;
use crate::config::setup;
use crate::daemon::context::Context;
use crate::daemon::detectors::local_checks::LocalChecks;
use crate::daemon::process::systemd::Systemd;
use crate::exporters::Exporters;
use crate::kernel::Kernel;
use crate::kernel::netfilter::UpdateStalls;
use crate::observe::conditions::LocalFault;
use crate::observe::log::Losses;
use crate::observe::warnings::Warnings;
use crate::storage::crash_marker;
use crate::storage::short_runs::{self, SHORT_RUN};
use crate::util::panics::{self, Panic};

const INTERVAL: Duration = Duration::from_secs(1);
/// How long the status shows that a thread has restarted, or that an update has stalled the agent.
const INCIDENT_WARNING_DURATION: Duration = Duration::from_mins(5);

pub struct Housekeeping {
    pub systemd: Systemd,
    pub counts: EventCounts,
    pub exporters: Exporters,
    pub wait_log: WaitLog,
    pub traffic: TrafficHistory,
    event_log: EventLog,
    update_stalls: UpdateStalls,
    local_checks: LocalChecks,
    losses: Losses,
    due: Time,
    /// When this run ceases to be a short one, unless it has.
    short_until: Option<Time>,
}

impl Housekeeping {
    pub fn new(now: Time, context: &Context, agent: &Agent) -> Self {
        let events = context.warnings.events();
        let mut exporters = Exporters::default();
        exporters.start(
            &context.config,
            context.run_dir.clone(),
            events.initial_id(),
        );

        let mut event_log = EventLog::new(events.clone())
            .with_shares(Shares::current(agent))
            .with_crash(crash_marker::set(&context.run_dir));
        event_log.service_count = setup::services(&context.config).len();

        Housekeeping {
            systemd: Systemd::open(now),
            counts: EventCounts::new(),
            exporters,
            wait_log: WaitLog::default(),
            traffic: TrafficHistory::new(now),
            event_log,
            update_stalls: UpdateStalls::default(),
            local_checks: LocalChecks::new(now, &context.warnings.inherited()),
            losses: Losses::default(),
            due: now,
            short_until: Some(now + SHORT_RUN),
        }
    }

    /// Applies a new configuration, in which exporters, addresses and ports may have changed.
    pub fn reconfigure(&mut self, now: Time, context: &Context, previous: &ClusterConfig) {
        self.exporters.start(
            &context.config,
            context.run_dir.clone(),
            context.warnings.events().last_id(),
        );
        self.event_log.report_config(previous, &context.config);
        self.event_log.service_count = setup::services(&context.config).len();
        self.local_checks.reconfigure(now, context);
    }

    /// Counts and logs an event from the core.
    pub fn record_event(&mut self, now: Time, event: &Event, context: &Context, kernel: &Kernel) {
        self.counts.record_event(event);

        if matches!(
            event,
            Event::Paused { .. } | Event::Stalled { .. } | Event::RenewalFailed
        ) {
            self.record_stall(now, event, context, kernel);
        } else {
            self.event_log.record(now, event);
        }
    }

    /// Logs a stall with its cause, which the core cannot know.
    fn record_stall(&mut self, now: Time, event: &Event, context: &Context, kernel: &Kernel) {
        self.sample_updates(now, context, kernel);
        let is_from_update = match event {
            Event::RenewalFailed => self.update_stalls.has_filled_lease(&context.config.timing),
            _ => self.update_stalls.is_recent(now),
        };
        if !is_from_update {
            self.event_log.record(now, event);
            return;
        }

        self.event_log.record_update_stall(now, event);
        let warnings = &context.warnings;
        warnings.raise_for(INCIDENT_WARNING_DURATION, LocalFault::StalledByUpdate);
    }

    fn sample_updates(&mut self, now: Time, context: &Context, kernel: &Kernel) {
        let cpu_time = kernel.netfilter.clock.cpu_time();
        self.update_stalls
            .sample(now, cpu_time, &context.config.timing);
    }

    /// Reports a change in this host's share of the clients. Call this after every step of the
    /// agent.
    pub fn report_shares(&mut self, now: Time, agent: &Agent) {
        self.event_log
            .report_shares(now, || agent.is_settled(), || Shares::current(agent));
    }

    /// Runs the once-per-second tasks if they are due, and returns whether they ran. Call this in
    /// every iteration of the event loop.
    pub fn tick(
        &mut self,
        now: Time,
        context: &Context,
        kernel: &Arc<Kernel>,
        node: &Node,
    ) -> bool {
        self.sample_updates(now, context, kernel);
        if self.short_until.take_if(|until| now >= *until).is_some() {
            short_runs::clear(&context.run_dir);
        }

        if now < self.due {
            return false;
        }
        self.due = now + INTERVAL;

        self.losses = context.log.warn_of_losses(self.losses, &context.warnings);
        context.warnings.expire(now);
        warn_of_panics(&context.warnings);
        self.event_log
            .report_hold_down(node.grade_of(&context.host.name).is_held_down);
        self.local_checks.tick(now, context, kernel, node);

        self.exporters.check(&context.warnings);
        true
    }
}

fn warn_of_panics(warnings: &Warnings) {
    for Panic {
        thread,
        is_recovered,
    } in panics::take_unreported()
    {
        if is_recovered {
            warnings.raise_for(
                INCIDENT_WARNING_DURATION,
                LocalFault::ThreadRestarted { thread },
            );
        } else {
            warnings.raise(LocalFault::TaskFailed { thread });
        }
    }
}
