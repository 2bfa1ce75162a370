//! The benchmark environment: a private network namespace containing the test interface.
//!
//! The namespace is anonymous and is destroyed when the process exits. The machine's own network is
//! never modified.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::Command;

use anyhow::{Context, Result};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;
use onemac_testkit::Netns;
pub use onemac_testkit::command::run;
pub use onemac_testkit::netns::sysctl;

use super::bpf;
use super::tap::Tap;

/// The interface that receives the frames.
pub const INTERFACE: &str = "service";
/// The interface's own MAC address.
pub const INTERFACE_MAC: [u8; 6] = [0x02, 0, 0, 0, 0, 0x11];
/// The cluster MAC address, as onemac derives it from the first VIP.
pub const CLUSTER_MAC: [u8; 6] = [0x02, 0xbf, 192, 0, 2, 53];
/// The cluster MAC address used in iptables-extensions(8).
pub const MULTICAST_MAC: [u8; 6] = [0x01, 0x00, 0x5e, 0x00, 0x01, 0x01];
/// Destination VIP of the IPv4 frames.
pub const VIP4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 53);
/// Destination VIP of the IPv6 frames.
pub const VIP6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x53);

/// The network namespace that this process has entered, containing the test interface.
pub struct Lab {
    /// Index of the test interface.
    pub ifindex: u32,
    /// The test interface, if it is a tap device because the kernel refuses live frames.
    pub tap: Option<Tap>,
}

impl Lab {
    /// Moves the process's only thread into a new network namespace and creates the test interface
    /// there. The IPv4 VIP is assigned to the interface, because the older recipes drop packets
    /// inside the IP stack, which needs a local destination for each packet.
    ///
    /// # Errors
    /// Returns an error if the caller is not root or `ip` is not installed.
    pub fn enter() -> Result<Lab> {
        Netns::new()?.enter()?;
        let ip = |line: &str| run("ip", &line.split(' ').collect::<Vec<_>>());
        let tap = (!bpf::supports_live_frames())
            .then(|| Tap::open(INTERFACE))
            .transpose()?;
        if tap.is_none() {
            ip("link add service type veth peer name far")?;
            // The peer end is kept silent, so that the interface receives only injected frames.
            ip("link set far arp off addrgenmode none up")?;
        }
        for line in [
            "link set lo up",
            "link set service address 02:00:00:00:00:11",
            // Older kernels reject a chain for an interface that does not exist.
            "link add onemac0 type veth peer name unused",
            "link set service addrgenmode none up",
            "addr add 192.0.2.11/24 dev service",
            "addr add 192.0.2.53/32 dev service",
            "route add default via 192.0.2.1 dev service",
            "maddr add 01:00:5e:00:01:01 dev service",
        ] {
            ip(line)?;
        }
        let ifindex =
            nix::net::if_::if_nametoindex(INTERFACE).context("index of the device just made")?;
        Ok(Lab { ifindex, tap })
    }
}

/// Pins the process to one core. The default is the last core, because interrupts tend to be
/// handled on the first.
///
/// # Errors
/// Returns an error if the core does not exist.
pub fn pin(core: Option<usize>) -> Result<()> {
    let last = std::thread::available_parallelism().map_or(0, |cores| cores.get() - 1);
    let core = core.unwrap_or(last);
    let mut set = CpuSet::new();
    set.set(core).with_context(|| format!("core {core}"))?;
    sched_setaffinity(Pid::from_raw(0), &set).with_context(|| format!("pinning to core {core}"))
}

/// Runs a command with `input` on its standard input, and returns its output.
///
/// # Errors
/// Returns an error if the command cannot be started or fails. The error includes the command's
/// stderr.
pub fn run_with_input(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    onemac_testkit::command::run_with_input(Command::new(program).args(arguments), input)
}
