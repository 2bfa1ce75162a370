//! The secondary fence, which consists of tc filters on each macvlan interface. They keep a host
//! from disrupting the cluster while its nftables rules are missing.
//!
//! `nft flush ruleset` removes the slice lookup and the source MAC rewrite. Without the fence, the
//! host would then accept and reset the connections of every other host's clients, and the switch
//! would learn a port for the cluster MAC from its frames.
//!
//! The filters are stateless, so they work even if the agent has hung or crashed. They drop no VIP
//! traffic while the rules are in place, because the rules pass accepted packets to the service
//! interface, and rewrite the source address or mark the frame before tc sees it. The filters are
//! classic BPF, which requires only `CAP_NET_ADMIN`, and they are removed with the interface.
//!
//! On kernels where no chain may hook the interface, a further filter rewrites the source address of
//! marked frames. The service interface's chain would do so too, but it can be missing.
//!
//! They also hide the interface from other daemons. Every broadcast and multicast would otherwise
//! arrive a second time on it, so that a DHCP server replies twice, and Avahi takes its own
//! announcements for a name conflict.
//!
//! Before Linux 6.16, the filters also drop the raw frames that a program such as `arping` sends on
//! the interface.

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};
use nix::errno::Errno;
use nix::libc;
use onemac_linux::bpf::Size::{Byte, Half, Word};
use onemac_linux::bpf::{
    self, Instruction, end, jump_if_at_least, jump_if_equal, load, load_metadata,
};
use onemac_rules::{MacAddr, WILL_BE_MASKED};
use rtnetlink::packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};

use super::link::Links;
use super::source_rewrite;
use crate::config::instance::names;
use crate::kernel::Kernel;
use crate::kernel::frames::filter::{ADVERTISEMENT, ICMPV6, SOLICITATION};
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::TC_FILTERS_UNAVAILABLE;

/// Attributes from linux/pkt_cls.h for a filter's actions, and for the length and instructions of a
/// classic BPF program.
const TCA_BPF_ACT: u16 = 1;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
/// `TC_ACT_UNSPEC`, which lets later filters decide, and `TC_ACT_SHOT`.
const PASS: u32 = u32::MAX;
const DROP: u32 = 2;
/// The results of a filter that has actions.
const MATCH: u32 = u32::MAX;
const NO_MATCH: u32 = 0;
const VERDICT_PRIORITY: u32 = 1;
const REWRITE_PRIORITY: u32 = 2;
/// Offsets of the MAC addresses in a frame.
const DESTINATION: u32 = 0;
const SOURCE: u32 = 6;
/// The MAC addresses of 224.0.0.251 and ff02::fb (RFC 6762).
const MDNS_GROUPS: [MacAddr; 2] = [
    MacAddr([1, 0, 0x5e, 0, 0, 0xfb]),
    MacAddr([0x33, 0x33, 0, 0, 0, 0xfb]),
];

/// A macvlan interface, with what its filters depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FencedInterface {
    pub index: u32,
    pub mac: MacAddr,
    /// The address that replaces `mac` as the source of a frame, unless a chain does that.
    pub masked_as: Option<MacAddr>,
}

/// State in which [`Links::ensure_filters`] found the filters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fence {
    Present,
    Missing,
}

/// What [`Links::ensure_filters`] does with filters that are already attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Existing {
    Keep,
    /// Overwrite them, since they may be for another address or from another version.
    Replace,
}

impl Kernel {
    /// Attaches the secondary fence to these interfaces. The host can still serve without it, so a
    /// failure only raises a warning. Returns a description of each repair.
    pub(crate) async fn ensure_fences(
        &self,
        fenced: &mut Vec<FencedInterface>,
        interfaces: Vec<FencedInterface>,
    ) -> Vec<String> {
        let previously_fenced = std::mem::take(fenced);
        let mut repairs = Vec::new();
        let mut refused = None;
        let mut is_fenced = true;

        for interface in &interfaces {
            let is_known = previously_fenced.contains(interface);
            let existing = if is_known {
                Existing::Keep
            } else {
                Existing::Replace
            };
            let ensure = |filters| {
                self.links
                    .ensure_filters(interface.index, filters, existing)
            };

            let verdicts = ensure(verdict_filters(interface)).await;
            let rewrite = ensure(Vec::from_iter(rewrite_filter(interface))).await;
            if is_known && [verdicts, rewrite].contains(&Ok(Fence::Missing)) {
                repairs.push("a tc filter was missing".into());
            }

            // The fence still covers a flush if the kernel lacks only the module for the rewrite.
            is_fenced &= verdicts.is_ok();
            match verdicts.and(rewrite) {
                Ok(_) => fenced.push(*interface),
                Err(errno) => refused = Some(errno),
            }
        }

        self.gate.set_fenced(is_fenced);
        let fault = refused.map(|errno| KernelFault::TcFiltersRefused {
            interface: names().vip_interface.clone(),
            error: errno.desc().into(),
        });
        self.warnings.set(&TC_FILTERS_UNAVAILABLE, fault);
        repairs
    }
}

impl Links {
    /// Attaches filters to the interface with this index.
    async fn ensure_filters(
        &self,
        index: u32,
        filters: Vec<RouteNetlinkMessage>,
        existing: Existing,
    ) -> Result<Fence, Errno> {
        let flags = match existing {
            Existing::Keep => NLM_F_CREATE | NLM_F_EXCL,
            Existing::Replace => NLM_F_CREATE | NLM_F_REPLACE,
        };

        let mut found = Fence::Present;
        for filter in filters {
            match self.request(filter.clone(), flags).await {
                Err(Errno::EEXIST) => {}
                Ok(()) if existing == Existing::Replace => {}
                Ok(()) => found = Fence::Missing,
                // The interface has no clsact qdisc yet.
                Err(_) => {
                    self.request(clsact(index), NLM_F_CREATE).await?;
                    self.request(filter, flags).await?;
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
    qdisc.header.handle = TcHandle::new(u16::MAX, 0);
    qdisc.attributes.push(TcAttribute::Kind("clsact".into()));
    RouteNetlinkMessage::NewQdisc(qdisc)
}

/// Builds the requests for the filters that pass or drop a frame.
fn verdict_filters(interface: &FencedInterface) -> Vec<RouteNetlinkMessage> {
    let request = |hook, program: &[Instruction]| {
        let returns_verdict = TcFilterBpfOption::Flags(TcBpfFlags::DirectAction);
        filter(
            interface.index,
            hook,
            VERDICT_PRIORITY,
            program,
            returns_verdict,
        )
    };
    vec![
        request(TcHandle::MIN_EGRESS, &egress(interface.mac)),
        request(TcHandle::MIN_INGRESS, &ingress(interface.mac)),
    ]
}

/// Builds the request for the filter that replaces the source of the frames that have passed.
fn rewrite_filter(interface: &FencedInterface) -> Option<RouteNetlinkMessage> {
    let actions = source_rewrite::actions(interface.masked_as?);
    Some(filter(
        interface.index,
        TcHandle::MIN_EGRESS,
        REWRITE_PRIORITY,
        &has_source(interface.mac),
        TcFilterBpfOption::Other(DefaultNla::new(TCA_BPF_ACT, actions)),
    ))
}

fn filter(
    index: u32,
    hook: u16,
    priority: u32,
    program: &[Instruction],
    effect: TcFilterBpfOption,
) -> RouteNetlinkMessage {
    let mut filter = TcMessage::with_index(index.cast_signed());
    filter.header.parent = TcHandle::new(u16::MAX, hook);
    filter.header.handle = TcHandle::new(0, 1);
    filter.header.info = priority << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());

    let options = [
        TcFilterBpfOption::Other(DefaultNla::new(
            TCA_BPF_OPS_LEN,
            (program.len() as u16).to_ne_bytes().into(),
        )),
        TcFilterBpfOption::Other(DefaultNla::new(TCA_BPF_OPS, bpf::encode(program))),
        effect,
    ];
    filter.attributes.push(TcAttribute::Kind("bpf".into()));
    filter
        .attributes
        .push(TcAttribute::Options(options.map(TcOption::Bpf).into()));

    RouteNetlinkMessage::NewFilter(filter)
}

/// Builds the filter that selects the frames from this MAC address.
fn has_source(mac: MacAddr) -> Vec<Instruction> {
    [if_mac(SOURCE, mac, MATCH).as_slice(), &[end(NO_MATCH)]].concat()
}

/// Builds the filter that drops frames whose source address the rules have neither rewritten nor
/// marked for that. It also drops multicast DNS, which would advertise a VIP as the address of this
/// host's name.
fn egress(mac: MacAddr) -> Vec<Instruction> {
    let [mdns4, mdns6] = MDNS_GROUPS.map(|group| if_mac(DESTINATION, group, DROP));
    let if_marked = [
        load_metadata(libc::SKF_AD_MARK),
        jump_if_equal(WILL_BE_MASKED, 0, 1),
        end(PASS),
    ];

    [
        mdns4.as_slice(),
        &mdns6,
        &if_marked,
        &if_mac(SOURCE, mac, DROP),
        &[end(PASS)],
    ]
    .concat()
}

/// Builds the filter that drops client packets. It passes ARP, neighbour discovery, and multicast
/// other than UDP. It also passes replies to local clients and guests, whose source the rules set
/// to the interface's own address.
fn ingress(mac: MacAddr) -> Vec<Instruction> {
    let ipv4 = [
        // First byte of the destination, then the protocol.
        load(Byte, 30),
        jump_if_at_least(224, 0, 3),
        load(Byte, 23),
        jump_if_equal(libc::IPPROTO_UDP as u32, 1, 0),
        end(PASS),
        end(DROP),
    ];

    let ipv6 = [
        // First byte of the destination.
        load(Byte, 38),
        jump_if_equal(0xff, 0, 3),
        // Multicast: the next header.
        load(Byte, 20),
        jump_if_equal(libc::IPPROTO_UDP as u32, 7, 0),
        jump_if_equal(libc::IPPROTO_FRAGMENT as u32, 6, 5),
        // Unicast: the next header, then the ICMPv6 type.
        load(Byte, 20),
        jump_if_equal(ICMPV6, 0, 4),
        load(Byte, 54),
        jump_if_equal(SOLICITATION, 1, 0),
        jump_if_equal(ADVERTISEMENT, 0, 1),
        end(PASS),
        end(DROP),
    ];

    let mut program = Vec::from(if_mac(SOURCE, mac, PASS));
    program.push(load(Half, 12));
    for (ethertype, block) in [(libc::ETH_P_IP, &ipv4[..]), (libc::ETH_P_IPV6, &ipv6)] {
        program.push(jump_if_equal(ethertype as u32, 0, block.len() as u8));
        program.extend(block);
    }
    program.push(end(PASS));
    program
}

/// Builds instructions that return `action` for frames with this MAC address at `offset`.
fn if_mac(offset: u32, MacAddr([a, b, c, d, e, f]): MacAddr, action: u32) -> [Instruction; 5] {
    [
        load(Word, offset),
        jump_if_equal(u32::from_be_bytes([a, b, c, d]), 0, 3),
        load(Half, offset + 4),
        jump_if_equal(u16::from_be_bytes([e, f]).into(), 0, 1),
        end(action),
    ]
}
