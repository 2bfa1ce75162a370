//! Runs the `on_event` command once per event, passing the event as JSON on standard input.

use std::path::Path;
use std::time::Duration;

use onemac_checks::Hook;

use crate::control::client;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::host::EVENT_HOOK_FAILED;
use crate::observe::events::Event;
use crate::observe::warnings::Warnings;

/// Timeout after which the command is killed.
const LIMIT: Duration = Duration::from_secs(10);
/// Maximum backlog of events for a slow command. Beyond that the oldest are skipped, since a
/// notification that arrives hours late is useless.
const MAX_BACKLOG: usize = 50;
/// Delay before reconnecting to the agent.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The result of delivering one or more events.
#[derive(Debug)]
pub enum Delivery {
    /// The command succeeded.
    Done,
    /// The command failed for the given reason.
    Failed(String),
    /// This many events were skipped because the command was too slow.
    Skipped(u64),
}

/// Delivers every event with an ID greater than `after` to the command. Never returns.
///
/// `after` is advanced before each attempt, so an event that causes a panic is not tried again.
pub async fn deliver(mut hook: Hook, run_dir: &Path, after: &mut u64, report: impl Fn(Delivery)) {
    loop {
        let url_path = format!("/events?after={after}&wait=true");
        let Ok(events) = client::get::<Vec<Event>>(run_dir, &url_path).await else {
            tokio::time::sleep(RECONNECT_DELAY).await;
            continue;
        };
        if events.is_empty() {
            continue;
        }

        // Skip events that the agent has already discarded or that exceed the backlog limit.
        let first_id = events[events.len().saturating_sub(MAX_BACKLOG)].id;
        let skipped = first_id.saturating_sub(*after + 1);
        if skipped > 0 {
            report(Delivery::Skipped(skipped));
        }

        for event in events.iter().filter(|event| event.id >= first_id) {
            *after = event.id;
            let Ok(mut json) = serde_json::to_vec(event) else {
                continue;
            };
            json.push(b'\n');

            match hook.run(&json, LIMIT).await {
                Ok(()) => report(Delivery::Done),
                Err(error) => report(Delivery::Failed(error)),
            }
        }
    }
}

/// Counts of delivered and undelivered events.
#[derive(Debug, Default)]
pub struct Deliveries {
    pub delivered: u64,
    pub undelivered: u64,
    /// Why the last command failed, or `None` if it succeeded.
    failure: Option<String>,
}

impl Deliveries {
    pub fn count(&mut self, delivery: Delivery) {
        match delivery {
            Delivery::Done => {
                self.delivered += 1;
                self.failure = None;
            }
            Delivery::Failed(why) => {
                self.undelivered += 1;
                self.failure = Some(why);
            }
            Delivery::Skipped(events) => self.undelivered += events,
        }
    }

    /// Raises a warning while the command is failing, and clears it otherwise.
    pub fn update_warning(&self, warnings: &Warnings) {
        let fault = self
            .failure
            .clone()
            .map(|error| LocalFault::EventHookFailed {
                error,
                undelivered: self.undelivered,
            });
        warnings.set(&EVENT_HOOK_FAILED, fault);
    }

    /// Clears the failure warning after the command has been removed from the configuration.
    pub fn clear_warning(&mut self, warnings: &Warnings) {
        if self.failure.take().is_some() {
            warnings.clear(&EVENT_HOOK_FAILED);
        }
    }
}
