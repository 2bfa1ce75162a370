//! A simple mutation fuzzer for parsers of untrusted data, which randomly corrupts real samples.
//!
//! By default, a test passes 2,000 inputs to a parser. Set `DAMAGED_INPUTS=10000000` for more.
//! Inputs are generated in rounds that are reproducible from their number. A panic prints the round
//! number, and `DAMAGED_FROM` starts from that round.

use std::fs;
use std::thread;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

use crate::Rng;

/// Default number of inputs per parser.
const DEFAULT_INPUTS: u64 = 2000;
/// CPU time limit for a round. A round normally takes milliseconds, so a parser that exceeds this
/// is assumed not to terminate.
const TIME_MAX: Duration = Duration::from_secs(10);
/// Memory limit for the process, including its other tests. A parser that exceeds this has trusted
/// a length field in its input.
const MEMORY_MAX_KIB: u64 = 1 << 20;

/// A corpus of valid inputs for a parser.
#[derive(Clone, Debug)]
pub struct Samples(Vec<Vec<u8>>);

impl Samples {
    /// Creates a corpus from these samples.
    ///
    /// # Panics
    /// Panics if there are no samples.
    pub fn new<T: Into<Vec<u8>>>(samples: impl IntoIterator<Item = T>) -> Self {
        let samples: Vec<Vec<u8>> = samples.into_iter().map(Into::into).collect();
        assert!(!samples.is_empty(), "no samples");
        Self(samples)
    }

    /// Returns a random sample with zero or more mutations applied.
    pub fn mutated(&self, rng: &mut Rng) -> Vec<u8> {
        let mut bytes = self.any(rng).to_vec();
        for _ in 0..rng.below(4) {
            self.mutate(&mut bytes, rng);
        }
        bytes
    }

    /// Like [`Self::mutated`], but for text parsers.
    pub fn mutated_text(&self, rng: &mut Rng) -> String {
        String::from_utf8_lossy(&self.mutated(rng)).into_owned()
    }

    fn any(&self, rng: &mut Rng) -> &[u8] {
        &self.0[rng.below(self.0.len())]
    }

    fn mutate(&self, bytes: &mut Vec<u8>, rng: &mut Rng) {
        let len = bytes.len();
        let at = rng.below(len + 1);
        let part = at..at + rng.below(len - at + 1);
        match rng.below(8) {
            0 => {
                bytes.splice(at..(at + 1).min(len), [rng.next_u64() as u8]);
            }
            1 => bytes
                .iter_mut()
                .skip(at)
                .take(1)
                .for_each(|byte| *byte ^= 1 << rng.below(8)),
            2 => {
                let size = 1 << rng.below(4);
                bytes.splice(at..(at + size).min(len), unexpected(size, rng));
            }
            3 => bytes.truncate(at),
            4 => {
                let more: Vec<u8> = (0..=rng.below(20)).map(|_| rng.next_u64() as u8).collect();
                bytes.splice(at..at, more);
            }
            5 => drop(bytes.drain(part)),
            6 => {
                let twice = bytes[part].to_vec();
                bytes.splice(at..at, twice);
            }
            _ => {
                let other = self.any(rng);
                let from = rng.below(other.len() + 1);
                let to = from + rng.below(other.len() - from + 1);
                bytes.splice(part, other[from..to].iter().copied());
            }
        }
    }
}

/// Returns a number of one to eight bytes that a parser may not expect, in either byte order.
fn unexpected(size: usize, rng: &mut Rng) -> Vec<u8> {
    let numbers = [
        0,
        1,
        u64::MAX,
        u64::MAX >> 1,
        1 << 62,
        1 << (8 * size - 1),
        rng.next_u64(),
    ];
    let number = numbers[rng.below(numbers.len())];
    let mut bytes = number.to_le_bytes()[..size].to_vec();
    if rng.below(2) == 0 {
        bytes.reverse();
    }
    bytes
}

/// Passes mutated samples to a parser.
///
/// # Panics
/// See [`run_rounds`].
pub fn fuzz_bytes(what: &str, samples: &Samples, mut read: impl FnMut(&[u8])) {
    run_rounds(what, |rng| {
        let input = samples.mutated(rng);
        let _told = InputGuard(&input);
        read(&input);
        1
    });
}

/// Like [`fuzz_bytes`], but for a text parser.
///
/// # Panics
/// See [`run_rounds`].
pub fn fuzz_text(what: &str, samples: &Samples, mut read: impl FnMut(&str)) {
    run_rounds(what, |rng| {
        let input = samples.mutated_text(rng);
        let _told = InputGuard(input.as_bytes());
        read(&input);
        1
    });
}

/// Runs rounds until the parser has received the required number of inputs. Each round returns the
/// number of inputs that it supplied.
///
/// # Panics
/// Panics if a round panics or exceeds the time or memory limit.
pub fn run_rounds(what: &str, mut round: impl FnMut(&mut Rng) -> u64) {
    let (wanted, first) = (
        env_number("DAMAGED_INPUTS").unwrap_or(DEFAULT_INPUTS),
        env_number("DAMAGED_FROM").unwrap_or_default(),
    );
    let before_kib = peak_kib();
    let (mut number, mut inputs) = (first, 0);
    let (mut all, mut slowest) = (Duration::ZERO, (Duration::ZERO, first));
    while inputs < wanted {
        let running = Round { what, number };
        let began = cpu_time();
        inputs += round(&mut Rng::new(number)).max(1);
        let took = cpu_time().saturating_sub(began);
        assert!(took < TIME_MAX, "it took {took:?} of processor time");
        drop(running);
        all += took;
        slowest = slowest.max((took, number));
        number += 1;
    }
    let grown = peak_kib().saturating_sub(before_kib);
    println!(
        "{what}: {inputs} damaged inputs, no panic; {:.0} s of processor time, at most {:.1} ms \
         (round {}); {} MiB more",
        all.as_secs_f64(),
        slowest.0.as_secs_f64() * 1e3,
        slowest.1,
        grown >> 10
    );
    assert!(
        grown < MEMORY_MAX_KIB,
        "{what}: the process grew by {grown} KiB"
    );
}

/// Guard that prints the round number if the round panics.
struct Round<'a> {
    what: &'a str,
    number: u64,
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!(
                "{}: round {n}; again with DAMAGED_FROM={n}",
                self.what,
                n = self.number
            );
        }
    }
}

/// Guard that prints the input if the parser panics.
struct InputGuard<'a>(&'a [u8]);

impl Drop for InputGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("the input, as a literal: b\"{}\"", self.0.escape_ascii());
        }
    }
}

fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Returns the CPU time used by the calling thread.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)
        .map(Duration::from)
        .unwrap_or_default()
}

/// Returns the peak memory usage of this process. See `status` in proc(5).
fn peak_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    fn rounds_are_reproducible_and_varied() {
        let samples = Samples::new(["a sample of some length", "another one"]);
        let made = || -> Vec<Vec<u8>> {
            (0..1000)
                .map(|n| samples.mutated(&mut Rng::new(n)))
                .collect()
        };
        let all = made();
        assert_eq!(all, made());
        let different: BTreeSet<_> = all.iter().collect();
        assert!(
            (600..1000).contains(&different.len()),
            "{}",
            different.len()
        );
        assert!(all.iter().any(|one| one == b"another one") && all.iter().any(Vec::is_empty));
    }

    #[test]
    fn detects_parser_that_trusts_length_field() {
        let samples = Samples::new([[3, b'a', b'b', b'c']]);
        let read = |bytes: &[u8]| {
            let _ = bytes
                .split_first()
                .map(|(len, text)| text[..usize::from(*len)].len());
        };
        assert!(catch_unwind(|| fuzz_bytes("a careless reader", &samples, read)).is_err());
        fuzz_bytes("a careful one", &samples, |bytes| {
            let _ = bytes
                .split_first()
                .and_then(|(len, text)| text.get(..usize::from(*len)));
        });
    }
}
