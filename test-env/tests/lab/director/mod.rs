//! Tests director mode, in which the hosts forward to real servers.

mod changed_servers;
pub mod deploys;
mod forwarding;
mod forwarding_guard;
mod gateway;
mod input_rules;
mod ipv6_forwarding;
mod mutual_directors;
mod persistence;
mod realserver;
mod replication;
mod unhealthy_servers;
