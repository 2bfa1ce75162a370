//! Interprets what the kernel knows about missing probes: how far they get, and whether client
//! frames arrive.

use std::time::Duration;

use onemac_core::delivery::{Arrival, IpVersion, PerVersion};
use onemac_core::time::Time;

use super::history::ProbeHistory;

/// A probe seen by the kernel must be at least this much later than the last received probe to
/// count as a different one.
const MIN_PROBE_GAP: Duration = Duration::from_millis(150);
/// Resolution of the kernel's probe timestamps.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_millis(20);
/// Time without client frames after which none are considered to be arriving.
const NO_TRAFFIC_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a client frame counts as evidence that clients are still reaching this host.
const CLIENT_FRAME_MAX_AGE: Duration = Duration::from_secs(2);

/// What the driver must collect.
#[derive(Clone, Copy, Debug, Default)]
pub struct WantedEvidence {
    /// Read the kernel's probe counters.
    pub counters: bool,
    /// Also count the probes that reach the firewall's input rules.
    pub trace: bool,
    /// Watch for client frames that are sent to the cluster MAC.
    pub client_frames: bool,
    /// The IP versions in which a route or address that the previous agent has lost counts for
    /// [`Evidence::cannot_serve`].
    pub earlier_loss: PerVersion<bool>,
}

/// What the driver has collected.
#[derive(Clone, Copy, Debug, Default)]
pub struct Evidence {
    /// The latest reading of the probe counters, if they are wanted and have been read.
    pub counters: Option<CounterReading>,
    /// The IP versions of the client frames since the previous tick, or `None` if the driver is not
    /// watching.
    pub client_frames: Option<PerVersion<bool>>,
    /// The IP versions of the VIP traffic that has bypassed the ingress rules since the previous
    /// tick, or `None` if the packet path is down, or the rules have just been installed.
    pub bypassing_frames: Option<PerVersion<bool>>,
    /// The IP versions whose clients this host cannot serve for a reason that probes do not detect,
    /// such as a broken return path.
    pub cannot_serve: PerVersion<bool>,
}

/// Time since the kernel last saw a probe at each point, or `None` if it has not seen one recently.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProbeAges {
    /// On the service interface.
    pub interface: Option<Duration>,
    /// At the firewall's input rules.
    pub input: Option<Duration>,
}

/// A reading of the kernel's probe counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct CounterReading {
    /// When the reading was requested.
    pub at: Time,
    /// The counters of each IP version.
    pub ages: PerVersion<ProbeAges>,
    /// How long probes have been counted at the input rules.
    pub traced_for: Duration,
}

impl CounterReading {
    /// Returns where the probes of an IP version are being lost, or `None` if the last one arrived
    /// before tracing started. `by_frames` is the result if no probes reach the interface.
    pub(super) fn locate_loss(
        &self,
        history: &ProbeHistory,
        version: IpVersion,
        by_frames: Arrival,
    ) -> Option<Arrival> {
        let ProbeAges { interface, input } = *self.ages.get(version);

        // Only the probes after the last one that this agent received are of interest.
        let last_received = history.newest(version) + MIN_PROBE_GAP;
        let input = input.filter(|age| self.at - *age > last_received);
        let interface = interface.filter(|age| self.at - *age > last_received);

        match (input, interface) {
            (Some(_), _) => Some(Arrival::Filtered),
            (None, Some(age)) if age + TIMESTAMP_RESOLUTION < self.traced_for => {
                Some(Arrival::Dropped)
            }
            (None, Some(_)) if self.traced_for < history.silence_timeout() => None,
            (None, _) => Some(by_frames),
        }
    }
}

/// When client frames last arrived.
#[derive(Debug, Default)]
pub(super) struct ClientFrames {
    watching_since: Option<Time>,
    last: PerVersion<Option<Time>>,
}

impl ClientFrames {
    pub(super) fn update(&mut self, now: Time, arrived: Option<PerVersion<bool>>) {
        let Some(arrived) = arrived else {
            *self = ClientFrames::default();
            return;
        };

        self.watching_since.get_or_insert(now);
        for version in IpVersion::BOTH {
            if *arrived.get(version) {
                *self.last.get_mut(version) = Some(now);
            }
        }
    }

    /// Returns whether client frames of any of these IP versions have been arriving.
    pub(super) fn arrival(&self, now: Time, versions: PerVersion<bool>) -> Arrival {
        let Some(since) = self.watching_since else {
            return Arrival::Unknown;
        };

        let versions = IpVersion::BOTH
            .into_iter()
            .filter(|version| *versions.get(*version));
        match versions.filter_map(|version| *self.last.get(version)).max() {
            Some(at) if now.since(at) < CLIENT_FRAME_MAX_AGE => Arrival::Clients,
            last if now.since(last.unwrap_or(since)) >= NO_TRAFFIC_TIMEOUT => Arrival::Nothing,
            _ => Arrival::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A probe that arrived before the input rules were traced says nothing about those rules. A
    /// firewall may be dropping only the probes, in which case the host must keep its slices.
    #[test]
    fn only_traced_probes_count_as_dropped() {
        let ms = Duration::from_millis;
        let history = ProbeHistory::new(Time::from_millis(10_000), 2, 1, ms(800));
        let lost = |interface: Option<u64>, input: Option<u64>, traced_for| {
            let v4 = ProbeAges {
                interface: interface.map(ms),
                input: input.map(ms),
            };
            let ages = PerVersion {
                v4,
                v6: ProbeAges::default(),
            };
            let reading = CounterReading {
                at: Time::from_millis(12_000),
                ages,
                traced_for: ms(traced_for),
            };
            reading.locate_loss(&history, IpVersion::V4, Arrival::Nothing)
        };
        assert_eq!(lost(Some(100), None, 0), None);
        assert_eq!(lost(Some(300), None, 200), None);
        assert_eq!(lost(Some(100), None, 200), Some(Arrival::Dropped));
        assert_eq!(lost(Some(100), Some(100), 200), Some(Arrival::Filtered));
        assert_eq!(
            lost(None, None, 0),
            Some(Arrival::Nothing),
            "no probe arrives, so there is no need to wait"
        );
        assert_eq!(
            lost(Some(900), None, 800),
            Some(Arrival::Nothing),
            "no probe since tracing started"
        );
    }

    #[test]
    fn client_frames_are_tracked_per_ip_version() {
        let (at, mut frames) = (Time::from_millis, ClientFrames::default());
        let [v4, v6] = [true, false].map(|v4| PerVersion { v4, v6: !v4 });
        frames.update(at(0), Some(v4));
        assert_eq!(
            [v4, v6].map(|of| frames.arrival(at(200), of)),
            [Arrival::Clients, Arrival::Unknown]
        );
        assert_eq!(
            [v4, v6].map(|of| frames.arrival(at(500), of)),
            [Arrival::Clients, Arrival::Nothing]
        );
        assert_eq!(frames.arrival(at(2000), v4), Arrival::Nothing);
        frames.update(at(2000), None);
        assert_eq!(frames.arrival(at(3000), v4), Arrival::Unknown);
    }
}
