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
//! Before Linux 6.16, a chain on the interface keeps a saved ruleset from loading at boot. So a further
//! filter rewrites the source address of marked frames there. The service interface's chain would do
//! so too, but it can be missing. That filter needs `act_pedit`, which hardened hosts block, and only
//! those get the chain.
//!
//! They also hide the interface from other daemons. Every broadcast and multicast would otherwise
//! arrive a second time on it, so that a DHCP server replies twice, and Avahi takes its own
//! announcements for a name conflict.
//!
//! Without that chain, the filters also drop the raw frames that a program such as `arping` sends on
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

/// What [`Kernel::ensure_fences`] has found.
#[derive(Default)]
pub(crate) struct FenceReport {
    /// A description of each repair.
    pub repairs: Vec<String>,
    /// Whether the kernel refuses only the filter that rewrites the source address, so that a chain
    /// must do that.
    pub lacks_rewrite: bool,
}

/// State in which [`Links::ensure_fence`] found the filters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fence {
    Present,
    Missing,
}

/// What [`Links::ensure_fence`] does with filters that are already attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Existing {
    Keep,
    /// Overwrite them, since they may be for another address or from another version.
    Replace,
}

/// Which of an interface's filters the kernel has refused.
enum Refusal {
    Verdicts(Errno),
    Rewrite,
}

impl Kernel {
    /// Attaches the secondary fence to these interfaces. The host can still serve without it, so a
    /// failure only raises a warning.
    pub(crate) async fn ensure_fences(
        &self,
        fenced: &mut Vec<FencedInterface>,
        interfaces: Vec<FencedInterface>,
    ) -> FenceReport {
        let previously_fenced = std::mem::take(fenced);
        let mut report = FenceReport::default();
        let mut refused = None;

        for interface in &interfaces {
            let is_known = previously_fenced.contains(interface);
            let existing = if is_known {
                Existing::Keep
            } else {
                Existing::Replace
            };

            match self.links.ensure_fence(interface, existing).await {
                Ok(found) => {
                    if is_known && found == Fence::Missing {
                        report.repairs.push("a tc filter was missing".into());
                    }
                    fenced.push(*interface);
                }
                Err(Refusal::Rewrite) => report.lacks_rewrite = true,
                Err(Refusal::Verdicts(errno)) => refused = Some(errno),
            }
        }

        self.gate.set_fenced(refused.is_none());
        let fault = refused.map(|errno| KernelFault::TcFiltersRefused {
            interface: names().vip_interface.clone(),
            error: errno.desc().into(),
        });
        self.warnings.set(&TC_FILTERS_UNAVAILABLE, fault);
        report
    }
}

impl Links {
    /// Attaches the fence, and returns [`FenceReport::lacks_rewrite`].
    pub(crate) async fn lacks_rewrite(&self, interface: &FencedInterface) -> bool {
        let outcome = self.ensure_fence(interface, Existing::Replace).await;
        matches!(outcome, Err(Refusal::Rewrite))
    }

    async fn ensure_fence(
        &self,
        interface: &FencedInterface,
        existing: Existing,
    ) -> Result<Fence, Refusal> {
        let verdicts = self
            .ensure_verdicts(interface, existing)
            .await
            .map_err(Refusal::Verdicts)?;

        let Some(rewrite) = rewrite_filter(interface) else {
            return Ok(verdicts);
        };
        match self.ensure_filter(rewrite, existing).await {
            Ok(Fence::Present) => Ok(verdicts),
            Ok(Fence::Missing) => Ok(Fence::Missing),
            // The module is missing or blocked, or the kernel has no tc actions at all.
            Err(Errno::ENOENT | Errno::EOPNOTSUPP) => Err(Refusal::Rewrite),
            Err(errno) => Err(Refusal::Verdicts(errno)),
        }
    }

    /// Attaches the filters that pass or drop a frame.
    async fn ensure_verdicts(
        &self,
        interface: &FencedInterface,
        existing: Existing,
    ) -> Result<Fence, Errno> {
        let mut found = Fence::Present;
        for filter in verdict_filters(interface) {
            match self.ensure_filter(filter.clone(), existing).await {
                Ok(Fence::Present) => {}
                Ok(Fence::Missing) => found = Fence::Missing,
                // The interface has no clsact qdisc yet.
                Err(_) => {
                    self.request(clsact(interface.index), NLM_F_CREATE).await?;
                    self.ensure_filter(filter, existing).await?;
                    found = Fence::Missing;
                }
            }
        }
        Ok(found)
    }

    async fn ensure_filter(
        &self,
        filter: RouteNetlinkMessage,
        existing: Existing,
    ) -> Result<Fence, Errno> {
        let flags = match existing {
            Existing::Keep => NLM_F_CREATE | NLM_F_EXCL,
            Existing::Replace => NLM_F_CREATE | NLM_F_REPLACE,
        };

        match self.request(filter, flags).await {
            Ok(()) if existing == Existing::Keep => Ok(Fence::Missing),
            Ok(()) | Err(Errno::EEXIST) => Ok(Fence::Present),
            Err(errno) => Err(errno),
        }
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
