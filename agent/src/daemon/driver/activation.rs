//! Installs a newly active configuration in the kernel without blocking the event loop.
//!
//! Heartbeats and lease renewals continue during the installation. Work that depends on the new
//! configuration waits in a backlog, and the rest of the I/O layer keeps using the previous
//! configuration until the kernel has the new one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use onemac_config::{ClusterConfig, Host};
use onemac_core::node::{Change, Input, Sources};
use onemac_core::view::ConfigId;
use onemac_decisions::agent::{Cut, Requester};
use onemac_decisions::early_takeover::EarlyTakeovers;
use onemac_decisions::refusal::CommandResult;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::Driver;
use crate::control::server::{ControlRequest, ReplySender};
use crate::daemon::network::announcements::Announcements;
use crate::daemon::network::slice_states;
use crate::daemon::process::restart::Initiator;
use crate::director::initial_state;
use crate::kernel::netfilter::Routes;
use crate::util::clock;
use crate::util::error::Result;

/// Time after which the kernel is considered hung. No slice can move in the cluster during an
/// installation, so the agent then stops sending heartbeats, and the other hosts take over.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A configuration that the agent has activated.
pub(super) struct ActiveConfig {
    config: ClusterConfig,
    host: Host,
    id: ConfigId,
    /// The services from which its services take over traffic, or `None` if only host-local keys
    /// changed.
    sources: Option<Sources>,
}

/// Work that must not overtake an installation.
pub(super) enum Ordered {
    Config(Box<ActiveConfig>),
    Change(Change),
    Cut(Cut),
    Routes(Routes),
    EarlyTakeover(EarlyTakeovers),
    Request(ControlRequest),
    RestartForSystemd,
    Reply(Requester, CommandResult),
    ReloadReply(ReplySender, Result<String>),
}

struct Installation {
    config: Box<ActiveConfig>,
    task: JoinHandle<()>,
    deadline: Instant,
}

/// The installation in progress, and the work that is waiting for it.
#[derive(Default)]
pub struct Activation {
    installation: Option<Installation>,
    backlog: VecDeque<Ordered>,
}

impl Activation {
    /// Whether the kernel is still being set up for the active configuration.
    pub(super) fn is_installing(&self) -> bool {
        self.installation.is_some()
    }

    /// Waits until the installation has finished or is overdue, or forever if there is none.
    pub(super) async fn wait(&mut self) {
        match &mut self.installation {
            Some(Installation { task, deadline, .. }) => {
                let _ = timeout_at(*deadline, task).await;
            }
            None => std::future::pending().await,
        }
    }
}

impl Driver {
    /// Starts applying the agent's active configuration.
    pub(super) fn activate(&mut self, sources: Option<Sources>) {
        let active = ActiveConfig {
            config: self.agent.configs().active().clone(),
            host: self.agent.configs().me.clone(),
            id: self.agent.config(),
            sources,
        };
        self.run_in_order(Ordered::Config(Box::new(active)));
    }

    /// Does the work now, or after the installation if one is in progress.
    pub(super) fn run_in_order(&mut self, work: Ordered) {
        if self.activation.is_installing() || !self.activation.backlog.is_empty() {
            self.activation.backlog.push_back(work);
        } else {
            self.run_now(work);
        }
    }

    /// Completes the installation after [`Activation::wait`] has returned, and works through the
    /// backlog.
    pub(super) async fn finish_installation(&mut self) {
        let Some(Installation { config, task, .. }) = self.activation.installation.take() else {
            return;
        };

        if !task.is_finished() {
            tracing::error!(
                "the kernel has not accepted the new configuration after {} s; this host gives up \
                 its slices until it does",
                INSTALL_TIMEOUT.as_secs()
            );
            let _ = task.await;
        }
        self.adopt(*config);

        while !self.activation.is_installing()
            && let Some(work) = self.activation.backlog.pop_front()
        {
            self.run_now(work);
        }
    }

    fn run_now(&mut self, work: Ordered) {
        match work {
            Ordered::Config(config) => self.install(config),
            Ordered::Change(change) => self.apply(change),
            Ordered::Cut(cut) => self.kernel.netfilter.cut(cut),
            Ordered::Routes(routes) => self.kernel.netfilter.set_routes(routes),
            Ordered::EarlyTakeover(takeovers) => {
                let takeovers = slice_states::early_takeovers(&self.context.config, &takeovers);
                self.kernel.netfilter.set_early_takeovers(takeovers);
            }
            Ordered::Request(request) => self.handle_request(request),
            Ordered::RestartForSystemd => self.request_restart(Initiator::Systemd),
            Ordered::Reply(requester, result) => self.reply(requester, result),
            Ordered::ReloadReply(to, result) => {
                let _ = to.send(result);
            }
        }
    }

    fn install(&mut self, new: Box<ActiveConfig>) {
        let Some(sources) = new.sources.clone() else {
            self.adopt(*new);
            return;
        };

        let secrets = &self.context.secrets;
        let previous = initial_state(&self.context.config, &self.context.host, secrets);
        let wanted = initial_state(&new.config, &new.host, secrets);

        let hosts = new.config.hosts.iter().map(|host| host.gossip.ip());
        self.kernel
            .set_external_addresses(wanted.client_addresses(), hosts.collect());

        // Other real servers count too, because they can need other sysctls. If the rules turn out
        // to be the same, no transaction is sent.
        if wanted == previous {
            self.adopt(*new);
            return;
        }

        let kernel = Arc::clone(&self.kernel);
        let old_vips = self.context.config.vips.clone();
        let task = self.kernel.links.runtime.spawn(async move {
            if let Err(error) = kernel.change(&old_vips, wanted, &sources).await {
                tracing::error!("{error}");
            }
        });

        let deadline = Instant::now() + INSTALL_TIMEOUT;
        self.activation.installation = Some(Installation {
            config: new,
            task,
            deadline,
        });
    }

    /// Switches the rest of the I/O layer to a configuration that the kernel is set up for.
    fn adopt(&mut self, new: ActiveConfig) {
        let previous = std::mem::replace(&mut self.context.config, new.config);
        self.context.host = new.host;

        if new.sources.is_some() {
            self.update_network_info();
            if let Err(error) = self.reconfigure_services(false) {
                tracing::error!("{error}");
            }
            self.files.checkpoint.change_config(new.id);
            self.handle(Input::ConfigInstalled);
        }

        self.persist_state();
        self.housekeeping
            .reconfigure(clock::now(), &self.context, &previous);
        self.roles.reconfigure(&self.context);
        self.announcements = Announcements::default();
    }
}
