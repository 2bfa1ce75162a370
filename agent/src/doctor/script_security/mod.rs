//! Reports checks and hooks that run as root although another user can change their files.
//!
//! With `enable_script_security`, keepalived refuses to run such a script. The agent runs it, so
//! the operator must know before the cutover.

mod writers;

use onemac_checks::look_up_user;
use onemac_import::scripts::{Analysis, analyse};

use self::writers::{Exposure, Writer};
use super::commands::{find_program, locate};
use super::{Report, Site};
use crate::config::keepalived::running as keepalived;

/// Reports a command that runs as root. `name` is how messages refer to it.
pub fn check(report: &mut Report, site: &Site<'_>, name: &str, analysis: &Analysis) {
    let files = [&analysis.own_files[..], &analysis.called_files].concat();
    let refused = refused_file(site, analysis);
    let is_refused = refused.is_some();
    let Some((file, exposure)) = refused.or_else(|| most_exposed(&files)) else {
        return;
    };

    let mut why = exposure.to_string();
    if is_refused {
        why +=
            "; keepalived has `enable_script_security` to prevent that, but the agent would run it";
    }

    let mut advice = "read the script, and use a copy in a directory that only root can write to, \
                      such as /etc/onemac"
        .to_owned();
    if let Some(command) = exposure.remedy() {
        advice += &format!("; or run `{command}`");
    }

    report.add(
        is_refused,
        format!("{name} runs as root, but another user can change or replace {file}"),
        why,
        advice,
    );
}

/// Whether the running keepalived would refuse to run this check.
pub fn refuses_check(site: &Site<'_>, command: &[String], user: Option<&str>) -> bool {
    user.is_some_and(is_root) && refused_file(site, &analyse(command, Some(find_program))).is_some()
}

pub fn is_root(user: &str) -> bool {
    look_up_user(user).is_ok_and(|account| account.is_root())
}

/// Returns the file because of which the running keepalived would refuse a command.
fn refused_file(site: &Site<'_>, analysis: &Analysis) -> Option<(String, Exposure)> {
    let (file, exposure) = most_exposed(&analysis.own_files)?;

    // Debian's /usr/local can be writable by the group `staff`, and keepalived ignores ACLs.
    let is_unsafe = matches!(exposure.writer, Writer::Owner(_) | Writer::Everyone);
    let is_refused = is_unsafe && keepalived::has_script_security(&site.config.vips);
    is_refused.then_some((file, exposure))
}

fn most_exposed(files: &[String]) -> Option<(String, Exposure)> {
    let exposed = files.iter().filter_map(|file| {
        let exposure = writers::find(&locate(file)?)?;
        Some((file.clone(), exposure))
    });
    exposed.max_by_key(|(_, exposure)| exposure.writer)
}
