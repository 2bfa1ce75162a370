//! The definition in force, the one that waits for other hosts, and the hosts that a change has taken out.

mod admission;
mod applied;
mod changes;
mod history;
mod keys;
mod naming;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use onemac_config::{Definition, Host, Partition};
use onemac_core::generation::Generation;
use onemac_core::node::{Input, Node, Staged, Start};
use onemac_core::time::Time;
use onemac_core::view::DefinitionId;

pub use self::admission::needs_restart;
pub use self::applied::Applied;
pub use self::changes::describe;
pub use self::history::History;
pub use self::keys::differing;
pub use self::naming::Named;
use self::naming::Naming;
use crate::for_core;
use crate::refusal::Refusal;

/// Beginning of the advice that ends the answer to a reload, before the hosts that lack the file. `onemac apply` leaves it out.
pub const RUN_RELOAD: &str = ". Run `onemac reload` on ";

/// Other hosts by their gossip addresses.
pub type Peers = BTreeMap<SocketAddr, String>;

/// State that the last agent of this boot has left.
#[derive(Clone, Debug, Default)]
pub struct Kept {
    /// Name by which its definition was in force.
    pub name: Option<DefinitionId>,
    /// Hosts that are no longer in the definition in force, until they have gone.
    pub leaving: Peers,
    /// The last applied definition.
    pub applied: Applied,
    /// The generation of the config. Unlike the rest it survives a reboot; `None` where it cannot be stored.
    pub history: Option<History>,
}

/// The definitions of one agent.
#[derive(Debug)]
pub struct Definitions {
    /// This host's entry; the last one, if it was taken out.
    pub me: Host,
    /// Present name of the service device, which may have been renamed.
    pub device: String,
    /// Name of the definition's file, for messages.
    file: String,
    hash_key: [u8; 32],
    in_force: Named,
    staged: Option<Named>,
    naming: Naming,
    pub(crate) kept: Kept,
}

impl Definitions {
    /// Creates the state of an agent that starts as the host `me`.
    pub fn new(in_force: Named, hash_key: [u8; 32], me: Host, file: String, mut kept: Kept) -> Self {
        kept.history = kept.history.map(|history| history.continued(&in_force));
        let (device, naming) = (me.interface.clone(), Naming::continued(kept.name, &in_force));
        let mut definitions =
            Definitions { me, device, file, hash_key, in_force, staged: None, naming, kept };
        definitions.forget_named();
        definitions
    }

    /// Returns the definition in force.
    pub fn in_force(&self) -> &Definition {
        &self.in_force.definition
    }

    /// Returns the same with its digests.
    pub fn named(&self) -> &Named {
        &self.in_force
    }

    /// Returns the state for the next agent.
    pub fn kept(&self) -> &Kept {
        &self.kept
    }

    /// Returns the generation of the config in force, if it is known and is to be compared. With a quorum the larger group must
    /// win, because a smaller one could not serve.
    pub fn generation(&self) -> Option<Generation> {
        let history = self.kept.history.filter(|_| self.in_force().partition == Partition::Serve);
        history.map(|history| history.generation)
    }

    /// Takes over the highest generation among the hosts with the same config. Returns whether ours has changed.
    pub(crate) fn adopt_generation(&mut self, node: &Node) -> bool {
        self.kept.history.as_mut().is_some_and(|history| history.adopt(node))
    }

    /// Returns the definition's part of the start of a core.
    pub fn start(&self) -> Start {
        let definition = self.in_force();
        Start {
            host: self.me.name.clone(),
            cluster: for_core::cluster(definition, self.naming.name(&self.in_force)),
            timing: for_core::timing(definition),
            partition: for_core::partition(definition),
            follow: for_core::follow(definition),
            ..Start::default()
        }
    }

    /// Returns the hosts that exchange datagrams with this one: those of the definition in force, and those that leave.
    pub fn peers(&self) -> Peers {
        let others = self.in_force().hosts.iter().filter(|host| host.name != self.me.name);
        others.map(|host| (host.gossip, host.name.clone())).chain(self.kept.leaving.clone()).collect()
    }

    /// Whether a host is in the definition in force, in the staged one, or was taken out and has not gone yet.
    pub fn knows(&self, host: &str) -> bool {
        let mut named = [&self.in_force].into_iter().chain(&self.staged);
        named.any(|named| named.hosts.contains(host)) || self.kept.leaving.values().any(|name| name == host)
    }

    /// Fails with a sentence if the definition in force no longer has this host.
    pub fn ensure_member(&self) -> Result<(), String> {
        let me = &self.me.name;
        match self.in_force().host(me) {
            Some(_) => Ok(()),
            None => Err(format!(
                "{me} was removed from the configuration, and its agent will exit once its connections have closed; to \
                 keep {me}, add it back to the config file, run `onemac reload` on every host, then run `onemac resume` \
                 here"
            )),
        }
    }

    /// Refuses a definition that a running agent cannot take; and one that would leave clients without a host, unless that is
    /// `meant`.
    pub fn admit(&self, node: &Node, new: &Definition, meant: bool) -> Result<(), Refusal> {
        let (in_force, me) = (self.in_force(), self.me.name.as_str());
        let in_file = |why| format!("{}: {why}", self.file);
        let by_ours =
            |host: &str| node.living(host).is_some_and(|report| report.definition == node.definition());
        admission::ensure_reloadable(in_force, new, (me, &self.device), by_ours)
            .map_err(in_file)
            .map_err(Refusal::Usage)?;
        if meant {
            return Ok(());
        }
        let runs = |host: &str| host == me || node.runs(host);
        // A host that leaves because it was taken out stays if the definition has it again.
        let was_taken_out = |host: &str| in_force.host(host).is_none() && node.hears(host);
        admission::ensure_served(in_force, new, |host| runs(host) || was_taken_out(host))
            .and_then(|()| admission::ensure_majority(in_force, new, runs))
            .map_err(|why| Refusal::Failed(in_file(why)))
    }

    /// Admits the text of `onemac apply`, and keeps it for the hosts that are away. `is_own` if this host's operator has given it.
    pub(crate) fn admit_text(
        &mut self,
        node: &Node,
        text: &str,
        meant: bool,
        is_own: bool,
    ) -> Result<(), String> {
        let new = onemac_config::parse(&self.file, text).map_err(|problems| problems.to_string())?;
        if !is_own {
            self.admit_from_peer(&new)?;
        }
        self.admit(node, &new, meant).map_err(|why| why.to_string())?;
        let new = Named::new(new, &self.hash_key);
        self.kept.applied.replace(node, &self.me.name, &self.in_force, (text, &new));
        Ok(())
    }

    /// Refuses a config that another host must not impose on this one, whether by `onemac apply` or by its rollback.
    pub fn admit_from_peer(&self, new: &Definition) -> Result<(), String> {
        if !self.me.accept_apply {
            return Err(format!(
                "{} has `accept_apply: false`, so it accepts no configuration from other hosts: copy the file to it and run `onemac \
                 reload` there",
                self.me.name
            ));
        }
        admission::ensure_no_new_commands(self.in_force(), new)
    }

    /// Returns the hosts that have come back and need the applied definition.
    pub(crate) fn returned(&mut self, node: &Node) -> Vec<String> {
        self.kept.applied.returned(node, &self.in_force)
    }

    /// Refuses a file by which another agent could not continue the incarnation.
    pub(crate) fn ensure_in_force(&self, node: &Node, file: Definition) -> Result<(), Refusal> {
        if self.naming.name(&Named::new(file, &self.hash_key)) == node.definition() {
            return Ok(());
        }
        Err(Refusal::Usage(format!(
            "{} differs from the active configuration, and restarting with it would break connections; run `onemac \
             reload` on every host first",
            self.file
        )))
    }

    /// Takes an admitted definition.
    pub(crate) fn read(&mut self, node: &Node, definition: Definition) -> Read {
        let new = Named::new(definition, &self.hash_key);
        let is_own = new.whole != self.in_force.whole && new.common == self.in_force.common;
        if is_own && self.naming.leave_out_own_keys() {
            let keys = differing(&self.in_force.keys, &new.keys).join(", ");
            (self.in_force, self.staged) = (new, None);
            return Read::OwnKeys(keys);
        }
        let staged = self.for_core(&new);
        let mut costs = changes::breaks(&for_core::follow(self.in_force()), &staged.follow, &staged.sources);
        if new.definition.host(&self.me.name).is_none() {
            costs
                .insert_str(0, &format!("; {} is no longer listed and will leave the cluster", self.me.name));
        }
        self.staged = (staged.cluster.definition != node.definition()).then_some(new);
        Read::Stage(Input::Stage(Box::new(staged)), costs)
    }

    /// Gives the definition the name that the other hosts give it, where they differ in keys of one host alone. Returns an input
    /// for the core if the name changes.
    pub(crate) fn settle_name(&mut self, now: Time, node: &Node) -> Option<Input> {
        if !self.naming.follow(now, node, &self.in_force) {
            return None;
        }
        let wanted = self.staged.as_ref().unwrap_or(&self.in_force);
        let name = self.naming.name(wanted);
        if name == node.staged().map_or(node.definition(), |(id, _)| id) {
            return None;
        }
        let input = Input::Stage(Box::new(self.for_core(wanted)));
        self.staged = (name != node.definition()).then(|| wanted.clone());
        Some(input)
    }

    fn for_core(&self, new: &Named) -> Staged {
        Staged {
            cluster: for_core::cluster(&new.definition, self.naming.name(new)),
            follow: for_core::follow(&new.definition),
            sources: for_core::sources(self.in_force(), &new.definition),
        }
    }

    /// Brings the staged definition into force, as the core has.
    pub(crate) fn change(&mut self, node: &Node) {
        self.kept.leaving = self.peers();
        if let Some(staged) = self.staged.take() {
            self.kept.history.iter_mut().for_each(|history| history.advance(node, &staged));
            self.in_force = staged;
        }
        if let Some(me) = self.in_force().host(&self.me.name) {
            self.me = me.clone();
        }
        self.forget_named();
    }

    /// Keeps only those hosts among the leaving ones that the definition does not have. A dead host may return with another address.
    fn forget_named(&mut self) {
        let hosts = &self.in_force.definition.hosts;
        self.kept
            .leaving
            .retain(|address, name| hosts.iter().all(|h| h.gossip != *address && h.name != *name));
    }

    /// Forgets the leaving hosts that have gone; returns whether there were any.
    pub(crate) fn forget_gone(&mut self, node: &Node) -> bool {
        let before = self.kept.leaving.len();
        self.kept.leaving.retain(|_, host| node.hears(host));
        self.kept.leaving.len() < before
    }
}

/// Effect of a definition that was read.
pub(crate) enum Read {
    /// It is in force: it differs only in these keys, which concern this host alone.
    OwnKeys(String),
    /// The core stages it by this input. The text says what it costs.
    Stage(Input, String),
}
