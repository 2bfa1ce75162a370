//! One round of the comparison, which runs on a thread of its own: it reads the kernel's sets and
//! counts the slices.

use std::time::Duration;

use onemac_core::time::Time;
use onemac_decisions::comparison::{Comparison, Outcome, RETENTION, Reading, Sighting, Situation};
use onemac_rules::SIGHTING_RETENTION;
use onemac_rules::netlink::{Error, Netfilter};

use crate::kernel::netfilter::with_kept_socket;
use crate::util::clock;

const _: () = assert!(RETENTION.as_millis() == SIGHTING_RETENTION.as_millis());

/// The kernel gives ages, so a slower reading would not say precisely enough when a slice was seen.
const MAX_READING_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Rounds {
    comparison: Comparison,
    is_watching: bool,
    has_overflowed: bool,
}

impl Rounds {
    /// Returns the time of the counts, and the outcome.
    pub fn run(&mut self, situation: &Situation) -> (Time, Outcome) {
        let now = clock::now();
        let result = with_kept_socket(|rules| self.read(rules, now));
        let reading = result.unwrap_or_else(|error| {
            tracing::debug!("cannot read the served slices: {error}");
            None
        });
        let reading = reading.filter(|_| clock::now().since(now) <= MAX_READING_TIME);

        let outcome = self.comparison.step(now, situation, reading.as_ref());
        self.is_watching = !outcome.watched.is_empty();
        (now, outcome)
    }

    /// Returns `None` if the served slices may have overflowed.
    fn read(&mut self, rules: &mut Netfilter, now: Time) -> Result<Option<Reading>, Error> {
        let served = rules.served_slices()?;
        let tried = if self.is_watching {
            rules.tried_slices()?
        } else {
            Vec::new()
        };

        if served.is_none() && !self.has_overflowed {
            self.has_overflowed = true;
            tracing::warn!(
                "this host serves too many slices and ports at once to count them, so it is left \
                 out of the comparison of hosts while it is that busy; fewer `slices` avoid that"
            );
        }

        Ok(served.map(|served| Reading {
            served: with_times(now, &served),
            tried: with_times(now, &tried),
        }))
    }
}

fn with_times(now: Time, sightings: &[onemac_rules::Sighting]) -> Vec<Sighting> {
    let convert = |seen: &onemac_rules::Sighting| Sighting {
        port: seen.port,
        slice: seen.slice,
        at: now - seen.age,
    };
    sightings.iter().map(convert).collect()
}
