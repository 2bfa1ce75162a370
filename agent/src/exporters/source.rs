//! Caches the agent's latest responses for exporters, so that the agent is queried only a few times
//! a second regardless of the number of clients.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::control::client;
use crate::observe::events::Event;
use crate::observe::status::Status;
use crate::observe::traffic::{Counters, Rates, Traffic};

/// How long a cached response stays valid.
const CACHE_TTL: Duration = Duration::from_millis(250);

/// A cache of the agent's responses. Clones share the same cache.
#[derive(Clone)]
pub struct AgentCache(Arc<CacheState>);

struct CacheState {
    run_dir: PathBuf,
    status: Copy<Status>,
    events: Copy<Vec<Event>>,
    traffic: Mutex<Traffic>,
    counters: Mutex<Counters>,
}

type QueryResult<T> = Result<Arc<T>, String>;

/// The latest response and the time it was requested. Concurrent readers wait for the same request.
type Copy<T> = Mutex<Option<(Instant, QueryResult<T>)>>;

impl AgentCache {
    /// Creates a cache for the agent that uses this run directory.
    pub fn new(run_dir: PathBuf) -> Self {
        let (status, events, traffic, counters) = Default::default();
        AgentCache(Arc::new(CacheState {
            run_dir,
            status,
            events,
            traffic,
            counters,
        }))
    }

    pub async fn status(&self) -> QueryResult<Status> {
        let copies = Arc::clone(&self.0);
        finish(async move {
            let mut counters = copies.counters.lock().await;
            let complete = |status: &mut Status| {
                status.counters.packets = counters.read();
                // Anyone who can reach the metrics port can read this status.
                status
                    .moving
                    .iter_mut()
                    .for_each(|slice| slice.clients.clear());
            };
            cached_query(&copies.run_dir, &copies.status, "/status", complete).await
        })
        .await
    }

    pub async fn events(&self) -> QueryResult<Vec<Event>> {
        let copies = Arc::clone(&self.0);
        finish(
            async move { cached_query(&copies.run_dir, &copies.events, "/events", |_| ()).await },
        )
        .await
    }

    /// Returns the packet rates, or `None` until there have been two readings.
    pub async fn rates(&self, status: &Status) -> Option<Rates> {
        self.0.traffic.lock().await.read(status)
    }
}

/// Runs a request to completion even if the client that triggered it disconnects.
async fn finish<T: Send + Sync + 'static>(
    request: impl Future<Output = QueryResult<T>> + Send + 'static,
) -> QueryResult<T> {
    tokio::spawn(request)
        .await
        .map_err(|error| error.to_string())?
}

/// Returns the cached response, or queries the agent if it is stale. `complete` fills in values
/// that the agent does not provide.
async fn cached_query<T: DeserializeOwned>(
    run_dir: &std::path::Path,
    copy: &Copy<T>,
    url_path: &str,
    complete: impl FnOnce(&mut T),
) -> QueryResult<T> {
    let mut copy = copy.lock().await;
    if let Some((at, answer)) = &*copy
        && at.elapsed() < CACHE_TTL
    {
        return answer.clone();
    }
    let at = Instant::now();
    let answer = client::get(run_dir, url_path).await.map(|mut answer| {
        complete(&mut answer);
        Arc::new(answer)
    });
    let answer = answer.map_err(|failure| failure.to_string());
    *copy = Some((at, answer.clone()));
    answer
}
