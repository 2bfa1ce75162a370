//! Connects the closing of given-up connections to the routes, the other hosts and the exit.

use super::Driver;
use crate::daemon::connections::conntrack_scan::forget_connections;
use crate::util::{clock, priority};

impl Driver {
    /// Closes the connections that have reached `drain_timeout`, and keeps their routes until then.
    pub(super) async fn close_expired_connections(&mut self) {
        for closed in self.kernel.netfilter.take_closed() {
            self.waking.record_closed(closed);
        }

        let closer = &mut self.connections.closer;
        if self.activation.is_installing() {
            closer.cancel();
            return;
        }
        closer.update(clock::now(), &self.context, &self.agent, &self.kernel);
        if let Some(closed) = closer.take_closed() {
            self.waking.record_closed(closed);
        }

        let services = closer.services_needing_routes(&self.context.config, &self.agent);
        self.roles.retain_routes(services);

        if let Some(totals) = closer.take_changed_totals() {
            let peers = self.agent.configs().peers().into_keys();
            self.transports
                .anti_entropy
                .publish_given_up(totals, peers)
                .await;
        }
    }

    /// Destroys the unused sockets of services with `cut_connections`, unless the restart is going
    /// to be refused.
    pub(super) fn cut_before_restart(&mut self) {
        if self.agent.has_unused_sockets()
            && self.can_restart().is_ok()
            && !self.roles.has_pending_transitions()
            && let Some(cut) = self.agent.give_up_unused_sockets()
        {
            self.kernel.netfilter.cut(cut);
        }
    }

    /// Destroys the sockets of services with `cut_connections` that no next agent can continue.
    pub(super) async fn cut_before_exit(&mut self) {
        if let Some(cut) = self.agent.give_up_sockets(clock::now()) {
            self.kernel.netfilter.cut(cut);
            self.kernel.netfilter.finish().await;
        }
    }

    /// Deals with the connections that are still open when the agent has left the cluster.
    pub(super) async fn give_up_connections(&mut self) {
        let context = &self.context;
        let closer = &mut self.connections.closer;
        closer.finish(context, &self.agent, &self.kernel).await;

        let slices = self.agent.abandoned_slices();
        if !slices.is_empty() {
            priority::without_realtime(|| forget_connections(context, slices));
        }
    }
}
