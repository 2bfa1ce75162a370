//! The requests and responses of the control socket, and the version text.
//!
//! They are JSON. Keys may be added but never renamed, because third-party tools depend on them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_core::report::PROTOCOL_VERSION;
use serde::{Deserialize, Serialize};

pub use onemac_decisions::commands::AdminCommand;
pub use onemac_decisions::message::VERSION;
pub use onemac_director::command::BackendCommand;

pub use crate::observe::status::*;

/// Returns the text that `onemac --version` prints after the binary name.
///
/// Before `onemac restart`, the running agent reads the new binary's version to check that it can
/// take over. It looks for the wire format in the form `(protocol N)`, so those words must stay.
pub fn version_text() -> String {
    let release = env!("CARGO_PKG_VERSION");
    let xdp = if onemac_xdp::BUILT {
        ""
    } else {
        ", built without XDP"
    };

    format!("{release}{xdp}, cluster protocol {PROTOCOL_VERSION}, wire format (protocol {VERSION})")
}

/// Returns whether a binary with this `--version` text can communicate with the other hosts in the
/// cluster.
pub fn is_compatible_version(version: &str) -> bool {
    version.contains(&format!("(protocol {VERSION})"))
}

/// An operator's request to change a real server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendRequest {
    /// Name of the service. `None` selects the only service that has real servers.
    pub service: Option<String>,
    /// Address, address with port, or `local`.
    pub server: String,
    pub command: BackendCommand,
}

/// An operator command, as received on the control socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandRequest {
    /// Host that should execute the command, or `None` for the local host.
    pub host: Option<String>,
    #[serde(rename = "order")]
    pub command: AdminCommand,
}

/// Outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandResponse {
    #[serde(rename = "said")]
    pub message: String,
}

/// Output of `onemac owner --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub client: IpAddr,
    pub service: String,
    pub slice: u32,
    /// Host that owns the slice, or `None` if no host is eligible.
    pub owner: Option<String>,
    /// Host that currently reports accepting the slice. Omitted if no agent was queried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_by: Option<String>,
    /// Hosts that are not serving the service, with the reasons.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub not_serving: BTreeMap<String, String>,
}

/// Output of `onemac slices --json`: the slices of each service, in order.
pub type Slices = BTreeMap<String, Vec<Slice>>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub slice: u32,
    /// Host that owns the slice according to the local view.
    pub owner: Option<String>,
    /// Hosts that report accepting the slice. There is normally one, and none during a handover.
    pub claimed_by: Vec<String>,
}

#[cfg(test)]
mod tests {
    #[test]
    fn previous_release_accepts_the_version_text() {
        assert!(super::version_text().contains("(protocol 7)"));
    }
}
