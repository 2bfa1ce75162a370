//! Parses the settings for connection synchronisation between directors.

use crate::fields::Fields;
use crate::model::ConnectionSync;
use crate::problem::Sink;
use crate::read::name;
use crate::schema;
use crate::slot::Slot;

/// Reads `sync`.
pub(super) fn read(slot: &Slot<'_>, sink: &mut Sink) -> Option<ConnectionSync> {
    let fields = Fields::open(slot, &schema::SYNC, sink)?;
    let interface = fields.required("interface", |slot| name::interface(slot, sink));
    // The kernel treats ID 0 as matching all groups.
    let id = fields.required("id", |slot| slot.number(sink));

    Some(ConnectionSync {
        interface: interface?,
        id: u8::try_from(id?).ok()?,
    })
}
