//! Safe wrappers for the calls that std, nix, rustix and socket2 offer only as `unsafe`, or not at
//! all. Outside `rules`, no other module of the product may use `unsafe`.
//!
//! Every public function here must be sound for any arguments.

use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nix::errno::Errno;
use nix::libc::{self, c_int};
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::sys::socket::{LinkAddr, SockaddrLike};
use nix::time::ClockId;
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::{AsyncFd, AsyncFdReadyGuard};

// Processes and threads

/// Gives this thread round-robin real-time scheduling, which new threads and commands inherit.
pub fn set_realtime_priority(priority: i32) -> io::Result<()> {
    set_scheduler(libc::SCHED_RR, priority)
}

/// Drops the real-time priority that this thread has inherited.
pub fn drop_realtime_priority() -> io::Result<()> {
    set_scheduler(libc::SCHED_OTHER, 0)
}

fn set_scheduler(policy: c_int, sched_priority: c_int) -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority };
    // SAFETY: `parameters` outlives the call, which keeps no pointer to it.
    Errno::result(unsafe { libc::sched_setscheduler(0, policy, &raw const parameters) })?;
    Ok(())
}

/// Returns whether a process or thread has real-time priority. The ID 0 stands for this thread.
pub fn has_realtime_priority(id: u32) -> io::Result<bool> {
    // SAFETY: the call takes no pointer.
    let policy = Errno::result(unsafe { libc::sched_getscheduler(id.cast_signed()) })?;

    let policy = policy & !libc::SCHED_RESET_ON_FORK;
    Ok(matches!(policy, libc::SCHED_RR | libc::SCHED_FIFO))
}

/// What a write to a closed pipe or socket does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sigpipe {
    /// The signal ends the process.
    Exit,
    /// The write returns an error.
    Ignore,
}

/// Sets the action for SIGPIPE in the whole process, and returns the former one.
pub fn set_sigpipe(action: Sigpipe) -> Sigpipe {
    let handler = match action {
        Sigpipe::Exit => SigHandler::SigDfl,
        Sigpipe::Ignore => SigHandler::SigIgn,
    };

    // SAFETY: neither action runs a handler, and the former one is never called.
    match unsafe { signal(Signal::SIGPIPE, handler) } {
        Ok(SigHandler::SigDfl) => Sigpipe::Exit,
        _ => Sigpipe::Ignore,
    }
}

/// Counts the forks of a process. It lets tests show that commands are started without one.
pub struct ForkCounter(());

static FORKS: AtomicUsize = AtomicUsize::new(0);

impl ForkCounter {
    /// Starts counting. Call it only once in a process, or each fork counts several times.
    pub fn start() -> io::Result<Self> {
        extern "C" fn count() {
            FORKS.fetch_add(1, Ordering::SeqCst);
        }

        // SAFETY: `count` lives as long as the process, and only changes an atomic.
        match unsafe { libc::pthread_atfork(Some(count), None, None) } {
            0 => Ok(Self(())),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }

    /// Returns the number of forks since the start.
    pub fn count(&self) -> usize {
        FORKS.load(Ordering::SeqCst)
    }
}

// Clocks

/// Returns the clock of this thread's CPU time, in a form that other threads can read too.
pub fn thread_cpu_clock() -> Option<ClockId> {
    let mut id = 0;
    // SAFETY: the calling thread is alive, and `id` outlives the call.
    let error = unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut id) };
    (error == 0).then_some(ClockId::from_raw(id))
}

/// Returns whether a time service keeps the wall clock synchronised.
pub fn is_clock_synchronised() -> bool {
    // SAFETY: `timex` contains only integers, so all zeros is a valid value.
    let mut clock: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: `clock` outlives the call. Its mode is zero, which adjusts nothing.
    let state = unsafe { libc::adjtimex(&raw mut clock) };

    state >= 0 && clock.status & libc::STA_UNSYNC == 0
}

// Files

/// Marks all open files as close-on-exec so that commands do not inherit them. C libraries do not
/// set that flag on their netlink sockets. The call fails on kernels before 5.11, where a command
/// may therefore inherit them.
pub fn set_cloexec_on_all_files() {
    let flags = libc::CLOSE_RANGE_CLOEXEC;
    // SAFETY: the call takes no pointer, and with this flag it closes nothing.
    let _ = unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, flags) };
}

/// Returns the paths that match a pattern of glob(3), sorted by name.
pub fn glob(pattern: &Path) -> Vec<PathBuf> {
    let Ok(pattern) = CString::new(pattern.as_os_str().as_bytes()) else {
        return Vec::new();
    };

    // SAFETY: all zeros is an empty `glob_t`. `glob` fills it with `gl_pathc` valid strings, which
    // are copied before `globfree` releases them. Without `GLOB_TILDE`, it shares no state with
    // other threads.
    unsafe {
        let mut found: libc::glob_t = std::mem::zeroed();
        libc::glob(pattern.as_ptr(), 0, None, &raw mut found);

        let mut paths = Vec::new();
        for index in 0..found.gl_pathc {
            let path = CStr::from_ptr(*found.gl_pathv.add(index));
            paths.push(OsStr::from_bytes(path.to_bytes()).into());
        }

        libc::globfree(&raw mut found);
        paths
    }
}

/// A file that tokio watches until it can be read.
#[derive(Debug)]
pub struct Watched<T> {
    /// Declared first, so that it is dropped while the file is still open.
    registration: AsyncFd<RawFd>,
    file: Arc<T>,
}

impl<T: AsFd> Watched<T> {
    /// Registers a file with the current runtime.
    pub fn new(file: impl Into<Arc<T>>) -> io::Result<Self> {
        let file = file.into();
        let descriptor = T::as_fd(&file).as_raw_fd();

        // SAFETY: `AsFd` keeps the descriptor open for as long as the file is borrowed. Our `Arc`
        // extends that borrow: until the registration has ended, nobody can move, drop or
        // mutably borrow the file.
        let registered = unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) };
        let registration = registered.map_err(io::Error::from)?;
        Ok(Self { registration, file })
    }

    /// Returns the file.
    pub fn file(&self) -> &T {
        &self.file
    }

    /// Waits until the file is readable. It counts as readable until the guard is told otherwise.
    pub async fn readable(&self) -> io::Result<AsyncFdReadyGuard<'_, RawFd>> {
        self.registration.readable().await
    }
}

// Sockets

/// Returns the address of an interface for a packet socket. `ethertype` is in host byte order.
pub fn link_address(index: u32, ethertype: u16) -> LinkAddr {
    let raw = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ethertype.to_be(),
        sll_ifindex: index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        // This address is a placeholder, because a raw frame already contains its destination.
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    let len = size_of_val(&raw) as u32;

    // SAFETY: `raw` is an initialised `sockaddr_ll` that outlives the call, and `len` is its size.
    let address = unsafe { LinkAddr::from_raw((&raw const raw).cast(), Some(len)) };
    address.unwrap_or_else(|| unreachable!("the address has the family AF_PACKET"))
}

/// Returns and resets a packet socket's counts of frames. `tp_packets` includes `tp_drops`.
pub fn take_packet_statistics(socket: impl AsFd) -> io::Result<libc::tpacket_stats> {
    let mut statistics = libc::tpacket_stats {
        tp_packets: 0,
        tp_drops: 0,
    };
    let mut size = size_of_val(&statistics) as u32;

    // SAFETY: `statistics` outlives the call, and `size` is its size.
    Errno::result(unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_STATISTICS,
            (&raw mut statistics).cast(),
            &raw mut size,
        )
    })?;
    Ok(statistics)
}

/// Stops the kernel from copying every outgoing frame to a packet socket, which it does even if
/// the socket's filter rejects them all. Fails before Linux 4.20.
pub fn ignore_outgoing(socket: impl AsFd) -> io::Result<()> {
    set_option(socket, libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, 1)
}

/// Makes a listener hold back each connection until it has data. It lets tests imitate servers
/// that do so.
pub fn defer_accept(listener: impl AsFd, seconds: i32) -> io::Result<()> {
    set_option(listener, libc::IPPROTO_TCP, libc::TCP_DEFER_ACCEPT, seconds)
}

fn set_option(socket: impl AsFd, level: c_int, name: c_int, value: c_int) -> io::Result<()> {
    let descriptor = socket.as_fd().as_raw_fd();
    let size = size_of_val(&value) as u32;

    // SAFETY: `value` outlives the call, and `size` is its size.
    Errno::result(unsafe {
        libc::setsockopt(descriptor, level, name, (&raw const value).cast(), size)
    })?;
    Ok(())
}

// The ethtool ioctl, with the constants of linux/ethtool.h

const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_SFLAGS: u32 = 0x26;
const ETHTOOL_GSSET_INFO: u32 = 0x37;
const ETHTOOL_GFEATURES: u32 = 0x3a;
/// The set of strings that holds the names of the features.
const ETH_SS_FEATURES: u32 = 4;
const ETH_GSTRING_LEN: usize = 32;

/// Returns the few features of a NIC that have an `ETH_FLAG_*` bit.
pub fn ethtool_flags(interface: &str) -> io::Result<u32> {
    let mut request = [ETHTOOL_GFLAGS, 0];
    // SAFETY: the command writes a `struct ethtool_value`, which has two words.
    unsafe { ethtool_ioctl(interface, &mut request) }?;
    Ok(request[1])
}

/// Sets all the features that [`ethtool_flags`] returns.
pub fn set_ethtool_flags(interface: &str, flags: u32) -> io::Result<()> {
    // SAFETY: the command reads a `struct ethtool_value`, which has two words.
    unsafe { ethtool_ioctl(interface, &mut [ETHTOOL_SFLAGS, flags]) }
}

/// Returns the name of each feature that the kernel knows, and whether the NIC has it turned on.
pub fn ethtool_features(interface: &str) -> io::Result<Vec<(String, bool)>> {
    let names = feature_names(interface)?;

    // Each block covers 32 features and has four bitmasks: available, requested, active and fixed.
    let blocks = names.len().div_ceil(32);
    let mut request = vec![0; 2 + blocks * 4];
    request[..2].copy_from_slice(&[ETHTOOL_GFEATURES, blocks as u32]);
    // SAFETY: after the two-word header, the kernel writes at most the requested number of blocks.
    unsafe { ethtool_ioctl(interface, &mut request) }?;

    let masks = request[2..].chunks(4).map(|block| block[2]);
    let states = masks.flat_map(|active| (0..32).map(move |bit| active >> bit & 1 == 1));
    Ok(names.into_iter().zip(states).collect())
}

/// Returns the names of the kernel's features, in the order of their bits.
fn feature_names(interface: &str) -> io::Result<Vec<String>> {
    let count = feature_count(interface)?;
    let mut request = vec![0; 3 + count as usize * ETH_GSTRING_LEN / 4];
    request[..3].copy_from_slice(&[ETHTOOL_GSTRINGS, ETH_SS_FEATURES, count]);
    // SAFETY: after the three-word header, the kernel writes one name for each feature. It may
    // ignore the requested count, but the number of features is fixed when the kernel is built.
    unsafe { ethtool_ioctl(interface, &mut request) }?;

    let bytes: Vec<u8> = request[3..]
        .iter()
        .flat_map(|word| word.to_ne_bytes())
        .collect();
    let names = bytes.chunks(ETH_GSTRING_LEN).map(|padded| {
        let name = padded.iter().take_while(|byte| **byte != 0);
        name.map(|byte| char::from(*byte)).collect()
    });
    Ok(names.collect())
}

fn feature_count(interface: &str) -> io::Result<u32> {
    // The fields are the command, a reserved word, the two-word set mask and the size of the set.
    let mut request = [ETHTOOL_GSSET_INFO, 0, 0, 0, 0];
    let low_mask_word = if cfg!(target_endian = "little") { 2 } else { 3 };
    request[low_mask_word] = 1 << ETH_SS_FEATURES;

    // SAFETY: after the four-word header, the kernel writes one word for the one bit in the mask.
    unsafe { ethtool_ioctl(interface, &mut request) }?;
    Ok(request[4])
}

/// Sends an ethtool request whose first word is the command. The kernel writes the reply into
/// `words`.
///
/// # Safety
///
/// `words` must be large enough for the command's request and for its reply. The kernel is not told
/// the length of the slice.
unsafe fn ethtool_ioctl(interface: &str, words: &mut [u32]) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;

    // SAFETY: `ifreq` contains only integers and raw pointers, so all zeros is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // Leave the last byte as the NUL terminator.
    let name = interface.bytes().take(request.ifr_name.len() - 1);
    for (target, byte) in request.ifr_name.iter_mut().zip(name) {
        *target = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_data = words.as_mut_ptr().cast();

    // SAFETY: the socket is open, `request` and `words` outlive the call, and the caller guarantees
    // that `words` is large enough.
    Errno::result(unsafe {
        libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request)
    })?;
    Ok(())
}
