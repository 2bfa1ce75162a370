//! Works out from this machine's addresses which interface and address it uses in a new cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use onemac_config::is_agent_interface;

use super::settings::Member;
use crate::util::addresses;
use crate::util::error::Result;

/// An address of this machine, with its prefix length.
pub struct Local {
    interface: String,
    net: IpNet,
}

/// Lists the addresses that other hosts could send heartbeats to.
pub fn local() -> Vec<Local> {
    let all = nix::ifaddrs::getifaddrs()
        .into_iter()
        .flatten()
        .filter_map(|it| {
            let net =
                IpNet::with_netmask(addresses::ip(&it.address?)?, addresses::ip(&it.netmask?)?)
                    .ok()?;
            // An address with a label is listed as `eth0:label`.
            Some(Local {
                interface: it.interface_name.split(':').next()?.into(),
                net,
            })
        });
    let is_link_local = |ip| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    all.filter(|it| {
        it.interface != "lo" && !is_agent_interface(&it.interface) && !is_link_local(it.net.addr())
    })
    .collect()
}

/// Returns the first host's service interface and gossip address. `chosen` is the value of
/// `--interface`.
pub fn detect(
    local: &[Local],
    vips: &[IpAddr],
    peers: &[IpAddr],
    chosen: Option<String>,
) -> Result<(String, IpAddr)> {
    if let Some(why) = vips.iter().find_map(|vip| unusable_reason(local, *vip)) {
        return Err(usage!(
            "{why}; give --vip an unused address in the hosts' subnet"
        ));
    }
    if let Some(vip) = vips.iter().find(|vip| peers.contains(vip)) {
        return Err(usage!(
            "{vip} is given as both --vip and --peer; give --vip an address that no host uses"
        ));
    }
    let local: Vec<&Local> = local
        .iter()
        .filter(|it| !vips.contains(&it.net.addr()))
        .collect();
    if let Some(own) = local.iter().find(|it| peers.contains(&it.net.addr())) {
        return Err(usage!(
            "{} is this host's own address; use --peer only for the other hosts",
            own.net.addr()
        ));
    }
    let reaches = |it: &Local, addresses: &[IpAddr]| addresses.iter().any(|ip| it.net.contains(ip));
    let candidates: BTreeSet<&str> = local
        .iter()
        .filter(|it| reaches(it, vips))
        .map(|it| &*it.interface)
        .collect();
    let interface = match (chosen, &Vec::from_iter(candidates)[..]) {
        (Some(chosen), _) => chosen,
        (None, [only]) => (*only).to_owned(),
        (None, []) => {
            return Err(usage!(
                "no interface is in the VIP's subnet (this host has {}); correct --vip, or name \
                 the interface with --interface",
                describe(local)
            ));
        }
        (None, several) => {
            return Err(usage!(
                "{} are in the VIP's subnet; choose one with --interface",
                several.join(" and ")
            ));
        }
    };
    // Prefer an address in the peers' subnet, which may be a separate heartbeat network.
    let usable = local.iter().filter(|it| {
        peers
            .iter()
            .any(|peer| peer.is_ipv4() == it.net.addr().is_ipv4())
    });
    let usable = usable.filter(|it| reaches(it, peers) || it.interface == interface);
    match usable.min_by_key(|it| (!reaches(it, peers), it.interface != interface)) {
        Some(found) => Ok((interface, found.net.addr())),
        None => Err(usage!(
            "neither {interface} nor another interface has an address from which to reach the \
             peers (this host has {}); correct --peer or --interface",
            describe(local)
        )),
    }
}

/// Returns why an address cannot be a VIP. A second address of an interface can, because during a
/// migration keepalived still holds it. The doctor reports that.
fn unusable_reason(local: &[Local], vip: IpAddr) -> Option<String> {
    local.iter().find_map(|Local { interface, net }| {
        let has_other = local
            .iter()
            .any(|it| it.interface == *interface && it.net.addr() != vip);
        if net.addr() == vip && !has_other {
            return Some(format!("{vip} is this host's own address on {interface}"));
        }
        let is_reserved = vip.is_ipv4()
            && net.prefix_len() < 31
            && [net.network(), net.broadcast()].contains(&vip);
        is_reserved.then(|| {
            format!(
                "{vip} is the network or broadcast address of {}",
                net.trunc()
            )
        })
    })
}

/// Returns the host of the cluster that this machine is.
pub fn find_member<'a>(local: &[Local], hosts: &'a [Member]) -> Result<&'a Member> {
    let holder = |host: &Member| local.iter().find(|it| it.net.addr() == host.address);
    let Some((me, held)) = hosts.iter().find_map(|host| Some((host, holder(host)?))) else {
        let hosts: Vec<String> = hosts
            .iter()
            .map(|host| format!("{} ({})", host.name, host.address))
            .collect();
        return Err(usage!(
            "the token is for {}, but this host has {}; run the command on one of those hosts",
            hosts.join(", "),
            describe(local)
        ));
    };
    // With a separate heartbeat network, the service interface may have no address, and the doctor
    // checks it.
    let is_used = |name: &str| local.iter().any(|it| it.interface == name);
    if !is_used(&me.interface) && nix::net::if_::if_nametoindex(me.interface.as_str()).is_err() {
        return Err(usage!(
            "the token expects the interface {}, but this host has {} on {2}; on the first host, \
             delete the two files that `onemac init` wrote, and run it again with `--peer \
             {3}={1}%{2}`",
            me.interface,
            me.address,
            held.interface,
            me.name
        ));
    }
    Ok(me)
}

fn describe<'a>(local: impl IntoIterator<Item = &'a Local>) -> String {
    let all: Vec<String> = local
        .into_iter()
        .map(|it| format!("{} on {}", it.net, it.interface))
        .collect();
    if all.is_empty() {
        "no address".into()
    } else {
        all.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::super::settings::example;
    use super::*;

    fn machine(addresses: &str) -> Vec<Local> {
        let pairs = addresses
            .split(' ')
            .map(|pair| pair.split_once('=').unwrap());
        pairs
            .map(|(interface, net)| Local {
                interface: interface.into(),
                net: net.parse().unwrap(),
            })
            .collect()
    }

    fn detected(addresses: &str, peer: &str, chosen: Option<&str>) -> String {
        let (vips, peers) = (["192.0.2.80".parse().unwrap()], [peer.parse().unwrap()]);
        let found = detect(&machine(addresses), &vips, &peers, chosen.map(Into::into));
        found.map_or_else(
            |error| error.to_string(),
            |(interface, address)| format!("{interface} {address}"),
        )
    }

    #[test]
    fn detects_interface_and_gossip_address() {
        let docker =
            "docker0=172.17.0.1/16 ens18=192.0.2.80/24 ens18=192.0.2.11/24 ens19=10.0.0.1/30";
        assert_eq!(detected(docker, "192.0.2.12", None), "ens18 192.0.2.11");
        assert_eq!(
            detected(docker, "10.0.0.2", None),
            "ens18 10.0.0.1",
            "a heartbeat network"
        );
        assert_eq!(
            detected(docker, "198.51.100.1", None),
            "ens18 192.0.2.11",
            "a routed peer"
        );
        let wireless = "wlan0=192.0.2.9/24 eth0=192.0.2.11/24";
        assert_eq!(
            detected(wireless, "192.0.2.12", Some("eth0")),
            "eth0 192.0.2.11"
        );
    }

    #[test]
    fn explains_what_cannot_be_detected() {
        for (addresses, peer, advice) in [
            (
                "wlan0=192.0.2.9/24 eth0=192.0.2.11/24",
                "192.0.2.12",
                "eth0 and wlan0 are in the VIP's subnet",
            ),
            (
                "eth0=192.0.2.80/24",
                "192.0.2.12",
                "192.0.2.80 is this host's own address on eth0",
            ),
            (
                "eth0=192.0.2.81/28",
                "192.0.2.82",
                "the network or broadcast address of 192.0.2.80/28",
            ),
            (
                "eth0=10.0.0.1/24",
                "10.0.0.2",
                "this host has 10.0.0.1/24 on eth0",
            ),
            (
                "eth0=192.0.2.11/24",
                "192.0.2.11",
                "this host's own address",
            ),
            ("eth0=192.0.2.11/24", "192.0.2.80", "both --vip and --peer"),
            ("eth0=192.0.2.11/24", "2001:db8::12", "correct --peer"),
        ] {
            let error = detected(addresses, peer, None);
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn joining_host_is_found_by_address() {
        let mut hosts = example().hosts;
        hosts[2].interface = "absent0".into();
        let found = |addresses| {
            find_member(&machine(addresses), &hosts)
                .map_or_else(|e| e.to_string(), |me| me.name.clone())
        };
        assert_eq!(found("eth0=192.0.2.12/24"), "host-192-0-2-12");
        assert!(found("eth0=192.0.2.99/24").contains("this host has 192.0.2.99/24 on eth0"));
        assert!(found("eno1=192.0.2.13/24").contains("`--peer web3=192.0.2.13%eno1`"));
    }
}
