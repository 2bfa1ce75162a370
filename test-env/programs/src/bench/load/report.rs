//! The results, as text or JSON.

use std::fmt;

use serde::Serialize;

use super::cases::Scenario;
use super::cluster::{Contender, Setup};
use super::timeline::Timeline;

/// The result of one phase.
#[derive(Serialize)]
pub struct Row {
    #[serde(flatten)]
    pub scenario: Scenario,
    #[serde(flatten)]
    pub contender: Contender,
    pub phase: &'static str,
    pub capacity_per_second: f64,
    pub capacity_used_percent: f64,
    /// The capacity used, relative to [`Setup::Direct`].
    pub percent_of_control: Option<f64>,
    pub lost_percent: f64,
    pub clients_hurt: usize,
    pub clients_moved: usize,
    /// The time from a fault until all clients were served again, if they were.
    pub failover_ms: Option<u128>,
    #[serde(flatten)]
    pub timeline: Option<Timeline>,
}

/// Compares the rows of one scenario with its control, if it has one.
pub fn compare_with_control(rows: &mut [Row]) {
    let controls: Vec<_> = rows
        .iter()
        .filter(|row| row.contender.setup == Setup::Direct)
        .map(|row| (row.phase, row.capacity_used_percent))
        .collect();

    for row in rows {
        let control = controls.iter().find(|(phase, _)| *phase == row.phase);
        row.percent_of_control = control.map(|(_, used)| 100.0 * row.capacity_used_percent / used);
    }
}

impl fmt::Display for Row {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Scenario {
            case,
            server,
            hosts,
        } = self.scenario;
        let label = format!(
            "{case:?}, {hosts} x {server:?}, {}, {}",
            self.contender, self.phase
        );
        write!(
            out,
            "{label:<52}{:>4.0} % of {:>5.0}/s used,{:>6.2} % lost,{:>5} clients hurt,{:>5} moved",
            self.capacity_used_percent,
            self.capacity_per_second,
            self.lost_percent,
            self.clients_hurt,
            self.clients_moved
        )?;

        if let Some(percent) = self.percent_of_control {
            write!(out, ", {percent:.0} % of the control")?;
        }
        if let Some(ms) = self.failover_ms {
            write!(out, ", failover in {ms} ms")?;
        }
        match &self.timeline {
            Some(timeline) => write_timeline(out, timeline),
            None => Ok(()),
        }
    }
}

fn write_timeline(out: &mut fmt::Formatter<'_>, timeline: &Timeline) -> fmt::Result {
    write!(out, ", {} slices moved", timeline.slices_moved)?;

    for period in timeline.serving_hosts.chunk_by(PartialEq::eq) {
        write!(out, ", {} hosts serving for {} s", period[0], period.len())?;
    }

    for code in &timeline.warnings {
        write!(out, ", {code}")?;
    }
    Ok(())
}
