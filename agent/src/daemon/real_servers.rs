//! The real servers of director mode, as the loop sees them: reports of the thread that manages them, and operators' changes,
//! which every host passes to the others.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use onemac_config::{Method, ServerAddress};
use onemac_core::time::Time;
use onemac_decisions::for_core::check_service;
use onemac_rules::Forward;
use tokio::sync::mpsc::{Receiver, UnboundedSender};

use super::context::Context;
use crate::control::messages::BackendRequest;
use crate::director::astray::Astray;
use crate::director::changes::{self, Changes};
use crate::director::command::BackendCommand;
use crate::director::engine;
use crate::director::forwards::Hosts;
use crate::director::ipvs::Table;
use crate::director::saved::Saved;
use crate::director::shares::{self, Others, Share};
use crate::director::updates::{Instruction, Servers, Update};
use crate::director::worker;
use crate::gossip::peer_message::PeerMessage;
use crate::kernel::Kernel;
use crate::observe::events::Events;
use crate::util::clock;
use crate::util::error::{Failure, Result};

/// Interval of sending all changes to one of the other hosts, each in turn, so that a host that has missed one gets it.
const TELL: Duration = Duration::from_secs(1);

pub struct RealServers {
    run_dir: PathBuf,
    /// State from the start, until the thread takes it.
    saved: Option<(Saved, Vec<Forward>)>,
    table: Table,
    changes: Changes,
    /// Channels of the thread; none until the first definition with real servers.
    worker: Option<(UnboundedSender<Instruction>, Receiver<Update>)>,
    /// Last reported servers, by service.
    told: BTreeMap<String, Servers>,
    due: Time,
    /// Number of hosts that got all changes so far.
    turn: usize,
    /// Messages for the other directors of this release.
    to_tell: Vec<PeerMessage>,
    /// Connections and traffic of servers through the other directors, and time of the last report about this one's part.
    others: Others,
    shared: Time,
}

impl RealServers {
    /// `forwarded` has the servers with which the rules started.
    pub fn new(run_dir: PathBuf, saved: Saved, forwarded: Vec<Forward>, table: Table) -> Self {
        RealServers {
            run_dir,
            table,
            changes: saved.changes.clone(),
            saved: Some((saved, forwarded)),
            worker: None,
            told: BTreeMap::new(),
            due: clock::now(),
            turn: 0,
            to_tell: Vec::new(),
            others: Others::default(),
            shared: Time::default(),
        }
    }

    /// Manages the servers of the definition in force. `continued` if this agent has just continued the last one's incarnation.
    pub fn follow(
        &mut self,
        context: &Context,
        kernel: &Kernel,
        device: &str,
        continued: bool,
    ) -> Result<()> {
        let definition = &context.definition;
        let is_forwarded = |service: &onemac_config::Service| service.backends.is_some();
        self.told.retain(|name, _| definition.service(name).is_some_and(is_forwarded));
        if self.changes.end_contradicted(&context.host.name, &definition.services) {
            tracing::info!("the new configuration overrides conflicting runtime changes to real servers");
            self.instruct(Instruction::Changes(self.changes.clone()));
        }
        if !definition.services.iter().any(is_forwarded) && self.worker.is_none() {
            return Ok(());
        }
        if let Some((mut saved, forwarded)) = self.saved.take() {
            saved.changes = self.changes.clone();
            saved.continued = continued;
            let tell = Box::new(kernel.netfilter.forwarder());
            self.worker =
                Some(worker::start(self.run_dir.clone(), saved, forwarded, tell, self.table.clone())?);
            for (service, by) in engine::told(definition) {
                tracing::info!("{service} is forwarded by {by}");
            }
        }
        let base = context.file.parent().map(PathBuf::from).unwrap_or_default();
        let definition = Box::new(definition.clone());
        let hosts = Hosts::new(&definition, &context.host);
        let (device, seed) = (device.to_owned(), context.secrets.hash_seed());
        self.instruct(Instruction::Follow { definition, hosts, base, device, seed });
        Ok(())
    }

    fn instruct(&self, instruction: Instruction) {
        if let Some((instructions, _)) = &self.worker {
            let _ = instructions.send(instruction);
        }
    }

    /// Waits for the next report of the thread; for ever without real servers.
    pub async fn news(&mut self) -> Option<Update> {
        match &mut self.worker {
            Some((_, news)) => news.recv().await,
            None => std::future::pending().await,
        }
    }

    /// Takes a report of the thread. Returns the services, each with the reason why this host cannot forward it, if there is one.
    pub fn take(&mut self, news: Option<Update>, events: &Events) -> Result<Vec<(String, Option<String>)>> {
        let news =
            news.ok_or_else(|| Failure::failed("the real server monitoring thread exited unexpectedly"))?;
        news.health_changes.into_iter().for_each(|change| events.tell(change.into_event()));
        self.told = news.servers;
        self.to_tell.extend(news.astray.into_iter().map(PeerMessage::Astray));
        if clock::now() >= self.shared + shares::INTERVAL {
            self.shared = clock::now();
            self.to_tell.extend(shares::own(&self.told).into_iter().map(PeerMessage::Shares));
        }
        Ok(news.ill.into_iter().collect())
    }

    /// Returns the servers of a service, as this host sees them.
    pub fn of(&self, service: &str) -> Servers {
        self.told.get(service).cloned().unwrap_or_default()
    }

    /// Returns these servers with the parts of the other living `hosts`, and the hosts whose part is missing.
    pub fn of_cluster(&self, service: &str, hosts: &[&str]) -> (Servers, Vec<String>) {
        let (mut servers, now) = (self.of(service), clock::now());
        if servers.listed.is_empty() {
            return (servers, Vec::new());
        }
        for server in &mut servers.listed {
            server.cluster = self.others.sum(now, service, server, hosts);
        }
        (servers, self.others.silent(now, hosts.iter().copied()))
    }

    /// Notes the part of another director.
    pub fn shares(&mut self, from: &str, shares: Vec<Share>) {
        self.others.heard(clock::now(), from, shares);
    }

    /// Carries out an operator's command on this host, and sends it to the others at once.
    pub fn change(&mut self, context: &Context, request: BackendRequest) -> Result<String> {
        let with_backends: Vec<_> =
            context.definition.services.iter().filter(|s| s.backends.is_some()).collect();
        let names = || with_backends.iter().map(|s| s.name.as_str()).collect::<Vec<_>>().join(", ");
        let service = match (&request.service, &with_backends[..]) {
            (Some(name), _) => {
                check_service(&context.definition, name).map_err(Failure::usage)?;
                context.definition.service(name)
            }
            (None, [one]) => Some(*one),
            (None, []) => None,
            _ => {
                return Err(usage!(
                    "several services have real servers; select one with --service ({})",
                    names()
                ));
            }
        };
        let service = service.ok_or_else(|| Failure::usage("no service in this cluster has real servers"))?;
        if let (BackendCommand::Add(_), Some((ServerAddress::Ip(ip), _))) =
            (request.command, changes::parse(&request.server))
        {
            if context.definition.vips.contains(&ip) {
                return Err(usage!(
                    "{ip} is a VIP; specify the real server's own address, or `local` for the directors themselves"
                ));
            }
            let why = match service
                .backends
                .as_ref()
                .filter(|_| context.definition.is_host(ip))
                .map(|it| it.method)
            {
                Some(Method::Direct) => Some("so it can only be added as a real server in the config file"),
                Some(Method::Tunnel) => {
                    Some("which cannot be a tunnel endpoint; use another server, or `local`")
                }
                Some(Method::Nat) | None => None,
            };
            why.map_or(Ok(()), |why| Err(usage!("{ip} is a host of this cluster, {why}")))?;
        }
        let told = self.of(&service.name);
        let me = &context.host.name;
        let said = self.changes.carry_out(me, service, &told, &request.server, request.command)?;
        tracing::info!("operator command: {said}");
        self.instruct(Instruction::Changes(self.changes.clone()));
        Ok(said)
    }

    /// Takes the changes known to another host.
    pub fn heard(&mut self, from: &str, changes: Changes) {
        if self.changes.merge(changes) {
            tracing::info!("received runtime changes to real servers from {from}");
            self.instruct(Instruction::Changes(self.changes.clone()));
        }
    }

    /// Notes connections of another director whose servers the slots do not tell.
    pub fn astray(&self, astray: Astray) {
        self.instruct(Instruction::Astray(astray));
    }

    /// Returns the messages for the other directors, if their protocol has such messages.
    pub fn messages(&mut self) -> Vec<PeerMessage> {
        std::mem::take(&mut self.to_tell)
    }

    /// Returns all changes, for the other hosts.
    pub fn message(&self) -> PeerMessage {
        PeerMessage::RealServers(self.changes.clone())
    }

    /// Returns the time at which the next host gets all changes; `None` if there are none.
    pub fn due(&self) -> Option<Time> {
        (!self.changes.is_empty()).then_some(self.due)
    }

    /// Returns the one of these hosts that is next to get all changes.
    pub fn next(&mut self, mut peers: Vec<String>) -> Option<String> {
        self.due = clock::now() + TELL;
        peers.sort();
        self.turn += 1;
        (!peers.is_empty()).then(|| peers.swap_remove(self.turn % peers.len()))
    }
}
