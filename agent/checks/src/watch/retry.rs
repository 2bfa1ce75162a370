//! Repeats a check that has timed out, with more patience. An overloaded server answers correctly
//! in the end, whereas one that waits for a failed upstream server or database does not.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use onemac_config::{CheckKind, Protocol};
use onemac_core::attempt::{Ending, TCP_PATIENCE};

use crate::checker::{Target, check_once};

/// Waiting does not help if a datagram has been dropped, so UDP gets many short tries.
const UDP_TRIES: usize = 20;
const UDP_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct Outcome {
    /// Whether every endpoint has passed.
    pub(super) has_passed: bool,
    pub(super) duration: Duration,
}

pub(super) async fn retry(
    kind: &CheckKind,
    target: &Target,
    endpoints: &[(SocketAddr, Protocol)],
) -> Outcome {
    let started = Instant::now();
    let retries = endpoints
        .iter()
        .map(|&(address, protocol)| passes(kind, target, address, protocol));

    let results = join_all(retries).await;
    Outcome {
        has_passed: !results.contains(&false),
        duration: started.elapsed(),
    }
}

async fn passes(
    kind: &CheckKind,
    target: &Target,
    address: SocketAddr,
    protocol: Protocol,
) -> bool {
    let mut target = Target {
        addresses: vec![address.ip()],
        protocols: vec![protocol],
        ..target.clone()
    };
    if protocol == Protocol::Tcp {
        target.timeout += TCP_PATIENCE;
        return check_once(kind, &target).await.is_ok();
    }

    target.timeout = UDP_TIMEOUT;
    for _ in 0..UDP_TRIES {
        match check_once(kind, &target).await {
            Err(failure) if failure.ending == Ending::TimedOut => {}
            result => return result.is_ok(),
        }
    }
    false
}
