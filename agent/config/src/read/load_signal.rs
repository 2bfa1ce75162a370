//! Parses a service's `load_signal`.

use crate::fields::Fields;
use crate::model::LoadSignal;
use crate::problem::Sink;
use crate::read::argv;
use crate::read::check::kind::user;
use crate::schema;
use crate::slot::Slot;

pub(super) fn read(slot: &Slot<'_>, sink: &mut Sink) -> Option<LoadSignal> {
    let fields = Fields::open(slot, &schema::LOAD_SIGNAL, sink)?;

    let command = fields.required("command", |slot| argv::read(slot, sink));
    let user = fields.optional("user", |slot| user(slot, sink));
    let timeout = fields.duration_or("timeout", LoadSignal::TIMEOUT, sink);

    Some(LoadSignal {
        command: command?,
        user: user?,
        timeout: timeout?,
    })
}
