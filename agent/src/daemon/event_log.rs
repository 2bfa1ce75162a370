//! The event log: the core's events as sentences. All of them go to the log and to `onemac replay`; those for operators also
//! become an event ([`Events`]), once.

use std::collections::BTreeSet;
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use onemac_core::node::{Event, HoldReason};
use onemac_core::time::Time;
use onemac_rules::MacAddr;

use crate::events::{Events, Kind, Level, News};
use crate::messages::{RETURNS, UNTRIED, slices};

/// Time without a step after which a planned move counts as ended; its many steps are one event.
const QUIET: Duration = Duration::from_secs(1);
/// Time after which holding back is reported; a shorter one is part of every start.
const HELD: Duration = Duration::from_secs(3);
/// Time without a message after which another user of our name is reported again.
const NAMED: Duration = Duration::from_secs(10);

/// Events reported so far, to avoid repetitions.
#[derive(Default)]
pub struct EventLog {
    events: Events,
    started: bool,
    /// Whether the last event was that the kernel refused a change.
    refused: bool,
    /// Time of the last message from another machine with our name.
    named: Option<Time>,
    /// Kind of the reason for which this host holds back.
    held: Option<Discriminant<HoldReason>>,
    /// Start of holding back, and text of the event to report if it lasts.
    hold: Option<(Time, String)>,
    /// Hosts reported as alive.
    alive: BTreeSet<String>,
    /// Services reported as unhealthy, each after its host; none: this one.
    ill: BTreeSet<(Option<String>, String)>,
    moves: Option<Moves>,
}

/// Steps of a move so far.
struct Moves {
    last: Time,
    acquired: u32,
    released: u32,
    owned: u32,
}

impl EventLog {
    pub fn new(events: Events) -> Self {
        EventLog { events, ..EventLog::default() }
    }

    /// Logs an event of the core.
    pub fn note(&mut self, now: Time, event: &Event) {
        // The core repeats a refused change ten times a second.
        let again = std::mem::replace(&mut self.refused, *event == Event::KernelRefused) && self.refused;
        // Each heartbeat of a machine with our name causes this event.
        let named = matches!(event, Event::NameHeard { .. });
        if again || named && self.named.replace(now).is_some_and(|at| now.since(at) < NAMED) {
            return;
        }
        let (level, text) = describe(event);
        if let Event::Holding { why } = event {
            self.hold_back(now, why, &text);
        }
        match (self.kind(now, event), level) {
            (Some(kind), _) => {
                let (host, service) = (host(event).cloned(), service(event).cloned());
                self.events.tell(News { kind, level, host, service, servers: Vec::new(), text });
            }
            (None, level) => match event {
                // Every start has such moments. `settle` reports one that lasts, with advice.
                Event::Holding { why } => tracing::info!("{}", explain(why).0),
                _ if level == Level::Info => tracing::info!("{text}"),
                _ => tracing::warn!("{text}"),
            },
        }
    }

    /// Reports a move that has ended, and a lasting reason for holding back. Call it about once a second.
    pub fn settle(&mut self, now: Time) {
        if let Some((_, why)) = self.hold.take_if(|(since, _)| now.since(*since) >= HELD) {
            self.events.tell(News::warning(Kind::HoldsBack, why));
        }
        // The log has every step.
        let Some(Moves { acquired, released, owned, .. }) =
            self.moves.take_if(|moves| now.since(moves.last) >= QUIET)
        else {
            return;
        };
        let what = match (acquired, released) {
            (n, 0) => format!("took over {}", slices(n)),
            (0, n) => format!("gave {} away", slices(n)),
            (a, r) => format!("took over {} and gave {r} away", slices(a)),
        };
        self.events.keep(News::new(
            Kind::SlicesMoved,
            Level::Info,
            format!("this host {what}; it owns {owned} now"),
        ));
    }

    /// Returns the type of an event for operators; none if it is for the log alone, or was reported.
    fn kind(&mut self, now: Time, event: &Event) -> Option<Kind> {
        let kind = match event {
            // Later incarnations follow from an event that was reported.
            Event::Started { .. } => {
                (self.held, self.hold) = (None, None);
                return (!std::mem::replace(&mut self.started, true)).then_some(Kind::Started);
            }
            Event::Resumed { .. } => {
                self.started = true;
                Kind::Restarted
            }
            Event::ViewChanged { .. }
            | Event::Agreed { .. }
            | Event::NameHeard { .. }
            | Event::Holding { .. } => return None,
            Event::HostAlive { host, .. } => {
                return self.alive.insert(host.clone()).then_some(Kind::HostAlive);
            }
            Event::HostGone { host, .. } | Event::HostDeaf { host } => {
                self.forget(host);
                Kind::HostGone
            }
            Event::Left { host } => {
                host.iter().for_each(|host| self.forget(host));
                Kind::HostLeft
            }
            Event::SlicesMoved { acquired, released, owned } => {
                let before = self.moves.take();
                let (a, r) = before.map_or((0, 0), |moves| (moves.acquired, moves.released));
                let (acquired, released) = (a + acquired, r + released);
                self.moves = Some(Moves { last: now, acquired, released, owned: *owned });
                if acquired > 0 {
                    (self.held, self.hold) = (None, None);
                }
                return None;
            }
            Event::Health { ill, .. } => {
                let key = (host(event).cloned(), service(event).cloned().unwrap_or_default());
                return match ill {
                    None => self.ill.remove(&key).then_some(Kind::ServiceWell),
                    Some(why) if is_routine(why) => None,
                    Some(_) => self.ill.insert(key).then_some(Kind::ServiceIll),
                };
            }
            Event::Sight { blind: true } => Kind::Unreached,
            Event::Sight { blind: false } => Kind::Reached,
            Event::KernelRefused => Kind::KernelRefused,
            Event::Stalled { .. } | Event::LeaseLapsed | Event::Unrenewed => {
                // Slices taken over in this incarnation are gone with it.
                self.moves = None;
                Kind::LeaseLapsed
            }
            Event::Deaf | Event::Unanswered | Event::Outvoted { .. } | Event::NewerVersion { .. } => {
                Kind::Rejoins
            }
            Event::Commanded { .. } => Kind::Operator,
            Event::DefinitionChanged => Kind::Definition,
            Event::Stays { .. } => Kind::HostStays,
            Event::Leaving { .. } => Kind::HostLeaving,
        };
        Some(kind)
    }

    /// Notes a reason for holding back. The same reason with other hosts in it is not reported again.
    fn hold_back(&mut self, now: Time, why: &HoldReason, text: &str) {
        let held = Some(discriminant(why));
        if std::mem::replace(&mut self.held, held) != held {
            let listens = matches!(why, HoldReason::Listening { .. });
            self.hold = (!listens).then(|| (now, text.to_owned()));
        }
    }

    /// Forgets the state of a host that has gone: neither alive nor unhealthy.
    fn forget(&mut self, host: &str) {
        self.alive.remove(host);
        self.ill.retain(|(ill, _)| ill.as_deref() != Some(host));
    }
}

/// Returns the other host that an event concerns; none if it concerns this one.
fn host(event: &Event) -> Option<&String> {
    match event {
        Event::HostAlive { host, .. } | Event::HostGone { host, .. } | Event::HostDeaf { host } => Some(host),
        Event::Leaving { host }
        | Event::Stays { host }
        | Event::Left { host }
        | Event::Health { host, .. }
        | Event::Commanded { host, .. } => host.as_ref(),
        _ => None,
    }
}

fn service(event: &Event) -> Option<&String> {
    match event {
        Event::Health { service, .. } => Some(service),
        _ => None,
    }
}

/// Whether a service is in a state that every start passes through, and not ill.
pub fn is_routine(why: &str) -> bool {
    why == UNTRIED || why == RETURNS
}

/// Describes an event in a sentence.
pub fn describe(event: &Event) -> (Level, String) {
    use Level::{Info, Warning as Warn};
    let who = |host: &Option<String>| host.clone().unwrap_or("this host".into());
    match event {
        Event::Started { incarnation } => {
            (Info, format!("incarnation {incarnation} starts: this host accepts nothing and listens for the others"))
        }
        Event::Holding { why } => match why {
            HoldReason::Listening { missing } if !missing.is_empty() => {
                (Info, format!("this host waits for reports of {}", missing.join(", ")))
            }
            other => {
                let (what, advice) = explain(other);
                let is_routine = matches!(other, HoldReason::Listening { .. });
                (if is_routine { Info } else { Warn }, format!("{what}: {advice}"))
            }
        },
        Event::HostAlive { host, .. } => (Info, format!("{host} is alive")),
        Event::HostGone { host, silent_ms } => {
            (Warn, format!("{host} is gone: silent for {silent_ms} ms, longer than its lease lasts"))
        }
        Event::HostDeaf { host } => {
            (Warn, format!("{host} hears no other machine any more, and has given its share up"))
        }
        Event::ViewChanged { view, hosts } => (Info, format!("view {view}: {}", hosts.join(", "))),
        Event::Agreed { view } => (Info, format!("all hosts of view {view} have agreed on it")),
        Event::SlicesMoved { acquired, released, owned } => {
            (Info, format!("this host acquired {acquired} slices and released {released}; it owns {owned} now"))
        }
        Event::KernelRefused => (Warn, "the kernel refused a change; the agent tries again".into()),
        Event::Stalled { gap_ms } => (
            Warn,
            format!("this process did not run for {gap_ms} ms, longer than the lease lasts: this host rejoins the cluster"),
        ),
        Event::LeaseLapsed => (
            Warn,
            "the others did not confirm our heartbeats for a whole lease, so the kernel stopped accepting: this host \
             rejoins the cluster"
                .into(),
        ),
        Event::Unrenewed => (
            Warn,
            "the kernel did not take the renewals of the lease in time, so the kernel stopped accepting: this host rejoins the \
             cluster; is a processor or nf_tables busy for long?"
                .into(),
        ),
        Event::Deaf => (
            Warn,
            "the service device received no frame of any other machine while other hosts were alive: this host rejoins the cluster"
                .into(),
        ),
        Event::Unanswered => (
            Warn,
            "neither enough other hosts nor the router and the neighbours that were asked answer this host any more: it rejoins the \
             cluster"
                .into(),
        ),
        Event::NameHeard { incarnation } => (
            Warn,
            format!(
                "another agent sends reports in this host's name (incarnation {incarnation}): does another machine run with the same --host?"
            ),
        ),
        Event::Resumed { incarnation } => {
            (Info, format!("incarnation {incarnation} goes on: the kernel has served without an agent meanwhile"))
        }
        Event::Commanded { host, weight, drained } => {
            let whose = host.as_ref().map(|host| format!("{host} has ")).unwrap_or_default();
            let drained = if drained.is_empty() { "nothing".into() } else { drained.join(", ") };
            (Info, format!("by the operator's command: {whose}weight {weight}, drained of {drained}"))
        }
        Event::Health { host, service, ill: None } => {
            let there = host.as_ref().map(|host| format!(" on {host}")).unwrap_or_default();
            (Info, format!("the health check of {service} succeeds{there}"))
        }
        Event::Health { host, service, ill: Some(why) } if is_routine(why) => {
            (Info, format!("{service} is not served yet on {}: {why}", who(host)))
        }
        Event::Health { host, service, ill: Some(why) } => {
            (Warn, format!("{service} is ill on {}: {why}", who(host)))
        }
        Event::Leaving { host } => (Info, format!("{} leaves: it hands its slices over", who(host))),
        Event::Stays { host } => (Info, format!("{} cancels its leave and stays", who(host))),
        Event::Left { host } => (Info, format!("{} has left the cluster", who(host))),
        Event::Sight { blind: true } => (
            Warn,
            "clients do not reach this host, though they reach others: it gives its slices up until they do".into(),
        ),
        Event::Sight { blind: false } => (Info, "clients reach this host again: it takes its share".into()),
        Event::DefinitionChanged => (Info, "the new definition is in force".into()),
        Event::NewerVersion { hosts } => {
            let hosts = hosts.join(", ");
            (Warn, format!("a newer version of the protocol serves on {hosts}: this host rejoins the cluster"))
        }
        Event::Outvoted { hosts } => {
            let hosts = hosts.join(", ");
            (Warn, format!("more hosts ({hosts}) serve by another definition: this host keeps its connections, and waits for them"))
        }
    }
}

/// Advice where hosts have different definitions.
pub const SPREAD: &str = "run `onemac apply` on a host that has the right file; where it cannot, copy the file to the others and run \
                          `systemctl restart onemac` there";

/// Explains why a host holds back, with advice.
pub fn explain(hold: &HoldReason) -> (String, String) {
    match hold {
        HoldReason::Listening { missing } if missing.is_empty() => (
            "this host listens for the others".into(),
            "nothing to do: it serves when they have confirmed its reports for an expiry".into(),
        ),
        HoldReason::Listening { missing } => (
            format!("no report yet from {}", missing.join(", ")),
            "nothing to do: this host serves after two expiries in any case".into(),
        ),
        HoldReason::Unconfirmed { hosts } => (
            format!("no confirmation of this host's reports from {}, so it accepts nothing", hosts.join(", ")),
            "if that lasts, what this host sends does not arrive: check the cable, the switch port and the firewall on the way \
             out"
                .into(),
        ),
        HoldReason::Definition { hosts } => (
            format!("another cluster definition is in use on {}, so this host accepts nothing", hosts.join(", ")),
            SPREAD.into(),
        ),
        HoldReason::Version { hosts } => (
            format!(
                "another version of the protocol is in use on {}: this host accepts nothing as long as it serves there",
                hosts.join(", ")
            ),
            "upgrade every host to the same release; the last host of the old one hands its slices over when you stop it"
                .into(),
        ),
        HoldReason::Secret { hosts } => (
            format!("reports come from {}, but not with our secret, so this host accepts nothing", hosts.join(", ")),
            "copy the right secret file to this host, then start its agent anew (systemctl restart onemac); if this one is new, go on \
             with the other hosts"
                .into(),
        ),
        HoldReason::Minority { missing } => (
            format!(
                "no contact with {}: this side has less than half of the cluster, so it serves nobody",
                missing.join(", ")
            ),
            "repair the network between the hosts; `partition: majority` in the definition asks for this"
                .into(),
        ),
        HoldReason::NoLink => (
            "the packet path of this host is interrupted, so it serves nobody".into(),
            "if no warning names a fault of this host's devices or rules, its service device has no carrier: check the \
             cable, the switch port and the bond; this host rejoins by itself"
                .into(),
        ),
        HoldReason::Deaf => (
            "the service device has received no frame of any other machine, so this host serves nobody".into(),
            "check the cable, the switch port and the VLAN of the service device; this host joins by itself when the \
             first frame comes in"
                .into(),
        ),
        HoldReason::Aside => (
            "this host was cut off or answered too late, so it serves nobody until its connection has been sound for a while"
                .into(),
            "check the cable, the switch port and its queue; this host joins by itself, after each new trouble a little later"
                .into(),
        ),
        HoldReason::AddressTaken { mac } => (
            format!(
                "{} answers for the shared address, and no host of this cluster serves: this host waits as long as that machine \
                 answers",
                MacAddr(*mac)
            ),
            "if it is a host of this cluster, this host does not hear it: compare `cluster` and the secret files, and look at the \
             network between them; if not, take the address from that machine, or give this cluster another one; this host serves by \
             itself then"
                .into(),
        ),
        HoldReason::NameTaken => (
            "another machine uses this host's name, so this host accepts nothing".into(),
            "give each machine its own --host (or hostname), and restart the agent whose name has changed; this host \
             rejoins by itself when no other machine uses its name"
                .into(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(log: &EventLog) -> Vec<(Kind, String, String)> {
        log.events.after(0).into_iter().map(|event| (event.kind, event.host, event.text)).collect()
    }

    #[test]
    fn an_illness_is_told_once_and_its_end_too() {
        let mut log = EventLog::new(Events::new("c", "me"));
        let health = |host: Option<&str>, why: Option<&str>| Event::Health {
            host: host.map(Into::into),
            service: "dns".into(),
            ill: why.map(Into::into),
        };
        let (ill, there) = (|why| health(None, why), |why| health(Some("b"), why));
        // The events with which every agent starts, here and on other hosts.
        for event in [ill(Some(UNTRIED)), ill(None), there(Some(UNTRIED)), there(None)] {
            log.note(Time(0), &event);
        }
        assert_eq!(told(&log), []);
        for event in [ill(Some("refused")), ill(Some("no answer")), there(Some("SERVFAIL")), ill(None)] {
            log.note(Time(0), &event);
        }
        let told: Vec<_> = told(&log).into_iter().map(|(kind, host, _)| (kind, host)).collect();
        let at = |kind, host: &str| (kind, host.to_owned());
        assert_eq!(
            told,
            [at(Kind::ServiceIll, "me"), at(Kind::ServiceIll, "b"), at(Kind::ServiceWell, "me")]
        );
    }

    #[test]
    fn the_steps_of_a_move_are_one_event() {
        let mut log = EventLog::new(Events::new("c", "me"));
        let at = |ms: u64| Time(ms * 1_000_000);
        for (ms, acquired, released, owned) in [(0, 100, 0, 100), (500, 50, 3, 147), (900, 3, 0, 150)] {
            log.note(at(ms), &Event::SlicesMoved { acquired, released, owned });
            log.settle(at(ms + 90));
        }
        assert_eq!(told(&log), []);
        log.settle(at(1900));
        log.settle(at(2900));
        let text = "this host took over 153 slices and gave 3 away; it owns 150 now";
        assert_eq!(told(&log), [(Kind::SlicesMoved, "me".into(), text.into())]);
    }

    #[test]
    fn a_host_is_alive_once_until_it_has_gone() {
        let mut log = EventLog::new(Events::new("c", "me"));
        let alive = |incarnation| Event::HostAlive { host: "b".into(), incarnation };
        let gone = Event::HostGone { host: "b".into(), silent_ms: 900 };
        for event in [alive(1), alive(2), gone, alive(3)] {
            log.note(Time(0), &event);
        }
        let kinds: Vec<Kind> = told(&log).into_iter().map(|(kind, ..)| kind).collect();
        assert_eq!(kinds, [Kind::HostAlive, Kind::HostGone, Kind::HostAlive]);
    }

    #[test]
    fn what_holds_a_host_back_is_told_if_it_lasts() {
        let mut log = EventLog::new(Events::new("c", "me"));
        let at = |ms: u64| Time(ms * 1_000_000);
        let deaf = Event::Holding { why: HoldReason::Deaf };
        log.note(at(0), &deaf);
        log.note(at(900), &Event::Holding { why: HoldReason::Listening { missing: vec!["b".into()] } });
        log.settle(at(9000));
        assert_eq!(told(&log), []);
        log.note(at(10_000), &deaf);
        (11..20).for_each(|s| log.settle(at(s * 1000)));
        let kinds: Vec<Kind> = told(&log).into_iter().map(|(kind, ..)| kind).collect();
        assert_eq!(kinds, [Kind::HoldsBack]);
    }
}
