//! Removes choices from a failing case for as long as it keeps failing.

use std::time::{Duration, Instant};

use crate::case::Case;

/// Returns the smallest failing case that it finds within `limit`. `part` is the part of the
/// scenario that failed.
pub fn reduce(
    case: &Case,
    part: &'static str,
    limit: Duration,
    still_fails: impl Fn(&Case) -> bool,
) -> Case {
    let started = Instant::now();
    let mut smallest = case.clone();

    // Leaving out the other parts makes every further attempt faster.
    if let Ok(shorter) = case.with("only", part)
        && still_fails(&shorter)
    {
        smallest = shorter;
    }

    // An attempt takes seconds and most choices are irrelevant, so large groups go first.
    let mut group_size = removable(&smallest).len().div_ceil(2);
    while group_size > 0 {
        let factors = removable(&smallest);

        // Later factors depend on earlier ones.
        for group in factors.rchunks(group_size) {
            if started.elapsed() > limit {
                return smallest;
            }
            if let Ok(smaller) = smallest.without(group)
                && still_fails(&smaller)
            {
                smallest = smaller;
            }
        }
        group_size /= 2;
    }
    smallest
}

fn removable(case: &Case) -> Vec<&'static str> {
    let mut factors = case.chosen_factors();
    factors.retain(|factor| *factor != "only");
    factors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_the_choices_that_cause_the_failure() {
        let case = "link=relay hosts=3 b=on a.track=sessions -> weights=uneven a.ports=list";
        let fails = |case: &Case| {
            case.before.choices.is("a.track", "sessions")
                && case.after.choices.is("a.ports", "list")
        };

        let reduced = reduce(&case.parse().unwrap(), "reload", Duration::MAX, fails);
        assert_eq!(
            reduced.to_string(),
            "only=reload a.track=sessions -> a.ports=list"
        );
    }
}
