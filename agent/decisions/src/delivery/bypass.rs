//! Recognises that VIP traffic bypasses this host's ingress rules, as it does if tc passes it
//! through an ifb device. With flooding, the host drops such frames. In relay mode, it accepts them
//! all, and relays none.
//!
//! A frame that returns from an ifb device skips the netdev ingress hook. With flooding, it then
//! reaches the macvlan interface, where the tc filters drop it. With a multicast cluster MAC, only
//! probes count, because the host's other macvlan interfaces send to it directly.
//!
//! In relay mode, a bypass suspends the relay test, but moves no clients.

use std::time::Duration;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;

/// Number of ticks with such frames that show a lasting fault. A flush of the ruleset lets frames
/// through as well, but only until the agent has restored it.
const CONFIRMING_TICKS: u8 = 3;
/// How long such a frame casts doubt on the client frames, before the fault is confirmed.
const DOUBT: Duration = Duration::from_millis(500);
/// Time without such frames after which they are forgotten. The clients that send them may be rare.
const MEMORY: Duration = Duration::from_secs(15);

/// The recent frames that have bypassed the rules.
#[derive(Debug, Default)]
pub(super) struct Bypass {
    sightings: PerVersion<Option<Sightings>>,
}

#[derive(Clone, Copy, Debug)]
struct Sightings {
    ticks: u8,
    last: Time,
}

impl Bypass {
    /// Records [`Evidence::bypassing_frames`](super::Evidence::bypassing_frames).
    pub(super) fn update(&mut self, now: Time, arrived: Option<PerVersion<bool>>) {
        let Some(arrived) = arrived else {
            *self = Bypass::default();
            return;
        };

        for version in IpVersion::BOTH {
            let sightings = self.sightings.get_mut(version);
            sightings.take_if(|sightings| now.since(sightings.last) >= MEMORY);

            if *arrived.get(version) {
                let earlier = sightings.map_or(0, |sightings| sightings.ticks);
                *sightings = Some(Sightings {
                    ticks: earlier.saturating_add(1),
                    last: now,
                });
            }
        }
    }

    pub(super) fn is_confirmed(&self, version: IpVersion) -> bool {
        let sightings = self.sightings.get(version);
        sightings.is_some_and(|sightings| sightings.ticks >= CONFIRMING_TICKS)
    }

    /// Returns whether the rules may not have seen the client frames of an IP version.
    pub(super) fn is_suspected(&self, now: Time, version: IpVersion) -> bool {
        let sightings = self.sightings.get(version);
        let is_recent = sightings.is_some_and(|sightings| now.since(sightings.last) < DOUBT);
        is_recent || self.is_confirmed(version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use IpVersion::{V4, V6};

    const ONLY_V4: Option<PerVersion<bool>> = Some(PerVersion {
        v4: true,
        v6: false,
    });

    fn after_frames_at(times_ms: &[u64]) -> Bypass {
        let mut bypass = Bypass::default();
        for at in times_ms {
            bypass.update(Time::from_millis(*at), ONLY_V4);
        }
        bypass
    }

    #[test]
    fn brief_bypass_casts_only_a_brief_doubt() {
        let bypass = after_frames_at(&[0, 200]);
        assert!(!bypass.is_confirmed(V4));
        assert!(bypass.is_suspected(Time::from_millis(400), V4));
        assert!(!bypass.is_suspected(Time::from_millis(700), V4));
    }

    #[test]
    fn lasting_bypass_is_confirmed_for_its_ip_version() {
        let bypass = after_frames_at(&[0, 1000, 3000]);
        assert!(bypass.is_confirmed(V4));
        assert!(bypass.is_suspected(Time::from_millis(9000), V4));
        assert!(!bypass.is_suspected(Time::from_millis(3000), V6));
    }

    #[test]
    fn bypass_ends_with_the_watch_or_after_a_silence() {
        let mut unwatched = after_frames_at(&[0, 200, 400]);
        unwatched.update(Time::from_millis(600), None);
        assert!(!unwatched.is_confirmed(V4));

        let mut silent = after_frames_at(&[0, 200, 400]);
        silent.update(Time::from_millis(400) + MEMORY, Some(PerVersion::default()));
        assert!(!silent.is_confirmed(V4));
    }
}
