//! Generates the real servers of a service.

use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{
    Backends, Engine, Flag, Gateway, Keyword, Method, Netmask, Quorum, Scheduler, Server,
    ServerAddress, SorryServer, Tunnel,
};
use proptest::collection::{btree_map, btree_set};
use proptest::option;
use proptest::prelude::*;

use super::checks::check;
use super::{address, keyword, millis};

fn server_address() -> impl Strategy<Value = ServerAddress> {
    prop_oneof![9 => address().prop_map(ServerAddress::Ip), 1 => Just(ServerAddress::Local)]
}

/// Generates distinct real servers. Those that are incompatible with the VIPs are filtered out
/// later.
fn servers() -> BoxedStrategy<Vec<Server>> {
    let own = option::weighted(0.2, check(true));
    let one = (
        option::of(1..=u16::MAX),
        any::<u16>(),
        0..=0x7fff_ffff_u32,
        any::<u32>(),
        own,
    );
    btree_map(server_address(), one, 1..6)
        .prop_map(|servers| {
            let server =
                |(address, (port, weight, u_threshold, lower, check)): (_, (_, _, u32, u32, _))| {
                    let l_threshold = lower.checked_rem(u_threshold).unwrap_or(0);
                    Server {
                        name: None,
                        address,
                        port,
                        weight,
                        u_threshold,
                        l_threshold,
                        check,
                    }
                };
            servers.into_iter().map(server).collect()
        })
        .boxed()
}

pub fn backends(vips: Vec<IpAddr>) -> BoxedStrategy<Backends> {
    let words = (
        keyword::<Method>(),
        keyword::<Engine>(),
        keyword::<Scheduler>(),
        btree_set(keyword::<Flag>(), 0..4),
    );
    let persistence = (
        option::of((1..=86_400_u64).prop_map(Duration::from_secs)),
        option::of(prop_oneof![
            (1..=32_u8).prop_map(Netmask::V4),
            (1..=128_u8).prop_map(Netmask::V6)
        ]),
    );
    let gateway = option::of(
        (address(), "[a-z]{1,8}[0-9]")
            .prop_map(|(address, interface)| Gateway { address, interface }),
    );
    let sorry = option::of((server_address(), option::of(1..=u16::MAX)))
        .prop_map(|sorry| sorry.map(|(address, port)| SorryServer { address, port }));
    let rest = (
        option::of(1..=u32::MAX),
        any::<(bool, u16)>(),
        option::of(millis(1_000..=3_600_000)),
        option::of(address()),
    );
    (
        words,
        persistence,
        gateway,
        sorry,
        rest,
        servers(),
        option::of(check(true)),
    )
        .prop_filter_map(
            "no usable server",
            move |(
                words,
                (persistence, netmask),
                gateway,
                sorry,
                (fwmark, (snat, quorum), slow_start, test_client),
                servers,
                check,
            )| {
                let (method, engine, scheduler, flags) = words;
                let tunnel = [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue { port: quorum | 1 }]
                    [usize::from(quorum % 3)];
                let family = |v4: bool| vips.iter().any(|vip| vip.is_ipv4() == v4);
                let usable = |address: &ServerAddress| match address {
                    ServerAddress::Local => true,
                    ServerAddress::Ip(ip) => !vips.contains(ip) && family(ip.is_ipv4()),
                };
                let mut servers: Vec<Server> = servers
                    .into_iter()
                    .filter(|server| usable(&server.address))
                    .collect();
                servers.first_mut()?.weight |= 1;
                let is_nat = method == Method::Nat;
                for server in &mut servers {
                    server.port = server.port.filter(|_| is_nat);
                }
                let sorry = sorry.filter(|sorry| is_nat || sorry.port.is_none());
                let gateway = gateway.filter(|_| is_nat);
                let hashes = matches!(scheduler, Scheduler::Sh | Scheduler::Mh);
                Some(Backends {
                    method,
                    tunnel: if method == Method::Tunnel {
                        tunnel
                    } else {
                        Tunnel::Ipip
                    },
                    engine: if method == Method::Tunnel {
                        Engine::Auto
                    } else {
                        engine
                    },
                    scheduler,
                    flags: flags
                        .into_iter()
                        .filter(|flag| hashes || !flag.as_str().contains('h'))
                        .collect(),
                    persistence,
                    netmask: netmask.filter(|mask| {
                        persistence.is_some() && family(matches!(mask, Netmask::V4(_)))
                    }),
                    fwmark,
                    gateway: gateway.filter(|gateway| !vips.contains(&gateway.address)),
                    snat: snat && method == Method::Nat,
                    test_client: test_client
                        .filter(|client| method == Method::Nat && !snat && !vips.contains(client)),
                    quorum: match quorum % 3 {
                        0 => Quorum::Weight {
                            weight: u32::from(quorum) + 1,
                            hysteresis: u32::from(quorum) / 2,
                        },
                        _ => Quorum::Servers(quorum % u16::try_from(servers.len()).unwrap() + 1),
                    },
                    sorry: sorry.filter(|sorry| usable(&sorry.address)),
                    slow_start,
                    inhibit_on_failure: quorum % 5 > 0,
                    servers,
                    check,
                })
            },
        )
        .boxed()
}
