//! Takes the macvlan interfaces down while the nftables rules cannot be installed.
//!
//! The thread that owns the rules does this directly, with one netlink message per interface, so it
//! never waits for another thread. On a kernel without the secondary fence (`fence`), it also does
//! so after every ruleset flush.
//!
//! An interface must never come up without the rules, because its first multicast listener report
//! would teach the switch a port for the cluster MAC.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use mnl::{Bus, Socket};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::libc;
use parking_lot::Mutex;
use rtnetlink::LinkUnspec;
use rtnetlink::packet_core::{Emitable, NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};

use crate::kernel::routing::routes;

/// Tracks the interface indices and whether the agent has taken the interfaces down. Clones share
/// the same state.
#[derive(Clone, Debug, Default)]
pub struct Gate(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    devices: Vec<u32>,
    is_down: bool,
    is_fenced: bool,
}

impl Gate {
    /// Replaces the list of interfaces.
    pub fn set_interfaces(&self, devices: Vec<u32>) {
        self.0.lock().devices = devices;
    }

    /// Returns whether the agent itself took the interfaces down.
    pub fn is_down(&self) -> bool {
        self.0.lock().is_down
    }

    /// Records whether the interfaces have the tc filters of the secondary fence.
    pub fn set_fenced(&self, is_fenced: bool) {
        self.0.lock().is_fenced = is_fenced;
    }

    /// Returns whether the interfaces may stay up while the rules are briefly missing.
    pub fn is_fenced(&self) -> bool {
        self.0.lock().is_fenced
    }

    fn devices(&self) -> Vec<u32> {
        self.0.lock().devices.clone()
    }

    /// Takes the interfaces down and removes the IPv4 VIPs from them. Otherwise the kernel would
    /// keep responding for those addresses on all other interfaces. IPv6 addresses are removed
    /// automatically. A missing interface is not an error.
    pub fn close(&self, vips: &[IpAddr]) -> io::Result<()> {
        // Every step is attempted, and the first error is returned.
        let mut outcome = self.take_down();

        // An IPv4 VIP has two local routes, which stay while their interfaces are down.
        for vip in vips.iter().chain(vips) {
            let request = RouteNetlinkMessage::DelRoute(routes::deletion(*vip));
            outcome = outcome.and(ignore_missing(send_request(request)));
        }

        for vip in vips {
            let IpAddr::V4(vip) = vip else { continue };
            for index in self.devices() {
                outcome = outcome.and(ignore_missing(remove_address(index, *vip)));
            }
        }
        outcome
    }

    /// Takes the interfaces down temporarily.
    pub fn take_down(&self) -> io::Result<()> {
        self.0.lock().is_down = true;

        let mut outcome = Ok(());
        for index in self.devices() {
            outcome = outcome.and(ignore_missing(set_down(index)));
        }
        outcome
    }

    pub fn open(&self) -> io::Result<()> {
        for index in self.devices() {
            set_up(index)?;
        }
        self.0.lock().is_down = false;
        Ok(())
    }
}

fn set_up(index: u32) -> io::Result<()> {
    let link = LinkUnspec::new_with_ifindex(index).up().build();
    send_request(RouteNetlinkMessage::SetLink(link))
}

fn set_down(index: u32) -> io::Result<()> {
    let link = LinkUnspec::new_with_ifindex(index).down().build();
    send_request(RouteNetlinkMessage::SetLink(link))
}

fn ignore_missing(outcome: io::Result<()>) -> io::Result<()> {
    let Err(error) = outcome else { return Ok(()) };
    match error.raw_os_error() {
        Some(libc::ENODEV | libc::EADDRNOTAVAIL | libc::ESRCH) => Ok(()),
        _ => Err(error),
    }
}

fn remove_address(index: u32, vip: Ipv4Addr) -> io::Result<()> {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.prefix_len = 32;
    message.header.index = index;
    message.attributes.push(AddressAttribute::Local(vip.into()));
    send_request(RouteNetlinkMessage::DelAddress(message))
}

/// A reserved file descriptor that is released if the process runs out, so that the interfaces can
/// still be taken down.
static SPARE: Mutex<Option<File>> = Mutex::new(None);

fn socket() -> io::Result<Socket> {
    let mut spare = SPARE.lock();
    if spare.is_none() {
        *spare = File::open("/dev/null").ok();
    }

    Socket::open(Bus::Route).or_else(|_| {
        *spare = None;
        Socket::open(Bus::Route)
    })
}

/// Sends one request to the kernel and waits for the acknowledgement.
fn send_request(request: RouteNetlinkMessage) -> io::Result<()> {
    let mut message = NetlinkMessage::from(request);
    message.header.flags = NLM_F_REQUEST | NLM_F_ACK;
    let mut bytes = Vec::new();
    message.emit(&mut bytes).map_err(io::Error::other)?;

    let socket = socket()?;
    socket.send(&bytes)?;

    let mut reply = [0; 4096];
    let len = socket.recv_raw(&mut reply)?;
    let reply = NetlinkMessage::<RouteNetlinkMessage>::deserialize(&reply[..len]);
    match reply.map_err(io::Error::other)?.payload {
        NetlinkPayload::Error(refused) if !refused.is_ack() => Err(refused.to_io()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::process::Command;

    use nix::sys::resource::{Resource, getrlimit, setrlimit};

    use super::*;

    /// An interface index that does not exist.
    const NONE: u32 = 1_000_000;

    /// A process that has run out of file descriptors may also have lost its rules.
    #[test]
    #[ignore = "needs root"]
    fn takes_interfaces_down_when_out_of_file_descriptors() {
        // The limit applies to the whole process, so rerun this test in a child process to avoid
        // affecting other tests.
        const ALONE: &str = "ONEMAC_TEST_ALONE";
        if env::var_os(ALONE).is_none() {
            let test = "kernel::interfaces::gate::tests::takes_interfaces_down_when_out_of_file_descriptors";
            let mut alone = Command::new(env::current_exe().unwrap());
            let run = alone
                .args(["--exact", "--ignored", test])
                .env(ALONE, "1")
                .output()
                .unwrap();
            let output = String::from_utf8_lossy(&run.stdout);
            assert!(
                run.status.success() && output.contains("1 passed"),
                "{output}"
            );
            return;
        }
        let gate = Gate::default();
        gate.set_interfaces(vec![NONE]);
        gate.take_down().unwrap();
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, 64, most).unwrap();
        let all: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
        let shut = gate.take_down();
        drop(all);
        shut.unwrap();
    }
}
