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
use crate::observe::history::{self, History};
use crate::observe::status::Status;
use crate::observe::traffic::{Counters, Rates, Traffic};

/// How long a cached response stays valid.
const CACHE_TTL: Duration = Duration::from_millis(250);

/// A cache of the agent's responses. Clones share the same cache.
#[derive(Clone)]
pub struct AgentCache(Arc<CacheState>);

struct CacheState {
    run_dir: PathBuf,
    status: Cached<Status>,
    events: Cached<Vec<Event>>,
    history: Cached<History>,
    traffic: Mutex<Traffic>,
    counters: Mutex<Counters>,
}

type QueryResult<T> = Result<Arc<T>, String>;

/// The latest response and the time it was requested. Concurrent readers wait for the same request.
type Cached<T> = Mutex<Option<(Instant, QueryResult<T>)>>;

impl AgentCache {
    /// Creates a cache for the agent that uses this run directory.
    pub fn new(run_dir: PathBuf) -> Self {
        AgentCache(Arc::new(CacheState {
            run_dir,
            status: Mutex::default(),
            events: Mutex::default(),
            history: Mutex::default(),
            traffic: Mutex::default(),
            counters: Mutex::default(),
        }))
    }

    pub async fn status(&self) -> QueryResult<Status> {
        let cache = Arc::clone(&self.0);
        run_to_completion(async move {
            let mut counters = cache.counters.lock().await;
            cached_query(
                &cache.run_dir,
                &cache.status,
                "/status/public",
                CACHE_TTL,
                |status| {
                    status.counters.packets = counters.read();
                    remove_clients(status);
                },
            )
            .await
        })
        .await
    }

    pub async fn events(&self) -> QueryResult<Vec<Event>> {
        let cache = Arc::clone(&self.0);
        run_to_completion(async move {
            cached_query(&cache.run_dir, &cache.events, "/events", CACHE_TTL, |_| ()).await
        })
        .await
    }

    pub async fn history(&self) -> QueryResult<History> {
        let cache = Arc::clone(&self.0);
        run_to_completion(async move {
            let ttl = history::REFRESH_INTERVAL;
            cached_query(&cache.run_dir, &cache.history, "/history", ttl, |_| ()).await
        })
        .await
    }

    /// Returns the packet rates, or `None` until there have been two readings.
    pub async fn rates(&self, status: &Status) -> Option<Rates> {
        self.0.traffic.lock().await.read(status)
    }
}

/// Removes the clients' addresses, because anyone who can reach the metrics port reads this status.
fn remove_clients(status: &mut Status) {
    for slice in &mut status.moving {
        slice.clients.clear();
    }
    for server in status
        .services
        .iter_mut()
        .flat_map(|service| &mut service.backends)
    {
        server.open_connections = Default::default();
    }
}

/// Runs a request to completion even if the client that triggered it disconnects.
async fn run_to_completion<T: Send + Sync + 'static>(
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
    cached: &Cached<T>,
    url_path: &str,
    ttl: Duration,
    complete: impl FnOnce(&mut T),
) -> QueryResult<T> {
    let mut cached = cached.lock().await;
    if let Some((requested_at, response)) = &*cached
        && requested_at.elapsed() < ttl
    {
        return response.clone();
    }

    let requested_at = Instant::now();
    let response = match client::get(run_dir, url_path).await {
        Ok(mut body) => {
            complete(&mut body);
            Ok(Arc::new(body))
        }
        Err(failure) => Err(failure.to_string()),
    };

    *cached = Some((requested_at, response.clone()));
    response
}
