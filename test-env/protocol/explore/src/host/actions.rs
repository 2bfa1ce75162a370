//! Passes inputs to a host's agent, and carries out the actions that it returns.

use std::collections::VecDeque;
use std::sync::Arc;

use onemac_core::node::{Action, Change, Event, Input, Recipients};
use onemac_core::report::{HostState, Report};
use onemac_core::time::Time;

use super::{Host, KernelRequest, Message, StepOutput, includes_slice};
use crate::config::{Config, SERVICE};
use crate::invariants::{Invariant, Violation};
use crate::network::{Link, name};

impl Host {
    /// Passes an input to the agent, and carries out its actions.
    pub(super) fn feed(
        &mut self,
        config: &Config,
        input: Input,
        output: &mut StepOutput,
    ) -> Result<(), Violation> {
        let now = self.now(config);
        self.last_step_tick = self.tick;

        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            if let Some(node) = &mut self.node {
                Arc::make_mut(node).handle(now, input);
            }
            inputs.extend(self.run_actions(config, output)?);
        }
        Ok(())
    }

    /// Carries out the agent's actions and returns the inputs that result from them immediately.
    pub(super) fn run_actions(
        &mut self,
        config: &Config,
        output: &mut StepOutput,
    ) -> Result<Vec<Input>, Violation> {
        let now = self.now(config);
        let mut inputs = Vec::new();

        while let Some(action) = self.poll_action() {
            match action {
                Action::Publish { report, to } => {
                    self.publish(config, &report, &to, output)?;
                    if !inputs.contains(&Input::Sent { at: now }) {
                        inputs.push(Input::Sent { at: now });
                    }
                }
                Action::Apply(change) => self.request_change(change, output),
                Action::Renew { lease_until } => inputs.extend(self.renew(config, lease_until)?),
                Action::EmitEvent(event) => self.record_event(&event, output),

                // The last checkpoint is fetched when the agent crashes.
                Action::SaveCheckpoint(_)
                | Action::RequestConnections { .. }
                | Action::ConfigApplied(_)
                | Action::Stop => {}
            }
        }
        Ok(inputs)
    }

    fn poll_action(&mut self) -> Option<Action> {
        Arc::make_mut(self.node.as_mut()?).poll_action()
    }

    fn publish(
        &mut self,
        config: &Config,
        report: &Report,
        to: &Recipients,
        output: &mut StepOutput,
    ) -> Result<(), Violation> {
        let claims_slice = report.state != HostState::Left && includes_slice(&report.claims);
        if self.accepts(self.now(config)) && !claims_slice {
            let text = format!("{} sends a report that does not claim it", name(self.index));
            return Err(Invariant::ClaimsCoverKernel.violated(text));
        }

        for link in Link::outbound(self.index, config.hosts) {
            let is_for_another_peer = matches!(to, Recipients::One(host) if host != name(link.to));
            if !is_for_another_peer {
                output.sent.push(self.send(link, report.clone()));
            }
        }

        let view = self.node.as_ref().and_then(|node| node.view());
        output.views.extend(view.cloned());
        Ok(())
    }

    /// Converts a report to the form in which it travels on one link. A receiver only reads its own
    /// acknowledgement.
    fn send(&mut self, link: Link, mut report: Report) -> Message {
        report.stamp = self.sent[usize::from(link.to)].send(report.stamp);
        report.heard.retain(|host, _| host == name(link.to));

        let grade = self
            .node
            .as_ref()
            .map(|node| node.grade_of(name(self.index)))
            .unwrap_or_default();
        Message {
            link,
            report: Arc::new(report),
            grade,
        }
    }

    fn request_change(&mut self, change: Change, output: &mut StepOutput) {
        output.log(|| format!("requests the slice state: {}", describe_change(&change)));
        self.supersede_requests();

        let request = KernelRequest::Apply {
            is_latest: true,
            id: change.id,
            slices: Arc::new(change.slices),
            lease_until: change.lease_until,
        };
        self.kernel.queue.push_back((self.tick, request));
    }

    /// Requests a renewal, and returns the kernel's reply if that is immediate.
    fn renew(&mut self, config: &Config, until: Time) -> Result<Option<Input>, Violation> {
        let duration = until.since(self.now(config));
        if duration > config.timing.lease {
            let text = format!("{} renews it for {duration:?}", name(self.index));
            return Err(Invariant::BoundedLease.violated(text));
        }

        // An idle kernel extends the lease immediately. A delay could only make it accept less
        // traffic.
        if self.kernel.queue.is_empty() && until >= self.kernel.lease_until {
            self.kernel.lease_until = until;
            return Ok(Some(Input::Renewed { until }));
        }

        let request = KernelRequest::Renew(until);
        self.kernel.queue.push_back((self.tick, request));
        Ok(None)
    }

    fn record_event(&self, event: &Event, output: &mut StepOutput) {
        output.log(|| format!("{event:?}"));

        if let Event::LeaseExpired
        | Event::RenewalFailed
        | Event::Stalled { .. }
        | Event::HostDown { .. } = event
        {
            output.fault_event = Some(format!("{}: {event:?}", name(self.index)));
        }
    }
}

/// Returns the requested state of the slice as a single word.
fn describe_change(change: &Change) -> String {
    let state = change
        .slices
        .get(SERVICE)
        .map(|held| format!("{:?}", held.state(0)));
    state.unwrap_or_else(|| "none".into()).to_lowercase()
}
