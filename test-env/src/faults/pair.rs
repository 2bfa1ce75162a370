//! Fault injection that the tests of a pair share with `test-env/bench/pair`.

use std::{panic, thread};

use anyhow::Result;

use crate::clients::numbered::{PRIORITY_ABOVE_AGENTS, set_realtime_priority};
use crate::lab::Lab;

/// Makes the switch drop the frames that match an nft expression.
///
/// # Errors
/// Returns an error if nft rejects the rule.
pub fn drop_at_switch(lab: &Lab, frames: &str) -> Result<()> {
    let rules = format!(
        "table bridge fault {{ chain forward {{ type filter hook forward priority 0; {frames} \
         drop; }}; }}"
    );
    lab.switch().netns().run("nft", &[&rules]).map(drop)
}

/// Undoes every [`drop_at_switch`].
///
/// # Errors
/// Returns an error if the switch drops nothing.
pub fn repair_switch(lab: &Lab) -> Result<()> {
    lab.switch()
        .netns()
        .run("nft", &["delete table bridge fault"])
        .map(drop)
}

/// Runs `fault` on a thread with real-time priority, so that a busy machine does not prolong its
/// sleeps.
pub fn with_exact_timing<T: Send>(fault: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let thread = scope.spawn(|| {
            set_realtime_priority(PRIORITY_ABOVE_AGENTS);
            fault()
        });
        thread
            .join()
            .unwrap_or_else(|error| panic::resume_unwind(error))
    })
}
