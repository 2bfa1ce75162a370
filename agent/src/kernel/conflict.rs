//! Duplicate address detection for the VIPs. The cluster may announce a VIP only if no machine
//! outside the cluster uses it on the segment.
//!
//! The agent runs this check before it creates anything. Cluster hosts reply with the cluster MAC,
//! so a reply with any other MAC comes from a foreign machine. While the agent is running,
//! `daemon::probes::answers` sends the probes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use nix::libc;
use nix::net::if_::if_nametoindex;
use onemac_rules::{DesiredState, MacAddr};

use super::arp_budget;
use super::discovery::{address_probe, announcement, parse_reply, with_router_flag};
use super::packet::PacketSocket;
use super::packet_filter::{ADVERTISEMENT, arp_or_icmpv6};
use crate::util::addresses;
use crate::util::error::{Failure, Result};

/// Number of probes per address, and how long to wait for replies to each. A reply takes a fraction
/// of a millisecond on a LAN, but one probe may be lost.
const PROBES: u32 = 2;
const WAIT: Duration = Duration::from_millis(150);
/// How long to wait after the first ARP probe, to see whether a host of the cluster replies.
const FIRST_WAIT: Duration = Duration::from_millis(10);
/// How long announcements rely on one listing of this host's addresses.
const ADDRESSES_MAX_AGE: Duration = Duration::from_millis(50);
/// Maximum number of bytes read from each frame.
const LENGTH: usize = 2048;

/// Fails if a machine outside the cluster responds for one of the VIPs. Otherwise returns the
/// hardware address of a machine that responds with the cluster MAC, if there is one.
///
/// This is the check at startup. If a host of the cluster answers for the first IPv4 VIP, the
/// others are skipped: that host has checked them, and would have to reply to every probe.
pub async fn ensure_no_address_conflict(wanted: &DesiredState) -> Result<Option<MacAddr>> {
    probe(wanted, true).await?.ensure_no_conflict(wanted)
}

/// The machines that respond to probes for the VIPs.
#[derive(Debug, Default)]
pub struct Holders {
    /// MAC addresses of machines outside the cluster, keyed by VIP.
    pub(super) others: BTreeMap<IpAddr, MacAddr>,
    /// Hardware address of a machine that responds with the cluster MAC.
    with_cluster_mac: Option<MacAddr>,
}

/// Probes every VIP. Returns an error if the probes cannot be sent.
pub async fn holders(wanted: &DesiredState) -> Result<Holders> {
    probe(wanted, false).await
}

async fn probe(wanted: &DesiredState, is_startup: bool) -> Result<Holders> {
    let desired = wanted.clone();
    let found = tokio::task::spawn_blocking(move || probe_vips(&desired, is_startup)).await;
    let (device, advice) = (
        &wanted.interface,
        "this needs root, or CAP_NET_ADMIN and CAP_NET_RAW",
    );
    let cannot = |e| failed!("cannot check for duplicate VIPs on {device}: {e}; {advice}");
    found
        .unwrap_or_else(|e| Err(io::Error::other(e)))
        .map_err(cannot)
}

/// Returns a description of the foreign machine that responds for a VIP, if there is one. Returns
/// an error if the probes cannot be sent.
pub async fn describe_conflict(wanted: &DesiredState) -> Result<Option<String>> {
    Ok(holders(wanted).await?.describe_conflict(wanted))
}

impl Holders {
    /// Evaluates the replies as described for [`ensure_no_address_conflict`].
    pub fn ensure_no_conflict(&self, wanted: &DesiredState) -> Result<Option<MacAddr>> {
        self.describe_conflict(wanted)
            .map_or(Ok(self.with_cluster_mac), |what| Err(Failure::failed(what)))
    }

    fn describe_conflict(&self, wanted: &DesiredState) -> Option<String> {
        let (vip, mac) = self.others.first_key_value()?;
        Some(format!(
            "VIP {vip} is already used by {mac} on {}, which is either a machine outside the \
             cluster or a host with a different `mac` setting (this cluster uses {}); choose \
             another VIP, or remove the address there first",
            wanted.interface, wanted.cluster_mac
        ))
    }
}

/// Sends gratuitous ARP and unsolicited neighbour advertisements that map the VIPs to the cluster
/// MAC.
pub async fn announce(wanted: DesiredState, is_repeat: bool) -> Result<()> {
    let announce = move || {
        let socket = PacketSocket::open(if_nametoindex(wanted.interface.as_str())?, 0)?;
        let frame = |vip: &IpAddr| {
            with_router_flag(
                announcement(wanted.interface_mac, *vip, wanted.cluster_mac)?,
                wanted.router,
            )
        };
        let list = || {
            (
                addresses::list(None).collect::<BTreeSet<_>>(),
                Instant::now(),
            )
        };
        let (mut assigned, mut listed_at) = list();
        for vip in &wanted.vips {
            if vip.is_ipv4() && assigned.contains(vip) {
                arp_budget::wait(if is_repeat {
                    arp_budget::REPEATS
                } else {
                    arp_budget::SERIES
                });
            }
            // A reload or the teardown may have removed VIPs during the wait.
            if listed_at.elapsed() > ADDRESSES_MAX_AGE {
                (assigned, listed_at) = list();
            }
            if let Some(frame) = frame(vip).filter(|_| assigned.contains(vip)) {
                socket.send(&frame)?;
            }
        }
        Ok(())
    };
    // Run on a blocking thread, because closing a packet socket takes the kernel many milliseconds.
    let announced = tokio::task::spawn_blocking(announce).await;
    announced
        .unwrap_or_else(|e| Err(io::Error::other(e)))
        .map_err(Failure::failed)
}

/// Sends the probes and blocks while collecting the replies.
fn probe_vips(wanted: &DesiredState, is_startup: bool) -> io::Result<Holders> {
    let limit = if is_startup {
        arp_budget::BACKGROUND
    } else {
        arp_budget::SERIES
    };
    let socket = open(if_nametoindex(wanted.interface.as_str())?)?;
    // Nothing is read while the probes wait for the ARP budget.
    socket.set_buffers(4 << 20);
    let mut found = Holders::default();
    let (mut is_cluster_running, first_arp) = (false, wanted.vips.iter().find(|vip| vip.is_ipv4()));
    for round in 0..PROBES {
        for vip in &wanted.vips {
            match vip {
                IpAddr::V6(_) => {}
                _ if is_cluster_running => continue,
                _ if round == 0 => arp_budget::wait(limit),
                _ if arp_budget::try_spend(limit) => {}
                _ => continue,
            }
            socket.send(&address_probe(wanted.interface_mac, *vip).unwrap_or_default())?;
            if is_startup && round == 0 && first_arp == Some(vip) {
                listen(&socket, wanted, FIRST_WAIT, &mut found)?;
                is_cluster_running = found.with_cluster_mac.is_some();
            }
        }
        listen(&socket, wanted, WAIT, &mut found)?;
    }
    Ok(found)
}

/// Opens a socket for ARP and neighbour advertisements. Client frames are filtered out, because
/// they would crowd out the replies and each one would wake the reader.
fn open(index: u32) -> io::Result<PacketSocket> {
    let program = arp_or_icmpv6(None, ADVERTISEMENT, LENGTH as u32);
    // An `ETH_P_ALL` socket receives frames before this host's own rules see them.
    PacketSocket::open_with_filter(index, libc::ETH_P_ALL as u16, &program)
}

fn listen(
    socket: &PacketSocket,
    wanted: &DesiredState,
    time: Duration,
    found: &mut Holders,
) -> io::Result<()> {
    let until = Instant::now() + time;
    let mut buffer = [0; LENGTH];
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }
        let Some(len) = socket.receive(&mut buffer, left)? else {
            continue;
        };
        let answer = parse_reply(&buffer[..len]).filter(|(vip, _)| wanted.vips.contains(vip));
        match answer {
            // In relay mode, a cluster host replies with its own MAC address, like any other
            // machine. The core keeps this host from serving unless it hears from a serving peer.
            Some((_, mac)) if mac == wanted.cluster_mac || wanted.is_relay_mode() => {
                found.with_cluster_mac = buffer[6..].first_chunk().copied().map(MacAddr);
            }
            Some((vip, mac)) => drop(found.others.insert(vip, mac)),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use onemac_testkit::command::run;
    use onemac_testkit::{Netns, frames};

    use super::super::discovery::reply;
    use super::*;

    /// A slow reader only sees the frames that fit in the socket buffer.
    #[test]
    #[ignore = "needs root"]
    fn client_traffic_does_not_crowd_out_conflict_replies() {
        let (other, asker) = (MacAddr([2, 0, 0, 0, 0, 9]), MacAddr([2, 0, 0, 0, 0, 1]));
        let answers_behind_clients = || {
            run(
                "ip",
                &[
                    "link", "add", "near", "up", "type", "veth", "peer", "name", "far",
                ],
            )?;
            run("ip", &["link", "set", "far", "up"])?;
            let (near, far) = (
                open(if_nametoindex("near")?)?,
                PacketSocket::open(if_nametoindex("far")?, 0)?,
            );
            for (client, vip) in [
                ("198.51.100.7:4000", "192.0.2.53:53"),
                ("[2001:db8:1::7]:4000", "[2001:db8::53]:53"),
            ] {
                let (client, vip): (SocketAddr, SocketAddr) = (client.parse()?, vip.parse()?);
                let query = frames::ethernet_ip(
                    asker.0,
                    other.0,
                    &frames::udp_packet(client, vip, &[0; 1000]),
                );
                (0..5000).try_for_each(|_| far.send(&query))?;
                far.send(&reply(other, (vip.ip(), other), (asker, client.ip())).unwrap())?;
                let mut frame = [0; LENGTH];
                let next = || {
                    let length = near.receive(&mut frame, Duration::from_secs(5)).unwrap()?;
                    Some(parse_reply(&frame[..length]))
                };
                assert_eq!(
                    std::iter::from_fn(next).flatten().next(),
                    Some((vip.ip(), other))
                );
            }
            Ok(())
        };
        Netns::new()
            .unwrap()
            .within(answers_behind_clients)
            .unwrap();
    }
}
