//! Read-only observers of the agent: the `on_event` command, and HTTP clients of the metrics and status page.
//!
//! They are served by a normal-priority thread that queries the agent through its control socket, like any other
//! client. The thread shares no lock with the event loop, so an observer can never delay a lease renewal.

mod hook;
mod http;
mod page;
mod source;

use std::path::PathBuf;
use std::thread;

use onemac_checks::{Hook, take_ordinary_priority};
use onemac_config::Definition;
use tokio::sync::{mpsc, oneshot};

pub use self::hook::Deliveries;
use self::hook::Delivery;
use self::source::Source;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::host::METRICS_UNAVAILABLE;
use crate::observe::warnings::Warnings;
use crate::util::runtime::runtime;

/// Capacity of the message queue to the event loop, which drains it every second.
const QUEUE: usize = 1024;

/// Manages the thread that serves the observers and collects its results.
#[derive(Default)]
pub struct Observers {
    running: Option<Running>,
    pub deliveries: Deliveries,
}

struct Running {
    /// The configuration that the thread was started with.
    by: Definition,
    told: mpsc::Receiver<Told>,
    /// The thread exits when this is dropped.
    _end: oneshot::Sender<()>,
}

/// A message from the observer thread to the event loop.
enum Told {
    Event(Delivery),
    /// Whether the metrics endpoint is listening, or the error if it is not.
    Listening(Result<(), String>),
}

impl Observers {
    /// Starts serving with this configuration. The command receives the events with an ID greater than `after`.
    pub fn start(&mut self, definition: &Definition, run_dir: PathBuf, after: u64) {
        let of = |d: &Definition| (d.on_event.clone(), d.metrics, d.vips.clone());
        if self.running.as_ref().is_some_and(|running| of(&running.by) == of(definition)) {
            return;
        }
        self.running = None;
        if definition.on_event.is_empty() && definition.metrics.is_none() {
            return;
        }
        let (tell, told) = mpsc::channel(QUEUE);
        let (end, ended) = oneshot::channel();
        let serving = serve(definition.clone(), run_dir, after, tell.clone());
        let run = move || -> Result<(), String> {
            take_ordinary_priority().map_err(|error| error.to_string())?;
            let runtime = runtime().map_err(|error| error.to_string())?;
            runtime.block_on(async {
                tokio::select! {
                    () = serving => {}
                    _ = ended => {}
                }
            });
            Ok(())
        };
        let failed = tell.clone();
        let started = thread::Builder::new().name("observers".into()).spawn(move || {
            if let Err(why) = run() {
                let _ = failed.try_send(Told::Listening(Err(why)));
            }
        });
        if let Err(why) = started {
            let _ = tell.try_send(Told::Listening(Err(why.to_string())));
        }
        self.running = Some(Running { by: definition.clone(), told, _end: end });
    }

    /// Processes the thread's messages. Call this about once a second.
    pub fn check(&mut self, warnings: &Warnings) {
        let Some(running) = &mut self.running else {
            warnings.set_fault(&METRICS_UNAVAILABLE, None);
            return self.deliveries.forget(warnings);
        };
        while let Ok(told) = running.told.try_recv() {
            match told {
                Told::Event(delivery) => self.deliveries.count(delivery),
                Told::Listening(listens) => {
                    let fault = listens.err().map(|error| LocalFault::MetricsUnavailable { error });
                    warnings.set_fault(&METRICS_UNAVAILABLE, fault);
                }
            }
        }
        self.deliveries.tell(warnings);
    }
}

/// Serves the configured observers forever.
async fn serve(definition: Definition, run_dir: PathBuf, after: u64, tell: mpsc::Sender<Told>) {
    // Use `try_send` so that this thread never waits for the event loop.
    let listen = async {
        let Some(metrics) = &definition.metrics else { return };
        let tell = |listening| drop(tell.try_send(Told::Listening(listening)));
        http::serve(metrics.listen, &definition.vips, Source::new(run_dir.clone()), tell).await;
    };
    let deliver = async {
        if definition.on_event.is_empty() {
            return;
        }
        let hook = Hook::new(definition.on_event.clone());
        hook::deliver(hook, &run_dir, after, |delivery| drop(tell.try_send(Told::Event(delivery)))).await;
    };
    tokio::join!(listen, deliver);
    // Unreachable, because at least one observer is configured and it runs forever.
    std::future::pending().await
}
