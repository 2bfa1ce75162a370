//! Each host's packet rate over the last hour, for the charts of the web page and `onemac top`.
//!
//! Every agent keeps its own history in memory, from the rates that the hosts publish anyway.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// The time over which each rate is measured.
pub const INTERVAL: Duration = Duration::from_secs(10);
/// How long a display reuses the history before it queries the agent again.
pub const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

const SAMPLES_PER_MINUTE: usize = 60 / INTERVAL.as_secs() as usize;
const MAX_SAMPLES: usize = 60 * SAMPLES_PER_MINUTE;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct History {
    /// Time of the latest samples, in seconds since the Unix epoch.
    latest_s: u64,
    /// Packets per second, oldest first. A sample is `None` if the rate was unknown.
    hosts: BTreeMap<String, VecDeque<Option<f32>>>,
}

/// A host's highest rate.
#[derive(Clone, Debug, PartialEq)]
pub struct Peak {
    pub rate: f64,
    /// The time of day in UTC, such as `03:10`.
    pub time: String,
}

impl History {
    /// Appends a sample for each host, after a gap of `missed` samples. Forgets all other hosts.
    pub fn record(&mut self, unix_s: u64, missed: usize, rates: BTreeMap<String, Option<f64>>) {
        self.latest_s = unix_s;
        self.hosts.retain(|host, _| rates.contains_key(host));

        for (host, rate) in rates {
            let samples = self.hosts.entry(host).or_default();
            samples.extend(std::iter::repeat_n(None, missed.min(MAX_SAMPLES)));
            samples.push_back(rate.map(|rate| rate as f32));
            samples.drain(..samples.len().saturating_sub(MAX_SAMPLES));
        }
    }

    /// Returns the time that a chart covers. It is less than an hour while the history is short.
    pub fn span_minutes(&self) -> usize {
        let longest = self.hosts.values().map(VecDeque::len).max().unwrap_or(0);
        let minutes = longest.div_ceil(SAMPLES_PER_MINUTE);
        minutes.max(1).next_multiple_of(5)
    }

    /// Returns a host's peak. Its `current` rate counts too, since that may not be recorded yet.
    pub fn peak(&self, host: &str, current: Option<f64>) -> Option<Peak> {
        let newest_first = self.hosts.get(host)?.iter().rev();
        let (age, rate) = (0..)
            .zip(newest_first)
            .filter_map(|(age, rate)| Some((age, f64::from((*rate)?))))
            .chain(current.map(|rate| (0, rate)))
            .max_by(|(_, a), (_, b)| a.total_cmp(b))?;

        let time = Duration::from_secs(self.latest_s).saturating_sub(INTERVAL * age);
        let timestamp = humantime::format_rfc3339(SystemTime::UNIX_EPOCH + time).to_string();
        Some(Peak {
            rate,
            time: timestamp.get(11..16)?.into(),
        })
    }

    /// Returns the highest rate of any host, which is the scale that all charts share.
    pub fn highest_rate(&self) -> Option<f64> {
        let rates = self.hosts.values().flatten().flatten();
        rates.copied().reduce(f32::max).map(f64::from)
    }

    /// Divides the span into columns, oldest first, and returns the host's highest rate in each.
    pub fn columns(&self, host: &str, count: usize) -> Vec<Option<f64>> {
        let Some(samples) = self.hosts.get(host) else {
            return vec![None; count];
        };
        let span = self.span_minutes() * SAMPLES_PER_MINUTE;
        let mut padded = vec![None; span - samples.len()];
        padded.extend(samples.iter().map(|rate| rate.map(f64::from)));

        let columns = (0..count).map(|column| {
            let start = column * span / count;
            let end = ((column + 1) * span / count).max(start + 1);
            padded[start..end]
                .iter()
                .flatten()
                .copied()
                .reduce(f64::max)
        });
        columns.collect()
    }

    /// Returns a history that ends at 01:00, in which each host has the same number of samples.
    #[cfg(test)]
    pub fn example(hosts: &[(&str, &[f64])]) -> Self {
        let mut history = History::default();
        for index in 0..hosts[0].1.len() {
            let rates = hosts
                .iter()
                .map(|(host, rates)| (host.to_string(), Some(rates[index])));
            history.record(3600, 0, rates.collect());
        }
        history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_is_kept_for_an_hour() {
        let mut rates = vec![1.0; MAX_SAMPLES];
        rates[0] = 900.0;
        let mut history = History::example(&[("a", &rates)]);
        assert_eq!(history.peak("a", None).unwrap().time, "00:00");
        assert_eq!(history.columns("a", 2), [Some(900.0), Some(1.0)]);

        history.record(3610, 0, [("a".into(), Some(2.0))].into());
        assert_eq!(history.highest_rate(), Some(2.0));
        assert_eq!(history.span_minutes(), 60);
    }

    #[test]
    fn pause_leaves_a_gap_and_removed_hosts_are_forgotten() {
        let mut history = History::example(&[("a", &[5.0]), ("b", &[9.0])]);
        history.record(3890, 28, [("a".into(), Some(2.0))].into());

        assert_eq!(history.columns("a", 3), [Some(5.0), None, Some(2.0)]);
        assert_eq!(history.peak("b", None), None);
    }
}
