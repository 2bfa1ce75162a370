//! Routes to real servers, and their MAC addresses. The kernel resolves and follows these: a datagram makes it ask, and
//! its table is read.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::TryStreamExt;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::RouteAttribute;
use nix::net::if_::if_nametoindex;
use onemac_config::{Definition, Method};
use onemac_core::time::Time;
use onemac_rules::MacAddr;
use rtnetlink::Handle;

use super::forwards::Neighbours;
use super::pool;
use crate::kernel::addresses;
use crate::kernel::rtnl::{self, attribute};
use crate::util::error::Result;

/// Port of the discard service.
const DISCARD: u16 = 9;
/// Time without an answer after which a machine counts as silent. The kernel asks once a second.
const SILENT: Duration = Duration::from_secs(2);

/// Reads the kernel's table, and makes the kernel ask for machines.
pub struct Watch {
    handle: Handle,
    pub heard: Heard,
}

/// Machines of real servers, as the kernel's table has shown them until now.
#[derive(Debug, Default)]
pub struct Heard {
    /// Last MAC address of each server on the service device's segment: connections go on to it while the kernel asks
    /// anew.
    pub known: Neighbours,
    /// Servers there that answer for their addresses.
    pub answering: BTreeSet<IpAddr>,
    /// Servers, on any segment, whose machines have fallen silent.
    pub silent: BTreeSet<IpAddr>,
    /// Start of the kernel's vain questions.
    asked: BTreeMap<IpAddr, Time>,
}

/// Servers about which the kernel's table is read.
#[derive(Debug, Default)]
pub struct Watched {
    /// Those that are reached by their MAC addresses, on the service device's segment.
    pub direct: BTreeSet<IpAddr>,
    pub all: BTreeSet<IpAddr>,
    pub ill: BTreeSet<IpAddr>,
}

impl Heard {
    /// Takes over the table as of this time. `device` is the service device.
    fn take(&mut self, now: Time, table: &[Neighbour], device: Option<u32>, watched: &Watched) {
        self.silent.retain(|address| watched.all.contains(address));
        for address in &watched.all {
            let entries = || table.iter().filter(|one| one.address == *address).map(|one| &one.entry);
            let is_heard = entries().any(|entry| matches!(entry, Entry::Known { fresh: true, .. }));
            let has_failed = entries().any(|entry| matches!(entry, Entry::Failed));
            // An old entry of another device, such as the shared gateway's, says nothing about this.
            let is_asked = entries().any(|entry| matches!(entry, Entry::Asked));
            match (is_heard, has_failed, is_asked) {
                (false, true, _) => drop(self.silent.insert(*address)),
                // While packets come for a machine, the kernel begins anew as soon as it has failed.
                (false, false, true) => {
                    let since = *self.asked.entry(*address).or_insert(now);
                    if now.since(since) >= SILENT {
                        self.silent.insert(*address);
                    }
                }
                _ => {
                    self.asked.remove(address);
                    if entries().next().is_some() {
                        self.silent.remove(address);
                    }
                }
            }
        }
        self.known.retain(|address, _| watched.direct.contains(address));
        self.answering.retain(|address| watched.direct.contains(address) && !self.silent.contains(address));
        for one in
            table.iter().filter(|one| Some(one.device) == device && watched.direct.contains(&one.address))
        {
            if let Entry::Known { mac, .. } = one.entry {
                self.known.insert(one.address, mac);
                self.answering.insert(one.address);
            }
        }
    }
}

impl Watch {
    /// Must be called within the runtime that calls [`look`](Self::look).
    pub fn open(known: Neighbours) -> Result<Self> {
        let heard = Heard { answering: known.keys().copied().collect(), known, ..Heard::default() };
        Ok(Watch { handle: rtnl::connect()?, heard })
    }

    /// Reads the kernel's table, and makes the kernel ask for servers whose entries are not fresh.
    pub async fn look(&mut self, now: Time, device: &str, watched: &Watched) {
        if watched.all.is_empty() {
            return;
        }
        let table = match table(&self.handle).await {
            Ok(table) => table,
            Err(error) => return tracing::warn!("{error}"),
        };
        let device = if_nametoindex(device).ok();
        self.heard.take(now, &table, device, watched);
        // The kernel believes for half a minute that a machine is there.
        let believed = |one: &&Neighbour| matches!(one.entry, Entry::Known { believed: true, .. });
        for one in table.iter().filter(believed).filter(|one| watched.ill.contains(&one.address)) {
            verify(&self.handle, one).await;
        }
        let is_fresh = |server: &IpAddr| {
            let mut entries = table.iter().filter(|one| Some(one.device) == device && one.address == *server);
            entries.any(|one| matches!(one.entry, Entry::Known { fresh: true, .. }))
        };
        let stale = watched.direct.iter().filter(|server| !is_fresh(server));
        // A silent server gets no clients: without a check, nothing else would show that it has returned.
        stale.chain(self.heard.silent.difference(&watched.direct)).for_each(|server| ask(*server));
    }

    /// The devices by which servers are reached, by index; none for those that are nowhere or on this host itself.
    pub async fn devices(&self, servers: impl IntoIterator<Item = IpAddr>) -> BTreeMap<IpAddr, u32> {
        let own = if_nametoindex("lo").unwrap_or_default();
        let mut devices = BTreeMap::new();
        for server in servers {
            let way = way(&self.handle, server).await;
            devices.extend(way.filter(|way| way.device != own).map(|way| (server, way.device)));
        }
        devices
    }
}

/// A machine in the kernel's table.
#[derive(Debug)]
struct Neighbour {
    /// Index of the device by which it is reached.
    device: u32,
    address: IpAddr,
    entry: Entry,
}

#[derive(Debug)]
enum Entry {
    Known {
        mac: MacAddr,
        /// Whether the kernel has heard from it recently, or need not.
        fresh: bool,
        /// Whether that will end, and not by itself before some time has passed.
        believed: bool,
    },
    /// The kernel is asking for the first time, or anew after a failure.
    Asked,
    /// The kernel has asked several times, and got no answer.
    Failed,
}

async fn table(handle: &Handle) -> Result<Vec<Neighbour>> {
    let all = handle.neighbours().get().execute().try_filter_map(|one| std::future::ready(Ok(read(&one))));
    all.try_collect().await.map_err(cannot!("read the kernel's neighbour table"))
}

/// Makes the kernel ask a machine that it believes to be there.
async fn verify(handle: &Handle, one: &Neighbour) {
    let request = handle.neighbours().add(one.device, one.address).replace().state(NeighbourState::Probe);
    // The entry may have gone.
    let _ = request.execute().await;
}

fn read(neighbour: &NeighbourMessage) -> Option<Neighbour> {
    use NeighbourState::{Delay, Failed, Incomplete, Noarp, Permanent, Probe, Reachable, Stale};
    let address = match *attribute!(neighbour.attributes, NeighbourAttribute::Destination)? {
        NeighbourAddress::Inet(v4) => v4.into(),
        NeighbourAddress::Inet6(v6) => v6.into(),
        _ => return None,
    };
    let known = |fresh, believed| Some(Entry::Known { mac: rtnl::mac(neighbour)?, fresh, believed });
    let entry = match neighbour.header.state {
        Reachable => known(true, true)?,
        Permanent | Noarp => known(true, false)?,
        Stale | Delay | Probe => known(false, false)?,
        Incomplete => Entry::Asked,
        Failed => Entry::Failed,
        _ => return None,
    };
    Some(Neighbour { device: neighbour.header.ifindex, address, entry })
}

/// Makes the kernel ask for a server's MAC address, by a datagram: it needs the address to send, and confirms an old one.
fn ask(server: IpAddr) {
    // An error shows in the table.
    if let Ok(socket) = addresses::socket_for(server) {
        let _ = socket.set_nonblocking(true);
        let _ = socket.send_to(&[], SocketAddr::new(server, DISCARD));
    }
}

/// Way by which a packet for an address leaves this host.
struct Way {
    device: u32,
    by_gateway: bool,
}

async fn way(handle: &Handle, to: IpAddr) -> Option<Way> {
    let found =
        std::pin::pin!(handle.route().get(rtnl::route_to(to).ok()?).execute()).try_next().await.ok()??;
    let device = *attribute!(found.attributes, RouteAttribute::Oif)?;
    Some(Way { device, by_gateway: rtnl::has_gateway(&found.attributes) })
}

/// Refuses, before anything is made, servers of the method `direct` that are not on the service device's segment. Returns
/// the MAC addresses that the kernel knows of the others.
pub async fn survey(definition: &Definition, device: &str) -> Result<Neighbours> {
    let direct: BTreeSet<IpAddr> = servers(definition, Method::Direct).collect();
    if direct.is_empty() {
        return Ok(Neighbours::new());
    }
    let handle = rtnl::connect()?;
    // A missing device is reported elsewhere.
    let Ok(index) = if_nametoindex(device) else { return Ok(Neighbours::new()) };
    let own = if_nametoindex("lo").ok();
    for server in &direct {
        let why = match way(&handle, *server).await {
            Some(Way { device, by_gateway: false }) if device == index => {
                ask(*server);
                continue;
            }
            // This host itself.
            Some(Way { device, .. }) if Some(device) == own && definition.is_host(*server) => continue,
            Some(Way { by_gateway: true, .. }) => "behind a router",
            Some(_) => "on another interface's network",
            None => "unreachable (no route)",
        };
        // An address or a route may come a little later, as at boot.
        return Err(failed!(
            "real server {server} is {why}, but method `direct` can only reach servers on the same segment as {device}; \
             give {device} an address in the server's subnet, or use method `nat`"
        ));
    }
    let mac = |one: Neighbour| match one.entry {
        Entry::Known { mac, .. } if one.device == index && direct.contains(&one.address) => {
            Some((one.address, mac))
        }
        _ => None,
    };
    Ok(table(&handle).await?.into_iter().filter_map(mac).collect())
}

/// The devices by which servers of the method `nat` are reached.
pub async fn devices(servers: BTreeSet<IpAddr>) -> Result<BTreeSet<String>> {
    if servers.is_empty() {
        return Ok(BTreeSet::new());
    }
    let handle = rtnl::connect()?;
    let mut devices = BTreeSet::new();
    for server in servers {
        if let Some(Way { device, .. }) = way(&handle, server).await
            && let Ok(name) = nix::net::if_::if_indextoname(device)
        {
            devices.insert(name.to_string_lossy().into_owned());
        }
    }
    devices.remove("lo");
    Ok(devices)
}

/// The addresses of the servers that are reached by this method, those of sorry servers among them.
pub fn servers(definition: &Definition, method: Method) -> impl Iterator<Item = IpAddr> {
    let backends = definition.services.iter().filter_map(|service| service.backends.as_ref());
    let of_method = backends.filter(move |backends| backends.method == method);
    of_method.flat_map(pool::addresses).filter_map(pool::ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As long as packets come for a dead machine, the table hardly ever shows that the kernel has failed.
    #[test]
    fn a_machine_that_never_answers_is_silent() {
        let address: IpAddr = [10, 77, 0, 151].into();
        let watched = Watched { all: [address].into(), ..Watched::default() };
        let mut heard = Heard::default();
        let mut look = |seconds, entry: Option<Entry>| {
            let table: Vec<_> =
                entry.into_iter().map(|entry| Neighbour { device: 3, address, entry }).collect();
            heard.take(Time::default() + Duration::from_secs(seconds), &table, Some(2), &watched);
            !heard.silent.is_empty()
        };
        let known = || Some(Entry::Known { mac: MacAddr([2, 0, 0, 0, 0, 1]), fresh: false, believed: false });
        assert_eq!([look(0, Some(Entry::Asked)), look(1, Some(Entry::Asked)), look(2, known())], [false; 3]);
        assert_eq!([look(3, Some(Entry::Asked)), look(4, None), look(5, Some(Entry::Asked))], [false; 3]);
        assert_eq!([look(6, Some(Entry::Asked)), look(7, Some(Entry::Asked))], [false, true]);
        assert_eq!([look(8, None), look(9, known()), look(10, Some(Entry::Failed))], [true, false, true]);
    }
}
