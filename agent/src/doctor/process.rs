//! Finds the processes that own sockets and reads their socket options.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::OwnedFd;

use nix::sys::socket::{getsockopt, sockopt};
use onemac_linux::processes;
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
    /// Whether the socket can be bound to an address that the host does not have, or `None` if
    /// this cannot be determined.
    pub binds_freely: Option<bool>,
}

/// Returns the owners of these sockets, keyed by inode. Only root can see other users' processes.
pub fn owners(inodes: &BTreeSet<u64>) -> BTreeMap<u64, Owner> {
    let mut owners = BTreeMap::new();
    for pid in processes::ids() {
        let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
            continue;
        };
        for descriptor in descriptors.flatten() {
            let Some(inode) = socket_inode(&descriptor) else {
                continue;
            };
            if !inodes.contains(&inode) || owners.contains_key(&inode) {
                continue;
            }

            owners.insert(inode, read_owner(pid, &descriptor));
            if owners.len() == inodes.len() {
                return owners;
            }
        }
    }
    owners
}

/// Returns the inode behind an entry of `/proc/PID/fd`, if it is a socket.
fn socket_inode(descriptor: &fs::DirEntry) -> Option<u64> {
    let target = fs::read_link(descriptor.path()).ok()?;
    let digits = target.to_str()?.strip_circumfix("socket:[", "]")?;
    digits.parse().ok()
}

fn read_owner(pid: i32, descriptor: &fs::DirEntry) -> Owner {
    let file_name = descriptor.file_name();
    let number = file_name.to_str().and_then(|name| name.parse().ok());
    let program = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let socket = number.and_then(|number| duplicate_fd(pid, number));

    Owner {
        pid,
        program: program.trim().to_owned(),
        receives_destination: socket.as_ref().map(receives_destination),
        binds_freely: socket.as_ref().map(binds_freely),
    }
}

/// Whether a socket has an option that reports the destination of each datagram (ip(7), ipv6(7)).
fn receives_destination(socket: &OwnedFd) -> bool {
    let options = [
        getsockopt(socket, sockopt::Ipv4PacketInfo),
        getsockopt(socket, sockopt::Ipv4OrigDstAddr),
        getsockopt(socket, sockopt::Ipv6RecvPacketInfo),
    ];
    options.contains(&Ok(true))
}

/// These two options also show their IPv6 counterparts, with which they share a flag.
fn binds_freely(socket: &OwnedFd) -> bool {
    let options = [
        getsockopt(socket, sockopt::IpFreebind),
        getsockopt(socket, sockopt::IpTransparent),
    ];
    options.contains(&Ok(true))
}

/// Duplicates a socket descriptor from another process without affecting that process
/// (pidfd_getfd(2)).
fn duplicate_fd(pid: i32, descriptor: i32) -> Option<OwnedFd> {
    let process = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
    pidfd_getfd(&process, descriptor, PidfdGetfdFlags::empty()).ok()
}
