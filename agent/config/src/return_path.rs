//! Finds NAT services whose replies cannot return through the right director.

use crate::{ClusterConfig, Method, Mode, Note, ServerAddress, Service};

impl ClusterConfig {
    /// Returns a note for each NAT service that needs `gateway` or `snat`.
    pub fn missing_return_paths(&self) -> impl Iterator<Item = Note> {
        self.services
            .iter()
            .filter(|service| self.hosts.len() > 1 && lacks_return_path(service))
            .map(|service| Note {
                what: format!(
                    "service {}: with `method: nat`, each reply must return through the director \
                     that forwarded the request",
                    service.name
                ),
                advice: "set `gateway` to the real servers' default gateway address, or set \
                         `snat: true`"
                    .into(),
            })
    }
}

/// Whether several directors NAT to real servers whose replies can return through at most one of
/// them.
fn lacks_return_path(service: &Service) -> bool {
    let Some(backends) = &service.backends else {
        return false;
    };

    let has_several_directors = service.mode == Mode::Shared && service.hosts.len() != 1;
    let has_remote_server = backends
        .servers
        .iter()
        .any(|server| server.address != ServerAddress::Local);
    let has_return_path = backends.snat || backends.gateway.is_some();
    backends.method == Method::Nat && has_several_directors && has_remote_server && !has_return_path
}
