//! Makes sure that the printed definition passes `onemac check`. Each part is valid by itself, but a file may have invalid
//! combinations, and values that the readers here do not check.

use onemac_config::{Problem, parse};

use super::text::{Definition, Part};
use crate::notes::{Faults, Note};

/// Removes the parts that the definition's own parser refuses, with a note for each, until it accepts the text. Returns that.
pub(super) fn prove(definition: &mut Definition, lost: &mut Vec<Note>) -> Result<String, Faults> {
    loop {
        let yaml = definition.text();
        let refused = match parse("the imported config", &yaml) {
            Ok(parsed) => match parsed.not_yet().into_iter().next() {
                None => return Ok(yaml),
                Some(without_effect) => {
                    let index =
                        without_effect.key.split(['[', ']']).nth(1).and_then(|index| index.parse().ok());
                    (index.map(Part::Service), without_effect.to_string())
                }
            },
            Err(problems) => {
                // The place in the definition is left out: the operator never sees that text.
                let first = |problem: &Problem| {
                    let expected = problem.expected.as_ref().map(|expected| format!("; expected {expected}"));
                    (
                        definition.part(&yaml, problem.line),
                        problem.what.clone() + &expected.unwrap_or_default(),
                    )
                };
                problems.iter().map(first).next().unwrap_or((None, String::new()))
            }
        };
        let (part, why) = refused;
        let Some((line, what)) = part.and_then(|part| definition.take_out(part)) else {
            lost.push(Note::general(why));
            return Err(Faults(std::mem::take(lost)));
        };
        lost.push(Note { line, what: format!("{what} had to be dropped: {why}") });
    }
}
