//! Reduces a failing run to a minimal set of faults using delta debugging (Zeller and Hildebrandt,
//! 2002).

use crate::config::Config;
use crate::fault::PlannedFault;
use crate::run::run;
use crate::world::Violation;

/// Returns the shortest plan found that violates the same invariant, together with its violation.
/// `plan` must cause a violation.
pub fn shorten(
    config: &Config,
    plan: &[PlannedFault],
    original: &Violation,
) -> (Vec<PlannedFault>, Violation) {
    let mut plan = plan.to_vec();
    let mut violation = original.clone();
    let mut parts = 2;

    while plan.len() >= 2 {
        let part_size = plan.len().div_ceil(parts);
        match remove_one_part(config, &plan, part_size, original.property) {
            Some(shorter) => {
                (plan, violation) = shorter;
                parts = (parts - 1).max(2);
            }
            None if part_size == 1 => break,
            None => parts = (parts * 2).min(plan.len()),
        }
    }
    (plan, violation)
}

/// Returns the plan without the first part that is not needed to violate `property`.
fn remove_one_part(
    config: &Config,
    plan: &[PlannedFault],
    part_size: usize,
    property: &str,
) -> Option<(Vec<PlannedFault>, Violation)> {
    (0..plan.len()).step_by(part_size).find_map(|start| {
        let end = plan.len().min(start + part_size);
        let shorter = [&plan[..start], &plan[end..]].concat();

        let violation = run(config, &shorter, false).violation?;
        (violation.property == property).then_some((shorter, violation))
    })
}
