//! Reports the commands that the agent refuses to run as root, because another user can change
//! their files, and the scripts for which only the operator can tell whether root runs them.

use std::collections::BTreeSet;

use nix::unistd::ROOT;
use onemac_checks::{Exposure, is_root};

use super::unit::{Unit, search_path};
use super::{Report, Site};
use crate::config::root_commands;

pub fn check(report: &mut Report, site: &Site<'_>, unit: Option<&Unit>) {
    if unit.is_some_and(|unit| unit.has_other_user) {
        return;
    }

    for command in root_commands::refused(site.config, ROOT, search_path()) {
        report.bad(command.headline(), command.why, command.advice);
    }
    report_named_scripts(report, site);
}

fn report_named_scripts(report: &mut Report, site: &Site<'_>) {
    // Many real servers may have the same check.
    let mut examined = BTreeSet::new();
    let mut reported = BTreeSet::new();

    for command in root_commands::list(site.config, ROOT) {
        if !examined.insert(command.words) {
            continue;
        }

        for exposure in Exposure::of_named_scripts(command.words, search_path()) {
            let file = exposure.file();
            if reported.insert(file.to_owned()) {
                report.note(
                    format!("{} names {file}, which another user can change", command.name),
                    format!("{exposure}; that is safe unless root runs it, so the command is not refused"),
                    format!("if root does run it, {}", exposure.remedy()),
                );
            }
        }
    }
}

/// Whether the agent would refuse to run this check.
pub fn refuses_check(command: &[String], user: Option<&str>) -> bool {
    user.is_some_and(is_root) && Exposure::of(command, search_path()).is_some()
}
