//! Lets an environment variable select the seeds of a seeded lab.

use std::env;
use std::ops::RangeInclusive;

use anyhow::{Context, Result, ensure};

/// Returns the seed, such as `17`, or the range, such as `1-500`, in an environment variable. Without
/// that variable, it returns `default`.
///
/// # Errors
/// Returns an error if the variable is malformed or its range is empty.
pub fn seeds_from_env(variable: &str, default: RangeInclusive<u64>) -> Result<RangeInclusive<u64>> {
    let Ok(value) = env::var(variable) else {
        return Ok(default);
    };

    let (first, last) = value.split_once('-').unwrap_or((&value, &value));
    let parse = |seed: &str| seed.parse().with_context(|| format!("bad {variable}"));
    let range = parse(first)?..=parse(last)?;
    ensure!(!range.is_empty(), "{variable} has no seed");
    Ok(range)
}
