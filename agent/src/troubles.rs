//! Faults as people read them: those with one remedy stand together, those with one cause are one sentence, and what costs clients
//! their answers comes first. The status as JSON has each fault by itself.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::messages::{About, Status, Warning};
use crate::names::{natural, some};

/// Longest part of a check's error that is shown, in characters. Commands write anything.
const SHOWN: usize = 70;
/// Maximum number of sentences above one remedy.
const SENTENCES: usize = 3;

/// Faults with the same remedy.
#[derive(Debug, PartialEq, Eq)]
pub struct Trouble {
    /// One sentence for each cause.
    pub what: Vec<String>,
    pub remedy: String,
}

/// State of services or hosts, with the reason as far as it does not differ from one to the next.
type Cause = (String, Option<String>);

/// Groups the warnings of a status.
pub fn troubles(status: &Status) -> Vec<Trouble> {
    let mut by_remedy: Vec<(&str, Vec<&Warning>)> = Vec::new();
    // The sort is stable: apart from urgency the agent's order holds.
    let mut warnings: Vec<&Warning> =
        status.warnings.iter().filter(|it| !is_behind_firewall(it, status)).collect();
    warnings.sort_by_key(|warning| !warning.urgent);
    for warning in warnings {
        match by_remedy.iter_mut().find(|(remedy, _)| *remedy == warning.advice) {
            Some((_, group)) => group.push(warning),
            None => by_remedy.push((&warning.advice, vec![warning])),
        }
    }
    let alive = status.hosts.iter().filter(|host| host.alive).map(|host| host.name.as_str()).collect();
    let trouble = |(remedy, group): (&str, Vec<&Warning>)| Trouble {
        what: sentences(&group, &alive),
        remedy: remedy.into(),
    };
    by_remedy.into_iter().map(trouble).collect()
}

/// Whether a service is ill because of a firewall, which another warning names: its server needs no repair.
fn is_behind_firewall(warning: &Warning, status: &Status) -> bool {
    let Some(About { service: Some(service), on: Some(host), .. }) = &warning.about else { return false };
    let firewall = format!("the firewall of this host drops every client of {service} (");
    // Other hosts' warnings begin with their names.
    let there = if *host == status.host { firewall } else { format!("{host}: {firewall}") };
    status.warnings.iter().any(|other| other.what.starts_with(&there))
}

/// Faults with one cause.
#[derive(Default)]
struct Group<'a> {
    /// Places of each service; the name is empty for whole hosts.
    services: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// Errors as they were given.
    errors: BTreeSet<&'a str>,
    warnings: Vec<&'a str>,
}

/// Sentence about one fault that some services or hosts share.
struct Sentence<'a> {
    services: Vec<&'a str>,
    places: BTreeSet<&'a str>,
    state: String,
    why: Option<String>,
}

fn sentences(warnings: &[&Warning], alive: &BTreeSet<&str>) -> Vec<String> {
    let mut what: Vec<String> = Vec::new();
    let mut groups: BTreeMap<Cause, Group<'_>> = BTreeMap::new();
    for warning in warnings {
        match &warning.about {
            None => what.push(warning.what.clone()),
            Some(about) => {
                let group = groups.entry(cause(about)).or_default();
                let service = about.service.as_deref().unwrap_or_default();
                group.services.entry(service).or_default().extend(about.on.as_deref());
                group.errors.extend(about.why.as_deref());
                group.warnings.push(&warning.what);
            }
        }
    }
    let mut told: Vec<Sentence<'_>> = Vec::new();
    for ((state, why), Group { services, errors, warnings }) in groups {
        if let ([one], true) = (&warnings[..], errors.is_empty()) {
            what.push((*one).to_owned());
            continue;
        }
        let why = match errors.len() {
            1 => errors.first().map(|error| brief(error)),
            _ => why,
        };
        let mut by_places: BTreeMap<BTreeSet<&str>, Vec<&str>> = BTreeMap::new();
        for (service, places) in services {
            by_places.entry(places).or_default().push(service);
        }
        let sentence =
            |(places, services)| Sentence { services, places, state: state.clone(), why: why.clone() };
        told.extend(by_places.into_iter().map(sentence));
    }
    told.sort_by_key(|it| Reverse(it.services.len() * it.places.len().max(1)));
    let rest = if told.len() > SENTENCES { told.split_off(SENTENCES - 1) } else { Vec::new() };
    what.extend(told.into_iter().map(|it| it.text(alive)));
    if let Some(first) = rest.first() {
        let services: BTreeSet<&str> = rest.iter().flat_map(|it| &it.services).copied().collect();
        let why = Some("other reasons, see `onemac status --json`".to_owned());
        let rest = Sentence {
            services: services.into_iter().collect(),
            places: BTreeSet::new(),
            state: first.state.clone(),
            why,
        };
        what.push(rest.text(alive));
    }
    what
}

impl Sentence<'_> {
    fn text(mut self, alive: &BTreeSet<&str>) -> String {
        self.services.sort_by_cached_key(|service| natural(service));
        let mut places: Vec<&str> = self.places.iter().copied().collect();
        places.sort_by_cached_key(|place| natural(place));
        let is_host = self.services == [""];
        let subjects = if is_host { &places } else { &self.services };
        let is = if subjects.len() == 1 { "is" } else { "are" };
        let mut text = format!("{} {is} {}", some(subjects), self.state);
        if !is_host && !places.is_empty() {
            text += &match places.len() > 2 && self.places == *alive {
                true => format!(" on all {} hosts", places.len()),
                false => format!(" on {}", some(&places)),
            };
        }
        match self.why {
            Some(why) => text + ": " + &why,
            None => text,
        }
    }
}

/// The cause without what differs from service to service: the address that was asked, and the number of the others.
fn cause(about: &About) -> Cause {
    let short = |why: &String| {
        let why = match why.split_once(": ") {
            Some((place, rest)) if place.rsplit_once('/').is_some_and(|(it, _)| is_address(it)) => rest,
            _ => why,
        };
        let why = why.split(" (").next().unwrap_or(why);
        brief(why)
    };
    (about.state.clone(), about.why.as_ref().map(short))
}

fn is_address(text: &str) -> bool {
    text.parse::<std::net::SocketAddr>().is_ok()
}

/// The beginning of a text, in one line and without what no terminal shows.
fn brief(text: &str) -> String {
    let is_shown = |c: &char| !c.is_control() && *c != char::REPLACEMENT_CHARACTER;
    let shown: String = text.chars().filter(is_shown).collect();
    let line = shown.split_whitespace().collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(SHOWN) {
        Some((end, _)) => format!("{}...", line[..end].trim_end()),
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{Problem, example};

    /// The sentences above the remedies, for services that are ill: name, place, reason.
    fn told(ill: &[(&str, &str, &str)]) -> Vec<String> {
        let mut status = example();
        let mut third = status.hosts[0].clone();
        third.name = "c".into();
        status.hosts.push(third);
        for (service, on, why) in ill {
            let about = About::service(service, "ill").on(on).because(Some((*why).into()));
            status.warnings.push(Problem::new(format!("{service} on {on}"), "repair").about(about).into());
        }
        let troubles = troubles(&status);
        assert_eq!(troubles.len(), 1, "{troubles:?}");
        troubles.into_iter().flat_map(|trouble| trouble.what).collect()
    }

    #[test]
    fn one_cause_is_one_sentence() {
        let refused = "192.0.2.53:25/tcp: connection refused (1 more failed)";
        assert_eq!(told(&[("mail", "b", refused)]), [format!("mail is ill on b: {refused}")]);
        let everywhere = ["a", "b", "c"].map(|host| ("mail", host, refused));
        assert_eq!(told(&everywhere), [format!("mail is ill on all 3 hosts: {refused}")]);
        let other = "[2001:db8::53]:80/tcp: connection refused";
        let both = [("mail", "a", refused), ("web", "a", other), ("dns", "b", "SERVFAIL")];
        assert_eq!(told(&both), ["mail, web are ill on a: connection refused", "dns is ill on b: SERVFAIL"]);
    }

    #[test]
    fn output_of_commands_is_short_and_many_reasons_too() {
        let long = "y ".repeat(500_000);
        let said = told(&[
            ("a", "a", &long),
            ("b", "a", "\u{fffd}ELF\u{fffd}\u{fffd} \n x"),
            ("c", "a", "1"),
            ("d", "a", "2"),
        ]);
        assert!(said.iter().all(|line| line.len() < 100), "{said:?}");
        assert_eq!(said.len(), SENTENCES);
        let binary = told(&[("b", "a", "\u{fffd}ELF\u{fffd}\u{fffd} \n x")]);
        assert_eq!(binary, ["b is ill on a: ELF x"]);
    }

    #[test]
    fn a_firewall_is_the_cause_and_not_the_server_behind_it() {
        let mut status = example();
        let ill =
            |host: &str| Problem::new("ill", "repair").about(About::service("web", "ill").on(host)).into();
        let closed = "the firewall of this host drops every client of web (tcp 80 at 192.0.2.80)";
        status.warnings = vec![ill("b"), ill(&status.host), Warning::new(format!("b: {closed}"), "accept")];
        assert_eq!(troubles(&status).len(), 2);
        status.warnings.push(Warning::new(closed, "accept"));
        let remedies: Vec<String> = troubles(&status).into_iter().map(|trouble| trouble.remedy).collect();
        assert_eq!(remedies, ["accept"]);
    }

    #[test]
    fn what_costs_answers_comes_first() {
        let mut status = example();
        status.warnings = vec![
            Warning::new("log lines are lost", "look"),
            Problem::new("b is gone: silent for 9 s", "check").about(About::host("b", "gone")).into(),
            Problem::new("nobody serves", "resume").urgent_if(true).into(),
        ];
        let first =
            |status: &Status| troubles(status).into_iter().map(|it| it.what[0].clone()).collect::<Vec<_>>();
        assert_eq!(first(&status), ["nobody serves", "log lines are lost", "b is gone: silent for 9 s"]);
        status.warnings.push(Problem::new("", "check").about(About::host("a", "gone")).into());
        assert_eq!(first(&status)[2], "a, b are gone");
    }
}
