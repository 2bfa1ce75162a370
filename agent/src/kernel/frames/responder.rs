//! Relay mode: answers ARP requests and neighbour solicitations for the VIPs that this host
//! receives, with its own MAC address.
//!
//! The replies are sent from threads at normal priority, so that a flood of requests cannot delay
//! lease renewal. They stop when the lease expires, even if the event loop is stuck.
//!
//! Since the agent answers and not the kernel, a request that arrives during a restart is answered
//! only when it is repeated.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nix::libc;
use onemac_core::time::Time;
use onemac_linux::bpf::{jump_if_equal, load_metadata, reject};
use onemac_rules::MacAddr;
use parking_lot::Mutex;

use super::arp_ndp::{Endpoint, announcement, parse_request, reply, with_router_flag};
use super::filter::{REQUEST, SOLICITATION, arp_or_icmpv6};
use super::recent_senders::RecentSenders;
use super::socket::PacketSocket;
use crate::util::error::Result;
use crate::util::panics::restart_on_panic;
use crate::util::{clock, runtime};

/// Number of bytes read from each request.
const LENGTH: usize = 128;
/// How often an idle thread checks whether it is still needed.
const IDLE: Duration = Duration::from_secs(1);
/// Offset of the IPv6 hop limit, which is 255 unless a router has forwarded the packet (RFC 4861,
/// 7.1.1).
const HOP_LIMIT: usize = 21;

/// What this host answers.
#[derive(Clone, Debug, Default)]
pub struct Answers {
    pub vips: Vec<IpAddr>,
    pub mac: [u8; 6],
    /// Whether clients use the VIPs as their gateway.
    pub is_router: bool,
    /// The end of the lease.
    pub until: Option<Time>,
}

/// Handle for the answering threads, which end when it is dropped.
pub struct Responder {
    answers: Arc<Mutex<Answers>>,
    senders: Arc<RecentSenders>,
    sockets: [Arc<PacketSocket>; 2],
}

impl Responder {
    /// Starts listening on the interface with this index. Nothing is answered yet.
    pub fn start(index: u32) -> Result<Self> {
        let arp = open(index, libc::ETH_P_ARP).map_err(cannot!("open a packet socket"))?;
        let ipv6 = open(index, libc::ETH_P_IPV6).map_err(cannot!("open a packet socket"))?;
        let sockets = [Arc::new(arp), Arc::new(ipv6)];

        let answers = Arc::default();
        let senders = Arc::new(RecentSenders::default());
        for socket in sockets.clone() {
            let answers = Arc::downgrade(&answers);
            let senders = Arc::clone(&senders);
            runtime::thread("responder", move || {
                restart_on_panic(|| serve(&socket, &answers, &senders));
            })?;
        }

        Ok(Responder {
            answers,
            senders,
            sockets,
        })
    }

    /// Returns whether the responder is still listening on this interface.
    pub fn is_bound_to(&self, index: u32) -> bool {
        self.sockets.iter().all(|socket| socket.is_bound_to(index))
    }

    /// Returns the machines whose requests have arrived, the latest first.
    pub fn recent_senders(&self) -> Vec<Endpoint> {
        self.senders.list()
    }

    pub fn set(&self, answers: Answers) {
        *self.answers.lock() = answers;
    }

    /// Sends gratuitous ARP or an unsolicited neighbour advertisement, if this host answers for the
    /// VIP. Errors are ignored, because the caller repeats it.
    pub fn announce(&self, vip: IpAddr) {
        let answers = self.answers.lock().clone();
        if !answers.current(clock::now()).contains(&vip) {
            return;
        }

        let mac = MacAddr(answers.mac);
        if let Some(frame) = announcement(mac, vip, mac)
            && let Some(frame) = with_router_flag(frame, answers.is_router)
        {
            let _ = self.sockets[0].send(&frame);
        }
    }
}

impl Answers {
    fn current(&self, now: Time) -> &[IpAddr] {
        if self.until.is_some_and(|until| now < until) {
            &self.vips
        } else {
            &[]
        }
    }

    fn reply_to(&self, now: Time, frame: &[u8]) -> Option<Vec<u8>> {
        let (requester, vip) = parse_request(frame)?;
        let (_, requester_ip) = requester;
        let is_announcement = requester_ip == vip;
        let is_on_link = vip.is_ipv4() || frame.get(HOP_LIMIT) == Some(&255);
        if is_announcement || !is_on_link || !self.current(now).contains(&vip) {
            return None;
        }

        let mac = MacAddr(self.mac);
        let reply = reply(mac, (vip, mac), requester)?;
        with_router_flag(reply, self.is_router)
    }
}

/// Opens a socket for requests. It also sees those of VLANs on top of the interface, which the
/// filter rejects.
fn open(index: u32, ethertype: libc::c_int) -> io::Result<PacketSocket> {
    let on_this_network = [
        load_metadata(libc::SKF_AD_IFINDEX),
        jump_if_equal(index, 0, 2),
        load_metadata(libc::SKF_AD_PKTTYPE),
        jump_if_equal(libc::PACKET_OTHERHOST.into(), 0, 1),
        reject(),
    ];
    let requests = arp_or_icmpv6(Some(REQUEST), SOLICITATION, LENGTH as u32);

    let program: Vec<_> = on_this_network.into_iter().chain(requests).collect();
    PacketSocket::open_with_filter(index, ethertype as u16, &program)
}

fn serve(socket: &PacketSocket, answers: &Weak<Mutex<Answers>>, senders: &RecentSenders) {
    let mut buffer = [0; LENGTH];

    loop {
        let received = socket.receive(&mut buffer, IDLE);

        // Copy the state, so that the event loop does not wait for this thread while it builds the
        // reply.
        let Some(answers) = answers.upgrade().map(|answers| answers.lock().clone()) else {
            return;
        };

        match received {
            Ok(Some(length)) => {
                let request = &buffer[..length.min(LENGTH)];
                if let Some(reply) = answers.reply_to(clock::now(), request) {
                    let _ = socket.send(&reply);
                }
                if let Some((requester, _)) = parse_request(request) {
                    senders.record(requester);
                }
            }
            Ok(None) => {}
            Err(_) => std::thread::sleep(IDLE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::frames::arp_ndp::{parse_reply, request};

    #[test]
    fn answers_only_its_vips_and_only_during_the_lease() {
        let (own, requester) = (MacAddr([2, 0, 0, 0, 0, 1]), MacAddr([2, 0, 0, 0, 0, 7]));
        for addresses in [
            ["192.0.2.7", "192.0.2.53", "192.0.2.54"],
            ["2001:db8::7", "2001:db8::53", "2001:db8::54"],
        ] {
            let [client, vip, other] = addresses.map(|address| address.parse::<IpAddr>().unwrap());
            let answers = Answers {
                vips: vec![vip],
                mac: own.0,
                is_router: false,
                until: Some(Time::from_millis(800)),
            };
            let send_request = |ms, from, about| {
                let frame = request((requester, from), about, None).unwrap();
                parse_reply(&answers.reply_to(Time::from_millis(ms), &frame)?)
            };
            assert_eq!(send_request(799, client, vip), Some((vip, own)));
            assert_eq!(
                [
                    send_request(800, client, vip),
                    send_request(0, client, other),
                    send_request(0, vip, vip)
                ],
                [None; 3]
            );
        }
    }
}
