//! The thread that looks after real servers: it has them checked, follows their MAC addresses, counts their connections, and
//! tells the rules which servers get new clients.
//!
//! It has ordinary priority, and no other thread waits for it: the rules go on as they were last told.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::mem::take;
use std::path::PathBuf;
use std::time::Duration;

use onemac_checks::{Outcome, Runner};
use onemac_config::{Definition, Service};
use onemac_core::time::Time;
use onemac_rules::{Forward, MacAddr};
use tokio::sync::mpsc::{Receiver, Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel};

use super::astray::{Astray, Reported, Slots};
use super::connections::Counted;
use super::ipvs::{self, Table};
use super::judge::{Judge, Judgement};
use super::neighbours::{Watch, Watched};
use super::pool::{self, Key, check_of};
use super::saved::Saved;
use super::updates::{HealthChange, Instruction, Update};
use super::{as_client, changes, connections, forwards};
use crate::config::setup;
use crate::util::clock;
use crate::util::error::Result;
use crate::util::random;

/// Interval at which time counts: for servers that warm up, and for MAC addresses that are still unknown.
const TICK: Duration = Duration::from_millis(200);
/// Pause between two judgements of the servers, as a multiple of the time that one takes; shorter pauses are left out.
const JUDGE_PAUSE: u32 = 8;
const REST_MIN: Duration = Duration::from_millis(5);
/// Intervals at which MAC addresses are looked up if all are known, and connections are counted.
const LOOK: Duration = Duration::from_secs(1);
const COUNT: Duration = Duration::from_secs(2);
/// Pause after a count, as a multiple of the processor time that it took: as a rule, and when servers have changed since.
const COUNT_PAUSE: u32 = 20;
const COUNT_PAUSE_URGENT: u32 = 2;
/// Time for which connections from before a change of the slots may last.
const CONNECTIONS_LAST: Duration = Duration::from_secs(3600);
/// Capacity of the channel for updates, which the loop takes at its next turn.
const UPDATES: usize = 64;

struct Worker {
    run_dir: PathBuf,
    device: String,
    /// The MAC address of the servers' gateway.
    gateway: Option<MacAddr>,
    judge: Judge,
    /// Last decision.
    judged: Judgement,
    /// Changes of health that are still to be reported.
    health_changes: Vec<HealthChange>,
    watch: Watch,
    runner: Runner,
    /// Forwarding that the rules were last told.
    forwarded: Vec<Forward>,
    seed: u32,
    /// Time of the last change of a service's slots, if it is recent.
    slots_changed: BTreeMap<String, Time>,
    /// Reports of connections that the other directors have got, and those that they are to get.
    astray: Reported,
    to_tell: Vec<Astray>,
    saved: Option<Saved>,
    tell: Box<dyn Fn(Vec<Forward>) + Send>,
    table: Table,
    /// Settings of the definition for the kernel's IPVS as a whole.
    general: ipvs::General,
    /// State of the table that was last asked for.
    wanted: ipvs::Wanted,
}

/// Starts the thread. `forwarded` is the rules' forwarding at the start, `tell` changes it.
pub fn start(
    run_dir: PathBuf,
    saved: Saved,
    forwarded: Vec<Forward>,
    tell: Box<dyn Fn(Vec<Forward>) + Send>,
    table: Table,
) -> Result<(UnboundedSender<Instruction>, Receiver<Update>)> {
    let runtime = crate::util::runtime::runtime()?;
    let seed = u64::from_le_bytes(random::bytes()?);
    let (runner, outcomes) = Runner::start(Vec::new(), seed, clock::now)
        .map_err(cannot!("start the real server health checks"))?;
    let watch = {
        let _inside = runtime.enter();
        Watch::open(saved.neighbours())?
    };
    let worker = Worker {
        run_dir,
        device: String::new(),
        gateway: None,
        judge: Judge::new(&saved, clock::now()),
        judged: Judgement::default(),
        health_changes: Vec::new(),
        watch,
        runner,
        forwarded,
        seed: 0,
        slots_changed: BTreeMap::new(),
        astray: Reported::default(),
        to_tell: Vec::new(),
        saved: None,
        tell,
        table,
        general: ipvs::General::default(),
        wanted: ipvs::Wanted::default(),
    };
    let (instructions, ordered) = unbounded_channel();
    let (updates, told) = channel(UPDATES);
    let serve = move || {
        if let Err(error) = onemac_checks::take_ordinary_priority() {
            tracing::warn!("cannot lower the priority of the real server monitoring thread: {error}");
        }
        runtime.block_on(worker.serve(ordered, outcomes, updates));
    };
    crate::util::runtime::thread("director", serve)?;
    Ok((instructions, told))
}

impl Worker {
    async fn serve(
        mut self,
        mut instructions: UnboundedReceiver<Instruction>,
        mut outcomes: Receiver<Outcome>,
        updates: Sender<Update>,
    ) {
        let (mut looked, mut followed) = (Time::default(), Time::default());
        // End of the last count, and its processor time; none while one is under way.
        let mut counted = Some((Time::default(), Duration::ZERO));
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (counts, mut found) = unbounded_channel::<(Counted, Time, Duration)>();
        let (mut last, mut counts_at_once) = (None, false);
        let (tests, mut tested) = unbounded_channel::<Vec<(Key, bool)>>();
        let (mut asked, mut rests_until) = (Time::default(), Time::default());
        loop {
            tokio::select! {
                instruction = instructions.recv() => match instruction {
                    Some(instruction) => {
                        // Other servers change the coming slots, even while the present ones stay.
                        counts_at_once |= !matches!(instruction, Instruction::Astray(_));
                        self.follow_instruction(instruction);
                        looked = Time::default();
                    }
                    None => return,
                },
                outcome = outcomes.recv() => match outcome {
                    Some(outcome) => {
                        // Each judgement is one of all servers, so results that follow it closely wait for each other.
                        let rest = rests_until.since(clock::now());
                        if rest >= REST_MIN {
                            tokio::time::sleep(rest).await;
                        }
                        let others = std::iter::from_fn(|| outcomes.try_recv().ok());
                        [outcome].into_iter().chain(others).for_each(|outcome| self.judge.take(outcome));
                    }
                    None => return tracing::error!("the health check thread exited; real servers are no longer being checked"),
                },
                Some((found, at, worked)) = found.recv() => {
                    self.judge.meters.take(at, &found.traffic);
                    self.table.warn_of_full_maps(found.full_percent);
                    self.to_tell.extend(self.astray.messages(clock::now(), found.astray));
                    (self.judge.connections, counted) = (found.living, Some((clock::now(), worked)));
                }
                Some(answers) = tested.recv() => {
                    self.judge.take_answers(&answers, clock::now());
                    asked = clock::now();
                }
                _ = tick.tick() => {}
            }
            let now = clock::now();
            let direct = self.judge.on_segment();
            if now >= looked + LOOK || !direct.is_subset(&self.watch.heard.answering) {
                let ill = self.judged.ill_servers.iter();
                let ill = ill.filter_map(|(_, server)| pool::ip(changes::parse(server)?.0));
                let all = self.judge.addresses().union(&direct).copied().collect();
                let watched = Watched { direct, all, ill: ill.collect() };
                self.watch.look(now, &self.device, &watched).await;
                looked = now;
            }
            if now >= asked + as_client::INTERVAL {
                // Until the answers are there.
                asked = now + Duration::from_secs(3600);
                self.ask_as_client(tests.clone()).await;
            }
            // Clients that are connecting to a server that has become unhealthy must not wait for the next count, nor
            // must the directors that take over if this one dies.
            let began = clock::now();
            counts_at_once |= self.decide(now);
            rests_until = clock::now() + (clock::now().since(began) * JUDGE_PAUSE).min(TICK);
            let pause = |worked: Duration| match counts_at_once {
                // A pause would last until the next tick.
                true if worked * COUNT_PAUSE <= COUNT => Duration::ZERO,
                true => worked * COUNT_PAUSE_URGENT,
                false => COUNT.max(worked * COUNT_PAUSE),
            };
            if counted.is_some_and(|(at, worked)| now >= at + pause(worked))
                && !self.judge.services.is_empty()
            {
                (counts_at_once, counted) = (false, None);
                self.count(counts.clone());
            }
            // Before the first definition nothing is known.
            if !self.device.is_empty() && (self.reach().await || now >= followed + COUNT) {
                self.table.follow(&self.wanted);
                followed = now;
            }
            let told = (&self.judged.servers, &self.judged.ill);
            let is_new = last.as_ref().is_none_or(|(servers, ill)| told != (servers, ill));
            if is_new || !self.health_changes.is_empty() || !self.to_tell.is_empty() {
                let Ok(place) = updates.try_reserve() else { continue };
                let (servers, ill) = (told.0.clone(), told.1.clone());
                last = Some((servers.clone(), ill.clone()));
                let (health_changes, astray) = (take(&mut self.health_changes), take(&mut self.to_tell));
                place.send(Update { servers, ill, health_changes, astray });
            }
        }
    }

    /// Decides about the servers, and tells the rules. Returns whether a server has become unhealthy, or slots have changed.
    fn decide(&mut self, now: Time) -> bool {
        let judged = self.judge.judge(&self.watch.heard, now);
        let mut is_urgent = judged.ill_servers.difference(&self.judged.ill_servers).next().is_some();
        self.judged = judged;
        self.health_changes.append(&mut self.judged.health_changes);
        self.slots_changed.retain(|_, at| now.since(*at) < CONNECTIONS_LAST);
        if self.judged.forwards != self.forwarded {
            (self.tell)(self.judged.forwards.clone());
            let changed = forwards::with_other_slots(&self.forwarded, &self.judged.forwards);
            is_urgent |= !changed.is_empty();
            self.slots_changed.extend(changed.into_iter().map(|service| (service, now)));
            self.forwarded = self.judged.forwards.clone();
        }
        let Judge { changes, former, services, .. } = &self.judge;
        let ill = self.judged.ill_servers.clone();
        let saved = Saved::new(changes.clone(), ill, former.clone(), &self.watch.heard.known);
        if self.saved.as_ref() != Some(&saved) && !services.is_empty() {
            saved.store(&self.run_dir);
            self.saved = Some(saved);
        }
        is_urgent
    }

    /// Finds the devices that the virtual services need; returns whether services or settings have changed.
    async fn reach(&mut self) -> bool {
        if self.judged.virtual_services == self.wanted.services && self.general == self.wanted.general {
            return false;
        }
        match ipvs::Wanted::new(self.judged.virtual_services.clone(), self.general.clone()).await {
            Ok(wanted) => self.wanted = wanted,
            Err(error) => tracing::warn!("{error}; the existing IPVS table stays in effect"),
        }
        true
    }

    fn follow_instruction(&mut self, instruction: Instruction) {
        let now = clock::now();
        match instruction {
            Instruction::Astray(astray) => return self.keep(astray),
            Instruction::Follow { definition, hosts, base, device, seed } => {
                self.gateway = setup::gateway(&definition).map(|gateway| gateway.mac);
                self.general = ipvs::General::from(&*definition);
                let Definition { services, vips, .. } = *definition;
                let services = services.into_iter().filter(|service| service.backends.is_some()).collect();
                self.judge.follow(services, now);
                (self.judge.base, self.judge.vips, self.judge.hosts) = (base, vips, hosts);
                (self.device, self.seed) = (device, seed);
            }
            Instruction::Changes(changes) => self.judge.changes = changes,
        }
        self.runner.replace(self.judge.checks(now));
    }

    /// Asks servers in the name of clients, in other threads.
    async fn ask_as_client(&self, done: UnboundedSender<Vec<(Key, bool)>>) {
        let (mut questions, mut answers) = (Vec::new(), Vec::new());
        let mut patience = Duration::ZERO;
        let judge = &self.judge;
        for service in &judge.services {
            for server in judge.servers(service) {
                let key = server.key(service);
                let check = check_of(service, (server.address, server.port));
                patience = patience.max(check.map_or(Duration::ZERO, |check| check.timeout));
                let mac = pool::ip(server.address).and_then(|ip| self.watch.heard.known.get(&ip));
                let asked = judge.is_asked_as_client(&key);
                match as_client::question(service, &judge.vips, &server, mac, &judge.hosts).filter(|_| asked)
                {
                    Some(question) => questions.push(question),
                    // A server that cannot be asked is not at fault.
                    None => answers.push((key, true)),
                }
            }
        }
        let devices = self.watch.devices(questions.iter().map(|question| question.server)).await;
        let mut by_device: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for question in questions {
            match devices.get(&question.server) {
                Some(device) => by_device.entry(*device).or_default().push(question),
                None => answers.push((question.key, true)),
            }
        }
        let gateway = self.gateway;
        tokio::task::spawn_blocking(move || {
            answers.extend(as_client::ask(by_device, gateway, patience));
            let _ = done.send(answers);
        });
    }

    /// Tells the rules of connections that another director has, in another thread: this one may get their slices.
    fn keep(&self, astray: Astray) {
        let service = self.judge.services.iter().find(|service| service.name == astray.service);
        let persistence = service.and_then(|service| service.backends.as_ref()?.persistence);
        let forward = self.forwarded.iter().find(|forward| forward.service == astray.service);
        let Some(forward) = forward.cloned() else { return };
        let (connections, clients) = astray.kept(persistence);
        tokio::task::spawn_blocking(move || {
            let keep = || {
                let mut rules = crate::config::instance::rules()?;
                rules.keep_connections(&forward, &connections)?;
                rules.keep_clients(&forward, &clients)
            };
            if let Err(error) = keep() {
                tracing::debug!("cannot import another director's connections: {error}");
            }
        });
    }

    /// Counts the connections of each server in another thread. The result has the beginning, and the processor time.
    fn count(&self, done: UnboundedSender<(Counted, Time, Duration)>) {
        let vips = self.judge.vips.clone();
        let with_servers = |service: &Service| (service.clone(), self.judge.servers(service));
        let services: Vec<_> = self.judge.services.iter().map(with_servers).collect();
        let (ill, gone) = (self.judged.ill_servers.clone(), self.judged.gone.clone());
        let (table, virtual_services) = (self.table.clone(), self.judged.virtual_services.clone());
        let (forwarded, seed) = (self.forwarded.clone(), self.seed);
        let changed = self.slots_changed.keys().cloned().collect::<BTreeSet<String>>();
        // Servers whose connections cannot be counted keep their former numbers.
        let before = self.judge.connections.clone();
        tokio::task::spawn_blocking(move || {
            let (began, worked) = (clock::now(), clock::worked());
            if let Err(error) = connections::leave_ill_servers(&services, &vips, (&ill, &gone)) {
                tracing::debug!("cannot move clients off unhealthy real servers: {error}");
            }
            let failed = |error: &dyn Display| {
                tracing::debug!("cannot count the connections to real servers: {error}");
            };
            let coming = services.iter().filter_map(|(service, servers)| forwards::coming(service, servers));
            let slots =
                Slots { seed, forwards: &forwarded, coming: &coming.collect::<Vec<_>>(), changed: &changed };
            let counted = connections::count(&services, &vips, &slots).inspect_err(|error| failed(error));
            let traffic = connections::sent(&services, &forwarded).inspect_err(|error| failed(error));
            let mut counted =
                counted.unwrap_or_else(|_| Counted { living: before.clone(), ..Counted::default() });
            counted.traffic = traffic.unwrap_or_default();
            match table.connections(&virtual_services) {
                Ok(carried) => connections::add_carried(&mut counted, &services, &carried),
                Err(error) => {
                    failed(&error);
                    for (server, count) in before {
                        let known = counted.living.entry(server).or_default();
                        *known = count.max(*known);
                    }
                }
            }
            let _ = done.send((counted, began, clock::worked().saturating_sub(worked)));
        });
    }
}
