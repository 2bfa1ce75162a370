//! Reports the commands that the agent refuses to run as root, because another user can change
//! their files.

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
}

/// Whether the agent would refuse to run this check.
pub fn refuses_check(command: &[String], user: Option<&str>) -> bool {
    user.is_some_and(is_root) && Exposure::of(command, search_path()).is_some()
}
