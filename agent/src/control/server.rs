//! Server for the control socket. It forwards requests to the event loop, which handles them.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use onemac_core::time::Time;
use onemac_decisions::configs::forecast::Running;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::{
    DEADLINE_HEADER, connections, create_run_dir, public, public_socket_path, socket_path,
};
use crate::control::messages::{
    BackendRequest, CommandRequest, CommandResponse, Owner, Slices, Status,
};
use crate::observe::events::Events;
use crate::observe::history::History;
use crate::util::clock;
use crate::util::error::{Failure, Result};

/// A request to the event loop.
#[derive(Debug)]
pub enum ControlRequest {
    /// Returns the status that may be shown to anyone.
    Status(oneshot::Sender<Status>),
    /// Returns the status together with what failed commands have printed.
    LocalStatus(oneshot::Sender<Status>),
    Slices(oneshot::Sender<Slices>),
    History(oneshot::Sender<History>),
    /// Returns the active configuration in its printed form.
    Config(oneshot::Sender<String>),
    /// Returns the state from which `onemac apply` predicts the effects of a configuration.
    Running(oneshot::Sender<Option<Running>>),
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
    replace_socket(path, mode)
        .map_err(|e| failed!("cannot open the socket {}: {e}", path.display()))
}

fn replace_socket(path: &Path, mode: u32) -> io::Result<UnixListener> {
    // This process holds the host lock, so any existing socket is a stale one from a previous
    // agent.
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }

    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    Ok(listener)
}

/// Opens the control socket and the status socket, and serves them in the background.
pub fn open(run_dir: &Path, events: Events) -> Result<mpsc::Receiver<ControlRequest>> {
    // A small queue is enough for one operator and a few tools. Additional requests wait.
    let (requests, inbox) = mpsc::channel(16);
    let router = router(requests.clone(), events);

    listen(public_socket_path(run_dir), 0o666, move |listener| {
        public::serve(listener, requests.clone())
    })?;
    listen(socket_path(run_dir), 0o600, move |listener| {
        connections::serve(listener, router.clone(), connections::LIMITS)
    })?;
    Ok(inbox)
}

fn router(requests: Queue, events: Events) -> Router {
    Router::new()
        .route("/status", get(local_status))
        .route("/status/public", get(status))
        .route("/slices", get(slices))
        .route("/history", get(history))
        .route("/config", get(config))
        .route("/running", get(running))
        .route("/owner", get(owner))
        .route("/order", post(admin_command))
        .route("/backend", post(backend_command))
        .route("/reload", post(reload))
        .route("/reload/force", post(force_reload))
        .route("/restart", post(restart))
        .route_layer(from_fn(reject_expired))
        .with_state(requests)
        .route("/events", get(|query| list_events(events, query)))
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

            listener = rebind(&path, mode).await;
            tracing::warn!("{} was deleted; the agent has recreated it", path.display());
        }
    });
    Ok(())
}

/// Recreates a socket and its directory, and retries until that succeeds.
async fn rebind(path: &Path, mode: u32) -> UnixListener {
    loop {
        let created = path
            .parent()
            .map_or(Ok(()), create_run_dir)
            .map_err(Failure::failed);
        match created.and_then(|()| bind(path, mode)) {
            Ok(listener) => return listener,
            Err(error) => tracing::debug!("{error}"),
        }
        sleep(SOCKET_CHECK_INTERVAL).await;
    }
}

async fn removed(path: &Path) {
    while path.exists() {
        sleep(SOCKET_CHECK_INTERVAL).await;
    }
}

pub(super) type Queue = mpsc::Sender<ControlRequest>;

async fn status(State(queue): State<Queue>) -> Response {
    handle_query(queue, ControlRequest::Status).await
}

async fn local_status(State(queue): State<Queue>) -> Response {
    handle_query(queue, ControlRequest::LocalStatus).await
}

async fn slices(State(queue): State<Queue>) -> Response {
    handle_query(queue, ControlRequest::Slices).await
}

async fn history(State(queue): State<Queue>) -> Response {
    handle_query(queue, ControlRequest::History).await
}

async fn config(State(queue): State<Queue>) -> Response {
    handle_query(queue, ControlRequest::Config).await
}

async fn running(State(queue): State<Queue>) -> Response {
    handle_query(queue, ControlRequest::Running).await
}

async fn admin_command(State(queue): State<Queue>, Json(body): Json<CommandRequest>) -> Response {
    command(queue, |reply| ControlRequest::Command(body, reply)).await
}

async fn backend_command(State(queue): State<Queue>, Json(body): Json<BackendRequest>) -> Response {
    command(queue, |reply| ControlRequest::Backend(body, reply)).await
}

async fn reload(State(queue): State<Queue>) -> Response {
    command(queue, |reply| ControlRequest::Reload(false, reply)).await
}

async fn force_reload(State(queue): State<Queue>) -> Response {
    command(queue, |reply| ControlRequest::Reload(true, reply)).await
}

async fn restart(State(queue): State<Queue>) -> Response {
    command(queue, ControlRequest::Restart).await
}

#[derive(Deserialize)]
struct OwnerQuery {
    client: IpAddr,
    port: Option<u16>,
    service: Option<String>,
}

async fn owner(State(queue): State<Queue>, Query(query): Query<OwnerQuery>) -> Response {
    let lookup = dispatch(queue, |reply| {
        ControlRequest::Owner(query.client, query.port, query.service, reply)
    });
    match lookup.await {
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
    let deadline = request
        .headers()
        .get(DEADLINE_HEADER)
        .and_then(|at| at.to_str().ok()?.parse().ok().map(Time));
    if deadline.is_some_and(|at| clock::now() >= at) {
        tracing::info!("ignored an operator command because the client had already timed out");
        return shutting_down();
    }

    next.run(request).await
}

async fn command(queue: Queue, request: impl FnOnce(ReplySender) -> ControlRequest) -> Response {
    match dispatch(queue, request).await {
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
    queue: Queue,
    request: fn(oneshot::Sender<T>) -> ControlRequest,
) -> Response {
    match dispatch(queue, request).await {
        Ok(reply) => Json(reply).into_response(),
        Err(_) => shutting_down(),
    }
}

/// Sends a request to the event loop and waits for the reply.
pub(super) async fn dispatch<T>(
    queue: Queue,
    request: impl FnOnce(oneshot::Sender<T>) -> ControlRequest,
) -> Result<T> {
    let (reply, waiting) = oneshot::channel();
    let _ = queue.send(request(reply)).await;
    waiting.await.map_err(Failure::failed)
}

fn shutting_down() -> Response {
    (
        StatusCode::SERVICE_UNAVAILABLE,
        "the agent is shutting down",
    )
        .into_response()
}
