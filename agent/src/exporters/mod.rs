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

use std::path::{Path, PathBuf};
use std::thread;

use onemac_checks::Hook;
use onemac_config::ClusterConfig;
use onemac_linux::sys::drop_realtime_priority;
use tokio::sync::{mpsc, oneshot};

pub use self::hook::Deliveries;
use self::hook::Delivery;
use self::source::AgentCache;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::host::METRICS_UNAVAILABLE;
use crate::observe::warnings::Warnings;
use crate::util::panics::restart_on_panic;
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
    config: ClusterConfig,
    messages: mpsc::Receiver<ExporterMessage>,
    /// The thread exits when this is dropped.
    _end: oneshot::Sender<()>,
}

impl Running {
    /// Returns whether the settings that the exporters use are the same in `config`.
    fn is_up_to_date(&self, config: &ClusterConfig) -> bool {
        self.config.on_event == config.on_event
            && self.config.metrics == config.metrics
            && self.config.client_addresses() == config.client_addresses()
    }
}

/// A message from the exporter thread to the event loop.
enum ExporterMessage {
    Event(Delivery),
    /// Whether the metrics endpoint is listening, or the error if it is not.
    Listening(Result<(), String>),
}

impl Exporters {
    /// Starts serving with this configuration. The command receives the events with an ID greater
    /// than `after`.
    pub fn start(&mut self, config: &ClusterConfig, run_dir: PathBuf, mut after: u64) {
        if let Some(running) = &self.running
            && running.is_up_to_date(config)
        {
            return;
        }

        self.running = None;
        if config.on_event.is_empty() && config.metrics.is_none() {
            return;
        }

        let (sender, messages) = mpsc::channel(QUEUE);
        let (end, mut ended) = oneshot::channel();
        let thread_config = config.clone();
        let thread_sender = sender.clone();
        let run = move || {
            let result = restart_on_panic(|| {
                let serving = serve(&thread_config, &run_dir, &mut after, &thread_sender);
                run_until(&mut ended, serving)
            });
            if result.is_err() {
                let _ = thread_sender.try_send(ExporterMessage::Listening(result));
            }
        };

        let started = thread::Builder::new().name("exporters".into()).spawn(run);
        if let Err(why) = started {
            let _ = sender.try_send(ExporterMessage::Listening(Err(why.to_string())));
        }

        self.running = Some(Running {
            config: config.clone(),
            messages,
            _end: end,
        });
    }

    /// Processes the thread's messages. Call this about once a second.
    pub fn check(&mut self, warnings: &Warnings) {
        let Some(running) = &mut self.running else {
            warnings.clear(&METRICS_UNAVAILABLE);
            self.deliveries.clear_warning(warnings);
            return;
        };

        while let Ok(message) = running.messages.try_recv() {
            match message {
                ExporterMessage::Event(delivery) => self.deliveries.count(delivery),
                ExporterMessage::Listening(result) => {
                    let fault = result
                        .err()
                        .map(|error| LocalFault::MetricsUnavailable { error });
                    warnings.set(&METRICS_UNAVAILABLE, fault);
                }
            }
        }

        self.deliveries.update_warning(warnings);
    }
}

/// Runs `serving` on the current thread, at normal priority, until the sender of `ended` is
/// dropped.
fn run_until(
    ended: &mut oneshot::Receiver<()>,
    serving: impl Future<Output = ()>,
) -> Result<(), String> {
    drop_realtime_priority().map_err(|error| error.to_string())?;
    let runtime = runtime().map_err(|error| error.to_string())?;

    runtime.block_on(async {
        tokio::select! {
            biased;
            _ = ended => {}
            () = serving => {}
        }
    });
    Ok(())
}

/// Serves the configured exporters forever.
async fn serve(
    config: &ClusterConfig,
    run_dir: &Path,
    after: &mut u64,
    sender: &mpsc::Sender<ExporterMessage>,
) {
    // Use `try_send` so that this thread never waits for the event loop.
    let listen = async {
        let Some(metrics) = &config.metrics else {
            return;
        };
        let cache = AgentCache::new(run_dir.into());
        http::serve(
            metrics.listen,
            &config.client_addresses(),
            cache,
            |result| {
                let _ = sender.try_send(ExporterMessage::Listening(result));
            },
        )
        .await;
    };

    let deliver = async {
        if config.on_event.is_empty() {
            return;
        }
        let hook = Hook::new(config.on_event.clone());
        hook::deliver(hook, run_dir, after, |delivery| {
            let _ = sender.try_send(ExporterMessage::Event(delivery));
        })
        .await;
    };

    tokio::join!(listen, deliver);
    // Unreachable, because at least one exporter is configured and it runs forever.
    std::future::pending::<()>().await;
}
