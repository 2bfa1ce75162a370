//! Finds the rules of other software that exempt a packet from conntrack.

use std::ops::ControlFlow::{self, Break, Continue};

use nftnl::nftnl_sys::libc;

use super::{
    DEPTH, Firewall, Packet, Table,
    packet::{Field, TCP_FLAGS_OFFSET},
    step::{Match, Step, Verdict},
};

impl Firewall {
    /// Returns the rule that is certain to exempt this packet from conntrack, such as
    /// "rule 2 of chain `ip raw PREROUTING`".
    pub fn notrack_rule(&self, packet: &Packet) -> Option<String> {
        for (base, table, name) in self.base_chains(packet, packet.kind()) {
            let is_first_hook = matches!(
                base.hook as i32,
                libc::NF_INET_PRE_ROUTING | libc::NF_INET_LOCAL_OUT
            );
            let is_before_conntrack = is_first_hook && base.priority < libc::NF_IP_PRI_CONNTRACK;

            if is_before_conntrack
                && let Break(Some(rule)) = table.find_notrack(name, packet, DEPTH)
            {
                return Some(rule);
            }
        }
        None
    }
}

impl Table {
    /// Breaks with the rule, or with `None` if the packet may be accepted before it reaches one.
    fn find_notrack(&self, name: &str, packet: &Packet, depth: u32) -> ControlFlow<Option<String>> {
        let chain = match self.chains.get(name) {
            Some(chain) if depth > 0 => chain,
            _ => return Break(None),
        };

        for (number, rule) in (1..).zip(&chain.rules) {
            let (matches, verdict) = self.evaluate_rule(rule, packet);
            // A SYN proxy exempts only the SYN, and conntrack still learns the connection.
            if matches == Match::No || rule.iter().any(loads_tcp_flags) {
                continue;
            }

            let is_certain = matches == Match::Yes;
            if is_certain && rule.contains(&Step::NoTrack) {
                return Break(Some(format!(
                    "rule {number} of chain `{} {name}`",
                    self.name
                )));
            }

            match verdict {
                Some(Verdict::Jump(to)) if is_certain => {
                    self.find_notrack(&to, packet, depth - 1)?;
                }
                Some(Verdict::Goto(to)) if is_certain => {
                    return self.find_notrack(&to, packet, depth - 1);
                }
                Some(Verdict::Return | Verdict::Goto(_)) => return Continue(()),
                Some(Verdict::Accept | Verdict::Unknown) => return Break(None),
                _ => {}
            }
        }
        Continue(())
    }
}

fn loads_tcp_flags(step: &Step) -> bool {
    let Step::Load(Field::Payload(base, offset, _), _) = step else {
        return false;
    };
    *base as i32 == libc::NFT_PAYLOAD_TRANSPORT_HEADER && *offset as usize == TCP_FLAGS_OFFSET
}
