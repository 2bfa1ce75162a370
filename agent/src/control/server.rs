//! Server for the control socket. It forwards requests to the event loop, which handles them.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use onemac_core::time::Time;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::{DEADLINE_HEADER, create_run_dir, public, public_socket_path, socket_path};
use crate::control::messages::{
    BackendRequest, CommandRequest, CommandResponse, Owner, Slices, Status,
};
use crate::observe::events::Events;
use crate::util::clock;
use crate::util::error::{Failure, Result};

/// A request to the event loop.
#[derive(Debug)]
pub enum ControlRequest {
    Status(oneshot::Sender<Status>),
    Slices(oneshot::Sender<Slices>),
    /// Returns the active configuration in its printed form.
    Config(oneshot::Sender<String>),
    /// Looks up the host that owns a client. The client receives an error if the service does not
    /// exist.
    Owner(
        IpAddr,
        Option<u16>,
        Option<String>,
        oneshot::Sender<std::result::Result<Owner, String>>,
    ),
    Command(CommandRequest, ReplySender),
    /// Changes a real server on every host.
    Backend(BackendRequest, ReplySender),
    /// Reloads the configuration. The flag forces the reload even if no host would be serving
    /// afterwards.
    Reload(bool, ReplySender),
    /// Restarts the agent process, keeping the same incarnation.
    Restart(ReplySender),
}

/// Channel that returns the result of a command to the operator.
pub type ReplySender = oneshot::Sender<Result<String>>;

/// Maximum time that a long poll for events is held open. Clients time out after five seconds.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which to check that the socket file still exists.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Creates a socket with the given file mode.
fn bind(path: &Path, mode: u32) -> Result<UnixListener> {
    let cannot = |e: std::io::Error| failed!("cannot open the socket {}: {e}", path.display());
    // This process holds the host lock, so any existing socket is a stale one from a previous
    // agent.
    match fs::remove_file(path) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(cannot(e)),
        _ => {}
    }
    let listener = UnixListener::bind(path).map_err(cannot)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(cannot)?;
    Ok(listener)
}

/// Opens the control socket and the status socket, and serves them in the background.
pub fn open(run_dir: &Path, events: Events) -> Result<mpsc::Receiver<ControlRequest>> {
    // A small queue is enough for one operator and a few tools. Additional requests wait.
    let (requests, inbox) = mpsc::channel(16);
    let reload = |force| {
        post(move |State(to): Loop| command(to, move |reply| ControlRequest::Reload(force, reply)))
    };
    let router = Router::new()
        .route(
            "/status",
            get(|State(to): Loop| handle_query(to, ControlRequest::Status)),
        )
        .route(
            "/slices",
            get(|State(to): Loop| handle_query(to, ControlRequest::Slices)),
        )
        .route(
            "/config",
            get(|State(to): Loop| handle_query(to, ControlRequest::Config)),
        )
        .route("/owner", get(owner))
        .route(
            "/order",
            post(|State(to): Loop, Json(it)| command(to, |to| ControlRequest::Command(it, to))),
        )
        .route(
            "/backend",
            post(|State(to): Loop, Json(it)| command(to, |to| ControlRequest::Backend(it, to))),
        )
        .route("/reload", reload(false))
        .route("/reload/force", reload(true))
        .route(
            "/restart",
            post(|State(to): Loop| command(to, ControlRequest::Restart)),
        )
        .route_layer(from_fn(reject_expired))
        .with_state(requests.clone())
        .route("/events", get(|query| list_events(events, query)));
    listen(public_socket_path(run_dir), 0o666, move |listener| {
        public::serve(listener, requests.clone())
    })?;
    listen(socket_path(run_dir), 0o600, move |listener| {
        let server = axum::serve(listener, router.clone());
        async {
            if let Err(error) = server.await {
                tracing::error!("the control socket server stopped: {error}");
            }
        }
    })?;
    Ok(inbox)
}

/// Creates a socket and serves it in the background. If the socket is deleted, it is recreated,
/// along with its directory if necessary.
fn listen<F: Future<Output = ()> + Send>(
    path: PathBuf,
    mode: u32,
    serve: impl Fn(UnixListener) -> F + Send + 'static,
) -> Result<()> {
    let mut listener = bind(&path, mode)?;
    tokio::spawn(async move {
        loop {
            tokio::select! {
                () = serve(listener) => return,
                () = removed(&path) => {}
            }
            listener = loop {
                let created = path
                    .parent()
                    .map_or(Ok(()), create_run_dir)
                    .map_err(Failure::failed);
                match created.and_then(|()| bind(&path, mode)) {
                    Ok(listener) => break listener,
                    Err(error) => tracing::debug!("{error}"),
                }
                sleep(SOCKET_CHECK_INTERVAL).await;
            };
            tracing::warn!("{} was deleted; the agent has recreated it", path.display());
        }
    });
    Ok(())
}

async fn removed(path: &Path) {
    while path.exists() {
        sleep(SOCKET_CHECK_INTERVAL).await;
    }
}

pub(super) type Queue = mpsc::Sender<ControlRequest>;
type Loop = State<Queue>;

#[derive(Deserialize)]
struct OwnerQuery {
    client: IpAddr,
    port: Option<u16>,
    service: Option<String>,
}

async fn owner(State(to): Loop, Query(query): Query<OwnerQuery>) -> Response {
    match dispatch(to, |reply| {
        ControlRequest::Owner(query.client, query.port, query.service, reply)
    })
    .await
    {
        Ok(Ok(owner)) => Json(owner).into_response(),
        Ok(Err(why)) => (StatusCode::NOT_FOUND, why).into_response(),
        Err(_) => shutting_down(),
    }
}

#[derive(Deserialize)]
struct EventsQuery {
    /// Return only events with an ID greater than this.
    #[serde(default)]
    after: u64,
    /// Wait for an event if there are none yet.
    #[serde(default)]
    wait: bool,
}

async fn list_events(events: Events, Query(query): Query<EventsQuery>) -> Response {
    let EventsQuery { after, wait } = query;
    if wait {
        let _ = tokio::time::timeout(LONG_POLL_TIMEOUT, events.wait(after)).await;
    }
    Json(events.after(after)).into_response()
}

/// Rejects commands whose client has already timed out. This happens after the agent has stalled,
/// and the client may have taken other action in the meantime.
async fn reject_expired(request: Request, next: Next) -> Response {
    let gives_up = request
        .headers()
        .get(DEADLINE_HEADER)
        .and_then(|at| at.to_str().ok()?.parse().ok().map(Time));
    if gives_up.is_some_and(|at| clock::now() >= at) {
        tracing::info!("ignored an operator command because the client had already timed out");
        return shutting_down();
    }
    next.run(request).await
}

async fn command(to: Queue, request: impl FnOnce(ReplySender) -> ControlRequest) -> Response {
    match dispatch(to, request).await {
        Ok(Ok(message)) => Json(CommandResponse { message }).into_response(),
        Ok(Err(Failure::Usage(why) | Failure::File(why))) => {
            (StatusCode::BAD_REQUEST, why).into_response()
        }
        Ok(Err(Failure::Unconfirmed(why))) => (StatusCode::GATEWAY_TIMEOUT, why).into_response(),
        Ok(Err(why)) => (StatusCode::CONFLICT, why.to_string()).into_response(),
        Err(_) => shutting_down(),
    }
}

async fn handle_query<T: Serialize>(
    to: Queue,
    request: fn(oneshot::Sender<T>) -> ControlRequest,
) -> Response {
    dispatch(to, request)
        .await
        .map_or_else(|_| shutting_down(), |reply| Json(reply).into_response())
}

/// Sends a request to the event loop and waits for the reply.
pub(super) async fn dispatch<T>(
    to: Queue,
    request: impl FnOnce(oneshot::Sender<T>) -> ControlRequest,
) -> Result<T> {
    let (reply, waiting) = oneshot::channel();
    let _ = to.send(request(reply)).await;
    waiting.await.map_err(Failure::failed)
}

fn shutting_down() -> Response {
    (
        StatusCode::SERVICE_UNAVAILABLE,
        "the agent is shutting down",
    )
        .into_response()
}
