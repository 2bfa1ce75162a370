//! Parses the IPVS idle connection timeouts.

use crate::fields::Fields;
use crate::model::IpvsTimeouts;
use crate::problem::Sink;
use crate::schema;
use crate::slot::Slot;

/// Reads `ipvs_timeouts`.
pub(super) fn read(slot: &Slot<'_>, sink: &mut Sink) -> Option<IpvsTimeouts> {
    let fields = Fields::open(slot, &schema::IPVS_TIMEOUTS, sink)?;
    let tcp = fields.optional("tcp", |slot| slot.seconds(sink));
    let tcpfin = fields.optional("tcpfin", |slot| slot.seconds(sink));
    let udp = fields.optional("udp", |slot| slot.seconds(sink));

    let timeouts = IpvsTimeouts {
        tcp: tcp?,
        tcpfin: tcpfin?,
        udp: udp?,
    };
    if timeouts == IpvsTimeouts::default() {
        slot.report_invalid(sink, "is empty");
        return None;
    }
    Some(timeouts)
}
