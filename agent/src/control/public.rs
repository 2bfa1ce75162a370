//! The status socket, which lets every user run `onemac status --check` and `--nagios`.
//!
//! The agent never reads from it. It sends the results of the check, without the errors of health
//! checks, and closes the connection. Clients are served one at a time from a cache, so that they
//! cannot use up the agent's file descriptors or keep its event loop busy.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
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
        ErrorKind::PermissionDenied => {
            let mode = fs::metadata(run_dir).ok().map(|metadata| metadata.mode());
            failed!(
                "permission denied for {}; {}",
                path.display(),
                access_advice(run_dir, mode)
            )
        }
        ErrorKind::WouldBlock => failed!(
            "too many clients are waiting on {}; try again",
            path.display()
        ),
        _ => client::no_agent(path, &error),
    })
}

/// `mode` is that of the run directory, if this process may read it.
fn access_advice(run_dir: &Path, mode: Option<u32>) -> String {
    const SELINUX: &str = "SELinux probably denies it; run this command through the wrapper in \
                           docs/how-to/monitoring.md#selinux";
    let run_dir = run_dir.display();

    match mode {
        Some(mode) if mode & nix::libc::S_IXOTH == 0 => format!("give {run_dir} the mode 0755"),
        Some(_) => format!("the mode of {run_dir} allows access, so {SELINUX}"),
        None => format!("if all users may enter {run_dir} and the directories above it, {SELINUX}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mode_is_advised_only_if_it_is_wrong() {
        let advice = |mode| access_advice(Path::new("/run/onemac"), mode);
        assert_eq!(advice(Some(0o750)), "give /run/onemac the mode 0755");

        for mode in [Some(0o755), None] {
            assert!(advice(mode).contains("SELinux") && !advice(mode).contains("0755"));
        }
    }
}
