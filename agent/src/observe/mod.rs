//! Observability for operators: conditions and their messages, events, logs, metrics and the status page.

pub mod conditions;
pub mod config_drift;
pub mod events;
pub mod journal;
pub mod log;
pub mod metrics;
pub mod observers;
pub mod overview;
pub mod summary;
pub mod traffic;
pub mod warnings;
