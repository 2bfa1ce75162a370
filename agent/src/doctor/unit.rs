//! Reads the settings of the agent's systemd unit, so that a command can be run with the same restrictions.

use std::fs;
use std::path::Path;
use std::process::Command;

use onemac_checks::UNRESTRICTED;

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
/// Settings whose assignments add up until an empty one resets them. For all others, the last assignment counts.
const LISTS: [&str; 7] = ["Paths", "Filter", "Families", "Architectures", "Allow", "Deny", "BoundingSet"];

/// The installed unit, with its drop-ins applied.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Unit {
    /// The sandbox settings in effect, as `KEY=VALUE`.
    pub restrictions: Vec<String>,
    /// Whether the drop-in for scripts is installed.
    pub has_drop_in: bool,
}

impl Unit {
    /// Returns `None` if the unit is not installed, or if systemd would not run it in this network namespace.
    pub fn read() -> Option<Self> {
        let is_booted = Path::new("/run/systemd/system").exists();
        let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
        let is_elsewhere = namespace("1").is_some_and(|init| Some(init) != namespace("self"));
        (is_booted && !is_elsewhere).then(|| systemctl("cat"))?.map(|text| Self::parse(&text))
    }

    /// Whether the unit starts at boot.
    pub fn is_enabled() -> bool {
        systemctl("is-enabled").is_some_and(|state| state.trim() == "enabled")
    }

    /// Whether ordinary scripts are likely to fail in the unit.
    pub fn is_sandboxed(&self) -> bool {
        !self.has_drop_in && !self.restrictions.is_empty()
    }

    fn parse(text: &str) -> Self {
        let mut unit = Unit::default();
        for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
            let (key, value) = (key.trim(), value.trim());
            unit.has_drop_in |=
                key == "Environment" && value.contains(&format!("{}={}", UNRESTRICTED.0, UNRESTRICTED.1));
            if !SANDBOX.iter().any(|start| key.starts_with(start)) {
                continue;
            }
            let is_list = LISTS.iter().any(|end| key.ends_with(end));
            if !is_list || value.is_empty() || value == "~" {
                unit.restrictions.retain(|earlier| earlier.split('=').next() != Some(key));
            }
            // An empty bounding set is a restriction, whereas other empty values restore the default.
            if value != "~" && (!value.is_empty() || key == "CapabilityBoundingSet") {
                unit.restrictions.push(format!("{key}={value}"));
            }
        }
        unit
    }
}

/// Runs a systemctl command for the agent's unit, and returns its output if it succeeds.
fn systemctl(verb: &str) -> Option<String> {
    let output =
        Command::new("systemctl").args([verb, "--", &format!("{}.service", names().unit)]).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: &str = include_str!("../../../examples/systemd/onemac.service");
    const DROP_IN: &str = include_str!("../../../examples/systemd/scripts.conf");

    #[test]
    fn finds_every_restriction_of_the_shipped_unit() {
        let sandbox = UNIT.lines().skip_while(|line| !line.starts_with("CapabilityBoundingSet="));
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
    fn drop_in_leaves_no_restriction() {
        let mut unit = Unit::parse(&format!("{UNIT}{DROP_IN}"));
        assert!(!unit.is_sandboxed());
        unit.restrictions.retain(|setting| !setting.ends_with("=false"));
        assert_eq!(unit.restrictions, ["KeyringMode=private", "UMask=0022"]);
    }
}
