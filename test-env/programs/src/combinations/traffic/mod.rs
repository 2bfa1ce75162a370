//! Clients and servers. All of them are sockets of this process, which keeps a case cheap.

mod client;
mod flow;
mod responder;

use std::ops::RangeFrom;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};

pub use self::client::{Client, Kind, Place};
pub use self::flow::Flow;
pub use self::responder::Responder;
use crate::site::Site;

/// A datagram of this size needs three fragments.
const LARGE_BYTES: usize = 3000;
const BUFFER_BYTES: usize = 4096;
const WANTS_LARGE_REPLY: &str = "large";

/// How long a client waits for a reply. TCP retransmits several times meanwhile.
const PATIENCE: Duration = Duration::from_secs(8);
/// How long to listen for replies that should not come.
const GRACE: Duration = Duration::from_millis(100);
/// The time between two requests of one flow.
const REQUEST_INTERVAL: Duration = Duration::from_millis(600);
const TICK: Duration = Duration::from_millis(30);

/// Opens a flow for each client, each with a source port of its own.
pub fn open(
    site: &Site,
    mut clients: Vec<Client>,
    ports: &mut RangeFrom<u16>,
) -> Result<Vec<Flow>> {
    clients.sort_by_cached_key(Client::machine);

    let mut flows = Vec::new();
    for group in clients.chunk_by(|one, next| one.place == next.place) {
        site.machine(&group[0].machine())?.within(|| {
            for client in group {
                let port = ports.next().context("no source port is left")?;
                flows.push(Flow::open(*client, port)?);
            }
            Ok(())
        })?;
    }
    Ok(flows)
}

/// Sends requests on all flows until those for which a reply `is_due` have got one.
pub fn exchange(flows: &mut [Flow], is_due: impl Fn(&Flow) -> bool) {
    flows.iter_mut().for_each(Flow::await_new_reply);
    let is_pending = |flow: &Flow| !flow.is_answered() && !flow.has_ended();

    // Counting ticks keeps a stall of this process from using up the patience.
    for tick in 0..ticks(PATIENCE) {
        let repeats = tick % ticks(REQUEST_INTERVAL) == 0;
        for flow in flows.iter_mut().filter(|flow| is_pending(flow)) {
            if repeats || !flow.has_asked() {
                flow.send();
            }
            flow.receive();
        }

        if !flows.iter().any(|flow| is_pending(flow) && is_due(flow)) {
            break;
        }
        thread::sleep(TICK);
    }

    thread::sleep(GRACE);
    flows.iter_mut().for_each(Flow::receive);
}

/// Keeps the flows sending, evenly spread over time, while `work` runs on this thread.
pub fn talk_during<T>(flows: &mut [Flow], work: impl FnOnce() -> T) -> T {
    let ticks = ticks(REQUEST_INTERVAL);

    thread::scope(|scope| {
        let (_working, finished) = mpsc::channel::<()>();
        scope.spawn(move || {
            for tick in (0..ticks).cycle() {
                if finished.recv_timeout(TICK) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
                for flow in flows.iter_mut().skip(tick).step_by(ticks) {
                    flow.receive();
                    flow.send();
                }
            }
        });
        work()
    })
}

fn ticks(duration: Duration) -> usize {
    (duration.as_millis() / TICK.as_millis()) as usize
}
