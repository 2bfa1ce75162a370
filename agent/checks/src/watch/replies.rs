//! Notices a server's replies to its clients, with a packet socket that is only open for a moment.
//! Unlike a counter in the ruleset, this costs nothing while the checks pass.

use std::io::{self, Read};
use std::thread;
use std::time::{Duration, Instant};

use nix::libc;
use onemac_config::Protocol;
use onemac_core::attempt::SEVERAL;
use onemac_linux::bpf::Size::{Byte, Half, Word};
use onemac_linux::bpf::{
    self, Instruction, capture, jump, jump_if_any_bit, jump_if_at_least, jump_if_equal,
    jump_if_greater, load, load_indexed, load_ipv4_header_length, load_metadata, load_stored,
    reject, set_index, store,
};
use socket2::{Domain, Socket, Type};

use crate::sockets::ServicePorts;

/// Only the start of the IP header is copied.
const CAPTURED_BYTES: usize = 1;

const LOOPBACK_INDEX: u32 = 1;
const TCP_PUSH: u32 = 0x08;

/// A tap on the replies of one server. The kernel collects them even while this thread cannot run.
pub(super) struct ReplyTap {
    socket: Socket,
    /// When the server has had enough time to reply.
    pub(super) end: Instant,
}

impl ReplyTap {
    /// Opens a tap. The window starts only now, so earlier delays do not shorten it.
    pub(super) fn open(service: &ServicePorts, window: Duration) -> io::Result<Self> {
        let all_protocols = i32::from((libc::ETH_P_ALL as u16).to_be());
        let socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(all_protocols.into()))?;
        bpf::attach(&socket, &filter(service))?;
        Ok(Self::start(socket, window))
    }

    fn start(socket: Socket, window: Duration) -> Self {
        let end = Instant::now() + window;
        ReplyTap { socket, end }
    }

    /// Counts replies until there are several, or until the window ends.
    pub(super) fn count(mut self) -> io::Result<u8> {
        let mut replies = 0;
        while replies < SEVERAL {
            // A timeout of zero would mean none.
            let left = self.end.saturating_duration_since(Instant::now());
            self.socket
                .set_read_timeout(Some(left.max(Duration::from_millis(1))))?;

            match self.socket.read(&mut [0; CAPTURED_BYTES + 1]) {
                Ok(CAPTURED_BYTES) => replies += 1,
                // This packet arrived before the filter was attached.
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }

        // Closing the socket waits for a kernel grace period, which is long on a busy host.
        let closer = thread::Builder::new().stack_size(super::STACK_BYTES);
        let _ = closer.spawn(move || drop(self));
        Ok(replies)
    }
}

/// Builds a classic BPF program. Each part rejects the packet or continues with the next part.
fn filter(service: &ServicePorts) -> Vec<Instruction> {
    let mut program = Vec::from(leaves_host());
    program.extend(parse_ip_header());
    program.extend(bpf::require_address(&service.client_addresses));
    program.extend(carries_data(&service.protocols));

    // The source port.
    program.push(load_indexed(Half, 0));
    for range in service.ports.iter().take(bpf::MAX_COMPARED) {
        program.extend([
            jump_if_at_least(range.first.into(), 0, 2),
            jump_if_greater(range.last.into(), 1, 0),
            capture(CAPTURED_BYTES as u32),
        ]);
    }
    program.push(reject());
    program
}

/// Replies to the health checks pass the loopback interface, and do not count.
fn leaves_host() -> [Instruction; 5] {
    [
        load_metadata(libc::SKF_AD_PKTTYPE),
        jump_if_equal(libc::PACKET_OUTGOING.into(), 0, 2),
        load_metadata(libc::SKF_AD_IFINDEX),
        jump_if_equal(LOOPBACK_INDEX, 0, 1),
        reject(),
    ]
}

/// Leaves the header's length in X, the protocol in memory, and the last four bytes of the source
/// address in A.
fn parse_ip_header() -> [Instruction; 13] {
    [
        load_metadata(libc::SKF_AD_PROTOCOL),
        jump_if_equal(libc::ETH_P_IP as u32, 2, 0),
        jump_if_equal(libc::ETH_P_IPV6 as u32, 6, 0),
        reject(),
        // IPv4.
        load_ipv4_header_length(0),
        load(Byte, 9),
        store(0),
        load(Word, 12),
        jump(4),
        // IPv6.
        set_index(40),
        load(Byte, 6),
        store(0),
        load(Word, 20),
    ]
}

/// The kernel sends handshakes and acknowledgements for a hung server too, but without PSH.
fn carries_data(protocols: &[Protocol]) -> Vec<Instruction> {
    let mut tcp = Vec::new();
    if protocols.contains(&Protocol::Tcp) {
        tcp.extend([
            jump_if_equal(libc::IPPROTO_TCP as u32, 0, 2),
            load_indexed(Byte, 13),
            jump_if_any_bit(TCP_PUSH, 1, 0),
        ]);
    }
    tcp.push(reject());

    let mut program = vec![load_stored(0)];
    if protocols.contains(&Protocol::Udp) {
        program.push(jump_if_equal(libc::IPPROTO_UDP as u32, tcp.len() as u8, 0));
    }
    program.extend(tcp);
    program
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_millis(100);

    #[test]
    fn silent_server_gets_the_whole_window() {
        let (_server, socket) = Socket::pair(Domain::UNIX, Type::DGRAM, None).unwrap();
        let started = Instant::now();

        assert_eq!(ReplyTap::start(socket, WINDOW).count().unwrap(), 0);

        // The kernel measures the timeout in ticks of up to 10 ms.
        assert!(started.elapsed() + Duration::from_millis(10) >= WINDOW);
    }

    #[test]
    fn replies_count_although_the_observer_is_late() {
        let (server, socket) = Socket::pair(Domain::UNIX, Type::DGRAM, None).unwrap();
        let tap = ReplyTap::start(socket, WINDOW);

        for _ in 0..SEVERAL {
            server.send(&[0; CAPTURED_BYTES]).unwrap();
        }
        thread::sleep(WINDOW);

        assert_eq!(tap.count().unwrap(), SEVERAL);
    }
}
