//! Copies of the agent's last answers, for observers. With any number of readers, the agent is asked a few times a second.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::control::client;
use crate::control::messages::Status;
use crate::observe::events::Event;
use crate::observe::traffic::{Counters, Rates, Traffic};

/// Time for which a copy is used.
const FRESH: Duration = Duration::from_millis(250);

/// The copies. Clones share them.
#[derive(Clone)]
pub struct Source(Arc<Copies>);

struct Copies {
    run_dir: PathBuf,
    status: Copy<Status>,
    events: Copy<Vec<Event>>,
    traffic: Mutex<Traffic>,
    counters: Mutex<Counters>,
}

type Answer<T> = Result<Arc<T>, String>;

/// The last answer, and when it was asked for. Readers that come meanwhile wait for the same one.
type Copy<T> = Mutex<Option<(Instant, Answer<T>)>>;

impl Source {
    /// The agent of this run directory.
    pub fn new(run_dir: PathBuf) -> Self {
        let (status, events, traffic, counters) = Default::default();
        Source(Arc::new(Copies { run_dir, status, events, traffic, counters }))
    }

    pub async fn status(&self) -> Answer<Status> {
        let copies = Arc::clone(&self.0);
        finish(async move {
            let mut counters = copies.counters.lock().await;
            let complete = |status: &mut Status| status.counters.packets = counters.read();
            ask(&copies.run_dir, &copies.status, "/status", complete).await
        })
        .await
    }

    pub async fn events(&self) -> Answer<Vec<Event>> {
        let copies = Arc::clone(&self.0);
        finish(async move { ask(&copies.run_dir, &copies.events, "/events", |_| ()).await }).await
    }

    /// Packet rates; `None` before two readings.
    pub async fn rates(&self, status: &Status) -> Option<Rates> {
        self.0.traffic.lock().await.read(status)
    }
}

/// Finishes a request, even if the reader that asked for it has gone.
async fn finish<T: Send + Sync + 'static>(
    asking: impl Future<Output = Answer<T>> + Send + 'static,
) -> Answer<T> {
    tokio::spawn(asking).await.map_err(|error| error.to_string())?
}

/// `complete` adds values to an answer that the agent does not have.
async fn ask<T: DeserializeOwned>(
    run_dir: &std::path::Path,
    copy: &Copy<T>,
    question: &str,
    complete: impl FnOnce(&mut T),
) -> Answer<T> {
    let mut copy = copy.lock().await;
    if let Some((at, answer)) = &*copy
        && at.elapsed() < FRESH
    {
        return answer.clone();
    }
    let at = Instant::now();
    let answer = client::ask(run_dir, question).await.map(|mut answer| {
        complete(&mut answer);
        Arc::new(answer)
    });
    let answer = answer.map_err(|failure| failure.to_string());
    *copy = Some((at, answer.clone()));
    answer
}
