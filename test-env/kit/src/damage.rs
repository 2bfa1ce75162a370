//! A simple mutation fuzzer for parsers of untrusted data, which randomly corrupts real samples.
//!
//! By default, a test passes 2,000 inputs to a parser. Set `DAMAGED_INPUTS=10000000` for more. Inputs are generated in
//! rounds that are reproducible from their number. A panic prints the round number, and `DAMAGED_FROM` starts from that
//! round.

use std::fs;
use std::thread;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

use crate::Dice;

/// Default number of inputs per parser.
const ORDINARY: u64 = 2000;
/// CPU time limit for a round. A round normally takes milliseconds, so a parser that exceeds this is assumed not to
/// terminate.
const TIME_MAX: Duration = Duration::from_secs(10);
/// Memory limit for the process, including its other tests. A parser that exceeds this has trusted a length field in
/// its input.
const MEMORY_MAX_KIB: u64 = 1 << 20;

/// A corpus of valid inputs for a parser.
#[derive(Clone, Debug)]
pub struct Samples(Vec<Vec<u8>>);

impl Samples {
    /// Creates a corpus from these samples.
    ///
    /// # Panics
    /// Panics if there are no samples.
    pub fn of<T: Into<Vec<u8>>>(samples: impl IntoIterator<Item = T>) -> Self {
        let samples: Vec<Vec<u8>> = samples.into_iter().map(Into::into).collect();
        assert!(!samples.is_empty(), "no samples");
        Self(samples)
    }

    /// Returns a random sample with zero or more mutations applied.
    pub fn damaged(&self, dice: &mut Dice) -> Vec<u8> {
        let mut bytes = self.any(dice).to_vec();
        for _ in 0..dice.below(4) {
            self.damage(&mut bytes, dice);
        }
        bytes
    }

    /// Like [`Self::damaged`], but for text parsers.
    pub fn damaged_text(&self, dice: &mut Dice) -> String {
        String::from_utf8_lossy(&self.damaged(dice)).into_owned()
    }

    fn any(&self, dice: &mut Dice) -> &[u8] {
        &self.0[dice.below(self.0.len())]
    }

    fn damage(&self, bytes: &mut Vec<u8>, dice: &mut Dice) {
        let len = bytes.len();
        let at = dice.below(len + 1);
        let part = at..at + dice.below(len - at + 1);
        match dice.below(8) {
            0 => {
                bytes.splice(at..(at + 1).min(len), [dice.next_u64() as u8]);
            }
            1 => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << dice.below(8)),
            2 => {
                let size = 1 << dice.below(4);
                bytes.splice(at..(at + size).min(len), unexpected(size, dice));
            }
            3 => bytes.truncate(at),
            4 => {
                let more: Vec<u8> = (0..=dice.below(20)).map(|_| dice.next_u64() as u8).collect();
                bytes.splice(at..at, more);
            }
            5 => drop(bytes.drain(part)),
            6 => {
                let twice = bytes[part].to_vec();
                bytes.splice(at..at, twice);
            }
            _ => {
                let other = self.any(dice);
                let from = dice.below(other.len() + 1);
                let to = from + dice.below(other.len() - from + 1);
                bytes.splice(part, other[from..to].iter().copied());
            }
        }
    }
}

/// Returns a number of one to eight bytes that a parser may not expect, in either byte order.
fn unexpected(size: usize, dice: &mut Dice) -> Vec<u8> {
    let numbers = [0, 1, u64::MAX, u64::MAX >> 1, 1 << 62, 1 << (8 * size - 1), dice.next_u64()];
    let number = numbers[dice.below(numbers.len())];
    let mut bytes = number.to_le_bytes()[..size].to_vec();
    if dice.below(2) == 0 {
        bytes.reverse();
    }
    bytes
}

/// Passes mutated samples to a parser.
///
/// # Panics
/// See [`rounds`].
pub fn hand(what: &str, samples: &Samples, mut read: impl FnMut(&[u8])) {
    rounds(what, |dice| {
        let input = samples.damaged(dice);
        let _told = Told(&input);
        read(&input);
        1
    });
}

/// Like [`hand`], but for a text parser.
///
/// # Panics
/// See [`rounds`].
pub fn hand_text(what: &str, samples: &Samples, mut read: impl FnMut(&str)) {
    rounds(what, |dice| {
        let input = samples.damaged_text(dice);
        let _told = Told(input.as_bytes());
        read(&input);
        1
    });
}

/// Runs rounds until the parser has received the required number of inputs. Each round returns the number of inputs
/// that it supplied.
///
/// # Panics
/// Panics if a round panics or exceeds the time or memory limit.
pub fn rounds(what: &str, mut round: impl FnMut(&mut Dice) -> u64) {
    let (wanted, first) =
        (asked("DAMAGED_INPUTS").unwrap_or(ORDINARY), asked("DAMAGED_FROM").unwrap_or_default());
    let before_kib = peak_kib();
    let (mut number, mut inputs) = (first, 0);
    let (mut all, mut slowest) = (Duration::ZERO, (Duration::ZERO, first));
    while inputs < wanted {
        let running = Round { what, number };
        let began = cpu_time();
        inputs += round(&mut Dice::new(number)).max(1);
        let took = cpu_time().saturating_sub(began);
        assert!(took < TIME_MAX, "it took {took:?} of processor time");
        drop(running);
        all += took;
        slowest = slowest.max((took, number));
        number += 1;
    }
    let grown = peak_kib().saturating_sub(before_kib);
    println!(
        "{what}: {inputs} damaged inputs, no panic; {:.0} s of processor time, at most {:.1} ms (round {}); {} MiB more",
        all.as_secs_f64(),
        slowest.0.as_secs_f64() * 1e3,
        slowest.1,
        grown >> 10
    );
    assert!(grown < MEMORY_MAX_KIB, "{what}: the process grew by {grown} KiB");
}

/// Guard that prints the round number if the round panics.
struct Round<'a> {
    what: &'a str,
    number: u64,
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}: round {n}; again with DAMAGED_FROM={n}", self.what, n = self.number);
        }
    }
}

/// Guard that prints the input if the parser panics.
struct Told<'a>(&'a [u8]);

impl Drop for Told<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("the input, as a literal: b\"{}\"", self.0.escape_ascii());
        }
    }
}

fn asked(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Returns the CPU time used by the calling thread.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from).unwrap_or_default()
}

/// Returns the peak memory usage of this process. See `status` in proc(5).
fn peak_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    fn rounds_are_reproducible_and_varied() {
        let samples = Samples::of(["a sample of some length", "another one"]);
        let made = || -> Vec<Vec<u8>> { (0..1000).map(|n| samples.damaged(&mut Dice::new(n))).collect() };
        let all = made();
        assert_eq!(all, made());
        let different: BTreeSet<_> = all.iter().collect();
        assert!((600..1000).contains(&different.len()), "{}", different.len());
        assert!(all.iter().any(|one| one == b"another one") && all.iter().any(Vec::is_empty));
    }

    #[test]
    fn detects_parser_that_trusts_length_field() {
        let samples = Samples::of([[3, b'a', b'b', b'c']]);
        let read = |bytes: &[u8]| {
            let _ = bytes.split_first().map(|(len, text)| text[..usize::from(*len)].len());
        };
        assert!(catch_unwind(|| hand("a careless reader", &samples, read)).is_err());
        hand("a careful one", &samples, |bytes| {
            let _ = bytes.split_first().and_then(|(len, text)| text.get(..usize::from(*len)));
        });
    }
}
