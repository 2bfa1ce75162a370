//! Summarises the status warnings for display. Urgent warnings come first, those with the same
//! advice are listed together, and those with the same cause are merged into one sentence. The JSON
//! status lists each warning separately.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::observe::conditions::codes::service::{
    HOST_FAILS_CLIENTS, SERVICE_OVERLOADED, SERVICE_UNSERVED,
};
use crate::observe::conditions::subject_state;
use crate::observe::overview::group_by;
use crate::observe::status::{Status, Subject, Warning};
use crate::util::names::{join_abbreviated, natural_sort_key};

/// Maximum length of a health check's error, in characters. A check command can print anything, but
/// an ordinary error must fit, because it often ends with the fix.
const ERROR_CHARS: usize = 300;
/// Maximum number of sentences shown for one piece of advice.
const SENTENCES: usize = 3;

/// A group of warnings with the same code and advice.
#[derive(Debug, PartialEq, Eq)]
pub struct WarningGroup {
    /// The condition code.
    pub code: String,
    /// One sentence for each cause.
    pub what: Vec<String>,
    pub remedy: String,
    /// Whether any of the warnings affects clients.
    pub urgent: bool,
}

impl WarningGroup {
    /// Returns the sentences, each followed by the code.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.what.iter().map(|what| with_code(what, &self.code))
    }
}

pub fn with_code(what: &str, code: &str) -> String {
    format!("{what} [{code}]")
}

/// The state of some services or hosts, and the part of the reason that they have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cause {
    state: String,
    why: Option<String>,
}

/// Groups the warnings of a status.
pub fn group_warnings(status: &Status) -> Vec<WarningGroup> {
    let mut warnings: Vec<&Warning> = status
        .warnings
        .iter()
        .filter(|warning| !is_caused_by_firewall(warning, status))
        .collect();
    // The sort is stable, so the agent's order is kept otherwise.
    warnings.sort_by_key(|warning| !warning.urgent);

    let alive = status
        .hosts
        .iter()
        .filter(|host| host.alive)
        .map(|host| host.name.as_str())
        .collect();

    let keyed_warnings = warnings
        .into_iter()
        .map(|warning| ((&warning.code, &warning.advice), warning));
    group_by(keyed_warnings)
        .into_iter()
        .map(|((code, advice), group)| WarningGroup {
            code: code.clone(),
            what: sentences(&group, &alive),
            remedy: advice.clone(),
            urgent: group[0].urgent,
        })
        .collect()
}

/// Whether a service is unhealthy on this host while the local firewall blocks it. The firewall's
/// warning then has the better advice.
fn is_caused_by_firewall(warning: &Warning, status: &Status) -> bool {
    let Some(Subject {
        service: Some(service),
        on: Some(host),
        ..
    }) = &warning.about
    else {
        return false;
    };

    *host == status.host
        && status
            .warnings
            .iter()
            .any(|other| other.blocked_services.contains(service))
}

/// A group of faults that share a cause.
#[derive(Default)]
struct Group<'a> {
    /// Where each service is affected, keyed by service name. The empty name is used for faults of
    /// a whole host.
    services: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// The original error messages.
    errors: BTreeSet<String>,
    warnings: Vec<&'a Warning>,
}

impl<'a> Group<'a> {
    fn add(&mut self, about: &'a Subject, warning: &'a Warning) {
        let service = about.service.as_deref().unwrap_or_default();
        let places = self.services.entry(service).or_default();
        places.extend(about.on.as_deref());

        if let Some(reason) = &about.why {
            self.errors.insert(reason.unhealthy.to_string());
        }
        self.warnings.push(warning);
    }

    /// Returns one sentence for each set of services that are affected in the same places.
    fn into_sentences(self, cause: Cause) -> Vec<Sentence<'a>> {
        // If all errors are the same, their details need not be left out.
        let why = match self.errors.first() {
            Some(error) if self.errors.len() == 1 => Some(brief(error)),
            _ => cause.why,
        };

        let mut by_places: BTreeMap<BTreeSet<&str>, Vec<&str>> = BTreeMap::new();
        for (service, places) in self.services {
            by_places.entry(places).or_default().push(service);
        }

        by_places
            .into_iter()
            .map(|(places, services)| Sentence {
                since: earliest_start(&self.warnings, &services),
                services,
                places,
                state: cause.state.clone(),
                why: why.clone(),
            })
            .collect()
    }
}

/// A sentence describing one fault that several services or hosts share.
struct Sentence<'a> {
    services: Vec<&'a str>,
    places: BTreeSet<&'a str>,
    state: String,
    why: Option<String>,
    since: Option<&'a str>,
}

/// Returns when the first of the warnings about these services began.
fn earliest_start<'a>(warnings: &[&'a Warning], services: &[&str]) -> Option<&'a str> {
    let relevant = warnings.iter().filter(|warning| {
        let service = warning
            .about
            .as_ref()
            .and_then(|about| about.service.as_deref());
        services.contains(&service.unwrap_or_default())
    });
    relevant
        .filter_map(|warning| warning.since.as_deref())
        .min()
}

fn dated(warning: &Warning) -> String {
    with_start(&warning.what, warning.since.as_deref())
}

/// Appends the time in the format of `onemac events`.
fn with_start(what: &str, since: Option<&str>) -> String {
    match since {
        Some(time) => format!("{what} (since {})", time.replace('T', " ")),
        None => what.into(),
    }
}

/// Returns whether one of `count` warnings has details that a merged sentence would omit.
fn stays_unmerged(warning: &Warning, count: usize) -> bool {
    let code = warning.code.as_str();
    let has_counts_per_host = [SERVICE_OVERLOADED.id, HOST_FAILS_CLIENTS.id].contains(&code);
    let has_reasons_per_host = code == SERVICE_UNSERVED.id;

    // In a long list, the reasons mostly repeat.
    has_counts_per_host || (has_reasons_per_host && count <= SENTENCES)
}

fn sentences(warnings: &[&Warning], alive: &BTreeSet<&str>) -> Vec<String> {
    let mut lines = Vec::new();
    let mut groups: BTreeMap<Cause, Group<'_>> = BTreeMap::new();
    for warning in warnings {
        match &warning.about {
            None => lines.push(dated(warning)),
            Some(_) if stays_unmerged(warning, warnings.len()) => lines.push(dated(warning)),
            Some(about) => {
                let group = groups.entry(cause(about)).or_default();
                group.add(about, warning);
            }
        }
    }

    let mut merged = Vec::new();
    for (cause, group) in groups {
        match group.warnings[..] {
            [only] if group.errors.is_empty() => lines.push(dated(only)),
            _ => merged.extend(group.into_sentences(cause)),
        }
    }

    keep_most_widespread(&mut merged);
    lines.extend(merged.into_iter().map(|sentence| sentence.text(alive)));
    lines
}

/// Puts the most widespread faults first. If there are too many, one sentence sums up the rest.
fn keep_most_widespread(sentences: &mut Vec<Sentence<'_>>) {
    sentences
        .sort_by_key(|sentence| Reverse(sentence.services.len() * sentence.places.len().max(1)));
    if sentences.len() <= SENTENCES {
        return;
    }

    let rest = sentences.split_off(SENTENCES - 1);
    let services: BTreeSet<&str> = rest
        .iter()
        .flat_map(|sentence| &sentence.services)
        .copied()
        .collect();
    sentences.push(Sentence {
        services: services.into_iter().collect(),
        places: BTreeSet::new(),
        state: rest[0].state.clone(),
        why: Some("various other errors, see `onemac status --json`".to_owned()),
        since: rest.iter().filter_map(|sentence| sentence.since).min(),
    });
}

impl Sentence<'_> {
    fn text(mut self, alive: &BTreeSet<&str>) -> String {
        self.services
            .sort_by_cached_key(|service| natural_sort_key(service));
        let mut places: Vec<&str> = self.places.iter().copied().collect();
        places.sort_by_cached_key(|place| natural_sort_key(place));

        let is_host = self.services == [""];
        let subjects = if is_host { &places } else { &self.services };
        let noun = if is_host { "host" } else { "service" };
        let (plural, is) = if subjects.len() == 1 {
            ("", "is")
        } else {
            ("s", "are")
        };
        let mut text = format!(
            "{noun}{plural} {} {is} {}",
            join_abbreviated(subjects),
            subject_state(&self.state)
        );

        if !is_host && !places.is_empty() {
            if places.len() > 2 && self.places == *alive {
                text += &format!(" on all {} hosts", places.len());
            } else {
                text += &format!(" on {}", join_abbreviated(&places));
            }
        }
        if let Some(why) = self.why {
            text += &format!(": {why}");
        }
        with_start(&text, self.since)
    }
}

/// Returns the cause without the details that vary between services, namely the checked address and
/// the number of other failures.
fn cause(about: &Subject) -> Cause {
    Cause {
        state: about.state.clone(),
        why: about.why.as_ref().map(|reason| brief(&reason.cause)),
    }
}

/// Truncates text to one short line and removes unprintable characters.
fn brief(text: &str) -> String {
    let shown: String = text
        .chars()
        .filter(|c| !c.is_control() && *c != char::REPLACEMENT_CHARACTER)
        .collect();
    let line = shown.split_whitespace().collect::<Vec<_>>().join(" ");

    match line.char_indices().nth(ERROR_CHARS) {
        Some((end, _)) => format!("{}...", line[..end].trim_end()),
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::conditions::{Condition, Failover, UnavailableHost};
    use crate::observe::status::{Problem, example};

    fn unhealthy(service: &str, host: &str, reason: &str) -> Warning {
        let (service, host, reason) = (service.into(), host.into(), reason.into());
        Problem::from(Condition::ServiceUnhealthy {
            service,
            host,
            reason,
            failover: Failover::Moved,
        })
        .into()
    }

    #[test]
    fn merged_warnings_show_the_earliest_start() {
        let mut status = example();
        for (host, since) in [("a", "2027-01-31T04:00:00Z"), ("b", "2027-01-31T03:00:00Z")] {
            status.warnings.push(Warning {
                since: Some(since.into()),
                ..unhealthy("web", host, "refused")
            });
        }

        let what = &group_warnings(&status)[0].what[0];
        assert!(
            what.ends_with("refused (since 2027-01-31 03:00:00Z)"),
            "{what}"
        );
    }

    #[test]
    fn few_unserved_services_keep_their_reasons() {
        let mut status = example();
        for service in ["db", "default"] {
            let unavailable = vec![UnavailableHost {
                name: "b".into(),
                why: "the host is down".into(),
            }];
            let service = service.into();
            let condition = Condition::ServiceUnserved {
                service,
                unavailable,
            };
            status.warnings.push(condition.into());
        }

        let what = &group_warnings(&status)[0].what;
        assert_eq!(what.len(), 2, "{what:?}");
        assert!(what[1].ends_with("; b: the host is down"), "{what:?}");
    }

    fn down(host: &str) -> Warning {
        Problem::from(Condition::HostDown {
            host: host.into(),
            silent_s: 9,
            partitioned: false,
            serving: true,
        })
        .into()
    }

    /// Returns the summary sentences for unhealthy services, each given as (service, host, reason).
    fn summarize(failures: &[(&str, &str, &str)]) -> Vec<String> {
        let mut status = example();
        let mut third = status.hosts[0].clone();
        third.name = "c".into();
        status.hosts.push(third);
        for (service, on, why) in failures {
            status.warnings.push(unhealthy(service, on, why));
        }
        let groups = group_warnings(&status);
        assert_eq!(groups.len(), 1, "{groups:?}");
        groups
            .into_iter()
            .flat_map(|to_group| to_group.what)
            .collect()
    }

    #[test]
    fn same_cause_is_merged() {
        let refused = "192.0.2.53:25/tcp: connection refused (1 more failed)";
        assert_eq!(
            summarize(&[("mail", "b", refused)]),
            [format!("service mail is unhealthy on b: {refused}")]
        );
        let everywhere = ["a", "b", "c"].map(|host| ("mail", host, refused));
        assert_eq!(
            summarize(&everywhere),
            [format!(
                "service mail is unhealthy on all 3 hosts: {refused}"
            )]
        );
        let other = "[2001:db8::53]:80/tcp: connection refused";
        let both = [
            ("mail", "a", refused),
            ("web", "a", other),
            ("dns", "b", "SERVFAIL"),
        ];
        assert_eq!(
            summarize(&both),
            [
                "services mail, web are unhealthy on a: connection refused",
                "service dns is unhealthy on b: SERVFAIL"
            ]
        );
    }

    #[test]
    fn advice_at_the_end_of_an_error_is_kept() {
        let error = "/usr/bin/killall exited with status 1: haproxy(7): Operation not permitted \
                     haproxy: no process found (the check runs as nobody; set `user: root` if it \
                     needs privileges)";
        assert_eq!(
            summarize(&[("web", "a", error)]),
            [format!("service web is unhealthy on a: {error}")]
        );
    }

    #[test]
    fn long_errors_and_many_causes_are_shortened() {
        let long = "y ".repeat(500_000);
        let lines = summarize(&[
            ("a", "a", &long),
            ("b", "a", "\u{fffd}ELF\u{fffd}\u{fffd} \n x"),
            ("c", "a", "1"),
            ("d", "a", "2"),
        ]);
        assert!(
            lines.iter().all(|line| line.len() < ERROR_CHARS + 40),
            "{lines:?}"
        );
        assert_eq!(lines.len(), SENTENCES);
        let binary = summarize(&[("b", "a", "\u{fffd}ELF\u{fffd}\u{fffd} \n x")]);
        assert_eq!(binary, ["service b is unhealthy on a: ELF x"]);
    }

    #[test]
    fn firewall_warning_replaces_the_health_warning_that_it_explains() {
        let mut status = example();
        let firewall = Warning {
            blocked_services: vec!["web".into()],
            ..Warning::example("blocked", "accept")
        };
        let failing = [("web", "a"), ("web", "b"), ("dns", "a")];
        status.warnings = failing
            .map(|(service, host)| unhealthy(service, host, "timeout"))
            .into();
        status.warnings.push(firewall);
        let shown: Vec<String> = group_warnings(&status)
            .into_iter()
            .flat_map(|to_group| to_group.what)
            .collect();
        assert_eq!(
            shown,
            [
                "service dns is unhealthy on a: timeout",
                "service web is unhealthy on b: timeout",
                "blocked"
            ]
        );
    }

    #[test]
    fn urgent_warnings_come_first() {
        let mut status = example();
        status.warnings = vec![
            Warning::example("log lines are lost", "look"),
            down("b"),
            Warning {
                urgent: true,
                ..Warning::example("outage", "resume")
            },
        ];
        let first = |status: &Status| {
            group_warnings(status)
                .into_iter()
                .map(|it| it.what[0].clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            first(&status),
            [
                "outage",
                "log lines are lost",
                "host b is down: no heartbeat for 9 s"
            ]
        );
        status.warnings.push(down("a"));
        assert_eq!(first(&status)[2], "hosts a, b are down");
    }
}
