//! Finds the processes that own sockets and reads their socket options.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::mem;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::libc;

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
        (libc::IPPROTO_IP, libc::IP_PKTINFO),
        (libc::IPPROTO_IP, libc::IP_RECVORIGDSTADDR),
        (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
    ];
    let is_set = |(level, option)| {
        let (mut value, mut length) = (0i32, mem::size_of::<i32>() as libc::socklen_t);
        // SAFETY: both pointers refer to local variables, and `length` is the size of `value`.
        let result = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                level,
                option,
                (&raw mut value).cast(),
                &raw mut length,
            )
        };
        result == 0 && value != 0
    };
    Some(options.into_iter().any(is_set))
}

/// Duplicates a socket descriptor from another process without affecting that process
/// (pidfd_getfd(2)).
fn duplicate_fd(pid: i32, descriptor: i32) -> Option<OwnedFd> {
    let own = |number: libc::c_long| {
        let number = i32::try_from(number).ok().filter(|number| *number >= 0)?;
        // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
        Some(unsafe { OwnedFd::from_raw_fd(number) })
    };
    // SAFETY: the syscall takes only integers and returns a descriptor or an error.
    let process = own(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
    // SAFETY: this syscall also takes only integers and returns a descriptor or an error.
    own(unsafe { libc::syscall(libc::SYS_pidfd_getfd, process.as_raw_fd(), descriptor, 0) })
}
