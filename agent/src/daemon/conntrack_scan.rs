//! Conntrack scans. All tracked connections are listed periodically for as long as handed-over
//! slices may still have connections on this host.

mod stranded;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::node::{ConntrackScan, Node};
use onemac_core::report::{Claims, RemainingConnections};
use onemac_core::time::Time;
use onemac_core::view::ConfigId;
use onemac_rules::Protocol;
use onemac_rules::netlink::{Connection, Netfilter as Rules};
use tokio::sync::mpsc;

use self::stranded::Stranded;
use super::context::Context;
use crate::config::setup;
use crate::util::addresses;
use crate::util::clock;
use crate::util::error::Result;
use crate::util::names::NAMED_CONNECTIONS;

/// Delay between a handover and the first scan, minimum interval between scans, and minimum pause
/// as a multiple of the last scan's duration. Each scan has to list all of the host's connections.
const FIRST: Duration = Duration::from_millis(50);
const NEXT: Duration = Duration::from_secs(1);
const PAUSE: u32 = 10;

/// Summary of the live connections in one or more slices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LiveConnections {
    pub count: u32,
    /// The oldest few connections, oldest first: the age, if the kernel reports it, and the client.
    oldest: Vec<(Option<Duration>, SocketAddr)>,
}

impl LiveConnections {
    pub fn add(&mut self, age: Option<Duration>, client: SocketAddr) {
        self.count += 1;
        self.keep_if_oldest(age, client);
    }

    pub fn merge(&mut self, other: &Self) {
        self.count += other.count;
        other
            .oldest
            .iter()
            .for_each(|(age, client)| self.keep_if_oldest(*age, *client));
    }

    pub fn oldest_age(&self) -> Option<Duration> {
        self.oldest.first()?.0
    }

    /// Returns the clients of the oldest few connections.
    pub fn clients(&self) -> Vec<SocketAddr> {
        self.oldest.iter().map(|(_, client)| *client).collect()
    }

    fn keep_if_oldest(&mut self, age: Option<Duration>, client: SocketAddr) {
        let position = self.oldest.partition_point(|other| *other > (age, client));
        self.oldest.insert(position, (age, client));
        self.oldest.truncate(NAMED_CONNECTIONS);
    }
}

/// Live connections by service and slice.
type LiveConnectionsBySlice = BTreeMap<(String, u32), LiveConnections>;

/// All clients with their ports, by service and slice, including those with closed connections.
pub type Clients = BTreeMap<(String, u32), Vec<(IpAddr, u16)>>;

/// Start time of a scan and its result, which is `None` if the scan failed. Clients are included
/// only if they were requested.
type ScanResult = (
    Time,
    Option<(LiveConnectionsBySlice, Option<(ConfigId, Clients)>)>,
);

/// Parameters of a scan.
struct Scan {
    config: ClusterConfig,
    seed: u32,
    id: ConfigId,
    with_clients: bool,
    /// Services whose connections are deleted instead of being counted.
    abandoned: BTreeSet<String>,
    stranded: Stranded,
}

/// Schedules conntrack scans and holds the latest result.
pub struct ConntrackScanner {
    scans: std::sync::mpsc::Sender<Scan>,
    results: mpsc::UnboundedReceiver<ScanResult>,
    due: Option<Time>,
    /// Earliest time at which the next scan may start, even if it is urgent.
    not_before: Time,
    running: bool,
    pub live: Option<LiveConnectionsBySlice>,
    failed: bool,
    /// The VIPs whose receiver cannot relay to this host.
    stranded_vips: BTreeSet<IpAddr>,
}

impl ConntrackScanner {
    pub fn new() -> Result<Self> {
        let (done, results) = mpsc::unbounded_channel();
        let (scans, inbox) = std::sync::mpsc::channel();
        crate::util::runtime::thread("scanner", move || scan_all(&inbox, &done))?;
        let (due, not_before, live, stranded_vips) = (None, Time(0), None, BTreeSet::new());
        Ok(ConntrackScanner {
            scans,
            results,
            due,
            not_before,
            running: false,
            live,
            failed: false,
            stranded_vips,
        })
    }

    pub fn due(&self) -> Option<Time> {
        self.due.filter(|_| !self.running)
    }

    /// Schedules a scan if handed-over slices may still have connections.
    pub fn schedule_if_needed(&mut self, node: &Node) {
        if node.moving_slices().values().all(BTreeMap::is_empty) {
            self.due = None;
            self.live = None;
        } else if self.due.is_none() && !self.running {
            self.due = Some(clock::now() + FIRST);
        }
    }

    /// Brings the next scan forward as far as possible, because another host is waiting for it.
    pub fn expedite(&mut self) {
        self.due = self
            .due
            .map(|due| due.min(clock::now()).max(self.not_before));
    }

    /// Sets the VIPs whose packets cannot be relayed to this host. Their connections in moved
    /// slices are reset.
    pub fn set_stranded_vips(&mut self, vips: BTreeSet<IpAddr>) {
        if !vips.is_subset(&self.stranded_vips) {
            self.expedite();
        }
        self.stranded_vips = vips;
    }

    /// Starts a scan on the scanner thread, because listing many connections is slow.
    pub fn start(
        &mut self,
        context: &Context,
        node: &Node,
        with_clients: bool,
        abandoned: BTreeSet<String>,
    ) {
        self.running = true;
        self.due = None;
        let (config, seed, id) = (
            context.config.clone(),
            context.secrets.hash_seed(),
            node.config(),
        );
        let stranded = Stranded::new(&self.stranded_vips, node);
        let _ = self.scans.send(Scan {
            config,
            seed,
            id,
            with_clients,
            abandoned,
            stranded,
        });
    }

    /// Waits for the next scan result and converts it for the core.
    pub async fn result(
        &mut self,
        node: &Node,
    ) -> Option<(ConntrackScan, Option<(ConfigId, Clients)>)> {
        let Some((at, found)) = self.results.recv().await else {
            // The scanner thread has exited, so no result will ever arrive.
            return std::future::pending().await;
        };
        self.running = false;
        let took = clock::now().since(at);
        // The scan does not cover slices that were handed over after it started.
        let missed = node
            .moving_slices()
            .values()
            .flat_map(BTreeMap::values)
            .any(|&since| since >= at);
        let pause = if missed { FIRST } else { NEXT };
        self.not_before = clock::now() + took * PAUSE;
        self.due = Some(self.not_before.max(clock::now() + pause));
        if found.is_none() && !self.failed {
            tracing::warn!(
                "cannot list this host's connections (is the nf_conntrack_netlink module \
                 available?); handovers will wait for the full drain timeout"
            );
        }
        self.failed = found.is_none();
        let (live, clients) = found?;
        let scan = for_core(at, &live, node);
        self.live = Some(live);
        Some((scan, clients))
    }
}

/// Deletes the conntrack entries of the TCP connections to the VIPs in these slices, which a
/// stopping agent has given up. Their clients' resets go to other hosts, so the entries would stay
/// for days and hold up every later stop and drain. The sockets are left open, because an idle
/// client can still continue if its slice returns.
pub fn forget_connections(context: &Context, slices: &BTreeSet<(String, u32)>) {
    let (config, seed) = (&context.config, context.secrets.hash_seed());
    let is_given_up = |c: &Connection| {
        c.protocol == Protocol::Tcp
            && config.vips.contains(&c.vip)
            && !config.vips.contains(&c.client)
            && slices.contains(&service_and_slice(config, seed, c))
    };
    if let Err(error) =
        Rules::open().and_then(|mut rules| rules.delete_connections(&config.vips, &is_given_up))
    {
        tracing::warn!("{error}");
    }
}

/// Main loop of the scanner thread. The socket is kept open between scans, because closing a
/// netfilter socket makes the kernel finish cleaning up earlier transactions, which blocks new
/// transactions for every process on the machine.
fn scan_all(inbox: &std::sync::mpsc::Receiver<Scan>, done: &mpsc::UnboundedSender<ScanResult>) {
    let mut socket = None;
    while let Ok(Scan {
        config,
        seed,
        id,
        with_clients,
        abandoned,
        stranded,
    }) = inbox.recv()
    {
        let at = clock::now();
        let connections = socket
            .take()
            .map_or_else(Rules::open, Ok)
            .and_then(|mut rules| {
                let connections = rules.connections(&config.vips, config.router)?;
                socket = Some(rules);
                Ok(connections)
            });
        let found = connections
            .inspect_err(|error| tracing::debug!("{error}"))
            .ok();
        let found = found.map(|mut connections| {
            let own = if config.router {
                addresses::list(None).collect()
            } else {
                BTreeSet::new()
            };
            let sessions = setup::connection_tracking(&config).sessions;
            let needs_slice = |c: &Connection| {
                let stays = || c.is_live() && sessions.contains(service_of(&config, c));
                (config.router || config.vips.contains(&c.vip))
                    && is_from_outside(&config.vips, &own, (c.client, c.vip))
                    && (c.protocol == Protocol::Tcp || stays())
            };
            connections.retain(needs_slice);
            let is_abandoned = |c: &Connection| {
                !abandoned.is_empty()
                    && abandoned.contains(service_of(&config, c))
                    && needs_slice(c)
            };
            // With the entries left in place, this host would accept those sessions again when
            // their slices return, although another host has them by then.
            if let Some(rules) = socket
                .as_mut()
                .filter(|_| connections.iter().any(is_abandoned))
            {
                match rules.delete_connections(&config.vips, &is_abandoned) {
                    Ok(count) => {
                        tracing::info!(
                            "gave up {count} connections because this host has lost a link or an \
                             address that they need"
                        )
                    }
                    Err(error) => tracing::warn!("{error}"),
                }
                connections.retain(|c| !is_abandoned(c));
            }
            let slice = |c: &Connection| service_and_slice(&config, seed, c);
            if let Some(rules) = &mut socket {
                stranded.reset(rules, &config.vips, &mut connections, slice);
            }
            let clients = with_clients.then(|| (id, clients(&connections, slice)));
            (live(&connections, slice), clients)
        });
        if done.send((at, found)).is_err() {
            return;
        }
    }
}

/// Returns whether a connection comes from the network, either to a VIP or routed through this
/// host. Local connections, such as health checks, originate from the VIP itself and do not need a
/// slice. `own` holds this host's addresses if it is a router.
fn is_from_outside(
    vips: &[IpAddr],
    own: &BTreeSet<IpAddr>,
    (client, to): (IpAddr, IpAddr),
) -> bool {
    !vips.contains(&client) && (vips.contains(&to) || !own.contains(&client) && !own.contains(&to))
}

/// Aggregates the live connections by service and slice.
fn live(
    connections: &[Connection],
    place: impl Fn(&Connection) -> (String, u32),
) -> LiveConnectionsBySlice {
    let mut live = LiveConnectionsBySlice::new();
    for connection in connections.iter().filter(|c| c.is_live()) {
        let found = live.entry(place(connection)).or_default();
        found.add(
            connection.age,
            SocketAddr::new(connection.client, connection.client_port),
        );
    }
    live
}

fn clients(connections: &[Connection], place: impl Fn(&Connection) -> (String, u32)) -> Clients {
    let mut clients = Clients::new();
    for connection in connections {
        clients
            .entry(place(connection))
            .or_default()
            .push((connection.client, connection.client_port));
    }
    clients
}

fn service_of<'a>(config: &'a ClusterConfig, connection: &Connection) -> &'a str {
    let protocol = match connection.protocol {
        Protocol::Tcp => onemac_config::Protocol::Tcp,
        Protocol::Udp => onemac_config::Protocol::Udp,
    };
    setup::service_at(config, connection.vip, protocol, connection.port)
}

/// Returns the service and slice of a connection.
fn service_and_slice(config: &ClusterConfig, seed: u32, connection: &Connection) -> (String, u32) {
    let service = service_of(config, connection);
    let (client, port) = (connection.client, Some(connection.client_port));
    let slice = setup::affinity(config, service).slice_of(client, port, config.slices, seed);
    (service.to_owned(), slice)
}

fn for_core(at: Time, live: &LiveConnectionsBySlice, node: &Node) -> ConntrackScan {
    let mut alive = Claims::new();
    let mut left = RemainingConnections::default();
    for ((service, slice), found) in live {
        alive.entry(service.clone()).or_default().insert(*slice);
        if node
            .moving_slices()
            .get(service)
            .is_some_and(|slices| slices.contains_key(slice))
        {
            left.connections += found.count;
            let age = found.oldest_age().map_or(0, |age| age.as_secs());
            left.oldest_s = left.oldest_s.max(u32::try_from(age).unwrap_or(u32::MAX));
        }
    }
    ConntrackScan { at, alive, left }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_local_connections() {
        let [vip, own, client, server] = [
            [192, 0, 2, 53],
            [192, 0, 2, 11],
            [198, 51, 100, 7],
            [203, 0, 113, 9],
        ]
        .map(IpAddr::from);
        for (from, to, is_client) in [
            (client, vip, true),
            (vip, vip, false),
            (client, server, true),
            (client, own, false),
            (own, server, false),
        ] {
            assert_eq!(
                is_from_outside(&[vip], &[vip, own].into(), (from, to)),
                is_client,
                "{from} to {to}"
            );
        }
    }

    #[test]
    fn keeps_the_clients_of_the_oldest_connections() {
        let client = |age: u16| SocketAddr::from(([198, 51, 100, 7], age));
        let [mut all, other] = [[5, 40, 1, 20], [2, 3, 30, 4]].map(|ages| {
            let mut live = LiveConnections::default();
            for age in ages {
                live.add(Some(Duration::from_secs(age.into())), client(age));
            }
            live
        });
        all.merge(&other);
        assert_eq!(
            (all.count, all.oldest_age()),
            (8, Some(Duration::from_secs(40)))
        );
        assert_eq!(all.clients(), [40, 30, 20].map(client));
    }

    /// A scan that took one second is followed by a ten-second pause, even if the next scan is
    /// urgent.
    #[tokio::test]
    async fn urgent_request_respects_pause_after_long_scan() {
        let mut scanner = ConntrackScanner::new().unwrap();
        let began = clock::now() - Duration::from_secs(1);
        scanner.running = true;
        let (done, results) = mpsc::unbounded_channel();
        scanner.results = results;
        done.send((began, Some((LiveConnectionsBySlice::new(), None))))
            .unwrap();
        let cluster = onemac_core::view::Cluster {
            name: "t".into(),
            config: onemac_core::view::ConfigId([1; 16]),
            slices: 16,
            hosts: [("a".to_string(), 1)].into(),
            services: [onemac_core::service::Service::shared("default")].into(),
        };
        let timing = onemac_core::time::Timing {
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(800),
        };
        let node = Node::new("a", cluster, timing, 1, clock::now());
        scanner.result(&node).await.unwrap();
        let due = scanner.due().unwrap();
        assert!(due.since(clock::now()) > Duration::from_secs(9));
        scanner.expedite();
        assert!(
            scanner.due().unwrap().since(clock::now()) > Duration::from_secs(1),
            "scans again at once"
        );
    }
}
