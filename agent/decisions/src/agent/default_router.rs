//! Decides whether a fault of this host's [default router](crate::reachability::default_router)
//! matters, given its peers and its services.

use onemac_config::{Mode, Service};
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::probe_results::DefaultRouter;
use onemac_core::time::Time;

use super::Agent;
use crate::core_config::services;
use crate::reachability::default_router::DefaultRoutes;

impl Agent {
    /// Updates what this host reports about its default router.
    pub(super) fn check_default_router(
        &mut self,
        now: Time,
        version: IpVersion,
        routes: Option<&DefaultRoutes>,
    ) {
        let mut state = match routes {
            Some(routes) => self.reachability.assess_routes(version, routes),
            None => DefaultRouter::Unknown,
        };
        if state.is_fault() && !self.needs_default_router(version, &state) {
            state = DefaultRouter::Unknown;
        }

        self.reachability
            .update_default_router(now, self.started, version, state);
    }

    /// Returns what a host, which may be this one, reports about its default routers.
    pub fn default_routers_of(&self, host: &str) -> PerVersion<DefaultRouter> {
        if host != self.configs().me.name {
            return self.details_of(host).default_routers.clone();
        }

        let [v4, v6] =
            IpVersion::BOTH.map(|version| self.reachability.default_router(version).clone());
        PerVersion { v4, v6 }
    }

    fn needs_default_router(&self, version: IpVersion, state: &DefaultRouter) -> bool {
        // A peer that stops is no repair: its clients then move to this host and fail too.
        let is_reported = self.reachability.default_router(version).is_fault();
        let hosts = self.configs().active().hosts.iter();
        let has_peer_with_router = hosts
            .filter(|host| is_reported || self.is_peer_alive(&host.name))
            .any(|host| self.peer_has_default_router(&host.name, version));
        if !has_peer_with_router {
            return false;
        }

        let awaits_route = *state == DefaultRouter::Missing && self.may_get_route_with_a_role();
        !awaits_route && self.can_get_clients()
    }

    fn peer_has_default_router(&self, peer: &str, version: IpVersion) -> bool {
        *self.details_of(peer).default_routers.get(version) == DefaultRouter::Answers
    }

    /// Returns whether this host has clients, or would get them in an ordinary failover.
    fn can_get_clients(&self) -> bool {
        let config = self.configs().active();
        services(config).iter().any(|name| {
            let weight = match config.service(name) {
                Some(service) => self.configured_weight(service),
                None => self.configs().me.weight,
            };
            weight > 0 || self.has_slices_of(name)
        })
    }

    fn configured_weight(&self, service: &Service) -> u8 {
        let me = &self.configs().me;
        // A service that follows another runs only where that one does.
        if service.mode == Mode::Off || service.follows.is_some() || !service.allows_host(&me.name)
        {
            return 0;
        }

        let entry = service.hosts.iter().find(|host| host.name == me.name);
        entry.and_then(|host| host.weight).unwrap_or(me.weight)
    }

    /// Returns whether this host is the standby of a service that may add the default route when
    /// it becomes active.
    fn may_get_route_with_a_role(&self) -> bool {
        let config = self.configs().active();
        config.services.iter().any(|service| {
            let may_add_route = service.addresses.iter().any(|it| !config.is_floating(it))
                || !service.role_hooks.is_empty()
                || service.routes.iter().any(|route| route.prefix_length == 0);
            may_add_route && !self.has_slices_of(&service.name)
        })
    }

    fn has_slices_of(&self, service: &str) -> bool {
        self.table(service)
            .is_some_and(|table| table.slices_of(&self.configs().me.name).next().is_some())
    }
}
