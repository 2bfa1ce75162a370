//! Connects the [waking of clients](onemac_decisions::waking) to the kernel and to the other hosts.

mod scan;
mod tickle;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use onemac_core::time::Time;
use onemac_decisions::waking::closed::Closed;
use onemac_decisions::waking::hosts::Hosts;
use onemac_decisions::waking::lasting::SCAN_INTERVAL;
use onemac_decisions::waking::list::{List, Page};
use onemac_decisions::waking::sharing::Sharing;
use onemac_decisions::waking::waker::Waker;
use onemac_decisions::waking::wave::{Pass, Timing, WaveId};

use self::scan::{Scan, ScanState};
use crate::daemon::context::Context;
use crate::daemon::network::transports::Transports;
use crate::gossip::peer_message::PeerMessage;
use crate::kernel::Kernel;
use crate::observe::events::{Kind, Level, NewEvent};
use crate::util::files;
use crate::util::hash::short_hash;
use crate::util::names::pluralize;
use crate::util::paced::{Pace, PacedJob};

/// The shortest time between two steps, which also limits the rate of a list's pages.
const STEP_INTERVAL: Duration = Duration::from_millis(50);

const SCAN_PACE: Pace = Pace {
    min_pause: SCAN_INTERVAL,
    cpu_factor: 100,
};

pub struct Waking {
    sharing: Sharing,
    waker: Waker,
    /// The connections that this host has closed since the last step.
    closed: Vec<Closed>,
    scans: PacedJob<List, ScanState>,
    passes: PacedJob<()>,
    running_pass: Option<RunningPass>,
    next_step_at: Time,
}

struct RunningPass {
    wave: WaveId,
    is_cancelled: Arc<AtomicBool>,
}

impl Waking {
    pub fn new() -> Self {
        Waking {
            sharing: Sharing::new(short_hash(files::boot_id().as_bytes())),
            waker: Waker::default(),
            closed: Vec::new(),
            scans: PacedJob::new("lasting"),
            passes: PacedJob::new("tickle"),
            running_pass: None,
            next_step_at: Time::default(),
        }
    }

    pub fn record_page(&mut self, from: &str, page: Page) {
        self.waker.record(from, page);
    }

    pub fn record_closed(&mut self, closed: Closed) {
        if !closed.connections.is_empty() {
            self.closed.push(closed);
        }
    }

    /// No timer is needed, because heartbeats wake the loop often enough.
    pub fn is_due(&self, now: Time) -> bool {
        now >= self.next_step_at || !self.closed.is_empty()
    }

    pub fn step(
        &mut self,
        now: Time,
        context: &Context,
        hosts: &Hosts<'_>,
        kernel: &Kernel,
        transports: &Transports,
        interface: u32,
    ) {
        self.next_step_at = now + STEP_INTERVAL;

        self.scan(now, context, kernel);
        for (host, page) in self.sharing.step(now, hosts.peers()) {
            transports.send(&host, &PeerMessage::LastingConnections(page));
        }

        self.waker.update(now, hosts);
        for closed in self.closed.drain(..) {
            self.waker.record_closed(closed);
        }
        self.wake(now, context, interface);
    }

    fn scan(&mut self, now: Time, context: &Context, kernel: &Kernel) {
        if let Some(list) = self.scans.take_finished().and_then(|run| run.output) {
            self.sharing.set_list(list);
        }

        let has_peers = context.config.hosts.len() > 1;
        if has_peers && !self.sharing.is_sending() && self.scans.is_due(now, SCAN_PACE) {
            let scan = Scan {
                config: context.config.clone(),
                guest_networks: kernel.guest_networks.borrow().clone(),
            };
            self.scans.start(move |state| scan.run(state));
        }
    }

    fn wake(&mut self, now: Time, context: &Context, interface: u32) {
        if let Some(running) = &self.running_pass {
            if !self.waker.is_wanted(&running.wave) {
                running.is_cancelled.store(true, Ordering::Relaxed);
            }
            if self.passes.take_finished().is_none() {
                return;
            }
            self.waker.finish_pass(now, &running.wave);
            self.running_pass = None;
        }

        if let Some(pass) = self.waker.next_pass(now, Timing::of(&context.config)) {
            self.start_pass(context, pass, interface);
        }
    }

    fn start_pass(&mut self, context: &Context, pass: Pass, interface: u32) {
        let is_cancelled = Arc::new(AtomicBool::new(false));
        self.running_pass = Some(RunningPass {
            wave: pass.wave.clone(),
            is_cancelled: Arc::clone(&is_cancelled),
        });

        let events = context.warnings.events().clone();
        let me = context.host.name.clone();
        self.passes.start(move |()| {
            let connections = pass.connections();
            if pass.is_first {
                events.emit(event(&pass, &me, connections.len()));
            }

            if let Err(error) = tickle::send(&connections, interface, &is_cancelled) {
                tracing::warn!("cannot wake the clients of lost connections: {error}");
            }
        });
    }
}

fn event(pass: &Pass, me: &str, count: usize) -> NewEvent {
    let (host, fate) = match &pass.wave {
        WaveId::Peer { host, .. } if pass.has_rebooted => (host.as_str(), "had when it rebooted"),
        WaveId::Peer { host, .. } => (host.as_str(), "had when it failed"),
        WaveId::Own => (me, "closed while it could not reach them"),
    };

    let connections = pluralize(count as u64, "connection");
    let text = format!(
        "woke the clients of {connections} that {host} {fate}, so that they are reset and can \
         reconnect"
    );
    NewEvent::new(Kind::ConnectionsWoken, Level::Info, text).host(host)
}
