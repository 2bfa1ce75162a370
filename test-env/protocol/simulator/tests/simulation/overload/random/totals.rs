//! Adds up the results of several runs.

use std::fmt;

use super::invariants::{broken_returns, has_lock_out, steady_departures};
use super::run::Record;

#[derive(Default)]
pub struct Totals {
    runs: u32,
    lost_percent_sum: f64,
    pub lock_outs: usize,
    pub excused_broken_returns: usize,
    pub last_resort_returns: usize,
    early_departures: usize,
    pub late_departures: usize,
}

impl Totals {
    pub fn add(&mut self, record: &Record) {
        self.runs += 1;
        self.lost_percent_sum += record.lost_percent();
        self.lock_outs += usize::from(has_lock_out(record));

        let (as_healthy, as_last_resort) = broken_returns(record);
        self.excused_broken_returns += as_healthy;
        self.last_resort_returns += as_last_resort;

        let [early, late] = steady_departures(record);
        self.early_departures += early;
        self.late_departures += late;
    }

    pub fn lost_percent(&self) -> f64 {
        self.lost_percent_sum / f64::from(self.runs)
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:4.1} % lost, lock-outs in {} of {} runs, broken hosts returned {} times as healthy \
             and {} as a last resort, {} and then {} departures",
            self.lost_percent(),
            self.lock_outs,
            self.runs,
            self.excused_broken_returns,
            self.last_resort_returns,
            self.early_departures,
            self.late_departures
        )
    }
}
