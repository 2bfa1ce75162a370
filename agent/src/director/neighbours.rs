//! Routes to real servers and their MAC addresses. The kernel resolves and tracks the addresses:
//! this module sends a datagram to trigger resolution and then reads the neighbour table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::neighbour::{NeighbourMessage, NeighbourState};
use nix::net::if_::if_nametoindex;
use onemac_config::{ClusterConfig, Method};
use onemac_core::time::Time;
use onemac_rules::MacAddr;
use rtnetlink::{Handle, NeighbourMessageBuilder};

use super::forwards::Neighbours;
use super::pool;
use crate::kernel::routing::lookup::{Route, lookup_route};
use crate::kernel::rtnl;
use crate::util::addresses;
use crate::util::error::Result;

/// Port of the discard service.
const DISCARD: u16 = 9;
/// Time without a reply after which a machine is considered unresponsive. The kernel sends one
/// request per second.
const SILENT: Duration = Duration::from_secs(2);

/// Reads the kernel's neighbour table and triggers address resolution.
pub struct NeighbourMonitor {
    handle: Handle,
    pub reachability: ServerReachability,
}

/// State of the real servers' machines, accumulated from the kernel's neighbour table.
#[derive(Debug, Default)]
pub struct ServerReachability {
    /// Last known MAC address of each server on the service network. Connections keep using it
    /// while the kernel resolves the address again.
    pub known: Neighbours,
    /// Servers on the service network that respond to address resolution.
    pub responding: BTreeSet<IpAddr>,
    /// Servers on any segment whose machines have stopped responding.
    pub silent: BTreeSet<IpAddr>,
    /// When the kernel's unanswered requests for each address started.
    unresolved_since: BTreeMap<IpAddr, Time>,
}

/// The servers to look up in the kernel's neighbour table.
#[derive(Debug, Default)]
pub struct WatchedServers {
    /// Servers on the service network that are reached directly by MAC address.
    pub direct: BTreeSet<IpAddr>,
    pub all: BTreeSet<IpAddr>,
    pub unhealthy: BTreeSet<IpAddr>,
}

impl ServerReachability {
    /// Updates the state from the neighbour table as read at `now`. `device` is the index of the
    /// service interface.
    fn update(
        &mut self,
        now: Time,
        table: &[Neighbour],
        device: Option<u32>,
        watched: &WatchedServers,
    ) {
        self.silent.retain(|address| watched.all.contains(address));
        for address in &watched.all {
            self.update_silence(now, table, *address);
        }

        self.known
            .retain(|address, _| watched.direct.contains(address));
        self.responding
            .retain(|address| watched.direct.contains(address) && !self.silent.contains(address));

        for neighbour in table {
            if Some(neighbour.device) == device
                && watched.direct.contains(&neighbour.address)
                && let Entry::Known { mac, .. } = neighbour.entry
            {
                self.known.insert(neighbour.address, mac);
                self.responding.insert(neighbour.address);
            }
        }
    }

    /// Decides from a server's entries on all interfaces whether it has stopped responding.
    fn update_silence(&mut self, now: Time, table: &[Neighbour], address: IpAddr) {
        let entries: Vec<&Entry> = table
            .iter()
            .filter(|neighbour| neighbour.address == address)
            .map(|neighbour| &neighbour.entry)
            .collect();
        let is_fresh = entries.iter().any(|entry| entry.is_fresh());
        let has_failed = entries.iter().any(|entry| matches!(entry, Entry::Failed));
        // A stale entry on another interface, such as the gateway interface, is irrelevant here.
        let is_resolving = entries
            .iter()
            .any(|entry| matches!(entry, Entry::Incomplete));

        if has_failed && !is_fresh {
            self.silent.insert(address);
        } else if is_resolving && !is_fresh {
            // While packets keep arriving for a machine, the kernel restarts resolution as soon as
            // it fails.
            let since = *self.unresolved_since.entry(address).or_insert(now);
            if now.since(since) >= SILENT {
                self.silent.insert(address);
            }
        } else {
            self.unresolved_since.remove(&address);
            if !entries.is_empty() {
                self.silent.remove(&address);
            }
        }
    }
}

impl NeighbourMonitor {
    /// Must be called from the runtime that will call [`refresh`](Self::refresh).
    pub fn open(known: Neighbours) -> Result<Self> {
        let reachability = ServerReachability {
            responding: known.keys().copied().collect(),
            known,
            ..ServerReachability::default()
        };
        Ok(NeighbourMonitor {
            handle: rtnl::connect()?,
            reachability,
        })
    }

    /// Updates the servers' reachability from the neighbour table. Then makes the kernel check
    /// those that are unhealthy or silent, and the directly routed ones that have no fresh entry. A
    /// later call sees the results.
    pub async fn refresh(&mut self, now: Time, device: &str, watched: &WatchedServers) {
        if watched.all.is_empty() {
            return;
        }

        let table = match table(&self.handle).await {
            Ok(table) => table,
            Err(error) => {
                tracing::warn!("{error}");
                return;
            }
        };
        let device = if_nametoindex(device).ok();
        self.reachability.update(now, &table, device, watched);

        // The kernel considers a machine reachable for about 30 seconds, so force a probe of
        // unhealthy ones.
        for neighbour in &table {
            let is_assumed = matches!(neighbour.entry, Entry::Known { believed: true, .. });
            if is_assumed && watched.unhealthy.contains(&neighbour.address) {
                force_probe(&self.handle, neighbour).await;
            }
        }

        for &server in &watched.direct {
            let is_fresh = table
                .iter()
                .filter(|neighbour| Some(neighbour.device) == device && neighbour.address == server)
                .any(|neighbour| neighbour.entry.is_fresh());
            if !is_fresh {
                trigger_resolution(server);
            }
        }

        // An unresponsive server gets no client traffic, so without a health check nothing else
        // would reveal that it is back.
        for &server in self.reachability.silent.difference(&watched.direct) {
            trigger_resolution(server);
        }
    }

    /// Returns the index of the outgoing interface for each server. Unreachable and local servers
    /// are omitted.
    pub async fn egress_interfaces(
        &self,
        servers: impl IntoIterator<Item = IpAddr>,
    ) -> BTreeMap<IpAddr, u32> {
        let loopback = if_nametoindex("lo").unwrap_or_default();

        let mut devices = BTreeMap::new();
        for server in servers {
            if let Some(route) = lookup_route(&self.handle, server).await
                && route.device != loopback
            {
                devices.insert(server, route.device);
            }
        }
        devices
    }
}

/// An entry in the kernel's neighbour table.
#[derive(Debug)]
struct Neighbour {
    /// Index of the interface through which the machine is reached.
    device: u32,
    address: IpAddr,
    entry: Entry,
}

#[derive(Debug)]
enum Entry {
    Known {
        mac: MacAddr,
        /// Whether the entry was confirmed recently or needs no confirmation.
        fresh: bool,
        /// Whether the entry is only assumed to be reachable until a kernel timer expires.
        believed: bool,
    },
    /// Resolution is in progress, either for the first time or after a failure.
    Incomplete,
    /// The kernel sent several requests and got no reply.
    Failed,
}

impl Entry {
    fn is_fresh(&self) -> bool {
        matches!(self, Entry::Known { fresh: true, .. })
    }
}

async fn table(handle: &Handle) -> Result<Vec<Neighbour>> {
    rtnl::neighbours(handle, AddressFamily::Unspec, |entry| read(&entry)).await
}

/// Makes the kernel probe a machine that it currently considers reachable.
async fn force_probe(handle: &Handle, neighbour: &Neighbour) {
    let entry = NeighbourMessageBuilder::new()
        .ifindex(neighbour.device)
        .destination(neighbour.address)
        .state(NeighbourState::Probe)
        .build();
    // Ignore errors, because the entry may have been removed.
    let _ = handle.neighbour().replace(entry).execute().await;
}

fn read(neighbour: &NeighbourMessage) -> Option<Neighbour> {
    use NeighbourState as State;

    let address = rtnl::neighbour_address(neighbour)?;
    let state = neighbour.header.state;
    let is_fresh = state.intersects(State::Reachable | State::Permanent | State::NoArp);
    let is_stale = state.intersects(State::Stale | State::Delay | State::Probe);

    let entry = match state {
        _ if is_fresh || is_stale => Entry::Known {
            mac: rtnl::mac(neighbour)?,
            fresh: is_fresh,
            believed: state == State::Reachable,
        },
        State::Incomplete => Entry::Incomplete,
        State::Failed => Entry::Failed,
        _ => return None,
    };

    Some(Neighbour {
        device: neighbour.header.ifindex,
        address,
        entry,
    })
}

/// Sends a datagram to a server, which makes the kernel resolve its MAC address or confirm a stale
/// one.
fn trigger_resolution(server: IpAddr) {
    // Ignore errors, because failures show up in the neighbour table.
    if let Ok(socket) = addresses::socket_for(server) {
        let _ = socket.set_nonblocking(true);
        let _ = socket.send_to(&[], SocketAddr::new(server, DISCARD));
    }
}

/// Rejects servers with method `direct` that are not on the service network. This runs before any
/// kernel state is created. Returns the MAC addresses that the kernel already knows for the valid
/// servers, and triggers resolution for them.
pub async fn validate_direct_servers(config: &ClusterConfig, device: &str) -> Result<Neighbours> {
    let direct: BTreeSet<IpAddr> = servers(config, Method::Direct).collect();
    if direct.is_empty() {
        return Ok(Neighbours::new());
    }

    let handle = rtnl::connect()?;
    // A missing interface is reported elsewhere.
    let Ok(index) = if_nametoindex(device) else {
        return Ok(Neighbours::new());
    };
    let loopback = if_nametoindex("lo").ok();

    for server in &direct {
        let why = match lookup_route(&handle, *server).await {
            Some(Route {
                device,
                by_gateway: false,
                ..
            }) if device == index => {
                trigger_resolution(*server);
                continue;
            }
            // The server is this host.
            Some(Route { device, .. }) if Some(device) == loopback && config.is_host(*server) => {
                continue;
            }
            Some(Route { device: route, .. })
                if Some(route) == loopback || config.is_host(*server) =>
            {
                return Err(failed!(
                    "real server {server} is a host of this cluster, which method `direct` can \
                     only use by its `gossip` address, and only if that is on {device}; replace \
                     the hosts with `address: local`, or use method `nat` with `snat: true`"
                ));
            }
            Some(Route {
                by_gateway: true, ..
            }) => "behind a router",
            Some(_) => "on another interface's network",
            None => "unreachable (no route)",
        };

        // This is not a configuration error, because an address or route may appear shortly, for
        // example during boot.
        return Err(failed!(
            "real server {server} is {why}, but method `direct` can only reach servers on the \
             same segment as {device}; give {device} an address in the server's subnet, or use \
             method `nat`"
        ));
    }

    known_macs(&handle, index, &direct).await
}

/// Returns the MAC addresses that the kernel knows for these servers on one interface.
async fn known_macs(
    handle: &Handle,
    interface: u32,
    servers: &BTreeSet<IpAddr>,
) -> Result<Neighbours> {
    let mut macs = Neighbours::new();
    for neighbour in table(handle).await? {
        if let Entry::Known { mac, .. } = neighbour.entry
            && neighbour.device == interface
            && servers.contains(&neighbour.address)
        {
            macs.insert(neighbour.address, mac);
        }
    }
    Ok(macs)
}

/// Returns the addresses of all servers that use this forwarding method, including sorry servers.
pub fn servers(config: &ClusterConfig, method: Method) -> impl Iterator<Item = IpAddr> {
    let backends = config
        .services
        .iter()
        .filter_map(|service| service.backends.as_ref());
    let of_method = backends.filter(move |backends| backends.method == method);
    of_method.flat_map(pool::addresses).filter_map(pool::ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// While packets keep arriving for a failed machine, the neighbour table rarely shows the
    /// failed state.
    #[test]
    fn detects_unresponsive_neighbour() {
        let address: IpAddr = [10, 77, 0, 151].into();
        let watched = WatchedServers {
            all: [address].into(),
            ..WatchedServers::default()
        };
        let mut heard = ServerReachability::default();
        let mut look = |seconds, entry: Option<Entry>| {
            let table: Vec<_> = entry
                .into_iter()
                .map(|entry| Neighbour {
                    device: 3,
                    address,
                    entry,
                })
                .collect();
            heard.update(
                Time::default() + Duration::from_secs(seconds),
                &table,
                Some(2),
                &watched,
            );
            !heard.silent.is_empty()
        };
        let known = || {
            Some(Entry::Known {
                mac: MacAddr([2, 0, 0, 0, 0, 1]),
                fresh: false,
                believed: false,
            })
        };
        assert_eq!(
            [
                look(0, Some(Entry::Incomplete)),
                look(1, Some(Entry::Incomplete)),
                look(2, known())
            ],
            [false; 3]
        );
        assert_eq!(
            [
                look(3, Some(Entry::Incomplete)),
                look(4, None),
                look(5, Some(Entry::Incomplete))
            ],
            [false; 3]
        );
        assert_eq!(
            [
                look(6, Some(Entry::Incomplete)),
                look(7, Some(Entry::Incomplete))
            ],
            [false, true]
        );
        assert_eq!(
            [
                look(8, None),
                look(9, known()),
                look(10, Some(Entry::Failed))
            ],
            [true, false, true]
        );
    }
}
