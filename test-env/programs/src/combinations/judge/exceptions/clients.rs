//! The harm to clients that the tester tolerates.

use onemac_config::{Affinity, Method, Protocol, Service, Track};

use super::Exception;
use crate::case::Setup;
use crate::cluster::Cluster;
use crate::judge::Harm::{self, Broken, Duplicate, Lost, Moved, Unanswered, WrongServer};
use crate::scenario::Step;
use crate::site::{method, real_servers};
use crate::traffic::{Flow, Kind, Place};

pub struct ClientHarm<'a> {
    pub harm: Harm,
    pub step: Step,
    pub flow: &'a Flow,
    pub cluster: &'a Cluster<'a>,
    pub service: &'a Service,
    /// These differ from the current ones only in a reload.
    pub previous_service: &'a Service,
    pub previous_setup: &'a Setup,
    pub have_shares_changed: bool,
    /// The requests that all open flows together have lost in this step.
    pub total_losses: usize,
}

type Test = fn(&ClientHarm) -> bool;

pub(super) const EXCEPTIONS: &[Exception<Test>] = &[
    // Clients that are not served like the others.
    Exception {
        name: "client-on-director",
        reason: "A director's own packets do not pass through the forwarding rules.",
        applies: |seen| {
            seen.harm != Duplicate && seen.is_local() && seen.service.backends.is_some()
        },
    },
    Exception {
        name: "ipv6-container",
        reason: "Only the IPv4 packets of containers and VPN clients are sent on to another \
                 host.",
        applies: |seen| {
            seen.harm != Duplicate
                && seen.is_container()
                && seen.flow.client.target.is_ipv6()
                && seen.flow.owner != seen.flow.client.local_host()
        },
    },
    Exception {
        name: "fragments-belong-to-default",
        reason: "Only the first fragment has a port, so all fragments belong to the service \
                 `default`.",
        applies: |seen| seen.harm == WrongServer && seen.has_stray_fragments(),
    },
    Exception {
        name: "fragments-with-direct",
        reason: "Only the first fragment has a port, so direct routing does not forward \
                 fragments.",
        applies: |seen| {
            matches!(seen.harm, WrongServer | Unanswered)
                && seen.is(Kind::FragmentedRequest)
                && method(seen.service) == Some(Method::Direct)
        },
    },
    Exception {
        name: "client-of-local-proxy",
        reason: "Programs on a node reach a `forwarded` service through its proxy, even if the \
                 node is not serving.",
        applies: |seen| {
            let is_new_to_proxy = seen.harm == WrongServer && seen.service.forwarded;
            let has_proxy_changed = seen.service.forwarded != seen.previous_service.forwarded;
            seen.is_local() && (is_new_to_proxy || (has_proxy_changed && seen.is_interrupted()))
        },
    },
    Exception {
        name: "fragments-with-gateway",
        reason: "Unless `default` follows the service, a fragmented request reaches another \
                 director than its reply does.",
        applies: |seen| {
            seen.harm == Unanswered && seen.has_stray_fragments() && has_gateway(seen.service)
        },
    },
    Exception {
        name: "fragments-from-host",
        reason: "Unless `default` follows the service, a host that does not serve it can lose \
                 its own fragmented requests.",
        applies: |seen| seen.harm == Unanswered && seen.has_stray_fragments() && seen.is_local(),
    },
    Exception {
        name: "linked-services-split",
        reason: "A linked service that is healthy only on a drained host, or on one with weight \
                 0, moves there without the other service.",
        // Only fragments need two services to be on the same host.
        applies: |seen| {
            matches!(seen.harm, WrongServer | Unanswered)
                && seen.is(Kind::FragmentedRequest)
                && seen.step == Step::FailedCheck
                && seen.cluster.setup.choices.is("weights", "zero")
        },
    },
    // Flows that do not stay on their host.
    Exception {
        name: "udp-moves",
        reason: "Without `track: sessions`, UDP flows move with their slice at once, even in a \
                 drain.",
        applies: |seen| {
            seen.harm == Moved
                && seen.may_move_slices()
                && seen.either_service(|service| !keeps_sessions(service))
        },
    },
    Exception {
        name: "udp-follows-real-servers",
        reason: "Direct routing forwards each datagram by the hash, so UDP clients follow every \
                 change of the real servers.",
        applies: |seen| {
            seen.harm == Moved
                && method(seen.service) == Some(Method::Direct)
                && seen.may_change_servers()
        },
    },
    Exception {
        name: "cut-or-untracked",
        reason: "With `cut_connections` or `track: never`, connections break whenever their \
                 slice moves.",
        applies: |seen| {
            seen.is_interrupted()
                && seen.may_have_moved()
                && seen.either_service(|service| {
                    service.cut_connections
                        || (service.track == Track::Never && method(service) != Some(Method::Nat))
                })
        },
    },
    Exception {
        name: "addresses-move",
        reason: "Only the active host has a service's `addresses`, so their connections end at \
                 every move.",
        applies: |seen| {
            let target = seen.flow.client.target.ip();
            seen.is_interrupted()
                && seen.may_move_slices()
                && seen.cluster.setup.is_service_address(target)
        },
    },
    Exception {
        name: "failed-server-is-reset",
        reason: "`inhibit_on_failure: false` resets the connections of an unhealthy real server.",
        applies: |seen| {
            let resets = seen
                .service
                .backends
                .iter()
                .any(|backends| !backends.inhibit_on_failure);
            seen.is_interrupted() && resets && seen.has_failed_server()
        },
    },
    Exception {
        name: "udp-leaves-failed-server",
        reason: "A UDP flow can lose one datagram while it moves away from an unhealthy real \
                 server.",
        applies: |seen| seen.harm == Lost && seen.flow.losses() == 1 && seen.has_failed_server(),
    },
    Exception {
        name: "router-fails-check",
        reason: "A gateway that fails its check deletes the conntrack entries of `default` and \
                 of the services that are linked with it.",
        applies: |seen| {
            let setup = seen.cluster.setup;
            let is_gateway =
                |service| setup.config.router && setup.are_linked(service, &setup.default);
            seen.is_interrupted()
                && seen.step.part() == "check"
                && is_gateway(seen.service)
                && setup.checked_service().is_some_and(is_gateway)
        },
    },
    Exception {
        name: "sessions-leave-failed-host",
        reason: "UDP sessions follow their slice once the check of their service or its leader \
                 has failed.",
        applies: |seen| {
            let setup = seen.cluster.setup;
            let decides = |checked: &Service| {
                checked.name == seen.service.name || checked.name == setup.leader(seen.service).name
            };
            seen.is_interrupted()
                && seen.is(Kind::Udp)
                && seen.step.part() == "check"
                && keeps_sessions(seen.service)
                && setup.checked_service().is_some_and(decides)
        },
    },
    Exception {
        name: "implicit-default-untracked",
        reason: "The implicit service `default` is not tracked if no listed service is, so its \
                 connections break when they move.",
        applies: |seen| {
            let is_untracked =
                |setup| seen.flow.client.service(setup).name == "default" && !tracks_default(setup);
            seen.harm == Broken
                && seen.may_move_slices()
                && (is_untracked(seen.cluster.setup) || is_untracked(seen.previous_setup))
        },
    },
    Exception {
        name: "own-sessions",
        reason: "With `track: sessions`, the UDP flows of a host's own programs move or stall \
                 when that host starts or stops serving.",
        applies: |seen| {
            seen.is_interrupted()
                && seen.has_own_host_started_or_stopped()
                && seen.is(Kind::Udp)
                && seen.either_service(|service| service.track == Track::Sessions)
        },
    },
    Exception {
        name: "gateway-handover",
        reason: "With a `gateway`, requests and replies change directors at different instants, \
                 so a reply can arrive twice or be lost.",
        applies: |seen| {
            matches!(seen.harm, Duplicate | Lost)
                && seen.may_move_slices()
                && seen.either_service(has_gateway)
                && seen.flow.has_recovered()
        },
    },
    Exception {
        name: "idle-gateway-connection-stalls",
        reason: "A director with a `gateway` does not know a connection that was idle for its \
                 whole absence. That connection stalls while another director still has \
                 connections in the slice.",
        applies: |seen| {
            let has_stalled = seen.harm == Broken && !seen.flow.has_ended();
            let is_on_subject = seen.flow.owner == Some(seen.cluster.subject().name());
            has_stalled
                && is_on_subject
                && seen.flow.was_idle
                && seen.step == Step::Return
                && has_gateway(seen.service)
        },
    },
    Exception {
        name: "router-handover",
        reason: "With `router: true` and flooding, two hosts can forward the same datagram for \
                 about 0.1 s of a handover.",
        applies: |seen| {
            seen.harm == Duplicate
                && seen.flow.client.place == Place::Transit
                && seen.flow.duplicates() == 1
                && seen.may_move_slices()
                && seen.flow.has_recovered()
        },
    },
    Exception {
        name: "tracked-container-udp",
        reason: "A container's tracked UDP flow stays on its own host until its conntrack entry \
                 is deleted or expires.",
        applies: |seen| {
            let tracks_udp = |service: &Service| service.track != Track::Never;
            seen.is_interrupted()
                && seen.is_container()
                && seen.is(Kind::Udp)
                && (seen.previous_setup.services().any(tracks_udp)
                    || !tracks_default(seen.previous_setup))
        },
    },
    // Reloads and restarts.
    Exception {
        name: "method-changes",
        reason: "Adding or removing `backends`, or changing their `method`, changes the path of \
                 open connections.",
        applies: |seen| {
            seen.is_interrupted() && method(seen.service) != method(seen.previous_service)
        },
    },
    Exception {
        name: "service-gains-traffic",
        reason: "A service that gains ports in a reload accepts no new flows until all hosts \
                 have that configuration, which takes about one heartbeat.",
        applies: |seen| {
            seen.harm == Lost && seen.flow.losses() <= 2 && seen.service_gains_traffic()
        },
    },
    Exception {
        name: "untracked-service-gains-traffic",
        reason: "An untracked service that gains ports accepts nothing for about one heartbeat. \
                 The packets of a host's own programs then go to a peer, which resets them.",
        applies: |seen| {
            seen.harm == Broken
                && seen.is(Kind::Tcp)
                && !seen.flow.is_new()
                && matches!(seen.flow.client.place, Place::Host(_))
                && seen.either_service(|service| service.track == Track::Never)
                && seen.service_gains_traffic()
        },
    },
    Exception {
        name: "restart-drops-one",
        reason: "A restart of the agent can drop a single request.",
        applies: |seen| {
            seen.harm == Lost
                && seen.step == Step::Restart
                && !seen.flow.is_new()
                && seen.total_losses == 1
        },
    },
    Exception {
        name: "new-sessions-wait",
        reason: "With `track: sessions`, a new owner accepts new flows only once it knows which \
                 flows the old owner keeps.",
        applies: |seen| {
            let deciding = if seen.is(Kind::FragmentedRequest) {
                &seen.cluster.setup.default
            } else {
                seen.service
            };
            seen.harm == Lost
                && seen.flow.is_new()
                && deciding.track == Track::Sessions
                && (seen.have_shares_changed || seen.service != seen.previous_service)
        },
    },
    Exception {
        name: "flows-become-sessions",
        reason: "A flow that is open when a reload makes it a session can lose a datagram. If it \
                 has changed hosts in the last two minutes, both have a conntrack entry for it, \
                 and both answer.",
        applies: |seen| {
            matches!(seen.harm, Lost | Duplicate)
                && seen.is(Kind::Udp)
                && !seen.flow.is_new()
                && keeps_sessions(seen.service)
                && !keeps_sessions(seen.previous_service)
        },
    },
    Exception {
        name: "affinity-changes",
        reason: "A port that moves to a service with another `affinity` hashes its clients to \
                 other slices, which resets their connections.",
        applies: |seen| {
            seen.is_interrupted() && seen.service.affinity != seen.previous_service.affinity
        },
    },
    Exception {
        name: "gateway-removed",
        reason: "Without the `gateway`, the replies of open flows no longer pass through a \
                 director.",
        applies: |seen| {
            seen.is_interrupted()
                && has_gateway(seen.previous_service)
                && !has_gateway(seen.service)
        },
    },
    Exception {
        name: "hosts-removed-from-servers",
        reason: "The rules for hosts that are also real servers go with the last such server, \
                 which can reset their connections.",
        applies: |seen| {
            seen.is_interrupted()
                && has_hosts_as_direct_servers(seen.previous_setup, seen.previous_service)
                && !has_hosts_as_direct_servers(seen.cluster.setup, seen.service)
        },
    },
];

impl ClientHarm<'_> {
    /// Returns the name of the exception that allows this.
    pub fn exception(&self) -> Option<&'static str> {
        let exception = EXCEPTIONS
            .iter()
            .find(|exception| (exception.applies)(self))?;
        Some(exception.name)
    }

    fn is(&self, kind: Kind) -> bool {
        self.flow.client.kind == kind
    }

    fn is_local(&self) -> bool {
        self.flow.client.local_host().is_some()
    }

    fn is_container(&self) -> bool {
        matches!(self.flow.client.place, Place::Container(_))
    }

    /// Returns whether the request is fragmented, and may therefore reach another host.
    fn has_stray_fragments(&self) -> bool {
        let setup = self.cluster.setup;
        let is_linked = setup.are_linked(self.service, &setup.default);
        let hashes_port = self.service.affinity == Affinity::ClientPort;
        self.is(Kind::FragmentedRequest) && (!is_linked || hashes_port)
    }

    /// Returns whether the flow was on the real server whose check the scenario fails.
    fn has_failed_server(&self) -> bool {
        self.step.part() == "check"
            && self.flow.servers().first() == real_servers(self.service).first()
    }

    fn is_interrupted(&self) -> bool {
        matches!(self.harm, Broken | Moved | Lost) && !self.flow.is_new()
    }

    fn may_move_slices(&self) -> bool {
        !matches!(
            self.step,
            Step::ServerWeight | Step::WeightBeforeCut | Step::MissedServerWeight | Step::Restart
        )
    }

    /// A reload that changes a service can move its slices and bring them back within one step.
    fn may_have_moved(&self) -> bool {
        self.flow.owner != self.flow.previous_owner || self.service != self.previous_service
    }

    fn has_own_host_started_or_stopped(&self) -> bool {
        let host = self.flow.client.local_host();
        host.is_some() && (self.flow.owner == host) != (self.flow.previous_owner == host)
    }

    fn may_change_servers(&self) -> bool {
        let is_ramping = self
            .service
            .backends
            .iter()
            .any(|backends| backends.slow_start.is_some());
        let is_changed_by_step = match self.step {
            Step::ServerWeight | Step::WeightBeforeCut | Step::MissedServerWeight => true,
            Step::FailedCheck | Step::Recovery => true,
            Step::Return => has_hosts_as_direct_servers(self.cluster.setup, self.service),
            _ => self.service != self.previous_service,
        };
        is_ramping || is_changed_by_step
    }

    fn either_service(&self, test: impl Fn(&Service) -> bool) -> bool {
        test(self.service) || test(self.previous_service)
    }

    fn service_gains_traffic(&self) -> bool {
        let setup = self.cluster.setup;
        let endpoints = [setup.endpoints(), self.previous_setup.endpoints()].concat();

        endpoints.into_iter().any(|(target, protocol)| {
            let has_it =
                |setup: &Setup| setup.service_for(target, protocol).name == self.service.name;
            has_it(setup) && !has_it(self.previous_setup)
        })
    }
}

/// `backends` and `cut_connections` take precedence over `track`.
fn keeps_sessions(service: &Service) -> bool {
    service.track == Track::Sessions && service.backends.is_none() && !service.cut_connections
}

fn has_hosts_as_direct_servers(setup: &Setup, service: &Service) -> bool {
    setup.choice(service, "servers") == Some("hosts") && method(service) == Some(Method::Direct)
}

fn has_gateway(service: &Service) -> bool {
    service
        .backends
        .iter()
        .any(|backends| backends.gateway.is_some())
}

fn tracks_default(setup: &Setup) -> bool {
    let is_tracked = |service: &Service| {
        let has_connections = service.protocols.contains(&Protocol::Tcp) || keeps_sessions(service);
        has_connections
            && service.track != Track::Never
            && !service.cut_connections
            && method(service) != Some(Method::Direct)
    };

    let config = &setup.config;
    config.router || config.service("default").is_some() || config.services.iter().any(is_tracked)
}
