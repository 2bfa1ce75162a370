//! Tracks the active config, the staged config that is waiting for other hosts, and the hosts that a change has
//! removed.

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

/// Prefix of the hint at the end of a reload reply, which is followed by the hosts that do not have the new file.
/// `onemac apply` omits the hint.
pub const RUN_RELOAD: &str = ". Run `onemac reload` on ";

/// Peer names, keyed by gossip address.
pub type Peers = BTreeMap<SocketAddr, String>;

/// State saved by the previous agent during this boot.
#[derive(Clone, Debug, Default)]
pub struct Kept {
    /// The ID under which its config was active.
    pub name: Option<DefinitionId>,
    /// Hosts that were removed from the active config but are still running.
    pub leaving: Peers,
    /// The most recently applied config.
    pub applied: Applied,
    /// The generation of the config, or `None` if it cannot be stored. Unlike the other fields, it survives a reboot.
    pub history: Option<History>,
}

/// The configs of one agent.
#[derive(Debug)]
pub struct Definitions {
    /// This host's config entry, or its last entry if it has been removed.
    pub me: Host,
    /// Current name of the service interface, which may have been renamed.
    pub device: String,
    /// Name of the config file, for use in messages.
    file: String,
    hash_key: [u8; 32],
    in_force: Named,
    staged: Option<Named>,
    naming: Naming,
    pub(crate) kept: Kept,
}

impl Definitions {
    /// Creates the config state for an agent that starts as host `me`.
    pub fn new(in_force: Named, hash_key: [u8; 32], me: Host, file: String, mut kept: Kept) -> Self {
        kept.history = kept.history.map(|history| history.continued(&in_force));
        let (device, naming) = (me.interface.clone(), Naming::continued(kept.name, &in_force));
        let mut definitions =
            Definitions { me, device, file, hash_key, in_force, staged: None, naming, kept };
        definitions.forget_named();
        definitions
    }

    /// Returns the active config.
    pub fn in_force(&self) -> &Definition {
        &self.in_force.definition
    }

    /// Returns the active config with its digests.
    pub fn named(&self) -> &Named {
        &self.in_force
    }

    /// Returns the state to save for the next agent.
    pub fn kept(&self) -> &Kept {
        &self.kept
    }

    /// Returns the generation of the active config, if it is known and generations are to be compared.
    ///
    /// They are not compared when a quorum is required. The larger group must then win, because a smaller one could not
    /// serve.
    pub fn generation(&self) -> Option<Generation> {
        let history = self.kept.history.filter(|_| self.in_force().partition == Partition::Serve);
        history.map(|history| history.generation)
    }

    /// Adopts the highest generation among the hosts with the same config. Returns whether ours changed.
    pub(crate) fn adopt_generation(&mut self, node: &Node) -> bool {
        self.kept.history.as_mut().is_some_and(|history| history.adopt(node))
    }

    /// Returns the core's startup parameters, with the fields that come from the config filled in.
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

    /// Returns the hosts that exchange datagrams with this one: those in the active config and those that are leaving.
    pub fn peers(&self) -> Peers {
        let others = self.in_force().hosts.iter().filter(|host| host.name != self.me.name);
        others.map(|host| (host.gossip, host.name.clone())).chain(self.kept.leaving.clone()).collect()
    }

    /// Returns whether a host is in the active or staged config, or was removed but is still running.
    pub fn knows(&self, host: &str) -> bool {
        let mut named = [&self.in_force].into_iter().chain(&self.staged);
        named.any(|named| named.hosts.contains(host)) || self.kept.leaving.values().any(|name| name == host)
    }

    /// Returns an error message if the active config no longer lists this host.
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

    /// Rejects a config that a running agent cannot load. Unless `meant` is set, it also rejects one that would leave
    /// clients without a host.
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
        // A host that is leaving because it was removed stays if the new config lists it again.
        let was_taken_out = |host: &str| in_force.host(host).is_none() && node.hears(host);
        admission::ensure_served(in_force, new, |host| runs(host) || was_taken_out(host))
            .and_then(|()| admission::ensure_majority(in_force, new, runs))
            .map_err(|why| Refusal::Failed(in_file(why)))
    }

    /// Validates the text from `onemac apply` and stores it for the hosts that are offline. `is_own` is true if it came
    /// from the local operator.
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

    /// Rejects a config that another host must not impose on this one, whether through `onemac apply` or its rollback.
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

    /// Returns the hosts that have come back and need the applied config.
    pub(crate) fn returned(&mut self, node: &Node) -> Vec<String> {
        self.kept.applied.returned(node, &self.in_force)
    }

    /// Rejects a config file with which a new agent could not resume the incarnation.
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

    /// Loads a config that has been validated.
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

    /// Switches to the config ID that the other hosts use, if their configs differ only in host-local keys. Returns an
    /// input for the core if the ID changes.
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

    /// Activates the staged config after the core has done so.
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

    /// Removes leaving hosts whose name or address appears in the config. A failed host may come back with a different
    /// address.
    fn forget_named(&mut self) {
        let hosts = &self.in_force.definition.hosts;
        self.kept
            .leaving
            .retain(|address, name| hosts.iter().all(|h| h.gossip != *address && h.name != *name));
    }

    /// Removes leaving hosts that are down, and returns whether there were any.
    pub(crate) fn forget_gone(&mut self, node: &Node) -> bool {
        let before = self.kept.leaving.len();
        self.kept.leaving.retain(|_, host| node.hears(host));
        self.kept.leaving.len() < before
    }
}

/// The result of loading a config.
pub(crate) enum Read {
    /// The config is already active, because it differs only in these host-local keys.
    OwnKeys(String),
    /// The config must be staged by passing this input to the core. The text describes its impact.
    Stage(Input, String),
}
