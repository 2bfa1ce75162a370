//! The status socket, which lets every user run `onemac status --check` and `--nagios`.
//!
//! The agent never reads from it. It sends the results of the check, without the errors of health
//! checks, and closes the connection. Clients are served one at a time from a cache, so that they
//! cannot use up the agent's file descriptors or keep its event loop busy.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use hyper::body::Bytes;
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep};

use super::check::{CheckResults, Errors};
use super::server::{ControlRequest, Queue, dispatch};
use super::{client, public_socket_path};
use crate::util::error::Result;

/// Minimum age at which the results are computed again.
const CACHE_TTL: Duration = Duration::from_millis(100);
/// In a large cluster, the results are kept for this multiple of the time that it took to compute
/// them.
const CACHE_FACTOR: u32 = 20;
/// Pause after each client.
const PAUSE: Duration = Duration::from_millis(5);

/// Answers the clients of the socket until the agent shuts down.
pub(super) async fn serve(listener: UnixListener, requests: Queue) {
    let mut reply = Vec::new();
    let mut expires = Instant::now();

    loop {
        if let Ok((stream, _)) = listener.accept().await {
            let began = Instant::now();
            if began >= expires {
                let Ok(status) = dispatch(requests.clone(), ControlRequest::Status).await else {
                    return;
                };
                let results = CheckResults::new(&status, Errors::Hidden);
                reply = serde_json::to_vec(&results).unwrap_or_default();

                let lifetime = (began.elapsed() * CACHE_FACTOR).clamp(CACHE_TTL, CACHE_TTL * 10);
                expires = Instant::now() + lifetime;
            }

            // The socket is non-blocking, and its buffer holds the whole reply.
            let _ =
                socket2::SockRef::from(&stream).send_with_flags(&reply, nix::libc::MSG_NOSIGNAL);
        }
        sleep(PAUSE).await;
    }
}

/// Reads the results from the agent that uses this run directory.
pub async fn read(run_dir: &Path) -> Result<CheckResults> {
    client::parse_response(run_dir, read_reply(run_dir)).await
}

async fn read_reply(run_dir: &Path) -> Result<Bytes> {
    let path = public_socket_path(run_dir);
    let mut stream = connect(&path, run_dir).await?;

    let mut reply = Vec::new();
    stream
        .read_to_end(&mut reply)
        .await
        .map_err(cannot!("read from {}", path.display()))?;
    if reply.is_empty() {
        return Err(failed!("the agent is shutting down"));
    }
    Ok(reply.into())
}

async fn connect(path: &Path, run_dir: &Path) -> Result<UnixStream> {
    let stream = UnixStream::connect(path).await;
    stream.map_err(|error| match error.kind() {
        ErrorKind::NotFound => failed!(
            "{} does not exist, probably because the agent runs an older release; run this \
             command as root",
            path.display()
        ),
        ErrorKind::PermissionDenied => {
            failed!(
                "permission denied for {}; give {} the mode 0755",
                path.display(),
                run_dir.display()
            )
        }
        ErrorKind::WouldBlock => failed!(
            "too many clients are waiting on {}; try again",
            path.display()
        ),
        _ => client::no_agent(path, &error),
    })
}
