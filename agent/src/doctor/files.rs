//! Checks that the secret is valid, and that the systemd unit can read it and the config file.
//!
//! Root in a shell can read any file. In the unit it lacks `CAP_DAC_OVERRIDE`, so permissions apply
//! to it as to any user.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::unit::Unit;
use super::{Report, Severity, Site};
use crate::config::secret::Secrets;
use crate::config::setup;

/// The directory from which the shipped units read their config files.
const DIRECTORY: &str = "/etc/onemac";

pub fn check(report: &mut Report, site: &Site<'_>, unit: Option<&Unit>) {
    let secret = setup::secret_path(site.file, site.config);
    // A file elsewhere may be a draft, or belong to an agent that is started in another way.
    let is_config_installed =
        std::path::absolute(site.file).is_ok_and(|file| file.starts_with(DIRECTORY));
    check_access(report, site.file, unit, is_config_installed);
    let is_readable = check_access(report, &secret, unit, is_config_installed);

    match Secrets::load(&secret) {
        Ok(_) if !is_readable => {}
        Ok(_) => report.good(
            format!(
                "the secret file {} is valid, and has safe permissions",
                secret.display()
            ),
            "anyone who knows the secret can join the cluster and take over clients",
        ),
        Err(error) if is_permission_denied(&secret) => {
            report.note(
                "the secret was not checked",
                error.to_string(),
                "run `onemac doctor` as root",
            );
        }
        Err(error) => report.bad(
            "the secret cannot be used",
            error.to_string(),
            format!(
                "copy the cluster's secret to {}, with the owner root and mode 0600",
                secret.display()
            ),
        ),
    }
}

fn is_permission_denied(file: &Path) -> bool {
    File::open(file).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// Reports why the unit cannot read a file, and returns `true` if it can. The finding is only a
/// note unless the unit is known to use the file. Without a `unit`, it assumes one that cannot
/// override permissions.
fn check_access(
    report: &mut Report,
    file: &Path,
    unit: Option<&Unit>,
    is_config_installed: bool,
) -> bool {
    // A missing file is reported when it is loaded.
    let Ok(target) = file.canonicalize() else {
        return true;
    };
    let is_used = is_config_installed && unit.is_some();
    let what = format!("the systemd unit cannot read {}", file.display());

    if is_used
        && let Some(unit) = unit
        && let Some(hidden) = unit.hidden_directory(&target)
    {
        report.bad(
            what,
            format!("its sandbox hides {hidden}"),
            format!("move the file to {DIRECTORY}"),
        );
        return false;
    }

    if unit.is_some_and(|unit| !unit.is_restricted_root()) {
        return true;
    }

    // The directories above the file only matter if the unit reads it from there.
    let mut paths = target.ancestors().filter(|path| is_used || *path == target);
    let Some(closed) = paths.find(|path| is_closed_to_root(path)) else {
        return true;
    };

    let advice = if closed == target || closed.starts_with(DIRECTORY) {
        format!(
            "run `chown root:root {0}` and `chmod u+rX {0}`",
            closed.display()
        )
    } else {
        format!("move the file to {DIRECTORY}")
    };
    let why = format!(
        "the owner and mode of {} exclude root, which cannot override them in the unit",
        closed.display()
    );
    report.add(Severity::problem_if(is_used), what, why, advice);
    false
}

/// Whether the permissions deny root reading a file, or entering a directory.
fn is_closed_to_root(path: &Path) -> bool {
    let Ok(metadata) = fs::metadata(path) else {
        return false;
    };

    let needed = if metadata.is_dir() { 0o111 } else { 0o444 };
    let class = match (metadata.uid(), metadata.gid()) {
        (0, _) => 0o700,
        (_, 0) => 0o070,
        _ => 0o007,
    };
    metadata.mode() & needed & class == 0
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::chown;

    use super::*;

    const UNIT: &str = include_str!("../../../examples/systemd/onemac.service");
    const DROP_IN: &str = include_str!("../../../examples/systemd/scripts.conf");

    /// Returns the severity and the advice for a file, under the shipped unit with these further
    /// settings.
    fn finding(file: &Path, settings: &str, is_config_installed: bool) -> Option<(bool, String)> {
        let mut report = Report::default();
        check_access(
            &mut report,
            file,
            Some(&Unit::parse(&format!("{UNIT}{settings}"))),
            is_config_installed,
        );
        report
            .findings
            .pop()
            .map(|finding| (finding.bad, finding.advice))
    }

    #[test]
    fn unit_cannot_read_private_file_of_another_user() {
        let file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        let file = file.path();
        if nix::unistd::geteuid().is_root() {
            chown(file, Some(1000), Some(1000)).unwrap();
        }
        let (is_bad, advice) = finding(file, "PrivateTmp=false", true).unwrap();
        assert!(
            is_bad && advice.contains(&format!("`chown root:root {}`", file.display())),
            "{advice}"
        );
        assert_eq!(finding(file, "", false), Some((false, advice)));
        assert_eq!(
            finding(file, "", true),
            Some((true, "move the file to /etc/onemac".into()))
        );
        for settings in [
            DROP_IN,
            "CapabilityBoundingSet=CAP_DAC_READ_SEARCH",
            "User=onemac",
        ] {
            assert_eq!(
                finding(file, &format!("PrivateTmp=false\n{settings}"), true),
                None,
                "{settings}"
            );
        }
        assert_eq!(finding(Path::new("/etc/passwd"), "", true), None);
    }
}
