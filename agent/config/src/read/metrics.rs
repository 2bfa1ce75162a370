//! Parses the listen address of the metrics HTTP server.

use std::net::{IpAddr, SocketAddr};

use crate::fields::Fields;
use crate::model::Metrics;
use crate::problem::Sink;
use crate::schema;
use crate::slot::{Located, Slot};

/// The port used in suggestions. The config itself has no default port.
const USUAL_PORT: u16 = 9946;

/// Reads `metrics`.
pub(super) fn read(slot: &Slot<'_>, vips: &[Located<IpAddr>], sink: &mut Sink) -> Option<Metrics> {
    let fields = Fields::open(slot, &schema::METRICS, sink)?;
    let listen = fields.required("listen", |slot| listen(slot, vips, sink))?;
    Some(Metrics { listen })
}

fn listen(slot: &Slot<'_>, vips: &[Located<IpAddr>], sink: &mut Sink) -> Option<SocketAddr> {
    let text = slot.text(sink)?;
    let Ok(listen) = text.parse::<SocketAddr>() else {
        let draft = slot.report_invalid_text(sink, text);
        if let Ok(address) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
            draft.hint(format!(
                "the port is missing; did you mean `{}`?",
                SocketAddr::new(address, USUAL_PORT)
            ));
        } else if let Ok(port) = text.trim_start_matches(['*', ':']).parse::<u16>() {
            draft.did_you_mean(format_args!("127.0.0.1:{port}"));
        }
        return None;
    };

    if listen.port() == 0 || listen.ip().is_multicast() {
        slot.report_invalid_text(sink, text);
        return None;
    }

    if let Some(vip) = vips.iter().find(|vip| vip.value == listen.ip()) {
        slot.report_invalid(
            sink,
            format_args!(
                "is `{listen}`, which is on a VIP of this cluster (line {})",
                vip.at.line
            ),
        )
        .expected("a local address that exists on every host")
        .hint(format!(
            "did you mean `127.0.0.1:{0}` or `0.0.0.0:{0}`?",
            listen.port()
        ));
        return None;
    }
    Some(listen)
}
