//! Reads the settings of the agent's systemd unit, so that a command can be run with the same
//! restrictions.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use onemac_checks::{UNRESTRICTED, command_path};

use crate::config::instance::names;

/// The beginnings of the names of the settings that make up a sandbox.
const SANDBOX: [&str; 15] = [
    "Bind",
    "Capability",
    "Device",
    "IPAddress",
    "Inaccessible",
    "Keyring",
    "Lock",
    "MemoryDeny",
    "NoNew",
    "Private",
    "Protect",
    "Read",
    "Restrict",
    "SystemCall",
    "UMask",
];
/// Settings whose assignments add up until an empty one resets them. For all others, the last
/// assignment counts.
const LISTS: [&str; 7] = [
    "Paths",
    "Filter",
    "Families",
    "Architectures",
    "Allow",
    "Deny",
    "BoundingSet",
];
/// Settings of the shipped unit, and the directories that they hide.
const HIDDEN: [(&str, &[&str]); 2] = [
    ("ProtectHome=true", &["/home", "/root", "/run/user"]),
    ("PrivateTmp=true", &["/tmp", "/var/tmp"]),
];

/// The installed unit, with its drop-ins applied.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Unit {
    /// The sandbox settings in effect, as `KEY=VALUE`.
    pub restrictions: Vec<String>,
    /// Whether the drop-in for scripts is installed.
    pub has_drop_in: bool,
    /// The `PATH` that the unit sets, if any.
    path: Option<String>,
    /// Whether `User=` names someone other than root.
    pub has_other_user: bool,
}

/// Returns the `PATH` that the agent gives to commands. Without a unit, it is assumed to be started
/// from this shell.
pub fn search_path() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let unit_path =
            Unit::read().map(|unit| unit.path.or_else(systemd_path).unwrap_or_default());
        command_path(unit_path)
    });
    &PATH
}

/// Whether systemd has booted this machine, and runs its units in this network namespace.
pub fn is_under_systemd() -> bool {
    let is_booted = Path::new("/run/systemd/system").exists();
    let is_other_namespace = fs::read_link("/proc/1/ns/net")
        .is_ok_and(|init| Some(init) != fs::read_link("/proc/self/ns/net").ok());
    is_booted && !is_other_namespace
}

/// Returns the `PATH` of a unit that does not set its own.
fn systemd_path() -> Option<String> {
    assigned_path(systemctl(&["show-environment"])?.lines())
}

impl Unit {
    /// Returns `None` if the unit is not installed, or if systemd would not run it in this network
    /// namespace.
    pub fn read() -> Option<Self> {
        if !is_under_systemd() {
            return None;
        }

        Some(Self::parse(&query_unit("cat")?))
    }

    /// Whether the unit starts at boot.
    pub fn is_enabled() -> bool {
        query_unit("is-enabled").is_some_and(|state| state.trim() == "enabled")
    }

    /// Whether ordinary scripts are likely to fail in the unit.
    pub fn is_sandboxed(&self) -> bool {
        !self.has_drop_in && !self.restrictions.is_empty()
    }

    /// Whether the agent runs as root, but without the capabilities that override file permissions.
    pub fn is_restricted_root(&self) -> bool {
        let allow_lists: Vec<&str> = self
            .restrictions
            .iter()
            .filter_map(|setting| setting.strip_prefix("CapabilityBoundingSet="))
            .filter(|set| !set.starts_with('~'))
            .collect();
        let overrides_permissions =
            allow_lists.is_empty() || allow_lists.iter().any(|set| set.contains("CAP_DAC_"));

        !self.has_other_user && !overrides_permissions
    }

    /// Returns the directory above a file that the sandbox of the shipped unit hides, unless that
    /// has been changed.
    pub fn hidden_directory(&self, file: &Path) -> Option<&'static str> {
        let in_effect = HIDDEN
            .iter()
            .filter(|(setting, _)| self.restrictions.iter().any(|active| active == setting));
        in_effect
            .flat_map(|(_, directories)| directories.iter().copied())
            .find(|directory| file.starts_with(directory))
    }

    pub(super) fn parse(text: &str) -> Self {
        let mut unit = Unit::default();
        let mut environment_files = String::new();

        for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
            let value = value.trim();
            match key.trim() {
                "Environment" => {
                    let drop_in_marker = format!("{}={}", UNRESTRICTED.0, UNRESTRICTED.1);
                    unit.has_drop_in |= value.contains(&drop_in_marker);
                    unit.path = assigned_path(value.split_whitespace()).or(unit.path);
                }
                "EnvironmentFile" => {
                    let path = value.trim_start_matches('-');
                    environment_files += &fs::read_to_string(path).unwrap_or_default();
                    environment_files += "\n";
                }
                "User" => unit.has_other_user = !matches!(value, "" | "root" | "0"),
                key if SANDBOX.iter().any(|start| key.starts_with(start)) => {
                    unit.apply_sandbox_setting(key, value);
                }
                _ => {}
            }
        }

        unit.path = assigned_path(environment_files.lines()).or(unit.path);
        unit
    }

    fn apply_sandbox_setting(&mut self, key: &str, value: &str) {
        let is_list = LISTS.iter().any(|end| key.ends_with(end));
        if !is_list || value.is_empty() || value == "~" {
            self.restrictions
                .retain(|earlier| earlier.split('=').next() != Some(key));
        }

        // An empty bounding set is a restriction, whereas other empty values restore the
        // default.
        if value != "~" && (!value.is_empty() || key == "CapabilityBoundingSet") {
            self.restrictions.push(format!("{key}={value}"));
        }
    }
}

/// Returns the last value that these assignments give to `PATH`.
fn assigned_path<'a>(assignments: impl DoubleEndedIterator<Item = &'a str>) -> Option<String> {
    assignments.rev().find_map(|assignment| {
        let unquoted = assignment.replace(['"', '\''], "");
        unquoted.trim().strip_prefix("PATH=").map(Into::into)
    })
}

fn query_unit(verb: &str) -> Option<String> {
    systemctl(&[verb, "--", &format!("{}.service", names().unit)])
}

/// Runs systemctl, and returns its output if it succeeds.
pub fn systemctl(arguments: &[&str]) -> Option<String> {
    output_of("systemctl", arguments)
}

/// Runs a program, and returns its output if it succeeds.
pub fn output_of(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy_owned(output.stdout))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: &str = include_str!("../../../examples/systemd/onemac.service");
    const DROP_IN: &str = include_str!("../../../examples/systemd/scripts.conf");

    #[test]
    fn finds_every_restriction_of_the_shipped_unit() {
        let sandbox = UNIT
            .lines()
            .skip_while(|line| !line.starts_with("CapabilityBoundingSet="));
        let expected: Vec<&str> = sandbox
            .take_while(|line| *line != "[Install]")
            .filter(|line| line.starts_with(char::is_uppercase))
            .collect();
        let unit = Unit::parse(UNIT);
        assert_eq!(
            (unit.is_sandboxed(), unit.restrictions),
            (true, expected.into_iter().map(String::from).collect())
        );
    }

    #[test]
    fn finds_the_path_that_the_unit_sets() {
        assert_eq!(Unit::parse(UNIT).path, None);
        let unit = format!("{UNIT}Environment=A=1 \"PATH=/opt/bin:/bin\" MANPATH=/a\n{DROP_IN}");
        assert_eq!(Unit::parse(&unit).path.unwrap(), "/opt/bin:/bin");
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "PATH='/snap/bin'\n# PATH=/old\n").unwrap();
        let unit = format!("EnvironmentFile=-{}\n{unit}", file.path().display());
        assert_eq!(Unit::parse(&unit).path.unwrap(), "/snap/bin");
    }

    #[test]
    fn drop_in_leaves_no_restriction() {
        let mut unit = Unit::parse(&format!("{UNIT}{DROP_IN}"));
        assert!(!unit.is_sandboxed());
        unit.restrictions
            .retain(|setting| !setting.ends_with("=false"));
        assert_eq!(unit.restrictions, ["KeyringMode=private", "UMask=0022"]);
    }
}
