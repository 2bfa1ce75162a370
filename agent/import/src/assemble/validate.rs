//! Ensures that the generated config passes `onemac check` once its placeholders are filled in.
//! Each part is valid on its own, but a source file may contain invalid combinations, or values
//! that the importers do not validate.

use onemac_config::{Problem, parse};

use super::text::{ConfigText, Part};
use crate::notes::{ImportErrors, Note};

/// Removes the parts that the config parser rejects, adding a note for each, until the config is
/// valid.
pub(super) fn prune_until_valid(
    config: &mut ConfigText,
    lost: &mut Vec<Note>,
) -> Result<(), ImportErrors> {
    loop {
        let Some(Rejection { part, why }) = first_rejection(config) else {
            return Ok(());
        };

        let Some((line, what)) = part.and_then(|part| config.remove_part(part)) else {
            lost.push(Note::general(why));
            return Err(ImportErrors(std::mem::take(lost)));
        };
        lost.push(Note {
            line,
            what: format!("{what} had to be dropped: {why}"),
        });
    }
}

pub(super) fn is_valid(config: &ConfigText) -> bool {
    first_rejection(config).is_none()
}

/// A reason why `onemac check` would not accept the config.
#[derive(Default)]
struct Rejection {
    /// The part that is to blame, if it can be removed.
    part: Option<Part>,
    why: String,
}

fn first_rejection(config: &ConfigText) -> Option<Rejection> {
    let yaml = config.text_for_validation();
    let problems = parse("the imported config", &yaml).err()?;

    let first = problems.iter().next().map(|problem| Rejection {
        part: config.part(&yaml, problem.line),
        why: describe(problem),
    });
    Some(first.unwrap_or_default())
}

/// Omits the position, because the operator never sees this intermediate config.
fn describe(problem: &Problem) -> String {
    match &problem.expected {
        Some(expected) => format!("{}; expected {expected}", problem.what),
        None => problem.what.clone(),
    }
}
