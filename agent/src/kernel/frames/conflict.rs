//! Duplicate address detection for the VIPs. The cluster may announce a VIP only if no machine
//! outside the cluster uses it on the segment.
//!
//! The agent runs this check before it creates anything. Cluster hosts reply with the cluster MAC,
//! so a reply with any other MAC comes from a foreign machine. While the agent is running,
//! `daemon::network::probes::resolution` sends the probes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use nix::libc;
use nix::net::if_::if_nametoindex;
use onemac_rules::{DesiredState, MacAddr};

use super::arp_budget;
use super::arp_ndp::{address_probe, announcement, parse_reply, with_router_flag};
use super::filter::{ADVERTISEMENT, arp_or_icmpv6};
use super::socket::PacketSocket;
use crate::util::addresses;
use crate::util::error::{Failure, Result};

/// Number of probes per address, and how long to wait for replies to each. A reply takes a fraction
/// of a millisecond on a LAN, but one probe may be lost.
const PROBES: u32 = 2;
const WAIT: Duration = Duration::from_millis(150);
/// How long to wait after the first ARP probe, to see whether a host of the cluster replies.
const FIRST_WAIT: Duration = Duration::from_millis(10);
/// How often a probe is handed to the kernel while that drops it, and the pause between attempts.
const SEND_ATTEMPTS: u32 = 20;
const SEND_PAUSE: Duration = Duration::from_millis(50);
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
    let holders = probe(wanted, Occasion::Startup).await?;
    holders.ensure_no_conflict(wanted)
}

/// The addresses to probe, and how to recognise the cluster's own replies.
pub(super) struct Targets {
    pub interface: String,
    pub interface_mac: MacAddr,
    pub vips: Vec<IpAddr>,
    /// `None` if any reply may come from the cluster.
    pub cluster_mac: Option<MacAddr>,
}

/// When the VIPs are probed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    Startup,
    Other,
}

/// The machines that respond to probes for the VIPs.
#[derive(Debug, Default)]
pub struct Holders {
    /// MAC addresses of machines outside the cluster, keyed by VIP.
    pub(crate) others: BTreeMap<IpAddr, MacAddr>,
    /// The same, but with every machine if several respond for one VIP.
    pub(super) replies: BTreeSet<(IpAddr, MacAddr)>,
    /// Hardware address of a machine that responds with the cluster MAC.
    with_cluster_mac: Option<MacAddr>,
}

/// Probes every VIP. Returns an error if the probes cannot be sent.
pub async fn holders(wanted: &DesiredState) -> Result<Holders> {
    probe(wanted, Occasion::Other).await
}

async fn probe(wanted: &DesiredState, occasion: Occasion) -> Result<Holders> {
    let targets = Targets {
        interface: wanted.interface.clone(),
        interface_mac: wanted.interface_mac,
        vips: wanted.vips.clone(),
        // In relay mode, a cluster host replies with its own MAC address, like any other machine.
        // The core keeps this host from serving unless it hears from a serving peer.
        cluster_mac: (!wanted.is_relay_mode()).then_some(wanted.cluster_mac),
    };
    let holders = run_blocking(move || probe_vips(&targets, occasion)).await;

    holders.map_err(|error| {
        let device = &wanted.interface;
        let advice = advice_for_failed_probe(&error);
        failed!("cannot check for duplicate VIPs on {device}: {error}; {advice}")
    })
}

fn advice_for_failed_probe(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "this needs root, or CAP_NET_ADMIN and CAP_NET_RAW"
    } else if is_dropped(error) {
        "the kernel keeps dropping the probe, so check the interface's link, its queue (`tc -s \
         qdisc`) and its egress rules (`nft list hooks`)"
    } else {
        "check `ip link`"
    }
}

async fn run_blocking<T: Send + 'static>(
    job: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(job)
        .await
        .map_err(io::Error::other)?
}

/// Returns a description of the foreign machine that responds for a VIP, if there is one. Returns
/// an error if the probes cannot be sent.
pub async fn describe_conflict(wanted: &DesiredState) -> Result<Option<String>> {
    Ok(holders(wanted).await?.describe_conflict(wanted))
}

impl Holders {
    /// Evaluates the replies as described for [`ensure_no_address_conflict`].
    pub fn ensure_no_conflict(&self, wanted: &DesiredState) -> Result<Option<MacAddr>> {
        match self.describe_conflict(wanted) {
            Some(conflict) => Err(failed!("{conflict}{}", self.advice_for_free_vips(wanted))),
            None => Ok(self.with_cluster_mac),
        }
    }

    /// Says how to serve the VIPs that no other machine has, if there are any.
    fn advice_for_free_vips(&self, wanted: &DesiredState) -> String {
        let is_gateway = wanted
            .gateway
            .as_ref()
            .is_some_and(|gateway| gateway.addresses == wanted.vips);
        if is_gateway || self.others.len() == wanted.vips.len() {
            return String::new();
        }

        let taken: Vec<String> = self.others.keys().map(ToString::to_string).collect();
        format!(
            ". To serve the other VIPs in the meantime, remove {} from `vips` in every host's \
             config file, set `mac: {}` so that the cluster MAC stays the same, and start the \
             agents again",
            taken.join(", "),
            wanted.cluster_mac
        )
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
    let arp_limit = if is_repeat {
        arp_budget::REPEATS
    } else {
        arp_budget::SERIES
    };

    // Run on a blocking thread, because closing a packet socket takes the kernel many milliseconds.
    let outcome = run_blocking(move || send_announcements(&wanted, arp_limit)).await;
    outcome.map_err(Failure::failed)
}

/// Announces those of the VIPs that this host has.
fn send_announcements(wanted: &DesiredState, arp_limit: usize) -> io::Result<()> {
    let socket = PacketSocket::open(if_nametoindex(wanted.interface.as_str())?, 0)?;
    let mut assigned: BTreeSet<_> = addresses::list(None).collect();
    let mut listed_at = Instant::now();
    let mut outcome = Ok(());

    for vip in &wanted.vips {
        if vip.is_ipv4() && assigned.contains(vip) {
            arp_budget::wait(arp_limit);
        }

        // A reload or the teardown may have removed VIPs during the wait.
        if listed_at.elapsed() > ADDRESSES_MAX_AGE {
            assigned = addresses::list(None).collect();
            listed_at = Instant::now();
        }

        if assigned.contains(vip)
            && let Some(frame) = announcement(wanted.interface_mac, *vip, wanted.cluster_mac)
            && let Some(frame) = with_router_flag(frame, wanted.router)
        {
            // One dropped frame must not cost the other VIPs their announcements.
            outcome = outcome.and(socket.send(&frame));
        }
    }
    outcome
}

/// Sends the probes and blocks while collecting the replies.
pub(super) fn probe_vips(targets: &Targets, occasion: Occasion) -> io::Result<Holders> {
    let limit = match occasion {
        Occasion::Startup => arp_budget::BACKGROUND,
        Occasion::Other => arp_budget::SERIES,
    };
    let socket = open(if_nametoindex(targets.interface.as_str())?)?;
    // Nothing is read while the probes wait for the ARP budget.
    socket.set_buffers(4 << 20);

    let mut found = Holders::default();
    let mut is_cluster_running = false;
    let first_ipv4_vip = targets.vips.iter().find(|vip| vip.is_ipv4());

    for round in 0..PROBES {
        for vip in &targets.vips {
            if vip.is_ipv4() {
                if is_cluster_running {
                    continue;
                }
                // Only the first probe of an address is worth waiting for.
                if round == 0 {
                    arp_budget::wait(limit);
                } else if !arp_budget::try_spend(limit) {
                    continue;
                }
            }
            let probe = address_probe(targets.interface_mac, *vip).unwrap_or_default();
            send_probe(&socket, &probe)?;

            if occasion == Occasion::Startup && round == 0 && first_ipv4_vip == Some(vip) {
                listen(&socket, targets, FIRST_WAIT, &mut found)?;
                is_cluster_running = found.with_cluster_mac.is_some();
            }
        }
        listen(&socket, targets, WAIT, &mut found)?;
    }
    Ok(found)
}

/// Sends a probe, and repeats it for as long as the kernel drops it, up to [`SEND_ATTEMPTS`] times.
fn send_probe(socket: &PacketSocket, probe: &[u8]) -> io::Result<()> {
    for _ in 1..SEND_ATTEMPTS {
        match socket.send(probe) {
            Err(error) if is_dropped(&error) => std::thread::sleep(SEND_PAUSE),
            outcome => return outcome,
        }
    }
    socket.send(probe)
}

/// Whether the kernel has dropped a frame, as it does if a queue is full or the link has only just
/// come up.
fn is_dropped(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOBUFS | libc::EAGAIN))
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
    targets: &Targets,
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
        let Some((vip, mac)) = parse_reply(&buffer[..len]) else {
            continue;
        };
        if !targets.vips.contains(&vip) {
            continue;
        }

        if targets.cluster_mac.is_none_or(|own| own == mac) {
            let ethernet_source = buffer[6..].first_chunk().copied();
            found.with_cluster_mac = ethernet_source.map(MacAddr);
        } else {
            found.others.insert(vip, mac);
            found.replies.insert((vip, mac));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use onemac_testkit::command::run;
    use onemac_testkit::{Netns, frames};

    use super::*;
    use crate::kernel::frames::arp_ndp::reply;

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
