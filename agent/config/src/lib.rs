//! Parses and validates the cluster configuration, a single YAML file that is identical on every
//! host.
//!
//! [`parse`] turns the text into a [`ClusterConfig`], or into [`Problems`], which lists all errors
//! in the file at once. Each error has the file, line and column, what was expected, and the
//! closest valid name. The crate is pure: it does not access files, clocks or the network.
//!
//! Parsing proceeds in stages: `tree` (converts text to nodes with positions) → `schema` (lists the
//! keys of each section) → `fields` and `slot` (validate one mapping and one value) → `read/*` (one
//! file per config section, including the rules that relate sections) → [`ClusterConfig`]. `print`
//! does the reverse.
//!
//! The crate deliberately avoids serde's derive, which stops at the first error and yields numbers
//! without the text that the user typed (`0x50`, `1e3`). Instead, the tree is built from the events
//! of the parser underlying serde-saphyr, which preserves the raw text.

#![forbid(unsafe_code)]
#![cfg_attr(
    not(test),
    warn(
        clippy::match_bool,
        clippy::needless_for_each,
        clippy::manual_let_else,
        clippy::semicolon_if_nothing_returned
    )
)]

mod address;
mod bytes;
mod check_type;
mod companions;
mod contradictions;
mod decode;
mod duration;
mod fields;
mod foreign_keys;
mod invisible;
mod json_schema;
mod keywords;
mod limits;
mod mac;
mod model;
mod nearest;
mod notes;
mod print;
mod problem;
mod program;
mod quotes;
mod read;
mod return_path;
mod schema;
mod slot;
mod syntax;
mod tree;

pub use address::unreachable_reason as address_fault;
pub use bytes::BytePattern;
pub use companions::Companion;
pub use decode::decode;
pub use duration::parse_argument as parse_duration;
pub use json_schema::json_schema;
pub use keywords::{
    Affinity, AllFailed, Balance, Engine, Flag, Keyword, Link, Method, Mode, Partition, Portless,
    Protocol, Rcode, RecordType, Role, Scheduler, Track, TunnelType, Xdp,
};
pub use limits::*;
pub use mac::{MacAddr, MacParseError};
pub use model::{
    Backends, Check, CheckKind, CheckRole, CheckTest, ClientCertificate, ClusterConfig,
    ConnectionSync, Gateway, Host, IpvsTimeouts, LoadSignal, Metrics, Netmask, PortRange, Quorum,
    RoleHook, Server, ServerAddress, Service, ServiceAddress, ServiceHost, ServiceRoute,
    SorryServer, Timing, TlsOptions, Tunnel,
};
pub use notes::Note;
pub use print::services_to_yaml;
pub use problem::{Problem, Problems};
pub use program::{base_name, program_name};
pub use read::GOSSIP_PLACEHOLDER;

/// Parses and validates a cluster configuration.
///
/// `file_name` is only used in messages, and no file is opened. Relative paths in the result (such
/// as [`ClusterConfig::secret_file`]) are returned as written. The caller must resolve them against
/// the directory of the config file.
///
/// # Errors
///
/// Returns [`Problems`] with all errors in file order. If the text is not valid YAML, only the
/// syntax error is reported, because the rest cannot be trusted.
///
/// # Examples
///
/// ```
/// let text = r#"
/// cluster: pair
/// secret_file: secret.key
/// vips: [198.51.100.80]
/// hosts:
///   - { name: web1, gossip: "198.51.100.81:7953", interface: eth0 }
///   - { name: web2, gossip: "198.51.100.82:7953", interface: eth0 }
/// "#;
/// let config = onemac_config::parse("cluster.yaml", text)?;
/// assert_eq!(config.hosts.len(), 2);
///
/// let misspelled = text.replace("vips", "vip");
/// let problems = onemac_config::parse("cluster.yaml", &misspelled).unwrap_err();
/// assert!(problems.to_string().contains("cluster.yaml:4"));
/// # Ok::<(), onemac_config::Problems>(())
/// ```
pub fn parse(file_name: &str, text: &str) -> Result<ClusterConfig, Problems> {
    parse_file(file_name, text).map(|file| file.config)
}

/// A configuration, and what only its file shows.
#[derive(Clone, Debug)]
pub struct ConfigFile {
    /// The settings, with defaults in place of the keys that the file leaves out.
    pub config: ClusterConfig,
    /// Whether the file has the key `link`.
    pub is_link_explicit: bool,
}

/// Like [`parse`], but also tells a default from a setting with the same value.
///
/// # Errors
///
/// See [`parse`].
pub fn parse_file(file_name: &str, text: &str) -> Result<ConfigFile, Problems> {
    let mut sink = problem::Sink::default();
    let file = tree::build(text, &mut sink).and_then(|root| read::file(&root, &mut sink));
    if let Some(file) = file
        && sink.is_empty()
    {
        return Ok(file);
    }

    // The other errors are probably only consequences of these characters.
    let mut causes = problem::Sink::default();
    invisible::report(text, &mut causes);
    let errors = if causes.is_empty() { sink } else { causes };
    Err(errors.into_problems(file_name, text))
}
