//! Detects VIP traffic sent to this host's own MAC address, which means that a router has a wrong neighbour entry. The
//! other hosts do not receive this traffic, so their clients get no reply.

use std::time::Duration;

use super::{PACKET_HOST, Plan, fields::ARP, rule};
use crate::model::*;

/// Set of the MAC addresses of machines that have sent such packets.
pub(crate) const MISDIRECTED: &str = "misdirected";
/// How long a sender stays in the set.
const KEPT: Duration = Duration::from_secs(10);
const MACHINES_MAX: u32 = 64;

impl Plan<'_> {
    pub(super) fn misdirected_set(&self) -> Set {
        Set {
            name: MISDIRECTED.into(),
            key: KeyType::Mac,
            size: Some(MACHINES_MAX),
            timeout: Timeout::All(KEPT),
            data: None,
            filled: ElementSource::ByPackets,
            comment: "who sends to this host's own MAC address: hosts that relay, or a wrong ARP entry"
                .into(),
            why: "Machines that have sent VIP traffic to this host's own MAC address.".into(),
            elements: Vec::new(),
        }
    }

    /// Returns the first rule for accepted packets. ARP requests to this host's own MAC address are ignored, because
    /// the reply corrects the entry.
    pub(super) fn misdirected_rule(&self) -> Rule {
        rule(
            "Sent to this host's own MAC address, by a relaying host or by a router with a wrong neighbour \
             entry.",
            "sent to this host's own MAC address",
            vec![
                Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                Statement::Compare(Expr::Protocol, Op::Ne, ARP),
                Statement::Update(MISDIRECTED.into(), Expr::Field(Field::EtherSaddr)),
            ],
        )
    }
}
