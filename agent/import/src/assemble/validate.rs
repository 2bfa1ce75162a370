//! Ensures that the generated config passes `onemac check` once its placeholders are filled in.
//! Each part is valid on its own, but a source file may contain invalid combinations, or values
//! that the importers do not validate.

use onemac_config::{Problem, parse};

use super::text::{ConfigText, Part};
use crate::notes::{ImportErrors, Note};

/// Removes the parts that the config parser rejects, adding a note for each, until the config is
/// valid. Returns the final YAML.
pub(super) fn prune_until_valid(
    config: &mut ConfigText,
    lost: &mut Vec<Note>,
) -> Result<String, ImportErrors> {
    loop {
        let yaml = config.text_for_validation();
        let refused = match parse("the imported config", &yaml) {
            Ok(parsed) => match parsed.ineffective_keys().into_iter().next() {
                None => return Ok(config.text()),
                Some(without_effect) => {
                    let index = without_effect
                        .key
                        .split(['[', ']'])
                        .nth(1)
                        .and_then(|index| index.parse().ok());
                    (index.map(Part::Service), without_effect.to_string())
                }
            },
            Err(problems) => {
                // Omit the position, because the operator never sees this intermediate config.
                let first = |problem: &Problem| {
                    let expected = problem
                        .expected
                        .as_ref()
                        .map(|expected| format!("; expected {expected}"));
                    (
                        config.part(&yaml, problem.line),
                        problem.what.clone() + &expected.unwrap_or_default(),
                    )
                };
                problems
                    .iter()
                    .map(first)
                    .next()
                    .unwrap_or((None, String::new()))
            }
        };
        let (part, why) = refused;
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
