//! Shows a director's new flows to the host's input rules, which forwarded packets would bypass.
//!
//! The packet that opens a flow is tagged and delivered locally, untranslated. If it gets past all
//! input chains, it is dropped, and a copy is sent through `lo` to be forwarded. All later TCP
//! segments take the usual path, because a firewall would refuse those of another director's
//! connections.
//!
//! ```text
//! direct: dispatch ─► prerouting ─► input ─► lo ─► dispatch by port ─► real server
//! nat:    prerouting ─► input ─► lo ─► macvlan ─► service interface ─► prerouting ─► real server
//! ```
//!
//! Only the families ip and ip6 can copy a packet in the input hook, so each gets a table. Those
//! tables act only on tagged packets, and name no interface. They therefore do nothing under a
//! release that does not know them, and do not keep a saved ruleset from loading.
//!
//! A host has none of this unless an input rule, or with `direct` an ingress or prerouting rule, can
//! refuse a packet.
//!
//! A frame from the network cannot forge a tag, because it has neither a priority nor a mark. The
//! kernel also clears both in a packet from another network namespace. The kernel sets the flag
//! that forbids fragmentation in the copy, and a reassembled datagram leaves `lo` in fragments.
//!
//! The detour has these consequences for the host's firewall:
//!
//! - The first packet loses one more hop, and its copy on `lo` is untracked.
//! - With `nat`, the kernel can translate a packet only before the input rules. Prerouting
//!   therefore sees the first packet twice, the second time from the host's own MAC address. So do
//!   the input rules if the packet is translated to this host.
//! - A packet can arrive again only on the service interface, so `nat` clients on other interfaces
//!   meet only the forward rules.
//! - A flow is not forwarded if a prerouting or input rule overwrites its priority, or if the
//!   output rules overwrite both its priority and its mark, because these carry the tag.
//! - A SYN proxy does not work, because it would have to see the replies and stay with the
//!   connection.
//!
//! A rule that is too new for the host's libnftnl counts as one that can refuse a packet. The agent
//! notices a new firewall within 15 s.

use super::forward::{Forward, Forwarding, RealServer, ServerLocation};
use crate::desired::local::bridge::had_early_pass;
use crate::desired::local::hairpin::LOOPBACK;
use crate::desired::relay::chains::back;
use crate::desired::slices::lookup::INGRESS_PRIORITY;
use crate::desired::terms::ip::{IpTerms, TCP, UDP};
use crate::desired::terms::quick::{compare_bits, set_destination_mac, set_macs, word};
use crate::desired::tracking::AFTER_CONNTRACK;
use crate::desired::{Plan, accept, chain, drop, goto, hooked, is, is_not, join, jump, rule};
use crate::model::*;

/// Chain that picks the packets which open a flow. The netdev and the inet table each have one.
const NEW_FLOWS: &str = "new_flows";
/// Chain that tags such a packet and delivers it locally, also in both tables.
const TO_INPUT_RULES: &str = "to_input_rules";
const ADMITTED: &str = "admitted";

/// After every input chain of other software, but before conntrack confirms the connection.
const AFTER_INPUT_RULES: i32 = i32::MAX - 1;
/// The lowest priority that a NAT chain can have.
const FIRST_NAT: i32 = -199;

/// The IPv4 flags and fragment offset, and their value if only "don't fragment" is set.
const IP4_FLAGS: RawField = RawField {
    base: Base::Network,
    offset: 6,
    len: 2,
};
const DONT_FRAGMENT: [u8; 2] = [0x40, 0];

/// How far a packet has come. A tag is a packet priority, because the host's CONNMARK rules would
/// overwrite a mark. A copy also has it as its mark, because the host's rules for traffic shaping
/// and a turn through the macvlan interface change the priority.
#[derive(Clone, Copy)]
enum Tag {
    DirectUnchecked = 1,
    DirectAdmitted,
    NatUnchecked,
    NatAdmitted,
    /// Like [`Self::NatAdmitted`], for an IPv4 packet that routers may fragment.
    NatAdmittedFragmentable,
}

impl Plan<'_> {
    /// Whether the new flows of the services with this method pass the input rules.
    pub(crate) fn checks_new_flows(&self, method: Forwarding) -> bool {
        self.wanted.host_firewall.is_bypassed_by(method) && self.uses(method)
    }

    /// Returns the rule for a service's chain, ahead of the choice of a server. Linux 6.1 would
    /// validate a rule in the servers' chains once for each slot.
    pub(super) fn check_before_choice(&self, forward: &Forward) -> Option<Rule> {
        let is_needed = self.checks_new_flows(forward.method) && !has_local_server(forward);
        is_needed.then(check_rule)
    }

    /// Returns the same rule for a server's chain, if the service also has a local server. That
    /// one's flows pass the input rules anyway, and a rate limit would count them twice.
    pub(super) fn check_after_choice(
        &self,
        forward: &Forward,
        server: &RealServer,
    ) -> Option<Rule> {
        let is_needed = self.checks_new_flows(forward.method)
            && has_local_server(forward)
            && server.at != ServerLocation::Local;
        is_needed.then(check_rule)
    }

    /// Returns the rule for a server's chain of closing connections. Any client can enter the
    /// connection maps with a bare ACK, and a SYN that also has FIN or RST then counts as closing.
    pub(super) fn refuse_closing_syn(&self) -> Option<Rule> {
        let why = "The input rules have not seen this SYN.";
        self.checks_new_flows(Forwarding::Direct)
            .then(|| rule(why, "", join(opens_connection(), [drop()])))
    }

    /// Builds the ip and ip6 tables.
    pub(crate) fn admission_tables(&self) -> Vec<Table> {
        if !self.checks_new_flows(Forwarding::Direct) && !self.checks_new_flows(Forwarding::Nat) {
            return Vec::new();
        }

        let tables = self.versions().map(|version| Table {
            family: version.pick([Family::Ip, Family::Ip6]),
            name: self.wanted.table.into(),
            comment: "onemac: forwards new flows after the input rules; see \
                      docs/internals/ruleset.md"
                .into(),
            sets: Vec::new(),
            chains: vec![self.after_input_rules_chain(&version)],
        });
        tables.collect()
    }

    /// Builds the netdev table's chains.
    pub(crate) fn admission_netdev_chains(&self) -> Vec<Chain> {
        if !self.checks_new_flows(Forwarding::Direct) {
            return Vec::new();
        }

        let mut chains = vec![self.direct_new_flows_chain(), self.direct_to_input_chain()];
        chains.extend(self.direct_admitted_chains());
        chains
    }

    /// Builds the inet table's chains.
    pub(crate) fn admission_inet_chains(&self) -> Vec<Chain> {
        let mut chains = Vec::from_iter(self.direct_without_dnat_chain());
        if self.checks_new_flows(Forwarding::Nat) {
            chains.extend([
                self.nat_new_flows_chain(),
                self.nat_to_input_chain(),
                self.resumed_connections_chain(),
            ]);
        }
        chains
    }

    /// Returns the rules for the egress chain of `lo`.
    pub(crate) fn admitted_loopback_rules(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for tag in self.admitted_tags() {
            rules.push(rule(
                "The host's output rules may have changed the priority.",
                "",
                vec![self.has_mark(tag), self.set_tag(tag)],
            ));
        }

        rules.extend(self.nat_reentry_rules());
        rules
    }

    /// Returns the rules that make an admitted packet of a `nat` service arrive once more, because
    /// only prerouting can translate it.
    fn nat_reentry_rules(&self) -> Vec<Rule> {
        if !self.checks_new_flows(Forwarding::Nat) {
            return Vec::new();
        }

        let mut rules = Vec::new();
        if !self.vips4.is_empty() {
            let is_fragmentable = self.has_tag(Tag::NatAdmittedFragmentable);
            let is_whole = is(IP4_FLAGS, Value::Raw(DONT_FRAGMENT.to_vec()));
            rules.push(rule(
                "The kernel has set \"don't fragment\" in the copy.",
                "",
                join(
                    [is_fragmentable.clone(), is_whole],
                    self.enter_again(Tag::NatAdmittedFragmentable),
                ),
            ));
            rules.push(rule(
                "Fragments have no such flag.",
                "",
                vec![is_fragmentable, self.set_tag(Tag::NatAdmitted)],
            ));
        }

        rules.push(rule(
            "A frame that the macvlan interface sends to itself arrives at the service interface.",
            "admitted by the input rules: enter again",
            join(
                [self.has_tag(Tag::NatAdmitted)],
                self.enter_again(Tag::NatAdmitted),
            ),
        ));
        rules
    }

    /// Returns the ingress rules for tagged frames that return from the macvlan interface.
    pub(crate) fn tagged_reentry_rules(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self.checks_new_flows(Forwarding::Nat) && !self.vips4.is_empty() {
            rules.push(rule(
                "Restore the client's flags. Linux 7.3 ignores that write in all other hooks.",
                "",
                vec![
                    self.has_mark(Tag::NatAdmittedFragmentable),
                    Statement::AllowFragmentation,
                    self.set_mark(Tag::NatAdmitted),
                ],
            ));
        }

        for tag in self.reentering_tags() {
            rules.push(rule(
                "A new flow that has passed the slice lookup and the lease already.",
                "",
                join([self.has_mark(tag)], self.deliver_with_tag(tag)),
            ));
        }
        rules
    }

    /// Returns the rules that keep a bridge's early pass from claiming the same frames.
    pub(crate) fn tagged_past_ingress_rules(&self) -> Vec<Rule> {
        let why = "The ingress chain has accepted this new flow.";
        let tags = self.reentering_tags().into_iter();
        tags.map(|tag| self.accept_tagged(why, tag)).collect()
    }

    /// Returns the rule that precedes the exemptions from conntrack.
    pub(crate) fn track_unchecked_rule(&self) -> Option<Rule> {
        let why = "The input rules must see the state `new`. The packet leaves no conntrack entry.";
        self.checks_new_flows(Forwarding::Direct)
            .then(|| self.accept_tagged(why, Tag::DirectUnchecked))
    }

    /// Returns the rules that keep the copies out of the chains for local clients.
    pub(crate) fn skip_admitted_rules(&self) -> Vec<Rule> {
        let why = "A copy of a client's packet that the input rules have admitted.";
        let tags = self.admitted_tags().into_iter();
        tags.map(|tag| self.accept_tagged(why, tag)).collect()
    }

    fn after_input_rules_chain(&self, version: &IpTerms) -> Chain {
        let mut rules = Vec::new();
        if self.checks_new_flows(Forwarding::Direct) {
            let is_direct = [self.has_tag(Tag::DirectUnchecked)];
            rules.push(self.admit(version, is_direct, Tag::DirectAdmitted));
        }

        if self.checks_new_flows(Forwarding::Nat) {
            let is_nat = self.has_tag(Tag::NatUnchecked);
            if version.is_v4 {
                let is_fragmentable = [is_nat.clone(), is(IP4_FLAGS, Value::Raw(vec![0, 0]))];
                rules.push(self.admit(version, is_fragmentable, Tag::NatAdmittedFragmentable));
            }
            rules.push(self.admit(version, [is_nat], Tag::NatAdmitted));
        }

        hooked(
            "after_input_rules",
            HookPoint::Input.with_priority(AFTER_INPUT_RULES),
            "sends the new flows that the input rules have admitted on to the real servers",
            "After the host's firewall, and before a socket gets the packet.",
            rules,
        )
    }

    fn admit(
        &self,
        version: &IpTerms,
        matching: impl IntoIterator<Item = Statement>,
        tag: Tag,
    ) -> Rule {
        let copy = [
            self.set_tag(tag),
            self.set_mark(tag),
            Statement::DuplicateByRoute(version.daddr),
            drop(),
        ];
        rule(
            "The VIP is a local address, so the copy is routed to lo.",
            "",
            join(matching, copy),
        )
    }

    fn direct_new_flows_chain(&self) -> Chain {
        let is_copy = is(Expr::InputName, Value::Name(LOOPBACK.into()));
        let mut rules = vec![rule("It has been admitted.", "", vec![is_copy, back()])];
        rules.extend(opening_packet_rules());

        chain(
            NEW_FLOWS,
            "picks the packets that the input rules must see",
            "Packets of directly routed services that belong to no known connection.",
            rules,
        )
    }

    fn direct_to_input_chain(&self) -> Chain {
        let mut rules = Vec::new();
        if let Some(macvlan) = self.wanted.indexes.macvlan_on_bridge {
            rules.push(rule(
                "The bridge has run the prerouting hooks already, without conntrack.",
                "bridge-nf-call: enter again",
                vec![
                    had_early_pass(),
                    self.set_mark(Tag::DirectUnchecked),
                    set_destination_mac(self.shared_mac()),
                    Statement::ForwardTo(macvlan),
                ],
            ));
        }
        rules.push(rule(
            "Deliver it as if this host served it.",
            "",
            self.deliver_with_tag(Tag::DirectUnchecked),
        ));

        chain(
            TO_INPUT_RULES,
            "shows a new flow to the host's input rules",
            "SYNs and datagrams for real servers.",
            rules,
        )
    }

    /// Builds the chains that forward the copies. They are on the ingress side of `lo`, because
    /// older kernels misplace an IPv4 packet's ports on the egress side.
    fn direct_admitted_chains(&self) -> [Chain; 2] {
        let is_admitted = vec![self.has_tag(Tag::DirectAdmitted), goto(ADMITTED)];
        let entry = hooked(
            "loopback_in",
            HookPoint::Ingress(LOOPBACK.into()).with_priority(INGRESS_PRIORITY),
            "takes the new flows that the input rules have admitted off lo",
            "Every packet that this host has sent to itself.",
            vec![rule("A copy from the input hook.", "", is_admitted)],
        );

        let mut rules = vec![rule(
            "A mark would hide a persistent client.",
            "",
            vec![Statement::SetPriority(0), Statement::SetMark(0)],
        )];
        rules.extend(self.dispatch_by_port());
        rules.push(rule("Fragments are not forwarded.", "", vec![drop()]));

        let admitted = chain(
            ADMITTED,
            "admitted new flows: to a real server",
            "SYNs and datagrams that have passed the input rules.",
            rules,
        );
        [entry, admitted]
    }

    /// Builds the chain that keeps other programs' DNAT rules from taking a directly routed flow.
    /// It would activate conntrack, so a host without that gets it only once it has such rules.
    fn direct_without_dnat_chain(&self) -> Option<Chain> {
        let is_conntrack_active = self.tracked || self.wanted.host_firewall.uses_conntrack;
        if !self.checks_new_flows(Forwarding::Direct) || !is_conntrack_active {
            return None;
        }

        let rules = self.versions().map(|version| {
            let is_unchecked = self.has_tag(Tag::DirectUnchecked);
            keep_destination(&version, Some(is_unchecked))
        });
        Some(hooked(
            "direct_without_dnat",
            HookPoint::Dnat.with_priority(FIRST_NAT),
            "skips this host's published ports for directly routed services",
            "The other segments of a connection bypass DNAT, so its SYN must too.",
            rules.collect(),
        ))
    }

    fn nat_new_flows_chain(&self) -> Chain {
        let is_admitted = self.has_tag(Tag::NatAdmitted);
        let is_from_elsewhere = is_not(Expr::InputName, Value::Name(self.wanted.interface.clone()));
        let mut rules = vec![
            rule(
                "It has been admitted.",
                "",
                vec![is_admitted, Statement::SetPriority(0), back()],
            ),
            rule(
                "A copy can enter again only through the service interface.",
                "",
                vec![is_from_elsewhere, back()],
            ),
        ];
        rules.extend(opening_packet_rules());
        rules.push(rule(
            "The connection may have begun on another director.",
            "",
            vec![is(Expr::L4Proto, TCP), Statement::SetLabel(Label::Resumed)],
        ));

        chain(
            NEW_FLOWS,
            "picks the packets that the input rules must see",
            "Packets of translated services that conntrack does not know.",
            rules,
        )
    }

    fn nat_to_input_chain(&self) -> Chain {
        let mut rules = vec![rule(
            "Tag it for the chain after the input rules.",
            "",
            vec![self.set_tag(Tag::NatUnchecked)],
        )];
        rules.extend(
            self.versions()
                .map(|version| keep_destination(&version, None)),
        );

        chain(
            TO_INPUT_RULES,
            "shows a new flow to the host's input rules",
            "The first packets of flows for real servers.",
            rules,
        )
    }

    /// Builds the chain that closes a way around the input rules. Any client can make conntrack
    /// resume a connection with a bare ACK, and its SYN would then skip the NAT chains.
    fn resumed_connections_chain(&self) -> Chain {
        let allow = [Statement::Assured, accept()];
        let refuse = [
            Statement::HasLabel(Label::Resumed),
            Statement::Counter,
            drop(),
        ];
        let rules = vec![
            rule(
                "The server has confirmed the connection, so its client was admitted once.",
                "",
                join(opens_connection(), allow),
            ),
            rule(
                "The input rules have never seen this connection.",
                "guard: SYN in a resumed connection",
                join(opens_connection(), refuse),
            ),
        ];

        hooked(
            "resumed_connections",
            HookPoint::Prerouting.with_priority(AFTER_CONNTRACK),
            "drops a SYN that would bypass the input rules",
            "Directly after conntrack, which has forgotten a closed connection from the same port.",
            rules,
        )
    }

    /// Returns the tags of the copies.
    fn admitted_tags(&self) -> Vec<Tag> {
        let mut tags = Vec::new();
        if self.checks_new_flows(Forwarding::Direct) {
            tags.push(Tag::DirectAdmitted);
        }
        if self.checks_new_flows(Forwarding::Nat) {
            tags.extend([Tag::NatAdmitted, Tag::NatAdmittedFragmentable]);
        }
        tags
    }

    /// Returns the tags of the frames that can take a turn through the macvlan interface.
    fn reentering_tags(&self) -> Vec<Tag> {
        let is_on_bridge = self.wanted.indexes.macvlan_on_bridge.is_some();

        let mut tags = Vec::new();
        if is_on_bridge && self.checks_new_flows(Forwarding::Direct) {
            tags.push(Tag::DirectUnchecked);
        }
        if self.checks_new_flows(Forwarding::Nat) {
            tags.push(Tag::NatAdmitted);
        }
        tags
    }

    fn enter_again(&self, tag: Tag) -> [Statement; 3] {
        [
            self.set_mark(tag),
            set_macs(self.shared_mac(), self.wanted.interface_mac),
            Statement::ForwardTo(self.wanted.indexes.macvlan),
        ]
    }

    fn deliver_with_tag(&self, tag: Tag) -> Vec<Statement> {
        vec![
            Statement::SetMark(0),
            self.set_tag(tag),
            set_destination_mac(self.wanted.interface_mac),
            Statement::SetPacketTypeHost,
            accept(),
        ]
    }

    fn accept_tagged(&self, why: &str, tag: Tag) -> Rule {
        rule(why, "", vec![self.has_tag(tag), accept()])
    }

    fn has_tag(&self, tag: Tag) -> Statement {
        is(Expr::Priority, Value::Number(self.tag_value(tag)))
    }

    fn set_tag(&self, tag: Tag) -> Statement {
        Statement::SetPriority(self.tag_value(tag))
    }

    fn has_mark(&self, tag: Tag) -> Statement {
        is(Expr::Mark, Value::Number(self.tag_value(tag)))
    }

    fn set_mark(&self, tag: Tag) -> Statement {
        Statement::SetMark(self.tag_value(tag))
    }

    /// Returns a value that differs between the agents of a host. Its lowest four bits are zero,
    /// because they select the band of a queue.
    fn tag_value(&self, tag: Tag) -> u32 {
        // Our other marks differ from the check mark only in its lowest byte.
        let prefix = (self.conntrack_check_mark() ^ 0x100) & !0xff;
        prefix | ((tag as u32) << 4)
    }
}

fn has_local_server(forward: &Forward) -> bool {
    let mut servers = forward.servers.iter();
    servers.any(|server| server.at == ServerLocation::Local)
}

fn check_rule() -> Rule {
    rule(
        "A new flow must pass the host's input rules first.",
        "",
        vec![jump(NEW_FLOWS)],
    )
}

fn opening_packet_rules() -> [Rule; 2] {
    [
        rule(
            "Any datagram can open a flow.",
            "",
            vec![is(Expr::L4Proto, UDP), goto(TO_INPUT_RULES)],
        ),
        rule(
            "Some servers accept a SYN that has other flags too.",
            "",
            join(opens_connection(), [goto(TO_INPUT_RULES)]),
        ),
    ]
}

/// Matches the TCP segments with SYN and without ACK. The flags come first, because the kernel
/// compares them inline.
fn opens_connection() -> [Statement; 2] {
    const SYN: u32 = 0x02 << 16;
    const ACK: u32 = 0x10 << 16;
    [
        compare_bits(word(Base::Transport, 12), SYN | ACK, Op::Eq, SYN),
        is(Expr::L4Proto, TCP),
    ]
}

fn keep_destination(version: &IpTerms, matching: Option<Statement>) -> Rule {
    rule(
        "Only the first translation of a connection counts.",
        "",
        join(matching, [Statement::KeepDestination(version.daddr)]),
    )
}
