//! Health checks for the services on this host. A check sends a request to the VIPs from the host
//! itself, as a client would.
//!
//! [`Checker::check_once`] runs a check once and reports why it failed. [`Runner`] runs many checks
//! on a schedule, on a thread with normal priority. The results are interpreted elsewhere
//! (`onemac_core::health`).
//!
//! The server being checked may be broken in any way, so each attempt has a timeout, reads a
//! bounded number of bytes, and uses a bounded number of sockets or processes.
//!
//! This crate deliberately avoids name resolution (addresses and users come from the configuration
//! and `/etc/passwd`), worker threads for a second runtime, and `fork`, which would hold the memory
//! locks of the whole process.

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

mod argument_mask;
mod bounded;
mod checker;
mod deadline;
mod dns;
mod exec;
mod failure;
mod feedback;
mod helper_shell;
mod hook_log;
mod http;
mod killer;
mod lasting;
mod launch;
mod local_output;
mod own_address;
mod own_target;
mod permissions;
mod request_first;
mod runner;
mod running;
mod sandbox;
mod smtp;
mod sockets;
mod spare_reader;
mod stop_jobs;
mod tcp;
mod tls;
mod udp;
mod watch;
mod zone;

pub use checker::{Checker, Target, check_once};
pub use exec::{Hook, run_role_hook};
pub use failure::Failure;
pub use lasting::LastingHook;
pub use launch::{
    Account, Launch, command_environment, command_path, look_up_user, unsplit_command,
};
pub use local_output::{LocalOutputs, Source, set_host_name};
pub use own_address::{LOCAL_CHECK_GID, LOCAL_SOCKET_PRIORITY};
pub use own_target::OwnTarget;
pub use permissions::{Exposure, find_program, is_root};
pub use runner::{Job, Outcome, Runner};
pub use running::reap_inherited_children;
pub use sandbox::{DROP_IN_ADVICE, UNRESTRICTED, is_unaffected};
pub use sockets::{Overflow, OverflowMeter, PortWatch, ServicePorts};
pub use zone::{ZoneVersion, checked_zone};

#[cfg(fuzzing)]
pub use dns::fuzz::reply as fuzz_dns;
