//! Closes the sockets that are left when the VIPs are removed. Without its address, a server could
//! no longer tell a client that their connection has ended.

use std::net::IpAddr;
use std::path::Path;

use crate::config::instance::names;
use crate::kernel::connection_reset;
use crate::storage::active_config;
use crate::util::names::pluralize;
use crate::util::{addresses, priority};

/// Closes all TCP sockets at the VIPs and `addresses` of the agent that has used `run_dir`.
pub fn close_remaining_sockets(run_dir: &Path) {
    let Some(config) = active_config::load(run_dir) else {
        return;
    };

    let mut leaving = config.vips.clone();
    for service in &config.services {
        leaving.extend(service.addresses.iter().map(|entry| entry.address));
    }

    // keepalived, for example, may have taken an address over.
    let everywhere: Vec<IpAddr> = addresses::list(None).collect();
    let on_macvlan: Vec<IpAddr> = addresses::list(Some(&names().vip_interface)).collect();
    leaving.retain(|address| {
        let copies = everywhere.iter().filter(|other| *other == address).count();
        copies == usize::from(on_macvlan.contains(address))
    });

    let outcome = priority::without_realtime(|| {
        connection_reset::reset_selected(|(address, _), _| leaving.contains(&address))
    });
    match outcome {
        Ok(0) => {}
        Ok(count) => tracing::info!(
            "closed {} before removing the VIPs",
            pluralize(count as u64, "remaining socket")
        ),
        Err(error) => super::warn_of_open_sockets(&error),
    }
}
