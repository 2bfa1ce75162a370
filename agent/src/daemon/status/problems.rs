//! Faults in the cluster, with advice, from the core's state.

use std::collections::BTreeSet;
use std::time::Duration;

use onemac_core::node::{HoldReason, HostStatus, Status as CoreStatus};
use onemac_core::report::HostState;
use onemac_core::service::Ineligible;
use onemac_decisions::definitions::differing;

use super::{Snapshot, spared};
use crate::daemon::event_log;
use crate::messages::{About, Problem, UNTRIED};
use crate::setup;

/// Expiries within which hosts agree anew after one has died or joined.
const SETTLES: u32 = 2;

/// Faults found so far.
#[derive(Default)]
struct Told(Vec<Problem>);

impl Told {
    fn add(&mut self, kind: &str, what: Option<String>, advice: &str) {
        self.0.extend(what.map(|what| Problem::new(what, advice).kind(kind)));
    }
}

/// Returns the advice about silent hosts; `is_split` if at least half of the cluster is silent, and this host hears somebody.
fn about_silence(is_split: bool, serves: bool) -> &'static str {
    match (is_split, serves) {
        (true, true) => {
            "if these machines live, the network between the hosts is split, and both sides may answer clients: repair that first"
        }
        (true, false) => "if these machines live, the network between the hosts is split: repair that first",
        (false, true) => {
            "check that machine, its agent and its network; other hosts own its slices. If it lives, the network between the hosts \
             is split"
        }
        (false, false) => "check that machine, its agent and its network",
    }
}

impl Snapshot<'_> {
    /// Describes the keys in which the definitions of these hosts differ from ours.
    fn differs(&self, hosts: &[String]) -> String {
        let theirs = hosts
            .iter()
            .flat_map(|host| differing(&self.agent.definitions.named().keys, &self.agent.more_of(host).keys));
        let keys: BTreeSet<&str> = theirs.collect();
        match keys.is_empty() {
            true => String::new(),
            false => format!(" (it differs in: {})", keys.into_iter().collect::<Vec<_>>().join(", ")),
        }
    }

    pub(super) fn problems(&self, core: &CoreStatus, lease_ms: u64) -> Vec<Problem> {
        let mut told = Told::default();
        let others = || core.hosts.iter().filter(|h| h.name != self.context.host.name);
        let serves = core.state == HostState::Serving;
        // A host without its wire knows nothing of the others; one in trouble may be on the smaller side of a split.
        let hears = match core.hold {
            Some(HoldReason::NoLink | HoldReason::Deaf) => false,
            Some(HoldReason::Aside) => others().any(|h| h.heard_ms.is_some() && !self.is_silent(h)),
            _ => true,
        };
        // A host with another secret lives; its datagrams are told of below.
        let is_gone = |h: &&HostStatus| {
            let is_unread = core.unauthenticated.contains(&h.name);
            !h.alive && h.report.state != HostState::Left && !is_unread
        };
        let silent = others().filter(is_gone).filter(|h| self.is_silent(h)).count();
        let is_split = hears && core.hosts.len() > 2 && silent * 2 >= core.hosts.len();
        let silence = about_silence(is_split, serves);
        if let Some(hold) = &core.hold {
            let (what, advice) = event_log::explain(hold);
            let (what, advice) = match hold {
                HoldReason::NoLink if !self.path.carrier => (
                    format!("{} has no carrier, so this host serves nobody", self.path.name),
                    "check the cable, the switch port and the bond; this host rejoins by itself",
                ),
                HoldReason::Deaf => (self.deaf(), &*advice),
                HoldReason::Aside if is_split => (what, silence),
                HoldReason::Definition { hosts } => (what + &self.differs(hosts), &*advice),
                _ => (what, &*advice),
            };
            let is_unserved = !core.hosts.iter().any(|h| h.alive && h.report.state.serves());
            told.0.push(Problem::new(what, advice).kind("holds back").urgent_if(is_unserved));
        }
        let names = |hosts: &mut dyn Iterator<Item = &HostStatus>| {
            let names = hosts.map(|h| h.name.as_str()).collect::<Vec<_>>().join(", ");
            Some(names).filter(|names| !names.is_empty())
        };
        // The reason why this host holds back names some hosts already; they are not listed once more below.
        let is_told = |host: &String| match &core.hold {
            Some(
                HoldReason::Unconfirmed { hosts }
                | HoldReason::Definition { hosts }
                | HoldReason::Secret { hosts }
                | HoldReason::Version { hosts },
            ) => hosts.contains(host),
            Some(HoldReason::Listening { missing } | HoldReason::Minority { missing }) => {
                missing.contains(host)
            }
            _ => false,
        };
        let named = |h: &HostStatus| is_told(&h.name);
        let is_other = |h: &&HostStatus| h.report.definition != self.agent.definition();
        let named_others = others().filter(|h| h.alive && is_other(h) && !named(h)).map(|h| h.name.clone());
        let unnamed = self.agent.outsiders().map(|(host, _)| host.clone()).filter(|host| !is_told(host));
        let strangers =
            "this definition does not have them: add them and run `onemac apply`, or stop the agents there";
        for (hosts, advice) in
            [(named_others.collect::<Vec<_>>(), event_log::SPREAD), (unnamed.collect(), strangers)]
        {
            let (on, differs) = (hosts.join(", "), self.differs(&hosts));
            let what = format!("another cluster definition is in use on {on}{differs}");
            told.0.extend((!hosts.is_empty()).then(|| Problem::new(what, advice).kind("definition")));
        }
        let gone = || others().filter(is_gone);
        for peer in gone().filter(|h| hears && self.is_silent(h) && !named(h)) {
            let silent = peer.heard_ms.unwrap_or_default().div_ceil(1000);
            let gone = Problem::new(format!("{} is gone: silent for {silent} s", peer.name), silence);
            told.0.push(gone.urgent_if(is_split).about(About::host(&peer.name, "gone")));
        }
        for service in core.services.iter().filter(|_| core.agreed && core.state.serves()) {
            let why = |h: &HostStatus| h.ineligible.get(&service.name).copied();
            let is_off = core.hosts.iter().all(|h| why(h) == Some(Ineligible::Off));
            if core.hosts.iter().all(|h| why(h).is_some()) && !is_off {
                let unserved = Problem::new(
                    format!("no host serves {}", service.name),
                    "`onemac status` says why for each host: run `onemac resume` or `onemac weight` for one, or repair its server",
                );
                told.0
                    .push(unserved.urgent_if(true).about(About::service(&service.name, "served by no host")));
            }
        }
        for h in core.hosts.iter().filter(|h| h.alive && core.agreed) {
            let services = core.services.iter().map(|s| &s.name);
            let spared =
                services.filter(|s| !h.ineligible.contains_key(*s)).find_map(|s| Some((s, spared(h, s)?)));
            told.add(
                "last resort",
                spared.map(|(service, why)| {
                    format!("{} serves {service} because no other host does, though {why}", h.name)
                }),
                "start or resume another host (`onemac resume`, `onemac weight`), or repair its server",
            );
        }
        let aside = || gone().filter(|_| core.hold.is_none()).filter(|h| !self.is_silent(h));
        // A host whose answers are older still hears nothing.
        let late = |h: &HostStatus| {
            let limit = self.context.definition.timing.lease.as_millis() as u64 * 3;
            h.answered_ms.filter(|ms| (250..limit).contains(ms))
        };
        let late_ones: Vec<String> =
            aside().filter_map(|h| Some(format!("{} answers {} ms late", h.name, late(h)?))).collect();
        told.add(
            "late answers",
            (!late_ones.is_empty())
                .then(|| format!("{}, so no client is served there", late_ones.join(", "))),
            "check the load of that host, its switch port and its queues",
        );
        let deaf = |h: &&HostStatus| h.heard_ms.is_some() && late(h).is_none();
        told.add(
            "deaf host",
            names(&mut aside().filter(deaf))
                .map(|hosts| format!("no other machine is heard on {hosts}, so no client is served there")),
            "check the cable, the switch port and the VLAN there",
        );
        let narrow: Vec<&str> = self.agent.exchange.narrow(self.now).collect();
        told.add(
            "small MTU",
            (!narrow.is_empty())
                .then(|| format!("frames of more than 500 bytes do not arrive at {}", narrow.join(", "))),
            "check the MTU of that host and of its switch port; clients' large packets are lost there too",
        );
        let joins = |h: &&HostStatus| h.alive && h.report.state == HostState::Joining && !is_other(h);
        told.add(
            "joining",
            names(&mut others().filter(joins).filter(|h| !named(h)))
                .map(|hosts| format!("no client is served on {hosts} yet: the agent there is joining")),
            "if that lasts, run `onemac status` there",
        );
        // Frames on the service wire are as frequent as heartbeats; a hundred missing ones are no accident.
        let long = self.context.definition.timing.heartbeat * 100;
        let judge = serves && self.now.since(self.agent.started) > long;
        let seen = |h: &HostStatus| self.agent.exchange.frame_heard(&h.name);
        let silent = |h: &HostStatus| seen(h).is_none_or(|at| self.now.since(at) > long);
        let device = &self.context.host.interface;
        let unseen = names(&mut others().filter(|h| judge && h.alive && silent(h)));
        told.add(
            "no frames",
            unseen.map(|hosts| {
                format!("gossip of {hosts} arrives, but no frames of {hosts} arrive on {device}")
            }),
            "the hosts no longer share one layer-2 segment: check the switch and the VLAN; clients may not reach all \
             hosts either",
        );
        let unauthenticated = |h: &HostStatus| core.unauthenticated.contains(&h.name);
        let foreign = |h: &HostStatus| core.other_version.contains(&h.name);
        let unheard =
            |h: &&HostStatus| h.heard_ms.is_none() && !unauthenticated(h) && !foreign(h) && !named(h);
        told.add(
            "never heard",
            names(&mut others().filter(unheard))
                .map(|hosts| format!("no report from {hosts} since this agent started")),
            "start the agents there, or find the firewall between the gossip addresses",
        );
        let foreign = names(&mut others().filter(|h| foreign(h) && !named(h)));
        told.add(
            "other protocol",
            foreign.map(|hosts| {
                format!(
                    "another version of the protocol is in use on {hosts} and waits for this host to stop"
                )
            }),
            "upgrade every host to the same release",
        );
        // A host that is heard again has the right secret by now.
        let unread = others().filter(|h| unauthenticated(h) && !h.alive && !named(h));
        let unauthenticated = names(&mut { unread });
        told.add(
            "wrong secret",
            unauthenticated.map(|hosts| format!("datagrams from {hosts} fail authentication")),
            "the secret file there differs from ours: copy the right one to those hosts, then start their agents anew \
             (systemctl restart onemac)",
        );
        if serves && lease_ms == 0 {
            let lapsed = Problem::new(
                "the kernel's lease has expired: this host accepts nothing",
                "this host's heartbeats do not leave, or no host confirms them: check the gossip network and the log",
            );
            told.0.push(lapsed.kind("no lease").urgent_if(true));
        }
        let computes_otherwise = |h: &&HostStatus| h.report.view.is_none() || h.report.view != core.view;
        let with = names(&mut others().filter(|h| h.alive && computes_otherwise(h)));
        let with = with.unwrap_or_else(|| "everyone".into());
        told.add(
            "no agreement",
            (serves && !core.agreed && self.now.since(self.agent.last_agreed) > self.expiry() * SETTLES)
                .then(|| {
                    format!("no agreement on the view with {with}: this host takes over no slice until then")
                }),
            "compare `onemac status` on those hosts",
        );
        for h in core.hosts.iter().filter(|h| h.alive) {
            for service in
                h.report.ill.iter().filter(|(_, why)| !event_log::is_routine(why)).map(|(service, _)| service)
            {
                let rests = |HostStatus { alive, report, .. }: &HostStatus| {
                    *alive && report.drained.contains(service) && !report.ill.contains_key(service)
                };
                // Whether no host has a working server.
                let (everywhere, advice) = match h.ineligible.get(service) {
                    None if core.hosts.iter().any(rests) => (
                        true,
                        "no host that serves has a working server, but one that is drained has: run `onemac resume` there",
                    ),
                    None => (true, "no host has a working server: repair one"),
                    Some(Ineligible::Ill)
                        if !core.hosts.iter().any(|h| h.alive && !h.ineligible.contains_key(service)) =>
                    {
                        (true, "no host serves it: repair the server there or on another host")
                    }
                    Some(Ineligible::Ill) => (
                        false,
                        "repair the server there; until its check succeeds again, other hosts that are well own its slices",
                    ),
                    // The operator knows this reason, or the host would not serve anyway.
                    Some(_) => continue,
                };
                let why = self.standing(h, service).why.unwrap_or_default();
                let about = About::service(service, "ill").on(&h.name).because(self.illness(h, service));
                let ill = Problem::new(format!("{service} on {}: {why}", h.name), advice);
                told.0.push(ill.urgent_if(everywhere).about(about));
            }
        }
        for service in self.context.definition.services.iter().filter(|service| service.backends.is_some()) {
            for server in self.real_servers.of(&service.name).listed.iter().filter(|server| server.weight > 0)
            {
                let why = server.why.as_ref().filter(|why| *why != UNTRIED);
                let port = server.port.map(|port| format!(" port {port}")).unwrap_or_default();
                let Some(why) = why else { continue };
                let ill = Problem::new(
                    format!("the real server {}{port} of {}: {why}", server.address, service.name),
                    "repair it; new clients go to the other servers until then (`onemac backend list`)",
                );
                let place = format!("{}{port}", server.address);
                told.0.push(
                    ill.about(About::service(&service.name, "ill").on(&place).because(Some(why.clone()))),
                );
            }
        }
        let waits = self.agent.staged().map(|(_, hosts)| hosts).filter(|hosts| !hosts.is_empty());
        let waits = waits.map(|hosts| hosts.into_iter().collect::<Vec<_>>().join(", "));
        told.add(
            "definition waits",
            waits.map(|hosts| format!("a new definition waits for {hosts}")),
            "copy the file there and run `onemac reload` there; the old definition is in force until then",
        );
        let ours = (self.agent.definition(), self.agent.staged().map(|(id, _)| id));
        let is_newer = |id| id != ours.0 && Some(id) != ours.1;
        let newer = |h: &&HostStatus| h.alive && h.report.staged.is_some_and(is_newer);
        told.add(
            "definition waits",
            names(&mut others().filter(newer))
                .map(|hosts| format!("a new definition was read on {hosts}, but not here")),
            "copy the file here and run `onemac reload`; the old definition is in force until then",
        );
        let [forged, replayed, unknown, unreadable] = self.transports.refusals.of_late();
        let stranger = self.transports.socket.stranger().filter(|_| unknown > 0);
        let stranger = stranger.map(|address| format!(" (the last one from {address})")).unwrap_or_default();
        // Hosts with another definition send from addresses that ours does not have.
        let is_told = replayed == 0 && self.agent.outsiders().next().is_some();
        told.add(
            "refused datagrams",
            (!is_told && (replayed > 0 || unknown > 0)).then(|| {
                format!(
                    "this host has refused {forged} forged datagrams, {replayed} replayed ones and {unknown} from \
                     unknown addresses{stranger}"
                )
            }),
            "another machine sends to the gossip port, or a host's `gossip` address is not the one it sends from",
        );
        told.add(
            "unreadable messages",
            (unreadable > 0).then(|| format!("this host could not read {unreadable} authentic messages")),
            "run the same version of onemac on every host",
        );
        told.0
    }

    /// Whether a host was heard once, and not for an expiry.
    fn is_silent(&self, h: &HostStatus) -> bool {
        h.heard_ms.is_some_and(|ms| u128::from(ms) >= self.expiry().as_millis())
    }

    fn expiry(&self) -> Duration {
        setup::timing(&self.context.definition).expiry()
    }

    fn deaf(&self) -> String {
        let since = self.transports.frame_watch.heard().map_or("since this agent started".into(), |at| {
            format!("for {} s", self.now.since(at).as_millis().div_ceil(1000))
        });
        format!(
            "this host hears nothing: no frame of another machine has come in by {} {since}, so it serves nobody",
            self.path.name
        )
    }
}
