//! The servers that run on the hosts or behind them, and keepalived for comparison.

pub mod applications;
pub(crate) mod identity;
pub mod keepalived;
pub(crate) mod nameserver;
pub(crate) mod real_server;
pub(crate) mod vrrp;
pub mod web;
