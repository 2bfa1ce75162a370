//! Parses the IPVS idle connection timeouts.

use crate::fields::Fields;
use crate::model::IpvsTimeouts;
use crate::problem::Sink;
use crate::read::optional;
use crate::schema;
use crate::slot::Slot;

/// Reads `ipvs_timeouts`.
pub(super) fn read(slot: &Slot<'_>, sink: &mut Sink) -> Option<IpvsTimeouts> {
    let fields = Fields::open(slot, &schema::IPVS_TIMEOUTS, sink)?;
    let mut timeout = |key| optional(fields.get(key), None, |slot| slot.seconds(sink).map(Some));
    let (tcp, tcpfin, udp) = (timeout("tcp"), timeout("tcpfin"), timeout("udp"));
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
