//! Finds the processes that own sockets and reads their socket options.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::OwnedFd;

use nix::sys::socket::{getsockopt, sockopt};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

/// A process that owns a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub pid: i32,
    /// Name of the process.
    pub program: String,
    /// Whether the kernel passes each datagram's destination address to the process, or `None` if
    /// this cannot be determined.
    pub receives_destination: Option<bool>,
}

/// Returns the owners of these sockets, keyed by inode. Only root can see other users' processes.
pub fn owners(inodes: &BTreeSet<u64>) -> BTreeMap<u64, Owner> {
    let mut owners = BTreeMap::new();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    for pid in pids {
        for descriptor in fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let target = fs::read_link(descriptor.path()).ok();
            let inode = target.as_ref().and_then(|target| {
                target
                    .to_str()?
                    .strip_prefix("socket:[")?
                    .strip_suffix(']')?
                    .parse::<u64>()
                    .ok()
            });
            let Some(inode) =
                inode.filter(|inode| inodes.contains(inode) && !owners.contains_key(inode))
            else {
                continue;
            };
            let number = descriptor
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<i32>().ok());
            let program = fs::read_to_string(format!("/proc/{pid}/comm"))
                .unwrap_or_default()
                .trim()
                .to_owned();
            let receives_destination = number.and_then(|number| receives_destination(pid, number));
            owners.insert(
                inode,
                Owner {
                    pid,
                    program,
                    receives_destination,
                },
            );
            if owners.len() == inodes.len() {
                return owners;
            }
        }
    }
    owners
}

/// Whether a socket has an option that reports the destination of each datagram (ip(7), ipv6(7)).
fn receives_destination(pid: i32, descriptor: i32) -> Option<bool> {
    let socket = duplicate_fd(pid, descriptor)?;
    let options = [
        getsockopt(&socket, sockopt::Ipv4PacketInfo),
        getsockopt(&socket, sockopt::Ipv4OrigDstAddr),
        getsockopt(&socket, sockopt::Ipv6RecvPacketInfo),
    ];
    Some(options.contains(&Ok(true)))
}

/// Duplicates a socket descriptor from another process without affecting that process
/// (pidfd_getfd(2)).
fn duplicate_fd(pid: i32, descriptor: i32) -> Option<OwnedFd> {
    let process = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
    pidfd_getfd(&process, descriptor, PidfdGetfdFlags::empty()).ok()
}
