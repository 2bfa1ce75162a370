//! Tells operators and monitoring what the agent is doing. None of it decides who serves.

pub mod event_counts;
pub mod event_log;
pub mod housekeeping;
pub mod leaving;
pub mod protocol;
pub mod shares;
pub mod stop_wait;
pub mod traffic_history;
pub mod traffic_meter;
