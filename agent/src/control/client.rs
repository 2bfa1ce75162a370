//! Client for the control socket.

use std::path::Path;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::http::request::Builder;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use onemac_linux::sys::{Sigpipe, set_sigpipe};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use super::{DEADLINE_HEADER, socket_path};
use crate::util::clock;
use crate::util::error::{Failure, Result};

/// Response timeout. An agent that takes longer is hung or suspended.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a GET request to the agent that uses this run directory.
pub async fn get<T: DeserializeOwned>(run_dir: &Path, path: &str) -> Result<T> {
    parse_response(run_dir, send(run_dir, Request::get(path), Bytes::new())).await
}

/// Sends a command to the agent that uses this run directory.
pub async fn post<T: DeserializeOwned>(
    run_dir: &Path,
    path: &str,
    body: &impl Serialize,
) -> Result<T> {
    let body = serde_json::to_vec(body).map_err(Failure::failed)?;
    let deadline = clock::now() + RESPONSE_TIMEOUT;
    let request = Request::post(path)
        .header("content-type", "application/json")
        .header(DEADLINE_HEADER, deadline.0);

    parse_response(run_dir, send(run_dir, request, body.into())).await
}

/// Returns whether the control socket is closed to this user.
pub fn is_forbidden(run_dir: &Path) -> bool {
    access(&socket_path(run_dir), AccessFlags::W_OK) == Err(Errno::EACCES)
}

/// Returns the error for a socket on which no agent accepts connections.
pub(super) fn no_agent(socket: &Path, error: &std::io::Error) -> Failure {
    Failure::NoAgent(format!(
        "no agent is listening on {} ({error}); check `systemctl status {}`, or select another \
         agent with --instance or --run-dir",
        socket.display(),
        crate::config::instance::names().unit
    ))
}

/// Guard that ignores SIGPIPE, so that a write returns an error if the agent closes the connection
/// (for example on restart). Otherwise the signal would kill the command silently.
struct IgnoreSigpipeGuard {
    former: Sigpipe,
}

impl IgnoreSigpipeGuard {
    fn new() -> Self {
        let former = set_sigpipe(Sigpipe::Ignore);
        Self { former }
    }
}

impl Drop for IgnoreSigpipeGuard {
    fn drop(&mut self) {
        set_sigpipe(self.former);
    }
}

pub(super) async fn parse_response<T: DeserializeOwned>(
    run_dir: &Path,
    response: impl Future<Output = Result<Bytes>>,
) -> Result<T> {
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, response).await;
    let body = response.map_err(|_| {
        Failure::Unconfirmed(format!(
            "the agent in {} is not responding: it is suspended, hung or waiting for its disk (a \
             hung agent's host stops accepting VIP traffic when its lease expires)",
            run_dir.display()
        ))
    })??;

    serde_json::from_slice(&body).map_err(|e| {
        failed!(
            "cannot parse the agent's response: {e}; the agent and this binary may be different \
             versions"
        )
    })
}

async fn send(run_dir: &Path, request: Builder, body: Bytes) -> Result<Bytes> {
    let _sigpipe_guard = IgnoreSigpipeGuard::new();

    let stream = TokioIo::new(connect(run_dir).await?);
    let (mut sender, connection) = http1::handshake(stream).await.map_err(connection_lost)?;
    tokio::spawn(connection);

    let request = request
        .header("host", "localhost")
        .body(Full::new(body))
        .map_err(Failure::failed)?;
    let response = sender
        .send_request(request)
        .await
        .map_err(connection_lost)?;

    let status = response.status();
    let body = response
        .into_body()
        .collect()
        .await
        .map_err(connection_lost)?;
    body_or_failure(status, body.to_bytes())
}

async fn connect(run_dir: &Path) -> Result<UnixStream> {
    let path = socket_path(run_dir);
    let stream = UnixStream::connect(&path).await;
    stream.map_err(|e| match e.kind() {
        std::io::ErrorKind::PermissionDenied => failed!(
            "permission denied for the control socket {}: {e}; run this command as root (only \
             `onemac status --check` and `--nagios` work for other users)",
            path.display()
        ),
        _ => no_agent(&path, &e),
    })
}

fn connection_lost(error: hyper::Error) -> Failure {
    Failure::Unconfirmed(format!("the connection to the agent was lost: {error}"))
}

fn body_or_failure(status: StatusCode, body: Bytes) -> Result<Bytes> {
    match status {
        StatusCode::OK => Ok(body),
        StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST => {
            Err(Failure::usage(String::from_utf8_lossy(&body)))
        }
        // An agent that exits drops its commands, whether or not they have taken effect.
        StatusCode::GATEWAY_TIMEOUT | StatusCode::SERVICE_UNAVAILABLE => {
            Err(Failure::Unconfirmed(String::from_utf8_lossy(&body).into()))
        }
        _ => Err(Failure::failed(String::from_utf8_lossy(&body))),
    }
}
