//! Combinations that the parser accepts but the manual rules out. They are never drawn.

use onemac_config::{Engine, Link, Method, Service, Xdp};

use super::Exception;
use crate::case::Setup;
use crate::site::method;

type Test = fn(&Setup) -> bool;

pub const UNSUPPORTED: &[Exception<Test>] = &[
    Exception {
        name: "ipvs",
        page: "internals/combinations.md",
        sentence: "The tester does not cover IPVS",
        applies: |setup| {
            let mut backends = setup.services().flat_map(|service| &service.backends);
            backends.any(|backends| backends.effective_engine() == Engine::Ipvs)
        },
    },
    Exception {
        name: "hosts-behind-gateway",
        page: "reference/director.md",
        sentence: "With `nat`, this requires `snat: true`.",
        applies: |setup| {
            with_servers(setup, "hosts")
                .any(|service| setup.choice(service, "backends") == Some("gateway"))
        },
    },
    Exception {
        name: "hosts-as-direct-servers",
        page: "reference/director.md",
        sentence: "`xdp: off` and a link mode that floods",
        applies: |setup| {
            let is_suitable = setup.config.xdp == Xdp::Off && setup.config.link != Link::Relay;
            !is_suitable && with_servers(setup, "hosts").any(is_direct)
        },
    },
    Exception {
        name: "relay-to-other-subnet",
        page: "reference/interfaces.md",
        sentence: "a host cannot resolve the neighbours in the subnet of an IPv4 VIP",
        applies: |setup| {
            setup.config.link == Link::Relay
                && setup.config.vip_prefixes.keys().any(|vip| vip.is_ipv4())
        },
    },
    Exception {
        name: "hosts-by-other-address",
        page: "reference/director.md",
        sentence: "`direct` recognises a host only by its `gossip` address",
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
