//! Instructions of classic BPF, for socket filters and tc filters.
//!
//! A program has the accumulator A, the index register X and a few memory slots. A conditional jump
//! skips `yes` instructions if its test holds for A, and `no` instructions otherwise.

use std::io;
use std::net::IpAddr;

use nix::libc::{
    self, BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JA, BPF_JEQ, BPF_JGE,
    BPF_JGT, BPF_JMP, BPF_JSET, BPF_LD, BPF_LDX, BPF_MEM, BPF_MSH, BPF_RET, BPF_ST, BPF_W,
};
use socket2::{SockFilter, Socket};

/// The offset of the IP header, whatever the type of the interface.
pub const NETWORK_HEADER: u32 = libc::SKF_NET_OFF.cast_unsigned();

/// The number of values that a filter compares at most, because a conditional jump has eight bits.
pub const MAX_COMPARED: usize = 128;

/// A `struct sock_filter`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instruction {
    code: u16,
    yes: u8,
    no: u8,
    value: u32,
}

impl Instruction {
    /// Builds any instruction from its `BPF_*` flags.
    pub fn new(code: u32, yes: u8, no: u8, value: u32) -> Self {
        Self {
            code: code as u16,
            yes,
            no,
            value,
        }
    }
}

/// How much a load reads, in network byte order.
#[derive(Clone, Copy, Debug)]
#[repr(u32)]
pub enum Size {
    /// One byte.
    Byte = BPF_B,
    /// Two bytes.
    Half = BPF_H,
    /// Four bytes.
    Word = BPF_W,
}

/// Makes a program the filter of a socket.
pub fn attach(socket: &Socket, program: &[Instruction]) -> io::Result<()> {
    let filter = program
        .iter()
        .map(|step| SockFilter::new(step.code, step.yes, step.no, step.value));
    socket.attach_filter(&Vec::from_iter(filter))
}

/// Encodes a program for a netlink attribute.
pub fn encode(program: &[Instruction]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for step in program {
        bytes.extend(step.code.to_ne_bytes());
        bytes.extend([step.yes, step.no]);
        bytes.extend(step.value.to_ne_bytes());
    }
    bytes
}

/// Loads A from the packet.
pub fn load(size: Size, offset: u32) -> Instruction {
    statement(BPF_LD | size as u32 | BPF_ABS, offset)
}

/// Loads A from the packet, at X plus `offset`.
pub fn load_indexed(size: Size, offset: u32) -> Instruction {
    statement(BPF_LD | size as u32 | BPF_IND, offset)
}

/// Loads A with one of the packet's `SKF_AD_*` properties.
pub fn load_metadata(field: i32) -> Instruction {
    load(Size::Word, (libc::SKF_AD_OFF + field).cast_unsigned())
}

/// Loads X with the length of the IPv4 header at `offset`.
pub fn load_ipv4_header_length(offset: u32) -> Instruction {
    statement(BPF_LDX | BPF_B | BPF_MSH, offset)
}

/// Loads X with a constant.
pub fn set_index(value: u32) -> Instruction {
    statement(BPF_LDX | BPF_IMM, value)
}

/// Copies A to a memory slot.
pub fn store(slot: u32) -> Instruction {
    statement(BPF_ST, slot)
}

/// Loads A from a memory slot.
pub fn load_stored(slot: u32) -> Instruction {
    statement(BPF_LD | BPF_MEM, slot)
}

/// Keeps only these bits of A.
pub fn and(mask: u32) -> Instruction {
    statement(BPF_ALU | BPF_AND, mask)
}

/// Skips `count` instructions.
pub fn jump(count: u32) -> Instruction {
    statement(BPF_JMP | BPF_JA, count)
}

/// Tests `A == value`.
pub fn jump_if_equal(value: u32, yes: u8, no: u8) -> Instruction {
    Instruction::new(BPF_JMP | BPF_JEQ, yes, no, value)
}

/// Tests `A > value`.
pub fn jump_if_greater(value: u32, yes: u8, no: u8) -> Instruction {
    Instruction::new(BPF_JMP | BPF_JGT, yes, no, value)
}

/// Tests `A >= value`.
pub fn jump_if_at_least(value: u32, yes: u8, no: u8) -> Instruction {
    Instruction::new(BPF_JMP | BPF_JGE, yes, no, value)
}

/// Tests `A & value != 0`.
pub fn jump_if_any_bit(value: u32, yes: u8, no: u8) -> Instruction {
    Instruction::new(BPF_JMP | BPF_JSET, yes, no, value)
}

/// Ends the program. The result of a tc filter is its action.
pub fn end(result: u32) -> Instruction {
    statement(BPF_RET, result)
}

/// Ends a socket filter, and passes this many bytes of the packet.
pub fn capture(bytes: u32) -> Instruction {
    end(bytes)
}

/// Ends a socket filter, and drops the packet.
pub fn reject() -> Instruction {
    end(0)
}

/// Drops the packet unless A holds the last four bytes of one of the addresses. With more than
/// [`MAX_COMPARED`] of them, every packet passes.
pub fn require_address(addresses: &[IpAddr]) -> Vec<Instruction> {
    if addresses.len() > MAX_COMPARED {
        return Vec::new();
    }

    let mut program = Vec::new();
    for (index, address) in addresses.iter().enumerate() {
        let last_bytes = match address {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(address) => address.to_bits() as u32,
        };
        let remaining = (addresses.len() - index) as u8;
        program.push(jump_if_equal(last_bytes, remaining, 0));
    }
    program.push(reject());
    program
}

fn statement(code: u32, value: u32) -> Instruction {
    Instruction::new(code, 0, 0, value)
}
