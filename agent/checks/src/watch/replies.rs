//! Notices a server's replies to its clients, with a packet socket that is only open for a moment.
//! Unlike a counter in the ruleset, this costs nothing while the checks pass.

use std::io::{self, Read};
use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use nix::libc::{
    self, BPF_ABS, BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JA, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP,
    BPF_JSET, BPF_LD, BPF_LDX, BPF_MEM, BPF_MSH, BPF_RET, BPF_ST, BPF_W,
};
use onemac_config::Protocol;
use onemac_core::attempt::SEVERAL;
use socket2::{Domain, SockFilter, Socket, Type};

use crate::sockets::ServicePorts;

/// Only the start of the IP header is copied.
const CAPTURED_BYTES: usize = 1;
/// The filter compares this many VIPs and port ranges at most, which keeps its jumps short.
const MAX_COMPARED: usize = 128;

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
        socket.attach_filter(&filter(service))?;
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
fn filter(service: &ServicePorts) -> Vec<SockFilter> {
    let mut program = Vec::from(leaves_host());
    program.extend(parse_ip_header());
    program.extend(is_from_vip(&service.vips));
    program.extend(carries_data(&service.protocols));

    // The source port.
    program.push(statement(BPF_LD | BPF_H | BPF_IND, 0));
    for range in service.ports.iter().take(MAX_COMPARED) {
        program.extend([
            jump(BPF_JGE, range.first.into(), 0, 2),
            jump(BPF_JGT, range.last.into(), 1, 0),
            statement(BPF_RET, CAPTURED_BYTES as u32),
        ]);
    }
    program.push(reject());
    program
}

/// Replies to the health checks pass the loopback interface, and do not count.
fn leaves_host() -> [SockFilter; 5] {
    [
        load_metadata(libc::SKF_AD_PKTTYPE),
        jump(BPF_JEQ, libc::PACKET_OUTGOING.into(), 0, 2),
        load_metadata(libc::SKF_AD_IFINDEX),
        jump(BPF_JEQ, LOOPBACK_INDEX, 0, 1),
        reject(),
    ]
}

/// Leaves the header's length in X, the protocol in memory, and the last four bytes of the source
/// address in A.
fn parse_ip_header() -> [SockFilter; 13] {
    [
        load_metadata(libc::SKF_AD_PROTOCOL),
        jump(BPF_JEQ, libc::ETH_P_IP as u32, 2, 0),
        jump(BPF_JEQ, libc::ETH_P_IPV6 as u32, 6, 0),
        reject(),
        // IPv4.
        statement(BPF_LDX | BPF_B | BPF_MSH, 0),
        statement(BPF_LD | BPF_B | BPF_ABS, 9),
        statement(BPF_ST, 0),
        statement(BPF_LD | BPF_W | BPF_ABS, 12),
        statement(BPF_JMP | BPF_JA, 4),
        // IPv6.
        statement(BPF_LDX | BPF_IMM, 40),
        statement(BPF_LD | BPF_B | BPF_ABS, 6),
        statement(BPF_ST, 0),
        statement(BPF_LD | BPF_W | BPF_ABS, 20),
    ]
}

fn is_from_vip(vips: &[IpAddr]) -> Vec<SockFilter> {
    if vips.len() > MAX_COMPARED {
        return Vec::new();
    }

    let mut program = Vec::new();
    for (index, vip) in vips.iter().enumerate() {
        let last_bytes = match vip {
            IpAddr::V4(vip) => vip.to_bits(),
            IpAddr::V6(vip) => vip.to_bits() as u32,
        };
        program.push(jump(BPF_JEQ, last_bytes, (vips.len() - index) as u8, 0));
    }
    program.push(reject());
    program
}

/// The kernel sends handshakes and acknowledgements for a hung server too, but without PSH.
fn carries_data(protocols: &[Protocol]) -> Vec<SockFilter> {
    let mut tcp = Vec::new();
    if protocols.contains(&Protocol::Tcp) {
        tcp.extend([
            jump(BPF_JEQ, libc::IPPROTO_TCP as u32, 0, 2),
            statement(BPF_LD | BPF_B | BPF_IND, 13),
            jump(BPF_JSET, TCP_PUSH, 1, 0),
        ]);
    }
    tcp.push(reject());

    let mut program = vec![statement(BPF_LD | BPF_MEM, 0)];
    if protocols.contains(&Protocol::Udp) {
        program.push(jump(BPF_JEQ, libc::IPPROTO_UDP as u32, tcp.len() as u8, 0));
    }
    program.extend(tcp);
    program
}

fn load_metadata(field: i32) -> SockFilter {
    statement(
        BPF_LD | BPF_W | BPF_ABS,
        (libc::SKF_AD_OFF + field).cast_unsigned(),
    )
}

/// Skips `yes` instructions if the test holds for A and `value`, and `no` instructions otherwise.
fn jump(test: u32, value: u32, yes: u8, no: u8) -> SockFilter {
    SockFilter::new((BPF_JMP | test) as u16, yes, no, value)
}

fn reject() -> SockFilter {
    statement(BPF_RET, 0)
}

fn statement(code: u32, value: u32) -> SockFilter {
    SockFilter::new(code as u16, 0, 0, value)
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
