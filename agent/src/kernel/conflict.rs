//! Does a machine outside this cluster use a shared address on the wire? If not, the cluster may announce the address.
//!
//! The agent asks before it creates anything. Hosts of the cluster answer with the cluster MAC; any other MAC in an answer
//! belongs to a machine outside it. While the agent runs, `daemon::probes::answers` asks.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use nix::libc;
use nix::net::if_::if_nametoindex;
use onemac_rules::{MacAddr, Wanted};

use super::discovery::{announcement, answer, question, with_router_flag};
use super::packet::PacketSocket;
use super::packet_filter::{ADVERTISEMENT, arp_or_icmpv6};
use crate::util::error::{Failure, Result};

/// Probes for each address, and wait for answers to each. An answer takes a fraction of a millisecond on a wire; one probe may be
/// lost.
const PROBES: u32 = 2;
const WAIT: Duration = Duration::from_millis(150);
/// Bytes read of a frame.
const LENGTH: usize = 2048;

/// Fails if a machine outside the cluster answers for one of the shared addresses. Returns the MAC address of a machine that
/// answers with the cluster MAC.
pub async fn refuse_address_conflict(wanted: &Wanted) -> Result<Option<MacAddr>> {
    let holders = holders(wanted).await?;
    holders.other_machine(wanted).map_or(Ok(holders.with_cluster_mac), |what| Err(Failure::failed(what)))
}

/// Machines that answer for the shared addresses.
#[derive(Debug, Default)]
struct Holders {
    /// MAC addresses outside the cluster, by shared address.
    others: BTreeMap<IpAddr, MacAddr>,
    /// Own MAC address of a machine that answers with the cluster MAC.
    with_cluster_mac: Option<MacAddr>,
}

async fn holders(wanted: &Wanted) -> Result<Holders> {
    let asked = wanted.clone();
    let found = tokio::task::spawn_blocking(move || ask(&asked)).await;
    let (device, advice) = (&wanted.device, "this needs root, or CAP_NET_ADMIN and CAP_NET_RAW");
    let cannot = |e| failed!("cannot check for duplicate VIPs on {device}: {e}; {advice}");
    found.unwrap_or_else(|e| Err(io::Error::other(e))).map_err(cannot)
}

/// Describes in a sentence the machine outside the cluster that answers for a shared address; an error if no probe can be sent.
pub async fn other_machine(wanted: &Wanted) -> Result<Option<String>> {
    Ok(holders(wanted).await?.other_machine(wanted))
}

impl Holders {
    fn other_machine(&self, wanted: &Wanted) -> Option<String> {
        let (vip, mac) = self.others.first_key_value()?;
        Some(format!(
            "VIP {vip} is already used by {mac} on {}, which is either a machine outside the cluster or a host with a \
             different `mac` setting (this cluster uses {}); remove the address there first",
            wanted.device, wanted.cluster_mac
        ))
    }
}

/// Announces on the wire that the shared addresses are at the cluster MAC.
pub async fn announce(wanted: Wanted) -> Result<()> {
    let announce = move || {
        let socket = PacketSocket::open(if_nametoindex(wanted.device.as_str())?, 0)?;
        let frame = |vip: &IpAddr| {
            with_router_flag(announcement(wanted.device_mac, *vip, wanted.cluster_mac)?, wanted.router)
        };
        wanted.vips.iter().filter_map(frame).try_for_each(|frame| socket.send(&frame))
    };
    // Closing such a socket takes the kernel many milliseconds.
    let announced = tokio::task::spawn_blocking(announce).await;
    announced.unwrap_or_else(|e| Err(io::Error::other(e))).map_err(Failure::failed)
}

/// Sends the probes and collects the answers; blocks meanwhile.
fn ask(wanted: &Wanted) -> io::Result<Holders> {
    let socket = open(if_nametoindex(wanted.device.as_str())?)?;
    let mut found = Holders::default();
    for _ in 0..PROBES {
        for vip in &wanted.vips {
            socket.send(&question(wanted.device_mac, *vip).unwrap_or_default())?;
        }
        listen(&socket, wanted, &mut found)?;
    }
    Ok(found)
}

/// Opens a socket for ARP and neighbour advertisements. Clients' frames must not reach it: they would crowd the answers out, and
/// each would wake the reader.
fn open(index: u32) -> io::Result<PacketSocket> {
    let program = arp_or_icmpv6(None, ADVERTISEMENT, LENGTH as u32);
    // All protocols: such a socket receives frames before this host's own rules.
    PacketSocket::open_for(index, libc::ETH_P_ALL as u16, &program)
}

fn listen(socket: &PacketSocket, wanted: &Wanted, found: &mut Holders) -> io::Result<()> {
    let until = Instant::now() + WAIT;
    let mut buffer = [0; LENGTH];
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }
        let Some(len) = socket.receive(&mut buffer, left)? else { continue };
        let answer = answer(&buffer[..len]).filter(|(vip, _)| wanted.vips.contains(vip));
        match answer {
            Some((_, mac)) if mac == wanted.cluster_mac => {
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

    /// A reader that comes late finds only what had room in the socket.
    #[test]
    #[ignore = "needs root"]
    fn clients_do_not_crowd_out_the_answer_of_another_machine() {
        let (other, asker) = (MacAddr([2, 0, 0, 0, 0, 9]), MacAddr([2, 0, 0, 0, 0, 1]));
        let answers_behind_clients = || {
            run("ip", &["link", "add", "near", "up", "type", "veth", "peer", "name", "far"])?;
            run("ip", &["link", "set", "far", "up"])?;
            let (near, far) =
                (open(if_nametoindex("near")?)?, PacketSocket::open(if_nametoindex("far")?, 0)?);
            for (client, vip) in
                [("198.51.100.7:4000", "192.0.2.53:53"), ("[2001:db8:1::7]:4000", "[2001:db8::53]:53")]
            {
                let (client, vip): (SocketAddr, SocketAddr) = (client.parse()?, vip.parse()?);
                let query =
                    frames::ethernet_ip(asker.0, other.0, &frames::udp_packet(client, vip, &[0; 1000]));
                (0..5000).try_for_each(|_| far.send(&query))?;
                far.send(&reply(other, (vip.ip(), other), (asker, client.ip())).unwrap())?;
                let mut frame = [0; LENGTH];
                let next = || {
                    let length = near.receive(&mut frame, Duration::from_secs(5)).unwrap()?;
                    Some(answer(&frame[..length]))
                };
                assert_eq!(std::iter::from_fn(next).flatten().next(), Some((vip.ip(), other)));
            }
            Ok(())
        };
        Netns::new().unwrap().within(answers_behind_clients).unwrap();
    }
}
