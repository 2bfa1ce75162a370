//! Compares the results with the performance targets and formats them as a table or as JSON.

use anyhow::{Context, Result};
use onemac_test_env::{median_difference, median_ratio};
use serde_json::json;

use super::contender::{
    BARE, MANY_SERVICES, MANY_SERVICES_CATCH_ALL, ONE_SERVICE, ONEMAC, ONEMAC_FEW_SLICES,
    ONEMAC_MANY_SLICES, ONEMAC_MANY_VIPS, TWO_SERVICES, TWO_SERVICES_CATCH_ALL, XT_CLUSTER,
    XT_CLUSTER_EMULATED,
};
use super::measure::{Measurement, RunParams};
use crate::target::Target;

/// Maximum cost, as a multiple of the bare drop rule.
const MAX_RATIO_TO_BARE: f64 = 1.35;
/// Maximum cost, as a multiple of the `xt_cluster` recipe.
const MAX_RATIO_TO_XT_CLUSTER: f64 = 0.6;
/// Maximum ratio between two costs that are expected to be equal.
const MAX_VARIATION_RATIO: f64 = 1.05;
/// Maximum cost with any number of services, as a multiple of the cost with one service.
const MAX_RATIO_TO_ONE_SERVICE: f64 = 1.1;

/// Results of a run.
#[derive(Debug)]
pub struct Outcome {
    /// One result per contender.
    pub figures: Vec<Measurement>,
    /// The performance targets with their measured ratios.
    pub targets: Vec<Target>,
    /// Parameters of the measurement.
    pub effort: RunParams,
}

/// Evaluates the project's performance targets against the given results.
///
/// # Errors
/// Returns an error if a contender that a target refers to was not measured.
pub fn evaluate_targets(figures: &[Measurement]) -> Result<Vec<Target>> {
    let cluster = if find(figures, XT_CLUSTER).is_ok() {
        XT_CLUSTER
    } else {
        XT_CLUSTER_EMULATED
    };
    let mut targets = Vec::new();
    for (of, at_most) in [
        (BARE, MAX_RATIO_TO_BARE),
        (cluster, MAX_RATIO_TO_XT_CLUSTER),
    ] {
        let measured = ratio(find(figures, ONEMAC)?, find(figures, of)?);
        targets.push(Target::new(format!("{ONEMAC} / {of}"), measured, at_most));
    }
    for (one, other) in [
        (ONEMAC_MANY_SLICES, ONEMAC_FEW_SLICES),
        (ONEMAC_MANY_VIPS, ONEMAC),
    ] {
        let forth = ratio(find(figures, one)?, find(figures, other)?);
        let measured = forth.max(1.0 / forth);
        let description = format!("{one} and {other}, slower / faster");
        targets.push(Target::new(description, measured, MAX_VARIATION_RATIO));
    }
    for many in [
        TWO_SERVICES,
        TWO_SERVICES_CATCH_ALL,
        MANY_SERVICES,
        MANY_SERVICES_CATCH_ALL,
    ] {
        let measured = ratio(find(figures, many)?, find(figures, ONE_SERVICE)?);
        targets.push(Target::new(
            format!("{many} / 1"),
            measured,
            MAX_RATIO_TO_ONE_SERVICE,
        ));
    }
    Ok(targets)
}

fn find<'a>(figures: &'a [Measurement], name: &str) -> Result<&'a Measurement> {
    figures
        .iter()
        .find(|figure| figure.name == name)
        .with_context(|| format!("\"{name}\" was not measured"))
}

/// Returns the cost of `one` as a multiple of `other`.
pub fn ratio(one: &Measurement, other: &Measurement) -> f64 {
    median_ratio(&one.ns, &other.ns)
}

fn quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = share * (sorted.len() - 1) as f64;
    let (low, high) = (
        sorted[middle.floor() as usize],
        sorted[middle.ceil() as usize],
    );
    low + (high - low) * middle.fract()
}

impl Outcome {
    /// Formats the results as a human-readable table.
    pub fn table(&self) -> String {
        let (baseline, baseline_name) = match find(&self.figures, BARE) {
            Ok(bare) => (bare, "bare"),
            Err(_) => (&self.figures[0], "first"),
        };

        let ratio_heading = format!("x {baseline_name}");
        let difference_heading = format!("ns over {baseline_name}");
        let mut text = format!(
            "{:<30} {:>8} {:>15} {ratio_heading:>8} {difference_heading:>14}\n",
            "ns per packet", "median", "10-90 %"
        );

        for figure in &self.figures {
            text += &format!(
                "{:<30} {:>8.0} {:>7.0}-{:<7.0} {:>8.3} {:>14.0}\n",
                figure.name,
                quantile(&figure.ns, 0.5),
                quantile(&figure.ns, 0.1),
                quantile(&figure.ns, 0.9),
                ratio(figure, baseline),
                median_difference(&figure.ns, &baseline.ns),
            );
        }

        text += &format!(
            "\n{} rounds of {} {:?} frames in batches of {}; medians of CPU time on one core.\n\n",
            self.effort.rounds, self.effort.frames, self.effort.transport, self.effort.batch
        );
        for target in &self.targets {
            text += &format!("{target}\n");
        }
        text
    }

    /// Formats the results as JSON.
    ///
    /// # Errors
    /// Returns an error if serialisation fails, which does not happen in practice.
    pub fn json(&self) -> Result<String> {
        let figures: Vec<_> = self
            .figures
            .iter()
            .map(|figure| {
                json!({
                    "name": figure.name,
                    "what": figure.description,
                    "accepted_clients": figure.accepted_clients,
                    "median_ns": quantile(&figure.ns, 0.5),
                    "p10_ns": quantile(&figure.ns, 0.1),
                    "p90_ns": quantile(&figure.ns, 0.9),
                })
            })
            .collect();
        let all = json!({
            "rounds": self.effort.rounds,
            "frames": self.effort.frames,
            "batch": self.effort.batch,
            "transport": format!("{:?}", self.effort.transport).to_lowercase(),
            "figures": figures,
            "targets": self.targets,
        });
        serde_json::to_string_pretty(&all).context("writing JSON")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(name: &str, ns: &[f64]) -> Measurement {
        Measurement {
            name: name.into(),
            description: String::new(),
            accepted_clients: 0,
            ns: ns.to_vec(),
        }
    }

    fn all_met(ours: f64, cluster: f64, many_vips: f64) -> bool {
        of_services(ours, cluster, many_vips, ours)
    }

    fn of_services(ours: f64, cluster: f64, many_vips: f64, services: f64) -> bool {
        let figures = vec![
            figure(BARE, &[100.0]),
            figure(XT_CLUSTER, &[cluster]),
            figure(ONEMAC, &[ours]),
            figure(ONEMAC_FEW_SLICES, &[ours]),
            figure(ONEMAC_MANY_SLICES, &[ours]),
            figure(ONEMAC_MANY_VIPS, &[many_vips]),
            figure(ONE_SERVICE, &[ours]),
            figure(TWO_SERVICES, &[ours]),
            figure(TWO_SERVICES_CATCH_ALL, &[ours]),
            figure(MANY_SERVICES, &[services]),
            figure(MANY_SERVICES_CATCH_ALL, &[ours]),
        ];
        evaluate_targets(&figures)
            .unwrap()
            .iter()
            .all(Target::is_met)
    }

    #[test]
    fn each_target_can_be_missed() {
        assert!(all_met(135.0, 226.0, 141.0));
        assert!(
            !all_met(136.0, 500.0, 136.0),
            "slower than 1.35 times the bare drop"
        );
        assert!(
            !all_met(135.0, 220.0, 135.0),
            "slower than 0.6 of xt_cluster"
        );
        assert!(!all_met(120.0, 405.0, 130.0), "32 VIPs slower than one");
        assert!(!all_met(120.0, 405.0, 110.0), "one VIP slower than 32");
        assert!(of_services(120.0, 405.0, 120.0, 132.0));
        assert!(
            !of_services(120.0, 405.0, 120.0, 133.0),
            "32 services slower than 1.1 times one"
        );
    }

    #[test]
    fn ratio_is_computed_per_round() {
        let slow_while = figure("a", &[120.0, 240.0, 120.0]);
        assert_eq!(
            ratio(&slow_while, &figure("b", &[100.0, 200.0, 100.0])),
            1.2
        );
    }

    #[test]
    fn quantiles_interpolate() {
        assert_eq!(quantile(&[4.0, 1.0, 3.0, 2.0], 0.5), 2.5);
        assert_eq!(quantile(&[7.0], 0.9), 7.0);
    }
}
