//! The health checks, tracked links, role hooks and real servers of the services.

pub mod checks;
pub mod link_watch;
pub mod real_servers;
pub mod roles;
