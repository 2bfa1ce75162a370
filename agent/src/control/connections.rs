//! Accepts the connections of the control socket, and limits their number and their idle time, so
//! that clients cannot use up the agent's file descriptors.
//!
//! A connection carries one request. It is idle while the agent waits for the client, to send the
//! request or to read the response. Only idle connections are ever closed, so a slow command or a
//! long poll always gets its response. Clients that run for long, such as `onemac top`, connect
//! again for each request.

use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

#[derive(Clone, Copy)]
pub(super) struct Limits {
    connections: usize,
    /// How long a connection may be idle.
    idle: Duration,
    /// How long a connection may be idle while a new client waits for its place.
    idle_when_full: Duration,
}

/// With these, even a full listen queue of 4,096 idle clients is cleared before a command times
/// out.
pub(super) const LIMITS: Limits = Limits {
    connections: 128,
    idle: Duration::from_mins(1),
    idle_when_full: Duration::from_millis(100),
};

/// Maximum size of a request's body. The largest is that of `onemac apply`.
const MAX_BODY_BYTES: usize = 2 << 20;
/// Delay before trying again to accept a client, or to find a place for it.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// When a connection became idle, or `None` while the agent handles its request.
type IdleSince = Option<Instant>;

struct Connection {
    task: JoinHandle<()>,
    idle_since: watch::Receiver<IdleSince>,
}

/// Serves the clients of the socket forever.
pub(super) async fn serve(listener: UnixListener, router: Router, limits: Limits) {
    let mut connections = Vec::new();

    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // This happens, for example, when the process runs out of file descriptors.
            sleep(RETRY_DELAY).await;
            continue;
        };
        make_room(&mut connections, limits).await;

        let (state, idle_since) = watch::channel(Some(Instant::now()));
        let task = tokio::spawn(serve_connection(stream, router.clone(), state, limits.idle));
        connections.push(Connection { task, idle_since });
    }
}

/// Waits until there is a place for another connection, and closes an idle one if necessary.
async fn make_room(connections: &mut Vec<Connection>, limits: Limits) {
    loop {
        connections.retain(|connection| !connection.task.is_finished());
        if connections.len() < limits.connections {
            return;
        }

        let oldest_idle = connections.iter().position(|connection| {
            let idle_since = *connection.idle_since.borrow();
            idle_since.is_some_and(|since| since.elapsed() >= limits.idle_when_full)
        });
        let Some(index) = oldest_idle else {
            sleep(RETRY_DELAY).await;
            continue;
        };

        // The socket is closed only when the task has ended.
        let task = connections.remove(index).task;
        task.abort();
        let _ = task.await;
    }
}

async fn serve_connection(
    stream: UnixStream,
    router: Router,
    state: watch::Sender<IdleSince>,
    idle_limit: Duration,
) {
    let service = service_fn(|request| respond(request, router.clone(), &state));
    let connection = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);

    tokio::select! {
        // After a stall of the agent, a request that has arrived comes before the timeout.
        biased;
        // An error means that the client has disconnected, or does not speak HTTP.
        _ = connection => {}
        () = wait_until_idle_for(idle_limit, state.subscribe()) => {}
    }
}

async fn wait_until_idle_for(limit: Duration, mut idle_since: watch::Receiver<IdleSince>) {
    loop {
        let has_changed = matches!(timeout(limit, idle_since.changed()).await, Ok(Ok(())));
        if !has_changed && idle_since.borrow().is_some() {
            return;
        }
    }
}

async fn respond(
    request: Request<Incoming>,
    router: Router,
    state: &watch::Sender<IdleSince>,
) -> Result<Response, !> {
    // A client that withholds the body is idle too, so the router gets only complete requests.
    let (head, body) = request.into_parts();
    let request = match to_bytes(Body::new(body), MAX_BODY_BYTES).await {
        Ok(body) => Request::from_parts(head, Body::from(body)),
        Err(error) => return Ok((StatusCode::BAD_REQUEST, error.to_string()).into_response()),
    };

    state.send_replace(None);
    let response = TowerToHyperService::new(router).call(request);
    let response = response.await;
    state.send_replace(Some(Instant::now()));
    response
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const SHORT: Duration = Duration::from_millis(50);
    const NEVER: Duration = Duration::from_hours(1);
    /// Only a failing test waits for this long.
    const PATIENCE: Duration = Duration::from_secs(30);

    /// The ways in which a client can keep the agent waiting.
    const STALLED_REQUESTS: [&str; 4] = [
        "",
        "GET / HT",
        "GET / HTTP/1.1\r\ncontent-length: 9\r\n\r\n",
        "GET /large HTTP/1.1\r\n\r\n",
    ];
    /// More than a socket's buffer holds.
    const LARGE_BYTES: usize = 16 << 20;

    struct Server {
        socket: PathBuf,
        _dir: tempfile::TempDir,
    }

    impl Server {
        fn start(idle: Duration, idle_when_full: Duration) -> Self {
            let slow = || async {
                sleep(SHORT * 5).await;
                "done"
            };
            let router = Router::new()
                .route("/", get(|| async { "done" }))
                .route("/slow", get(slow))
                .route("/large", get(|| async { vec![0_u8; LARGE_BYTES] }));
            let limits = Limits {
                connections: 2,
                idle,
                idle_when_full,
            };

            let dir = tempfile::tempdir().unwrap();
            let socket = dir.path().join("socket");
            tokio::spawn(serve(UnixListener::bind(&socket).unwrap(), router, limits));
            Server { socket, _dir: dir }
        }

        async fn send(&self, request: &str) -> UnixStream {
            let mut stream = UnixStream::connect(&self.socket).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            stream
        }
    }

    /// Returns what the server has sent before it closed the connection.
    async fn read_until_closed(mut stream: UnixStream) -> Vec<u8> {
        let mut received = Vec::new();
        let closed = timeout(PATIENCE, stream.read_to_end(&mut received)).await;
        assert!(closed.is_ok(), "the connection is still open");
        received
    }

    /// Fills the server with stalled clients, and expects it to drop them for a new one.
    async fn assert_drops_stalled_clients(server: &Server) {
        for request in STALLED_REQUESTS {
            let first = server.send(request).await;
            let _others = [server.send(request).await, server.send(request).await];

            let operator = server.send("GET / HTTP/1.1\r\n\r\n").await;
            assert!(read_until_closed(operator).await.ends_with(b"done"));
            assert!(read_until_closed(first).await.len() < LARGE_BYTES);
        }
    }

    #[tokio::test]
    async fn idle_clients_make_room_for_a_new_one() {
        assert_drops_stalled_clients(&Server::start(NEVER, SHORT)).await;
    }

    #[tokio::test]
    async fn idle_clients_time_out() {
        assert_drops_stalled_clients(&Server::start(SHORT, NEVER)).await;
    }

    #[tokio::test]
    async fn slow_requests_outlast_both_limits() {
        let server = Server::start(SHORT, SHORT);

        let mut clients = Vec::new();
        for _ in 0..5 {
            clients.push(server.send("GET /slow HTTP/1.1\r\n\r\n").await);
        }
        for client in clients {
            assert!(read_until_closed(client).await.ends_with(b"done"));
        }
    }
}
