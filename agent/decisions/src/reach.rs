//! Requests to machines outside the cluster: their times, and the verdict on the answers.

use std::time::Duration;

use onemac_core::time::Timing;

/// Longest time for the answers of a round.
pub const LONGEST: Duration = Duration::from_millis(400);
/// Time between two rounds while the core wants to know.
pub const AGAIN: Duration = Duration::from_millis(250);
/// Number of requests to each machine in a round.
pub const QUESTIONS: usize = 4;

/// A machine's answers in a round: bit `n` stands for request `n`.
pub type Answers = u8;

/// Returns the time for the answers of a round, short enough that a host in trouble reports it before the others' leases end.
pub fn window(timing: &Timing) -> Duration {
    (timing.lease.saturating_sub(timing.heartbeat * 5) / 2).max(timing.heartbeat / 2).min(LONGEST)
}

/// Whether a round proves that this host hears others and is heard: one machine has answered most requests. `None` if none was
/// queried.
pub fn verdict(answers: impl IntoIterator<Item = Answers>) -> Option<bool> {
    let most = |answers: Answers| answers.count_ones() as usize * 2 > QUESTIONS;
    answers.into_iter().map(most).reduce(|one, other| one || other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_timing_that_a_definition_allows_has_a_window() {
        let ms = Duration::from_millis;
        let cases = [(10, 50, 5), (100, 500, 50), (100, 800, 150), (1000, 5000, 400), (10_000, 60_000, 400)];
        for (heartbeat, lease, expected) in cases {
            assert_eq!(window(&Timing { heartbeat: ms(heartbeat), lease: ms(lease) }), ms(expected));
        }
    }

    #[test]
    fn one_machine_that_answers_most_questions_is_enough() {
        let cases: [(&[Answers], Option<bool>); 5] = [
            (&[], None),
            (&[0], Some(false)),
            (&[0b11, 0b1000], Some(false)),
            (&[0, 0b1011], Some(true)),
            (&[0b1111, 0], Some(true)),
        ];
        for (answers, known) in cases {
            assert_eq!(verdict(answers.iter().copied()), known, "{answers:?}");
        }
    }
}
