//! The secondary fence, which consists of two tc filters on each macvlan interface. They keep a host from disrupting
//! the cluster while its nftables rules are missing.
//!
//! `nft flush ruleset` removes the slice lookup and the source MAC rewrite. Without the fence, the host would then
//! accept and reset the connections of every other host's clients, and the switch would learn a port for the cluster
//! MAC from its frames.
//!
//! The filters are stateless, so they work even if the agent has hung or crashed. They drop nothing while the rules are
//! in place, because the rules pass accepted packets to the service interface and rewrite the source address before tc
//! sees a frame. The filters are classic BPF, which requires only `CAP_NET_ADMIN`, and they are removed together with
//! the interface.

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcBpfFlags, TcFilterBpfOption, TcHandle, TcMessage, TcOption};
use nix::errno::Errno;
use nix::libc;
use onemac_rules::MacAddr;
use rtnetlink::packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};

use super::Kernel;
use super::link::Links;
use super::packet_filter::{ADVERTISEMENT, ICMPV6, SOLICITATION};
use crate::config::instance::names;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::TC_FILTERS_UNAVAILABLE;

/// Attributes from linux/pkt_cls.h for the length and instructions of a classic BPF program.
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
/// `TC_ACT_UNSPEC`, which lets later filters decide, and `TC_ACT_SHOT`.
const PASS: u32 = u32::MAX;
const DROP: u32 = 2;
const PRIORITY: u32 = 1;

/// State in which [`Links::ensure_fence`] found the filters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fence {
    Present,
    Missing,
}

impl Kernel {
    /// Attaches the secondary fence to these interfaces. The host can still serve without it, so a failure only raises
    /// a warning.
    pub(super) async fn ensure_fences(
        &self,
        fenced: &mut Vec<u32>,
        interfaces: Vec<(u32, MacAddr)>,
        repairs: &mut Vec<String>,
    ) {
        let (before, mut refused) = (std::mem::take(fenced), None);
        for (index, mac) in interfaces {
            let is_known = before.contains(&index);
            match self.links.ensure_fence(index, mac, !is_known).await {
                Ok(Fence::Missing) if is_known => repairs.push("a tc filter was missing".into()),
                Ok(_) => {}
                Err(errno) => {
                    refused = Some(errno);
                    continue;
                }
            }
            fenced.push(index);
        }
        self.gate.set_fenced(refused.is_none());
        let fault = refused.map(|errno| KernelFault::TcFiltersRefused {
            interface: names().vip_interface.clone(),
            error: errno.desc().into(),
        });
        self.warnings.set(&TC_FILTERS_UNAVAILABLE, fault);
    }
}

impl Links {
    /// Attaches the filters to a macvlan interface with this MAC address. If `replace` is set, filters left by a
    /// previous agent are overwritten, since it may have been a different version.
    pub(super) async fn ensure_fence(&self, index: u32, mac: MacAddr, replace: bool) -> Result<Fence, Errno> {
        let flags = NLM_F_CREATE | if replace { NLM_F_REPLACE } else { NLM_F_EXCL };
        let mut found = Fence::Present;
        for (hook, program) in [(TcHandle::MIN_EGRESS, egress(mac)), (TcHandle::MIN_INGRESS, ingress(mac))] {
            let add = || self.request(filter(index, hook, &program), flags);
            match add().await {
                Err(Errno::EEXIST) => {}
                Ok(()) if replace => {}
                Ok(()) => found = Fence::Missing,
                // The interface has no clsact qdisc yet.
                Err(_) => {
                    self.request(clsact(index), NLM_F_CREATE).await?;
                    add().await?;
                    found = Fence::Missing;
                }
            }
        }
        Ok(found)
    }
}

fn clsact(index: u32) -> RouteNetlinkMessage {
    let mut qdisc = TcMessage::with_index(index.cast_signed());
    qdisc.header.parent = TcHandle::CLSACT;
    qdisc.header.handle = TcHandle { major: u16::MAX, minor: 0 };
    qdisc.attributes.push(TcAttribute::Kind("clsact".into()));
    RouteNetlinkMessage::NewQueueDiscipline(qdisc)
}

fn filter(index: u32, hook: u16, program: &[Instruction]) -> RouteNetlinkMessage {
    let mut filter = TcMessage::with_index(index.cast_signed());
    filter.header.parent = TcHandle { major: u16::MAX, minor: hook };
    filter.header.handle = TcHandle { major: 0, minor: 1 };
    filter.header.info = PRIORITY << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
    let options = [
        TcFilterBpfOption::Other(DefaultNla::new(
            TCA_BPF_OPS_LEN,
            (program.len() as u16).to_ne_bytes().into(),
        )),
        TcFilterBpfOption::Other(DefaultNla::new(TCA_BPF_OPS, program.concat())),
        TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
    ];
    filter.attributes.push(TcAttribute::Kind("bpf".into()));
    filter.attributes.push(TcAttribute::Options(options.map(TcOption::Bpf).into()));
    RouteNetlinkMessage::NewTrafficFilter(filter)
}

/// Builds the filter that drops frames whose source address the rules have not rewritten.
fn egress(mac: MacAddr) -> Vec<Instruction> {
    [from(mac, DROP).as_slice(), &[end(PASS)]].concat()
}

/// Builds the filter that drops client packets. It passes ARP, neighbour discovery and multicast. It also passes
/// replies to local clients, whose source the rules set to the interface's own address.
fn ingress(mac: MacAddr) -> Vec<Instruction> {
    let by_protocol = [
        load(libc::BPF_H, 12),
        jump(libc::BPF_JEQ, libc::ETH_P_IP as u32, 0, 2),
        // First byte of the IPv4 destination.
        load(libc::BPF_B, 30),
        jump(libc::BPF_JGE, 224, 8, 9),
        jump(libc::BPF_JEQ, libc::ETH_P_IPV6 as u32, 0, 7),
        // First byte of the IPv6 destination, then the next header and the ICMPv6 type.
        load(libc::BPF_B, 38),
        jump(libc::BPF_JEQ, 0xff, 5, 0),
        load(libc::BPF_B, 20),
        jump(libc::BPF_JEQ, ICMPV6, 0, 4),
        load(libc::BPF_B, 54),
        jump(libc::BPF_JEQ, SOLICITATION, 1, 0),
        jump(libc::BPF_JEQ, ADVERTISEMENT, 0, 1),
        end(PASS),
        end(DROP),
    ];
    [from(mac, PASS).as_slice(), &by_protocol].concat()
}

/// Builds instructions that return `action` for frames with this source address.
fn from(MacAddr([a, b, c, d, e, f]): MacAddr, action: u32) -> [Instruction; 5] {
    [
        load(libc::BPF_W, 6),
        jump(libc::BPF_JEQ, u32::from_be_bytes([a, b, c, d]), 0, 3),
        load(libc::BPF_H, 10),
        jump(libc::BPF_JEQ, u16::from_be_bytes([e, f]).into(), 0, 1),
        end(action),
    ]
}

/// The bytes of a `struct sock_filter`.
type Instruction = [u8; 8];

fn load(size: u32, offset: u32) -> Instruction {
    instruction(libc::BPF_LD | size | libc::BPF_ABS, 0, 0, offset)
}

/// Builds a conditional jump that skips `yes` instructions if the loaded value passes the test, and `no` instructions
/// otherwise.
fn jump(test: u32, value: u32, yes: u8, no: u8) -> Instruction {
    instruction(libc::BPF_JMP | test | libc::BPF_K, yes, no, value)
}

fn end(action: u32) -> Instruction {
    instruction(libc::BPF_RET | libc::BPF_K, 0, 0, action)
}

fn instruction(code: u32, yes: u8, no: u8, value: u32) -> Instruction {
    let ([a, b], [c, d, e, f]) = ((code as u16).to_ne_bytes(), value.to_ne_bytes());
    [a, b, yes, no, c, d, e, f]
}
