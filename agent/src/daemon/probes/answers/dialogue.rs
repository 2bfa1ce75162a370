//! Questions to one machine, and the judgement of missing answers. Pure: the time is an argument.

use std::time::Duration;

use onemac_core::time::Time;

/// Time after which an unanswered question is repeated, and number of such repetitions; later ones follow the normal interval.
const AGAIN: Duration = Duration::from_millis(200);
const AGAIN_MAX: u32 = 8;
/// Interval of questions while one of the last 32 is unanswered, to learn soon whether that was an accident.
const WARY: Duration = Duration::from_millis(500);
/// Unanswered questions in a row that count as silence.
const SILENT: u32 = 4;
/// Lost answers to the last 32 questions above which the machine counts as silent, and above which a silent one stays so.
const LOST: u32 = 8;
const LOST_STILL: u32 = 3;

/// Questions to one machine.
#[derive(Clone, Copy, Debug)]
pub struct Dialogue {
    asked: Option<Time>,
    /// Whether the last question has no answer yet.
    open: bool,
    /// Number of unanswered questions in a row.
    misses: u32,
    /// Answers to the last 32 questions: one bit each.
    history: u32,
    silent: bool,
}

impl Default for Dialogue {
    fn default() -> Self {
        Dialogue { asked: None, open: false, misses: 0, history: u32::MAX, silent: false }
    }
}

impl Dialogue {
    /// Whether the next question is due: then it counts as asked. All received answers must have been noted before.
    pub fn ask(&mut self, now: Time, interval: Duration) -> bool {
        let waits = match self.open {
            true if self.misses < AGAIN_MAX => AGAIN,
            true => interval,
            // A machine that answers again is asked more often, to be sure of it soon.
            false if self.silent => AGAIN,
            false if !self.is_calm() => WARY,
            false => interval,
        };
        let waits = waits.min(interval);
        if self.asked.is_some_and(|at| now.since(at) < waits) {
            return false;
        }
        if self.open {
            self.misses += 1;
            self.note(false);
        }
        (self.asked, self.open) = (Some(now), true);
        true
    }

    /// Notes an answer.
    pub fn answered(&mut self) {
        if self.open {
            (self.open, self.misses) = (false, 0);
            self.note(true);
        }
    }

    /// Forgets the open question: a host that did not run, or had no link, has missed no answer.
    pub fn forgive(&mut self) {
        (self.open, self.misses) = (false, 0);
    }

    /// Whether none of the last 32 questions has stayed unanswered.
    pub fn is_calm(&self) -> bool {
        self.history == u32::MAX
    }

    /// Whether all answers fail to come, or many of them.
    pub fn is_silent(&self) -> bool {
        self.silent
    }

    fn note(&mut self, answered: bool) {
        self.history = self.history << 1 | u32::from(answered);
        let lost = self.history.count_zeros();
        self.silent = self.misses >= SILENT || lost > if self.silent { LOST_STILL } else { LOST };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    /// Asks for this time; `answers` tells which questions get an answer. Returns the time of the first silence, and whether the
    /// machine is silent at the end.
    fn run(
        dialogue: &mut Dialogue,
        ms: std::ops::Range<u64>,
        answers: impl Fn(u32) -> bool,
    ) -> (Option<u64>, bool) {
        let (mut first, mut asked) = (None, 0);
        for now in ms.step_by(50) {
            if dialogue.ask(Time::from_millis(now), INTERVAL) {
                asked += 1;
                if answers(asked) {
                    dialogue.answered();
                }
            }
            if dialogue.is_silent() {
                first = first.or(Some(now));
            }
        }
        (first, dialogue.is_silent())
    }

    #[test]
    fn silence_is_known_within_two_seconds_and_ends_with_answers() {
        let mut dialogue = Dialogue::default();
        assert_eq!(run(&mut dialogue, 0..60_000, |_| true), (None, false));
        let (first, silent) = run(&mut dialogue, 60_000..90_000, |_| false);
        assert!(silent && first.is_some_and(|at| at <= 62_000), "{first:?}");
        assert!(!run(&mut dialogue, 90_000..100_000, |_| true).1);
    }

    #[test]
    fn a_lost_answer_now_and_then_is_an_accident_and_three_of_ten_are_none() {
        let mut dialogue = Dialogue::default();
        assert_eq!(run(&mut dialogue, 0..600_000, |n| n % 10 > 0), (None, false));
        let (first, _) = run(&mut dialogue, 600_000..640_000, |n| n % 10 > 2);
        assert!(first.is_some_and(|at| at <= 620_000), "{first:?}");
    }

    #[test]
    fn a_silent_machine_is_not_pestered() {
        let mut dialogue = Dialogue::default();
        let questions = (0..60_000).step_by(50).filter(|ms| dialogue.ask(Time::from_millis(*ms), INTERVAL));
        assert!(questions.count() < 70);
    }
}
