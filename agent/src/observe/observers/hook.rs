//! The command of `on_event`: it gets one event at a time, as JSON on its standard input.

use std::path::Path;
use std::time::Duration;

use onemac_checks::Hook;

use crate::control::client;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::host::EVENT_HOOK_FAILED;
use crate::observe::events::Event;
use crate::observe::warnings::Warnings;

/// Time limit of a command, after which it is killed.
const LIMIT: Duration = Duration::from_secs(10);
/// Maximum number of events that wait for a slow command; of more, the oldest are left out. A call that comes hours
/// late is of no use.
const WAITING: usize = 50;
/// Pause between two questions to an agent that does not answer.
const REST: Duration = Duration::from_secs(1);

/// Result for one event, or for several.
#[derive(Debug)]
pub enum Delivery {
    /// The command has succeeded.
    Done,
    /// The command has failed, for this reason.
    Failed(String),
    /// Number of events left out because the command was too slow.
    LeftOut(u64),
}

/// Gives the command all events after this one, for ever.
pub async fn deliver(mut hook: Hook, run_dir: &Path, mut after: u64, tell: impl Fn(Delivery)) {
    loop {
        let question = format!("/events?after={after}&wait=true");
        let Ok(events) = client::ask::<Vec<Event>>(run_dir, &question).await else {
            tokio::time::sleep(REST).await;
            continue;
        };
        let Some(last) = events.last() else { continue };
        // Those that the agent no longer had, and those that would come too late.
        let first = events[events.len().saturating_sub(WAITING)].id;
        let left_out = first.saturating_sub(after + 1);
        if left_out > 0 {
            tell(Delivery::LeftOut(left_out));
        }
        after = last.id;
        for event in events.iter().filter(|event| event.id >= first) {
            let Ok(mut json) = serde_json::to_vec(event) else { continue };
            json.push(b'\n');
            tell(hook.run(&json, LIMIT).await.map_or_else(Delivery::Failed, |()| Delivery::Done));
        }
    }
}

/// Numbers of events that were delivered and not delivered.
#[derive(Debug, Default)]
pub struct Deliveries {
    pub delivered: u64,
    pub undelivered: u64,
    /// Reason of the last command's failure; `None` if it succeeded.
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
            Delivery::LeftOut(events) => self.undelivered += events,
        }
    }

    /// Warns for as long as the command fails.
    pub fn tell(&self, warnings: &Warnings) {
        let fault = |error| LocalFault::EventHookFailed { error, undelivered: self.undelivered };
        warnings.set_fault(&EVENT_HOOK_FAILED, self.failure.clone().map(fault));
    }

    /// There is no command any more.
    pub fn forget(&mut self, warnings: &Warnings) {
        if self.failure.take().is_some() {
            warnings.set_fault(&EVENT_HOOK_FAILED, None);
        }
    }
}
