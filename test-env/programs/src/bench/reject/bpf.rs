//! Packet injector: hand-assembled XDP programs that the kernel runs on generated frames.
//!
//! `BPF_PROG_RUN` with `BPF_F_TEST_XDP_LIVE_FRAMES` builds real frames, runs an XDP program on each
//! one and applies its verdict. `XDP_PASS` passes the frame to the network stack as if the
//! interface had received it. No driver is involved, so the measured time covers only the stack and
//! the rules. No BPF library is used, because only a few commands of a single system call are
//! needed.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use anyhow::{Context, Result, ensure};
use nix::libc;

const BPF_MAP_CREATE: libc::c_long = 0;
const BPF_MAP_UPDATE_ELEM: libc::c_long = 2;
const BPF_PROG_LOAD: libc::c_long = 5;
const BPF_PROG_TEST_RUN: libc::c_long = 10;
const BPF_LINK_CREATE: libc::c_long = 28;

const BPF_MAP_TYPE_ARRAY: u32 = 2;
const BPF_PROG_TYPE_XDP: u32 = 6;
const BPF_XDP: u32 = 37;
const XDP_FLAGS_DRV_MODE: u32 = 1 << 2;
const BPF_F_TEST_XDP_LIVE_FRAMES: u32 = 1 << 1;
const BPF_PSEUDO_MAP_FD: u8 = 1;

const HELPER_MAP_LOOKUP_ELEM: i32 = 1;
const HELPER_GET_PRANDOM_U32: i32 = 7;

/// The XDP program's verdict for each frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Dropped by the program itself, before the stack sees it.
    Drop = 1,
    /// Passed to the network stack.
    Pass = 2,
}

/// A range of bytes in a frame that is overwritten for each client.
#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// Offset from the first byte of the Ethernet header.
    pub offset: usize,
    /// Length in bytes, either 2 or 4.
    pub len: usize,
}

/// Size in bytes of a client's row in the map. A row holds the values of all [`Field`]s in order,
/// each padded to 4 bytes.
const CLIENT_BYTES: usize = 20;

/// A BPF instruction (`struct bpf_insn`).
#[repr(C)]
#[derive(Clone, Copy)]
struct Insn {
    code: u8,
    registers: u8,
    offset: i16,
    immediate: i32,
}

const fn insn(code: u8, dst: u8, src: u8, offset: i16, immediate: i32) -> Insn {
    Insn {
        code,
        registers: dst | (src << 4),
        offset,
        immediate,
    }
}

/// Layout of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
#[derive(Default)]
struct LoadAttr {
    prog_type: u32,
    insn_cnt: u32,
    insns: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log_buf: u64,
}

/// Layout of `union bpf_attr` for `BPF_PROG_TEST_RUN`.
#[repr(C)]
#[derive(Default)]
struct RunAttr {
    prog_fd: u32,
    retval: u32,
    data_size_in: u32,
    data_size_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
    ctx_size_in: u32,
    ctx_size_out: u32,
    ctx_in: u64,
    ctx_out: u64,
    flags: u32,
    cpu: u32,
    batch_size: u32,
    padding: u32,
}

/// Layout of `union bpf_attr` for `BPF_MAP_CREATE`.
#[repr(C)]
#[derive(Default)]
struct MapAttr {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
}

/// Layout of `union bpf_attr` for `BPF_MAP_UPDATE_ELEM`.
#[repr(C)]
#[derive(Default)]
struct ElementAttr {
    map_fd: u32,
    padding: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// Layout of the kernel's `struct xdp_md`.
#[repr(C)]
#[derive(Default)]
struct XdpMd {
    data: u32,
    data_end: u32,
    data_meta: u32,
    ingress_ifindex: u32,
    rx_queue_index: u32,
    egress_ifindex: u32,
}

fn bpf<T>(command: libc::c_long, attr: &mut T) -> io::Result<i32> {
    // SAFETY: `attr` is a valid, writable struct with the layout that the kernel expects for this
    // command, and its size is passed along with it. Every pointer in it refers to a buffer that
    // outlives the call.
    let answer = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            std::ptr::from_mut(attr),
            size_of::<T>(),
        )
    };
    match i32::try_from(answer) {
        Ok(fd) if fd >= 0 => Ok(fd),
        _ => Err(io::Error::last_os_error()),
    }
}

fn owned(fd: i32) -> OwnedFd {
    // SAFETY: The kernel has just returned this descriptor, so it has no other owner.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// An XDP program loaded into the kernel.
pub struct Program {
    fd: OwnedFd,
    /// Keeps the client map alive for the lifetime of the program.
    _clients: OwnedFd,
}

impl Program {
    /// Loads a program that rewrites each frame with a randomly chosen row of `clients` and then
    /// returns `action`. The number of rows must be a power of two, and each row holds the bytes of
    /// all `fields` in order.
    ///
    /// # Errors
    /// Returns an error if the kernel rejects the map or the program, or if the rows do not match
    /// the fields.
    pub fn with_random_clients(
        action: Action,
        fields: &[Field],
        clients: &[Vec<u8>],
    ) -> Result<Program> {
        ensure!(
            clients.len().is_power_of_two(),
            "{} clients: not a power of two",
            clients.len()
        );
        ensure!(
            4 * fields.len() <= CLIENT_BYTES,
            "{} fields: at most {}",
            fields.len(),
            CLIENT_BYTES / 4
        );
        let map = client_map(fields, clients)?;
        let end = fields
            .iter()
            .map(|field| field.offset + field.len)
            .max()
            .unwrap_or(0);
        let mut tail = Vec::new();
        for (index, field) in fields.iter().enumerate() {
            let from = (index * 4) as i16;
            let (load, store) = if field.len == 4 {
                (0x61, 0x63)
            } else {
                (0x69, 0x6b)
            };
            tail.push(insn(load, 5, 0, from, 0)); // r5 = *(r0 + from)
            tail.push(insn(store, 2, 5, field.offset as i16, 0)); // *(r2 + offset) = r5
        }
        let beyond = tail.len() as i16;
        let mut code = vec![
            insn(0xbf, 6, 1, 0, 0),                               // r6 = ctx
            insn(0x85, 0, 0, 0, HELPER_GET_PRANDOM_U32),          // r0 = a random number
            insn(0x57, 0, 0, 0, (clients.len() - 1) as i32),      // r0 &= rows - 1
            insn(0x63, 10, 0, -4, 0),                             // key on the stack
            insn(0x18, 1, BPF_PSEUDO_MAP_FD, 0, map.as_raw_fd()), // r1 = map
            insn(0, 0, 0, 0, 0),                                  // (second half)
            insn(0xbf, 2, 10, 0, 0),                              // r2 = frame pointer
            insn(0x07, 2, 0, 0, -4),                              // r2 -= 4
            insn(0x85, 0, 0, 0, HELPER_MAP_LOOKUP_ELEM),          // r0 = &row
            insn(0x15, 0, 0, 5 + beyond, 0), // no row: leave the frame as it is
            insn(0x61, 2, 6, 0, 0),          // r2 = data
            insn(0x61, 3, 6, 4, 0),          // r3 = data_end
            insn(0xbf, 4, 2, 0, 0),          // r4 = data
            insn(0x07, 4, 0, 0, end as i32), // r4 += end of the last field
            insn(0x2d, 4, 3, beyond, 0),     // too short: leave it
        ];
        code.extend(tail);
        code.push(insn(0xb7, 0, 0, 0, action as i32));
        code.push(insn(0x95, 0, 0, 0, 0));
        Ok(Program {
            fd: load(&code)?,
            _clients: map,
        })
    }

    /// Injects `frame` `repeat` times into interface `ifindex` in the caller's network namespace.
    ///
    /// # Errors
    /// Returns an error if the kernel rejects the request because the interface does not exist, the
    /// kernel is older than 5.18, or the frame is shorter than 14 bytes.
    pub fn run(&self, frame: &[u8], ifindex: u32, repeat: u32, batch: u32) -> Result<()> {
        run(self.fd.as_fd(), frame, ifindex, repeat, batch)
    }
}

/// Like [`Program::run`], but for any XDP program.
///
/// # Errors
/// Fails under the same conditions as that method.
pub fn run(
    program: BorrowedFd<'_>,
    frame: &[u8],
    ifindex: u32,
    repeat: u32,
    batch: u32,
) -> Result<()> {
    let mut md = XdpMd {
        data_end: frame.len() as u32,
        ingress_ifindex: ifindex,
        ..XdpMd::default()
    };
    let mut attr = RunAttr {
        prog_fd: program.as_raw_fd() as u32,
        data_size_in: frame.len() as u32,
        data_in: frame.as_ptr() as u64,
        repeat,
        ctx_size_in: size_of::<XdpMd>() as u32,
        ctx_in: std::ptr::from_mut(&mut md) as u64,
        flags: BPF_F_TEST_XDP_LIVE_FRAMES,
        batch_size: batch,
        ..RunAttr::default()
    };
    let done = bpf(BPF_PROG_TEST_RUN, &mut attr);
    done.with_context(|| {
        format!(
            "BPF_PROG_RUN with live frames ({repeat} frames of {} bytes into device {ifindex}); \
             it needs root and kernel 5.18",
            frame.len()
        )
    })?;
    Ok(())
}

/// Returns whether the kernel injects live frames. Some hardened kernels refuse to, even for root.
pub fn supports_live_frames() -> bool {
    const LOOPBACK: u32 = 1;
    load_drop_program()
        .and_then(|program| run(program.as_fd(), &[0; 60], LOOPBACK, 1, 1))
        .is_ok()
}

/// Loads a program that drops every frame.
///
/// # Errors
/// Returns an error if the kernel rejects the program.
pub fn load_drop_program() -> Result<OwnedFd> {
    load(&[
        insn(0xb7, 0, 0, 0, Action::Drop as i32),
        insn(0x95, 0, 0, 0, 0),
    ])
}

/// Attaches a program to an interface in driver mode. It stays attached until the returned link is
/// closed.
///
/// # Errors
/// Returns an error if the driver rejects the program.
pub fn attach(program: BorrowedFd<'_>, ifindex: u32) -> Result<OwnedFd> {
    // Layout of `union bpf_attr` for `BPF_LINK_CREATE`.
    let mut attr = [
        program.as_raw_fd() as u32,
        ifindex,
        BPF_XDP,
        XDP_FLAGS_DRV_MODE,
    ];
    bpf(BPF_LINK_CREATE, &mut attr)
        .map(owned)
        .context("attaching an XDP program")
}

fn load(code: &[Insn]) -> Result<OwnedFd> {
    let mut log = vec![0u8; 64 * 1024];
    let mut attr = LoadAttr {
        prog_type: BPF_PROG_TYPE_XDP,
        insn_cnt: code.len() as u32,
        insns: code.as_ptr() as u64,
        license: c"MIT".as_ptr() as u64,
        log_level: 1,
        log_size: log.len() as u32,
        log_buf: log.as_mut_ptr() as u64,
    };
    let loaded = bpf(BPF_PROG_LOAD, &mut attr).map(owned);
    loaded.with_context(|| {
        let said = String::from_utf8_lossy(&log)
            .trim_end_matches('\0')
            .to_string();
        format!(
            "BPF_PROG_LOAD of the injector ({} instructions); the verifier said: {said}",
            code.len()
        )
    })
}

fn client_map(fields: &[Field], clients: &[Vec<u8>]) -> Result<OwnedFd> {
    let mut create = MapAttr {
        map_type: BPF_MAP_TYPE_ARRAY,
        key_size: 4,
        value_size: CLIENT_BYTES as u32,
        max_entries: clients.len() as u32,
    };
    let map = bpf(BPF_MAP_CREATE, &mut create)
        .map(owned)
        .context("BPF_MAP_CREATE of the clients' map")?;
    for (index, client) in clients.iter().enumerate() {
        let mut value = [0u8; CLIENT_BYTES];
        let mut rest = client.as_slice();
        for (slot, field) in value.as_chunks_mut::<4>().0.iter_mut().zip(fields) {
            let (now, later) = rest
                .split_at_checked(field.len)
                .context("a client's row is too short")?;
            slot[..field.len].copy_from_slice(now);
            rest = later;
        }
        let key = index as u32;
        let mut attr = ElementAttr {
            map_fd: map.as_raw_fd() as u32,
            key: std::ptr::from_ref(&key) as u64,
            value: value.as_ptr() as u64,
            ..ElementAttr::default()
        };
        bpf(BPF_MAP_UPDATE_ELEM, &mut attr)
            .with_context(|| format!("BPF_MAP_UPDATE_ELEM of client {index}"))?;
    }
    Ok(map)
}
