//! Measures for how long ordinary processes get no CPU.
//!
//! Hooks run at normal priority, so they are late while the agents of other labs keep every CPU busy.
//! `retry_on_disturbance` does not notice that, because it watches at real-time priority.

use std::mem;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const SLEEP: Duration = Duration::from_millis(50);

/// The measurement ends when this is dropped.
pub struct Starvation {
    total: Arc<Mutex<Duration>>,
}

impl Starvation {
    pub fn watch() -> Self {
        let total: Arc<Mutex<Duration>> = Arc::default();
        let record = Arc::downgrade(&total);

        thread::spawn(move || {
            while let Some(total) = record.upgrade() {
                let fell_asleep = Instant::now();
                thread::sleep(SLEEP);
                *total.lock() += fell_asleep.elapsed().saturating_sub(SLEEP);
            }
        });
        Starvation { total }
    }

    /// Returns the time that a thread has waited for a CPU since the last call.
    pub fn take(&self) -> Duration {
        mem::take(&mut self.total.lock())
    }
}
