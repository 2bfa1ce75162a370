//! What `--wait` has in common for `onemac backend drain` and `onemac backend resume`.

use std::time::Duration;

use crate::control::messages::{Backend, BackendRequest, Service};
use crate::director::{changes, pool};

/// Interval between polls of the agent.
pub const POLL: Duration = Duration::from_secs(1);

pub fn is_selected(service: &Service, request: &BackendRequest) -> bool {
    request
        .service
        .as_ref()
        .is_none_or(|name| service.name == *name)
}

pub fn is_called(backend: &Backend, server: &str) -> bool {
    match changes::parse(server) {
        Some((address, port)) => {
            backend.address == pool::format_server(address, None)
                && (port.is_none() || port == backend.port)
        }
        None => backend
            .name
            .as_ref()
            .is_some_and(|name| name.eq_ignore_ascii_case(server)),
    }
}
