//! The result of one case.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::scenario::Step;

/// The number of lines that are printed for one symptom.
const PRINTED_LINES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// A request got more than one reply.
    Duplicate,
    /// A new client was served by another machine than expected.
    WrongServer,
    /// A persistent client got another real server, although its own is healthy.
    Reassigned,
    /// A new client got no reply.
    Unanswered,
    /// An open flow was reset, or gets no more replies.
    Broken,
    /// An open UDP flow continued on another machine.
    Moved,
    /// A datagram got no reply, but a later one did.
    Lost,
    /// A drain or a configuration change was refused, and nothing changed.
    Refused,
    /// A healthy cluster has a warning, or an idle one has slices that are still moving.
    Status,
    /// A host's kernel state is not what it was.
    KernelState,
    /// A command failed or the cluster did not settle, so the case could not continue.
    Aborted,
}

/// What a smaller case must show in order to count as the same failure.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Symptom {
    pub step: Step,
    pub harm: Harm,
}

#[derive(Default)]
pub struct Report {
    /// The details of each symptom, by group of similar clients.
    findings: BTreeMap<Symptom, BTreeMap<String, Vec<String>>>,
    /// The exceptions that the case has needed.
    pub exceptions: BTreeSet<&'static str>,
}

impl Report {
    pub fn add(&mut self, symptom: Symptom, group: String, detail: String) {
        let groups = self.findings.entry(symptom).or_default();
        groups.entry(group).or_default().push(detail);
    }

    /// Returns whether this group of clients has suffered this harm in a step before.
    pub fn had_earlier(&self, symptom: Symptom, group: &str) -> bool {
        let mut earlier = self.findings.range(..symptom);
        earlier.any(|(other, groups)| other.harm == symptom.harm && groups.contains_key(group))
    }

    pub fn first_symptom(&self) -> Option<Symptom> {
        self.findings.keys().next().copied()
    }

    pub fn has(&self, symptom: Symptom) -> bool {
        self.findings.contains_key(&symptom)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (Symptom { step, harm }, groups) in &self.findings {
            writeln!(out, "  {step:?}: {harm:?}")?;

            for (group, details) in groups.iter().take(PRINTED_LINES) {
                match details[0].as_str() {
                    "" => writeln!(out, "    {group}")?,
                    example => {
                        writeln!(out, "    {} of {group}, such as {example}", details.len())?
                    }
                }
            }
            if groups.len() > PRINTED_LINES {
                writeln!(out, "    and {} more", groups.len() - PRINTED_LINES)?;
            }
        }

        if !self.exceptions.is_empty() {
            let names: Vec<_> = self.exceptions.iter().copied().collect();
            writeln!(out, "  exceptions: {}", names.join(", "))?;
        }
        Ok(())
    }
}
