//! Takes the macvlan interfaces down while the nftables rules cannot be installed.
//!
//! The thread that owns the rules does this itself, with one message to the kernel for each interface, and waits for no other
//! thread. On a kernel without the second fence (`fence`), it also does so after every flush of the ruleset.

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
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};

use super::routes;

/// Indices of the devices, and whether the agent took them down. Clones are the same gate.
#[derive(Clone, Debug, Default)]
pub struct Gate(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    devices: Vec<u32>,
    is_shut: bool,
    is_fenced: bool,
}

impl Gate {
    /// Replaces the list of devices.
    pub fn stand_on(&self, devices: Vec<u32>) {
        self.0.lock().devices = devices;
    }

    /// Whether the agent itself took the devices down.
    pub fn is_shut(&self) -> bool {
        self.0.lock().is_shut
    }

    /// Notes whether the interfaces have the tc filters of the second fence.
    pub fn set_fenced(&self, is_fenced: bool) {
        self.0.lock().is_fenced = is_fenced;
    }

    /// Whether the interfaces may stay up while the rules are missing for a moment.
    pub fn is_fenced(&self) -> bool {
        self.0.lock().is_fenced
    }

    fn devices(&self) -> Vec<u32> {
        self.0.lock().devices.clone()
    }

    /// Takes the devices down and removes these IPv4 addresses from them, because the kernel answers on every other
    /// device for IPv4 addresses of a device that is down. IPv6 addresses go by themselves. No error if a device is gone.
    pub fn close(&self, vips: &[IpAddr]) -> io::Result<()> {
        let v4 = vips.iter().filter_map(|vip| match vip {
            IpAddr::V4(vip) => Some(*vip),
            IpAddr::V6(_) => None,
        });
        let mut closed = self.shut();
        for vip in vips {
            closed = closed.and(unless_gone(ask(RouteNetlinkMessage::DelRoute(routes::deletion(*vip)))));
        }
        for vip in v4 {
            for index in self.devices() {
                closed = closed.and(unless_gone(remove_address(index, vip)));
            }
        }
        closed
    }

    /// Takes the devices down for a moment.
    pub fn shut(&self) -> io::Result<()> {
        self.0.lock().is_shut = true;
        let mut shut = Ok(());
        for index in self.devices() {
            shut = shut.and(unless_gone(set(index, false)));
        }
        shut
    }

    pub fn open(&self) -> io::Result<()> {
        self.devices().into_iter().try_for_each(|index| set(index, true))?;
        self.0.lock().is_shut = false;
        Ok(())
    }
}

fn set(index: u32, up: bool) -> io::Result<()> {
    let link = LinkUnspec::new_with_index(index);
    let link = if up { link.up() } else { link.down() }.build();
    ask(RouteNetlinkMessage::SetLink(link))
}

fn unless_gone(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error)
            if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::EADDRNOTAVAIL | libc::ESRCH)) =>
        {
            Ok(())
        }
        other => other,
    }
}

fn remove_address(index: u32, vip: Ipv4Addr) -> io::Result<()> {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.prefix_len = 32;
    message.header.index = index;
    message.attributes.push(AddressAttribute::Local(vip.into()));
    ask(RouteNetlinkMessage::DelAddress(message))
}

/// Descriptor to free when the process has no other left: the devices must go down all the same.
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

/// Sends one request to the kernel and waits for its answer.
fn ask(what: RouteNetlinkMessage) -> io::Result<()> {
    let mut message = NetlinkMessage::from(what);
    message.header.flags = NLM_F_REQUEST | NLM_F_ACK;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    let socket = socket()?;
    socket.send(&bytes)?;
    let mut answer = [0; 4096];
    let len = socket.recv_raw(&mut answer)?;
    let answer = NetlinkMessage::<RouteNetlinkMessage>::deserialize(&answer[..len]);
    match answer.map_err(io::Error::other)?.payload {
        NetlinkPayload::Error(refused) if refused.code.is_some() => Err(refused.to_io()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::process::Command;

    use nix::sys::resource::{Resource, getrlimit, setrlimit};

    use super::*;

    /// Index that no device has.
    const NONE: u32 = 1_000_000;

    /// A process without a free descriptor may have lost its rules as well.
    #[test]
    #[ignore = "needs root"]
    fn devices_go_down_without_a_free_descriptor() {
        // The limit holds for a whole process, and other tests run in this one.
        const ALONE: &str = "ONEMAC_TEST_ALONE";
        if env::var_os(ALONE).is_none() {
            let test = "kernel::gate::tests::devices_go_down_without_a_free_descriptor";
            let mut alone = Command::new(env::current_exe().unwrap());
            let run = alone.args(["--exact", "--ignored", test]).env(ALONE, "1").output().unwrap();
            let said = String::from_utf8_lossy(&run.stdout);
            assert!(run.status.success() && said.contains("1 passed"), "{said}");
            return;
        }
        let gate = Gate::default();
        gate.stand_on(vec![NONE]);
        gate.shut().unwrap();
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, 64, most).unwrap();
        let all: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
        let shut = gate.shut();
        drop(all);
        shut.unwrap();
    }
}
