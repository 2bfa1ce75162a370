//! Tracks the active config, the staged config that is waiting for other hosts, and the hosts that
//! a change has removed.

mod admission;
mod applied;
mod apply_lock;
mod changed_keys;
mod changes;
pub mod forecast;
mod history;
mod id_scheme;
mod keys;
mod local_access;
mod preview;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use onemac_config::{ClusterConfig, Host, Partition};
use onemac_core::generation::Generation;
use onemac_core::node::{Input, Node, Staged, StartParams};
use onemac_core::time::Time;
use onemac_core::view::ConfigId;

pub use self::admission::{RestartKey, needs_restart};
pub use self::applied::Applied;
use self::apply_lock::ApplyLock;
pub use self::apply_lock::{Contention, LOCK_TIMEOUT};
pub use self::changed_keys::changed_keys;
pub use self::changes::describe;
pub use self::history::History;
pub use self::id_scheme::HashedConfig;
use self::id_scheme::IdScheme;
pub use self::keys::differing_keys;
pub use self::preview::Preview;
use crate::core_config;
use crate::refusal::Refusal;

/// Prefix of the hint at the end of a reload reply, which is followed by the hosts that do not have
/// the new file. `onemac apply` omits the hint.
pub const RUN_RELOAD: &str = ". Run `onemac reload` on ";

/// Peer names, keyed by gossip address.
pub type Peers = BTreeMap<SocketAddr, String>;

/// State saved by the previous agent during this boot.
#[derive(Clone, Debug, Default)]
pub struct SavedState {
    /// The ID under which its config was active.
    pub name: Option<ConfigId>,
    /// Hosts that were removed from the active config but are still running.
    pub leaving: Peers,
    /// The most recently applied config.
    pub applied: Applied,
    /// The generation of the config, or `None` if it cannot be stored. Unlike the other fields, it
    /// survives a reboot.
    pub history: Option<History>,
}

/// The configs of one agent.
#[derive(Debug)]
pub struct Configs {
    /// This host's config entry, or its last entry if it has been removed.
    pub me: Host,
    /// Current name of the service interface, which may have been renamed.
    pub interface: String,
    /// Name of the config file, for use in messages.
    file: String,
    hash_key: [u8; 32],
    active: HashedConfig,
    staged: Option<HashedConfig>,
    id_scheme: IdScheme,
    pub(crate) saved: SavedState,
    /// What `saved.applied` was before the last `onemac apply`, which may yet fail.
    applied_before: Applied,
    apply_lock: ApplyLock,
}

impl Configs {
    /// Creates the config state for an agent that starts as host `me`.
    pub fn new(
        active: HashedConfig,
        hash_key: [u8; 32],
        me: Host,
        file: String,
        mut saved: SavedState,
    ) -> Self {
        saved.history = saved.history.map(|history| history.resume_with(&active));
        let interface = me.interface.clone();
        let id_scheme = IdScheme::resume(saved.name, &active);

        let mut configs = Configs {
            me,
            interface,
            file,
            hash_key,
            active,
            staged: None,
            id_scheme,
            saved,
            applied_before: Applied::default(),
            apply_lock: ApplyLock::default(),
        };
        configs.prune_configured_hosts();
        configs
    }

    /// Returns the active config.
    pub fn active(&self) -> &ClusterConfig {
        &self.active.config
    }

    /// Returns the config that was loaded last, which is either staged or active.
    pub fn loaded(&self) -> &ClusterConfig {
        &self.staged.as_ref().unwrap_or(&self.active).config
    }

    /// Returns the active config with its digests.
    pub fn active_with_digests(&self) -> &HashedConfig {
        &self.active
    }

    /// Returns the state to save for the next agent.
    pub fn saved_state(&self) -> &SavedState {
        &self.saved
    }

    /// Returns the generation of the active config, if it is known and generations are to be
    /// compared.
    ///
    /// They are not compared when a quorum is required. The larger group must then win, because a
    /// smaller one could not serve.
    pub fn generation(&self) -> Option<Generation> {
        if self.active().partition != Partition::Serve {
            return None;
        }
        self.saved.history.map(|history| history.generation)
    }

    /// Adopts the highest generation among the hosts with the same config. Returns whether ours
    /// changed.
    pub(crate) fn adopt_generation(&mut self, node: &Node) -> bool {
        self.saved
            .history
            .as_mut()
            .is_some_and(|history| history.adopt(node))
    }

    /// Returns the core's startup parameters, with the fields that come from the config filled in.
    pub fn start_params(&self) -> StartParams {
        let config = self.active();
        StartParams {
            host: self.me.name.clone(),
            cluster: core_config::cluster(config, self.id_scheme.config_id(&self.active)),
            timing: core_config::timing(config),
            partition: core_config::partition(config),
            follow: core_config::connection_tracking(config),
            ..StartParams::default()
        }
    }

    /// Returns the hosts that exchange datagrams with this one: those in the active config and
    /// those that are leaving.
    pub fn peers(&self) -> Peers {
        let others = self
            .active()
            .hosts
            .iter()
            .filter(|host| host.name != self.me.name);
        others
            .map(|host| (host.gossip, host.name.clone()))
            .chain(self.saved.leaving.clone())
            .collect()
    }

    /// Returns whether a host is in the active or staged config, or was removed but is still
    /// running.
    pub fn is_known_host(&self, host: &str) -> bool {
        let mut configs = [&self.active].into_iter().chain(&self.staged);
        configs.any(|config| config.hosts.contains(host))
            || self.saved.leaving.values().any(|name| name == host)
    }

    /// Returns an error message if the active config no longer lists this host.
    pub fn ensure_member(&self) -> Result<(), String> {
        let me = &self.me.name;
        match self.active().host(me) {
            Some(_) => Ok(()),
            None => Err(format!(
                "{me} was removed from the configuration, and its agent will exit once its \
                 connections have closed; to keep {me}, add it back to the config file, run \
                 `onemac reload` on every host, then run `onemac resume` here"
            )),
        }
    }

    /// Rejects a config that a running agent cannot load. Unless `force` is set, it also rejects
    /// one that would leave clients without a host.
    pub fn admit(&self, node: &Node, new: &ClusterConfig, force: bool) -> Result<(), Refusal> {
        self.ensure_reloadable(node, new)
            .map_err(|why| Refusal::Usage(format!("{}: {why}", self.file)))?;

        if force {
            return Ok(());
        }
        self.ensure_safe(node, new)
            .map_err(|why| Refusal::Failed(format!("{}: {why}", self.file)))
    }

    fn ensure_reloadable(&self, node: &Node, new: &ClusterConfig) -> Result<(), String> {
        let identity = (self.me.name.as_str(), self.interface.as_str());
        admission::ensure_reloadable(self.active(), new, identity, |host| {
            node.live_report(host)
                .is_some_and(|report| report.config == node.config())
        })
    }

    /// Rejects a config that would cause an outage or risk a split brain.
    fn ensure_safe(&self, node: &Node, new: &ClusterConfig) -> Result<(), String> {
        let active = self.active();
        let is_running = |host: &str| host == self.me.name || node.is_host_running(host);

        // A host that is leaving because it was removed stays if the new config lists it again.
        admission::ensure_served(active, new, |host| {
            is_running(host) || (active.host(host).is_none() && node.is_peer_alive(host))
        })?;
        admission::ensure_majority(active, new, is_running)
    }

    /// Validates the text from `onemac apply` and stores it for the hosts that are offline.
    /// `is_own` is true if it came from the local operator.
    pub(crate) fn admit_text(
        &mut self,
        now: Time,
        node: &Node,
        text: &str,
        force: bool,
        is_own: bool,
    ) -> Result<(), String> {
        if !is_own {
            self.ensure_accepts_apply()?;
        }

        // This host's file still has the active config, so no refusal may name it.
        let new =
            onemac_config::parse("the new file", text).map_err(|problems| problems.to_string())?;
        if !is_own {
            self.admit_from_peer(&new)?;
        }
        self.ensure_reloadable(node, &new)?;
        if !force {
            self.ensure_safe(node, &new)?;
        }

        let new = HashedConfig::new(new, &self.hash_key);
        let staged = self.staged.as_ref().map(|staged| staged.full_id);
        self.apply_lock
            .acquire(now, text, new.full_id, staged)
            .map_err(Contention::reply)?;

        if self.saved.applied.text != text {
            self.applied_before = self.saved.applied.clone();
        }
        self.saved
            .applied
            .replace(node, &self.me.name, &self.active, text, &new);
        Ok(())
    }

    /// Records that applying `text` has failed or was rolled back, so that offline hosts still get
    /// the config before it.
    pub fn forget_applied(&mut self, text: &str) {
        self.apply_lock.release(text);
        if self.saved.applied.text == text && !self.saved.applied.is_for(&self.active) {
            self.saved.applied = std::mem::take(&mut self.applied_before);
        }
    }

    /// Rejects a config that another host must not impose on this one, whether through
    /// `onemac apply` or its rollback.
    pub fn admit_from_peer(&self, new: &ClusterConfig) -> Result<(), String> {
        local_access::ensure_nothing_new(self.active(), new)
    }

    /// Returns an error if this host takes no config from other hosts. Check this before parsing
    /// one.
    pub(crate) fn ensure_accepts_apply(&self) -> Result<(), String> {
        admission::ensure_accepts_apply(&self.me)
    }

    /// Returns the hosts that have come back and need the applied config.
    pub(crate) fn returned_hosts(&mut self, node: &Node) -> Vec<String> {
        self.saved.applied.returned_hosts(node, &self.active)
    }

    /// Rejects a config file with which a new agent could not resume the incarnation.
    pub(crate) fn ensure_active(&self, node: &Node, file: ClusterConfig) -> Result<(), Refusal> {
        let file = HashedConfig::new(file, &self.hash_key);
        if self.id_scheme.config_id(&file) == node.config() {
            return Ok(());
        }

        Err(Refusal::Usage(format!(
            "{} differs from the active configuration, and restarting with it would break \
             connections; run `onemac reload` on every host first",
            self.file
        )))
    }

    /// Rejects a config file that only a fresh start can put into effect. With any other file, the
    /// next agent can resume with the active config, and then reload.
    pub fn ensure_no_fresh_start_is_needed(
        &self,
        node: &Node,
        file: &ClusterConfig,
    ) -> Result<(), String> {
        let me = &self.me.name;
        if let Some(key) = needs_restart(self.active(), file, me).first() {
            return Err(format!("{key} has changed, and cannot be reloaded"));
        }

        // A reload would end the agent, although the file may list this host under another name.
        if file.host(me).is_none() {
            return Err(format!("{} no longer lists {me}", self.file));
        }

        self.ensure_reloadable(node, file)
            .map_err(|why| format!("a reload would be refused ({why})"))
    }

    /// Loads a config that has been validated.
    pub(crate) fn load(&mut self, node: &Node, config: ClusterConfig) -> LoadOutcome {
        let new = HashedConfig::new(config, &self.hash_key);
        self.apply_lock.record_load(new.full_id);

        let only_local_keys_differ =
            new.full_id != self.active.full_id && new.common == self.active.common;
        if only_local_keys_differ {
            self.id_scheme.exclude_local_keys();
            let keys = differing_keys(&self.active.keys, &new.keys).join(", ");
            self.active = new;
            self.staged = None;
            return LoadOutcome::LocalKeysOnly(keys);
        }

        let staged = self.for_core(&new);
        let mut impact = changes::describe_broken_connections(
            &core_config::connection_tracking(self.active()),
            &staged.follow,
            &staged.sources,
        );
        impact += &changes::describe_rehashed_connections(self.active(), &new.config);
        let me = &self.me.name;
        if new.config.host(me).is_none() {
            impact = format!("; {me} is no longer listed and will leave the cluster{impact}");
        }

        self.staged = (staged.cluster.config != node.config()).then_some(new);
        LoadOutcome::Stage(Input::Stage(Box::new(staged)), impact)
    }

    /// Switches to the config ID that the other hosts use, if their configs differ only in
    /// host-local keys. Returns an input for the core if the ID changes.
    pub(crate) fn reconcile_id(&mut self, now: Time, node: &Node) -> Option<Input> {
        if !self.id_scheme.update(now, node, &self.active) {
            return None;
        }

        let wanted = self.staged.as_ref().unwrap_or(&self.active);
        let wanted_id = self.id_scheme.config_id(wanted);
        let loaded_id = node.staged().map_or(node.config(), |(id, _)| id);
        if wanted_id == loaded_id {
            return None;
        }

        let input = Input::Stage(Box::new(self.for_core(wanted)));
        self.staged = (wanted_id != node.config()).then(|| wanted.clone());
        Some(input)
    }

    fn for_core(&self, new: &HashedConfig) -> Staged {
        Staged {
            cluster: core_config::cluster(&new.config, self.id_scheme.config_id(new)),
            follow: core_config::connection_tracking(&new.config),
            sources: core_config::sources(self.active(), &new.config),
        }
    }

    /// Activates the staged config after the core has done so.
    pub(crate) fn activate_staged(&mut self, node: &Node) {
        self.saved.leaving = self.peers();

        if let Some(staged) = self.staged.take() {
            if let Some(history) = &mut self.saved.history {
                history.advance(node, &staged);
            }
            self.active = staged;
        }

        if let Some(me) = self.active().host(&self.me.name) {
            self.me = me.clone();
        }
        self.prune_configured_hosts();
    }

    /// Removes leaving hosts whose name or address appears in the config. A failed host may come
    /// back with a different address.
    fn prune_configured_hosts(&mut self) {
        let hosts = &self.active.config.hosts;
        self.saved.leaving.retain(|address, name| {
            hosts
                .iter()
                .all(|h| h.gossip != *address && h.name != *name)
        });
    }

    /// Removes leaving hosts that are down, and returns whether there were any.
    pub(crate) fn prune_down_hosts(&mut self, node: &Node) -> bool {
        let before = self.saved.leaving.len();
        self.saved
            .leaving
            .retain(|_, host| node.is_peer_alive(host));
        self.saved.leaving.len() < before
    }
}

/// The result of loading a config.
pub(crate) enum LoadOutcome {
    /// The config is already active, because it differs only in these host-local keys.
    LocalKeysOnly(String),
    /// The config must be staged by passing this input to the core. The text describes its impact.
    Stage(Input, String),
}
