//! Read-only exporters of the agent: the `on_event` command, and HTTP clients of the metrics and
//! status page.
//!
//! They are served by a normal-priority thread that queries the agent through its control socket,
//! like any other client. The thread shares no lock with the event loop, so an exporter can never
//! delay a lease renewal.

mod hook;
mod http;
mod page;
mod source;

use std::path::PathBuf;
use std::thread;

use onemac_checks::{Hook, drop_realtime_priority};
use onemac_config::ClusterConfig;
use tokio::sync::{mpsc, oneshot};

pub use self::hook::Deliveries;
use self::hook::Delivery;
use self::source::AgentCache;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::host::METRICS_UNAVAILABLE;
use crate::observe::warnings::Warnings;
use crate::util::runtime::runtime;

/// Capacity of the message queue to the event loop, which drains it every second.
const QUEUE: usize = 1024;

/// Manages the thread that serves the exporters and collects its results.
#[derive(Default)]
pub struct Exporters {
    running: Option<Running>,
    pub deliveries: Deliveries,
}

struct Running {
    /// The configuration that the thread was started with.
    by: ClusterConfig,
    messages: mpsc::Receiver<ObserverMessage>,
    /// The thread exits when this is dropped.
    _end: oneshot::Sender<()>,
}

/// A message from the exporter thread to the event loop.
enum ObserverMessage {
    Event(Delivery),
    /// Whether the metrics endpoint is listening, or the error if it is not.
    Listening(Result<(), String>),
}

impl Exporters {
    /// Starts serving with this configuration. The command receives the events with an ID greater
    /// than `after`.
    pub fn start(&mut self, config: &ClusterConfig, run_dir: PathBuf, after: u64) {
        let of = |d: &ClusterConfig| (d.on_event.clone(), d.metrics, d.vips.clone());
        if self
            .running
            .as_ref()
            .is_some_and(|running| of(&running.by) == of(config))
        {
            return;
        }
        self.running = None;
        if config.on_event.is_empty() && config.metrics.is_none() {
            return;
        }
        let (sender, messages) = mpsc::channel(QUEUE);
        let (end, ended) = oneshot::channel();
        let serving = serve(config.clone(), run_dir, after, sender.clone());
        let run = move || -> Result<(), String> {
            drop_realtime_priority().map_err(|error| error.to_string())?;
            let runtime = runtime().map_err(|error| error.to_string())?;
            runtime.block_on(async {
                tokio::select! {
                    () = serving => {}
                    _ = ended => {}
                }
            });
            Ok(())
        };
        let failed = sender.clone();
        let started = thread::Builder::new()
            .name("exporters".into())
            .spawn(move || {
                if let Err(why) = run() {
                    let _ = failed.try_send(ObserverMessage::Listening(Err(why)));
                }
            });
        if let Err(why) = started {
            let _ = sender.try_send(ObserverMessage::Listening(Err(why.to_string())));
        }
        self.running = Some(Running {
            by: config.clone(),
            messages,
            _end: end,
        });
    }

    /// Processes the thread's messages. Call this about once a second.
    pub fn check(&mut self, warnings: &Warnings) {
        let Some(running) = &mut self.running else {
            warnings.clear(&METRICS_UNAVAILABLE);
            return self.deliveries.clear_warning(warnings);
        };
        while let Ok(message) = running.messages.try_recv() {
            match message {
                ObserverMessage::Event(delivery) => self.deliveries.count(delivery),
                ObserverMessage::Listening(listens) => {
                    let fault = listens
                        .err()
                        .map(|error| LocalFault::MetricsUnavailable { error });
                    warnings.set(&METRICS_UNAVAILABLE, fault);
                }
            }
        }
        self.deliveries.update_warning(warnings);
    }
}

/// Serves the configured exporters forever.
async fn serve(
    config: ClusterConfig,
    run_dir: PathBuf,
    after: u64,
    sender: mpsc::Sender<ObserverMessage>,
) {
    // Use `try_send` so that this thread never waits for the event loop.
    let listen = async {
        let Some(metrics) = &config.metrics else {
            return;
        };
        let report = |listening| drop(sender.try_send(ObserverMessage::Listening(listening)));
        http::serve(
            metrics.listen,
            &config.vips,
            AgentCache::new(run_dir.clone()),
            report,
        )
        .await;
    };
    let deliver = async {
        if config.on_event.is_empty() {
            return;
        }
        let hook = Hook::new(config.on_event.clone());
        hook::deliver(hook, &run_dir, after, |delivery| {
            drop(sender.try_send(ObserverMessage::Event(delivery)))
        })
        .await;
    };
    tokio::join!(listen, deliver);
    // Unreachable, because at least one exporter is configured and it runs forever.
    std::future::pending().await
}
