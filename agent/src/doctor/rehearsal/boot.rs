//! Finds what would make systemd run keepalived beside the agent, or stop a server at the cutover.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::config::instance::names;
use crate::doctor::Report;
use crate::doctor::unit::{Unit, systemctl};

const KEEPALIVED: &str = "keepalived.service";
/// systemd shows only the instances of a template, so each is given this one.
const INSTANCE: &str = "@onemac-doctor.";
/// The directories of the links that `systemctl disable` or a reboot removes.
const LINK_DIRECTORIES: [&str; 2] = ["/etc/systemd/system", "/run/systemd/system"];
const UNIT_TYPES: &str = "--type=service,socket,target,timer,path";

const STOPS_AND_STARTS: &str = "stopping keepalived at the cutover stops this unit too, and \
                                starting it again starts keepalived beside onemac";
const STARTS: &str = "it starts keepalived beside onemac at the next boot, even if keepalived is \
                      disabled";
/// The dependencies on keepalived that break a cutover, and their effects.
const DEPENDENCIES: [(&str, &str); 6] = [
    ("Requires", STOPS_AND_STARTS),
    ("BindsTo", STOPS_AND_STARTS),
    ("Wants", STARTS),
    ("Upholds", STARTS),
    ("Requisite", "this unit cannot start without keepalived"),
    (
        "PartOf",
        "stopping keepalived at the cutover stops this unit too",
    ),
];

/// Reports whether a reboot before the cutover would start the agent beside keepalived.
pub fn check_own_unit(report: &mut Report) {
    let unit = &names().unit;
    let why = "after a reboot, keepalived and the agent would compete for the VIPs";

    if Unit::is_enabled() {
        let advice = format!("run `systemctl disable {unit}`; the cutover enables it again");
        report.bad(
            format!("{unit}.service starts at boot, although keepalived still manages the VIPs"),
            why,
            advice,
        );
    } else {
        report.good(
            format!("{unit}.service does not start at boot before the cutover"),
            why,
        );
    }
}

/// Reports the units that depend on keepalived.
pub fn check_dependents(report: &mut Report) {
    match show_all_units() {
        Some(units) => report_dependents(report, &units, &LINK_DIRECTORIES.map(Path::new)),
        None => report.note(
            format!("the units that depend on {KEEPALIVED} were not checked"),
            "systemctl has failed",
            format!("run `systemctl list-dependencies --reverse {KEEPALIVED}`"),
        ),
    }
}

/// Returns the dependencies of all units, in one paragraph for each. keepalived's own reverse
/// dependencies would lack the units that are not loaded, such as a server that a notify script
/// starts.
fn show_all_units() -> Option<String> {
    let installed = systemctl(&["list-unit-files", "--no-legend", "--full", UNIT_TYPES])?;
    let loaded = systemctl(&["list-units", "--no-legend", "--full", "--plain", UNIT_TYPES])?;
    let units: BTreeSet<String> = installed
        .lines()
        .chain(loaded.lines())
        .filter_map(|line| line.split_whitespace().next())
        .map(|unit| unit.replace("@.", INSTANCE))
        .collect();

    let properties = format!(
        "--property=Id,{}",
        DEPENDENCIES.map(|(key, _)| key).join(",")
    );
    let mut arguments = vec!["show", &properties, "--"];
    arguments.extend(units.iter().map(String::as_str));
    systemctl(&arguments)
}

fn report_dependents(report: &mut Report, units: &str, link_directories: &[&Path]) {
    let failures_before = report.failure_count();

    for paragraph in units.split("\n\n") {
        let properties: BTreeMap<&str, &str> = paragraph
            .lines()
            .filter_map(|line| line.split_once('='))
            .collect();
        let Some(unit) = properties.get("Id").map(|id| id.replace(INSTANCE, "@.")) else {
            continue;
        };

        for (key, effect) in DEPENDENCIES {
            let mut dependencies = properties.get(key).unwrap_or(&"").split_whitespace();
            if dependencies.any(|name| name == KEEPALIVED)
                && !is_enabling_link(link_directories, &unit, key)
            {
                report.bad(
                    format!("{unit} has `{key}={KEEPALIVED}`"),
                    effect,
                    format!(
                        "remove {KEEPALIVED} from that line, in the drop-in that `systemctl cat \
                         {unit}` shows or else with `systemctl edit --full {unit}`, and run \
                         `systemctl daemon-reload`; do not name onemac instead, because the agent \
                         starts after the servers. Ignore this if keepalived stays for other \
                         addresses"
                    ),
                );
            }
        }
    }

    if report.failure_count() == failures_before {
        report.good(
            format!("no systemd unit depends on {KEEPALIVED}"),
            "such a unit would stop at the cutover, or start keepalived again",
        );
    }
}

/// Whether a dependency comes from a link that `systemctl disable keepalived` removes.
fn is_enabling_link(link_directories: &[&Path], unit: &str, key: &str) -> bool {
    let link = format!("{unit}.{}/{KEEPALIVED}", key.to_lowercase());
    link_directories
        .iter()
        .any(|directory| directory.join(&link).is_symlink())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failures(units: &str) -> Vec<String> {
        let links = tempfile::tempdir().unwrap();
        let wants = links.path().join("multi-user.target.wants");
        std::fs::create_dir(&wants).unwrap();
        std::os::unix::fs::symlink("/nowhere", wants.join(KEEPALIVED)).unwrap();

        let mut report = Report::default();
        report_dependents(&mut report, units, &[links.path()]);
        let failed = report.findings.into_iter().filter(|finding| finding.bad);
        failed.map(|finding| finding.what).collect()
    }

    #[test]
    fn names_each_unit_with_its_dependency() {
        let units = "Id=nginx.service\nRequires=sysinit.target keepalived.service\nWants=\n\n\
                     Wants=keepalived.service\nId=site.target\n\n\
                     Id=haproxy@onemac-doctor.service\nBindsTo=keepalived.service\n";
        assert_eq!(
            failures(units),
            [
                "nginx.service has `Requires=keepalived.service`",
                "site.target has `Wants=keepalived.service`",
                "haproxy@.service has `BindsTo=keepalived.service`",
            ]
        );
    }

    #[test]
    fn enabled_keepalived_and_similar_names_do_not_count() {
        let units = "Id=multi-user.target\nWants=cron.service keepalived.service\n\n\
                     Id=nginx.service\nWants=my-keepalived.service\n";
        assert!(failures(units).is_empty());
    }
}
