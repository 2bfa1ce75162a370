//! Combinations that the parser accepts but that are not supported. They are never drawn.

use onemac_config::{Engine, Link, Method, Service, Xdp};

use super::Exception;
use crate::case::Setup;
use crate::site::method;

type Test = fn(&Setup) -> bool;

pub const UNSUPPORTED: &[Exception<Test>] = &[
    Exception {
        name: "ipvs",
        reason: "The tester does not cover IPVS.",
        applies: |setup| {
            let mut backends = setup.services().flat_map(|service| &service.backends);
            backends.any(|backends| backends.effective_engine() == Engine::Ipvs)
        },
    },
    Exception {
        name: "hosts-behind-gateway",
        reason: "Hosts that are also real servers need `snat: true` with `nat`, and cannot have \
                 a `gateway`.",
        applies: |setup| {
            with_servers(setup, "hosts")
                .any(|service| setup.choice(service, "backends") == Some("gateway"))
        },
    },
    Exception {
        name: "hosts-as-direct-servers",
        reason: "Hosts that are also real servers need `xdp: off` and a link mode that floods \
                 with `direct`.",
        applies: |setup| {
            let is_suitable = setup.config.xdp == Xdp::Off && setup.config.link != Link::Relay;
            !is_suitable && with_servers(setup, "hosts").any(is_direct)
        },
    },
    Exception {
        name: "relay-to-other-subnet",
        reason: "In relay mode, a host cannot resolve the neighbours in the subnet of an IPv4 \
                 VIP unless it has an address of its own there.",
        applies: |setup| {
            setup.config.link == Link::Relay
                && setup.config.vip_prefixes.keys().any(|vip| vip.is_ipv4())
        },
    },
    Exception {
        name: "hosts-by-other-address",
        reason: "`direct` recognises a host only by its `gossip` address, which must be on the \
                 service interface and have the VIP's IP version.",
        applies: |setup| {
            let gossip = setup.config.hosts[0].gossip;
            let has_other_version = setup
                .config
                .vips
                .iter()
                .any(|vip| vip.is_ipv4() != gossip.is_ipv4());
            (has_other_version || setup.choices.is("gossip", "eth1"))
                && with_servers(setup, "hosts").any(is_direct)
        },
    },
];

fn with_servers<'a>(setup: &'a Setup, servers: &'a str) -> impl Iterator<Item = &'a Service> {
    setup
        .services()
        .filter(move |service| setup.choice(service, "servers") == Some(servers))
}

fn is_direct(service: &Service) -> bool {
    method(service) == Some(Method::Direct)
}
