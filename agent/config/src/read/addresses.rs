//! Parses a service's `addresses`. The rules that relate them to other keys are in
//! `contradictions`.

use crate::address::bits;
use crate::fields::Fields;
use crate::model::ServiceAddress;
use crate::problem::Sink;
use crate::read::{name, read_each, vips};
use crate::schema;
use crate::slot::Slot;
use crate::tree::Value;

pub(super) fn read(slot: &Slot<'_>, sink: &mut Sink) -> Option<Vec<ServiceAddress>> {
    let entries = slot.list(
        "a mapping such as `{ address: 203.0.113.80/24, interface: eth1 }`",
        sink,
    )?;
    read_each(&entries, entry, sink)
}

fn entry(slot: &Slot<'_>, sink: &mut Sink) -> Option<ServiceAddress> {
    if let Value::Scalar { text, .. } = &slot.node.value {
        slot.report_invalid_text(sink, text)
            .hint("name its interface, or put it in `vips` if every host should have it");
        return None;
    }

    let fields = Fields::open(slot, &schema::SERVICE_ADDRESS, sink)?;
    let address = fields.required("address", |slot| vips::reachable(slot, sink));
    let interface = fields.required("interface", |slot| name::interface(slot, sink))?;

    let (address, prefix_length) = address?;
    Some(ServiceAddress {
        address,
        prefix_length: prefix_length.unwrap_or(bits(address)),
        interface,
    })
}
