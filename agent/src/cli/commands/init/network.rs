//! Works out from this machine's addresses which interface and address it uses in a new cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use onemac_config::is_agent_interface;

use super::settings::Member;
use crate::util::addresses;
use crate::util::error::Result;

/// An address of this machine, with its prefix length.
pub struct Local {
    interface: String,
    net: IpNet,
}

impl Local {
    fn from_entry(entry: InterfaceAddress) -> Option<Self> {
        let address = addresses::ip(&entry.address?)?;
        let netmask = addresses::ip(&entry.netmask?)?;
        let net = IpNet::with_netmask(address, netmask).ok()?;

        // An address with a label is listed as `eth0:label`.
        let interface = entry.interface_name.split(':').next()?.into();
        Some(Local { interface, net })
    }

    fn can_receive_heartbeats(&self) -> bool {
        let is_link_local = matches!(self.net.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local());
        self.interface != "lo" && !is_agent_interface(&self.interface) && !is_link_local
    }

    /// Returns whether any of the addresses is in this address's subnet.
    fn reaches(&self, addresses: &[IpAddr]) -> bool {
        addresses.iter().any(|address| self.net.contains(address))
    }
}

/// Lists the addresses that other hosts could send heartbeats to.
pub fn local() -> Vec<Local> {
    let entries = getifaddrs().into_iter().flatten();
    entries
        .filter_map(Local::from_entry)
        .filter(Local::can_receive_heartbeats)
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
        .filter(|own| !vips.contains(&own.net.addr()))
        .collect();
    if let Some(own) = local.iter().find(|own| peers.contains(&own.net.addr())) {
        return Err(usage!(
            "{} is this host's own address; use --peer only for the other hosts",
            own.net.addr()
        ));
    }

    let interface = match chosen {
        Some(chosen) => chosen,
        None => interface_in_vip_subnet(&local, vips)?,
    };
    let address = gossip_address(&local, peers, &interface)?;
    Ok((interface, address))
}

/// Returns the only interface that is in a VIP's subnet.
fn interface_in_vip_subnet(local: &[&Local], vips: &[IpAddr]) -> Result<String> {
    let candidates: BTreeSet<&str> = local
        .iter()
        .filter(|own| own.reaches(vips))
        .map(|own| own.interface.as_str())
        .collect();

    match &Vec::from_iter(candidates)[..] {
        [only] => Ok((*only).to_owned()),
        [] => Err(usage!(
            "no interface is in the VIP's subnet (this host has {}); correct --vip, or name the \
             interface with --interface",
            describe(local.iter().copied())
        )),
        several => Err(usage!(
            "{} are in the VIP's subnet; choose one with --interface",
            several.join(" and ")
        )),
    }
}

fn gossip_address(local: &[&Local], peers: &[IpAddr], interface: &str) -> Result<IpAddr> {
    let same_version = local.iter().filter(|own| {
        let is_ipv4 = own.net.addr().is_ipv4();
        peers.iter().any(|peer| peer.is_ipv4() == is_ipv4)
    });
    let usable = same_version.filter(|own| own.reaches(peers) || own.interface == interface);

    // Prefer an address in the peers' subnet, which may be a separate heartbeat network.
    match usable.min_by_key(|own| (!own.reaches(peers), own.interface != interface)) {
        Some(best) => Ok(best.net.addr()),
        None => Err(usage!(
            "neither {interface} nor another interface has an address from which to reach the \
             peers (this host has {}); correct --peer or --interface",
            describe(local.iter().copied())
        )),
    }
}

/// Returns why an address cannot be a VIP. A second address of an interface can, because during a
/// migration keepalived still holds it. The doctor reports that.
fn unusable_reason(local: &[Local], vip: IpAddr) -> Option<String> {
    for Local { interface, net } in local {
        let has_other = local
            .iter()
            .any(|own| own.interface == *interface && own.net.addr() != vip);
        if net.addr() == vip && !has_other {
            return Some(format!("{vip} is this host's own address on {interface}"));
        }

        let is_reserved = vip.is_ipv4()
            && net.prefix_len() < 31
            && [net.network(), net.broadcast()].contains(&vip);
        if is_reserved {
            let subnet = net.trunc();
            return Some(format!(
                "{vip} is the network or broadcast address of {subnet}"
            ));
        }
    }
    None
}

/// Returns the host of the cluster that this machine is.
pub fn find_member<'a>(local: &[Local], hosts: &'a [Member]) -> Result<&'a Member> {
    let found = hosts.iter().find_map(|host| {
        let own_address = local.iter().find(|own| own.net.addr() == host.address)?;
        Some((host, own_address))
    });
    let Some((me, own_address)) = found else {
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
    let has_address = local.iter().any(|own| own.interface == me.interface);
    if !has_address && nix::net::if_::if_nametoindex(me.interface.as_str()).is_err() {
        return Err(usage!(
            "the token expects the interface {}, but this host has {} on {2}; on the first host, \
             delete the two files that `onemac init` wrote, and run it again with `--peer \
             {3}={1}%{2}`",
            me.interface,
            me.address,
            own_address.interface,
            me.name
        ));
    }
    Ok(me)
}

fn describe<'a>(local: impl IntoIterator<Item = &'a Local>) -> String {
    let all: Vec<String> = local
        .into_iter()
        .map(|own| format!("{} on {}", own.net, own.interface))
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
