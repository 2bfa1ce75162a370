//! Searches the crontabs for jobs that rely on keepalived, or on only its master having the VIP.

use std::fs;
use std::path::{Path, PathBuf};

use onemac_config::ClusterConfig;
use onemac_import::scripts::{Analysis, analyse};

use crate::doctor::commands::{find_program, report_address_search};
use crate::doctor::{Report, Severity};

/// Crontabs, and the directories in which the common distributions keep them.
const CRONTABS: [&str; 6] = [
    "etc/crontab",
    "etc/cron.d",
    "etc/crontabs",
    "var/spool/cron",
    "var/spool/cron/crontabs",
    "var/spool/cron/tabs",
];
/// Directories whose scripts cron runs.
const SCRIPTS: [&str; 4] = [
    "etc/cron.hourly",
    "etc/cron.daily",
    "etc/cron.weekly",
    "etc/cron.monthly",
];

pub fn check(report: &mut Report, config: &ClusterConfig, root: &Path, is_migration: bool) {
    for (place, analysis) in jobs(root) {
        let name = format!("the cron job in {place}");
        report_address_search(report, config, &name, &analysis, is_migration);

        if is_migration && (analysis.controls_keepalived || analysis.tests_keepalived) {
            report.add(
                Severity::problem_if(analysis.controls_keepalived),
                format!("{name} tests, stops or starts keepalived"),
                "keepalived does not run after the cutover, and would compete for the VIPs if it \
                 were started",
                "disable the job; to cause a failover, use a `check` instead",
            );
        }
    }
}

/// Returns the location of each job, and what it does.
fn jobs(root: &Path) -> Vec<(String, Analysis)> {
    let mut jobs = Vec::new();
    for path in CRONTABS.iter().flat_map(|path| files(root.join(path))) {
        let text = find_program(&path)
            .and_then(|file| file.text)
            .unwrap_or_default();
        for (number, line) in (1..).zip(text.lines()) {
            if is_job(line) {
                // The schedule and the user do not disturb the search.
                let command = ["/bin/sh", "-c", line].map(String::from);
                let analysis = analyse(&command, Some(find_program));
                jobs.push((format!("{path}:{number}"), analysis));
            }
        }
    }

    for path in SCRIPTS.iter().flat_map(|path| files(root.join(path))) {
        jobs.push((path.clone(), analyse(&[path], Some(find_program))));
    }
    jobs
}

/// Whether a line of a crontab begins with a schedule.
fn is_job(line: &str) -> bool {
    line.trim_start()
        .starts_with(|c: char| c.is_ascii_digit() || "*@".contains(c))
}

/// Returns the entries of a directory, or else the path itself.
fn files(path: PathBuf) -> Vec<String> {
    let Ok(entries) = fs::read_dir(&path) else {
        return vec![path.display().to_string()];
    };
    let mut paths: Vec<String> = entries
        .flatten()
        .map(|entry| entry.path().display().to_string())
        .collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_jobs_that_look_for_the_vip_or_start_keepalived() {
        let root = tempfile::tempdir().unwrap();
        let (script, search) = (
            root.path().join("backup"),
            "ip a | grep -q 192.0.2.80 && backup",
        );
        fs::write(&script, search).unwrap();
        fs::create_dir_all(root.path().join("etc/cron.d")).unwrap();
        let lines = format!(
            "# 0 * * * * root {search}\n0 * * * * root {search}\n@daily root sh {}\n* * * * * root backup\n\
             * * * * * root systemctl start keepalived\n\
             * * * * * root ifconfig | grep -q 192.0.2.80 && backup\n",
            script.display()
        );
        fs::write(root.path().join("etc/cron.d/jobs"), lines).unwrap();

        let floating = "link: relay, services: [{ name: default, mode: single, \
                        addresses: [{ address: 192.0.2.80, interface: eth0 }] }]";
        for (keys, bad_lines) in [("vips: [192.0.2.80]", "2356"), (floating, "56")] {
            let host = "{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }";
            let text = format!("{{ cluster: c, secret_file: s, hosts: [{host}], {keys} }}");
            let config = onemac_config::parse("", &text).unwrap();

            let mut report = Report::default();
            check(&mut report, &config, root.path(), true);

            let findings = report.findings.iter();
            assert!(findings.clone().all(|it| it.bad));
            let lines = findings.map(|it| &it.what.split_once("jobs:").unwrap().1[..1]);
            assert_eq!(lines.collect::<String>(), bad_lines);
        }
    }
}
