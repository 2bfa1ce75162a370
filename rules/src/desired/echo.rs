//! Relay mode: returns the test packets of `onemac doctor` to the host that sent them.
//!
//! A test packet is a delivery probe with a fixed payload. It comes back with its IP header unchanged, so it crosses the
//! switch ports of both hosts with a source address that the sender chose, as a relayed packet does.

use super::{Plan, drop, probes::PER_SECOND, relay::from_peer, rule};
use crate::model::*;

/// UDP payload of a test packet that another host must return.
pub const ECHO_REQUEST: [u8; 8] = *b"onemac?!";
/// UDP payload of a returned test packet. It has the same checksum as the request.
pub const ECHO_REPLY: [u8; 8] = *b"?!onemac";
const PAYLOAD: RawField = RawField { base: Base::Transport, offset: 8, len: 8 };

impl Plan<'_> {
    pub(super) fn echo_rules(&self) -> Vec<Rule> {
        let Some(probes) = self.wanted.probes.as_ref().filter(|_| self.wanted.is_relay_mode()) else {
            return Vec::new();
        };
        let with_payload = |payload: [u8; 8], then: Vec<Statement>| {
            let to_port =
                Statement::Compare(Expr::Field(Field::UdpDport), Op::Eq, Value::Number2(probes.port));
            let has_payload = Statement::Compare(Expr::Raw(PAYLOAD), Op::Eq, Value::Raw(payload.into()));
            [vec![to_port, has_payload, from_peer()], then].concat()
        };
        let send_back = vec![
            Statement::Limit(PER_SECOND),
            Statement::SetRaw(PAYLOAD, ECHO_REPLY.into()),
            Statement::AddressToSender,
            Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac),
            Statement::ForwardToIngress,
        ];
        vec![
            rule("Return a test packet of `onemac doctor`.", "", with_payload(ECHO_REQUEST, send_back)),
            rule("`onemac doctor` has already captured it.", "", with_payload(ECHO_REPLY, vec![drop()])),
        ]
    }
}
