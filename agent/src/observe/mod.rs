//! Observability for operators: the status, conditions and their messages, events, logs and
//! metrics.

pub mod command_output;
pub mod conditions;
pub mod events;
pub mod history;
pub mod journal;
pub mod log;
pub mod metrics;
pub mod overview;
pub mod plugin;
pub mod problems;
pub mod redact;
pub mod status;
pub mod summary;
pub mod traffic;
pub mod warnings;
pub mod zones;
