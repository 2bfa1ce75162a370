//! Conntrack scans. All tracked connections are listed periodically for as long as handed-over
//! slices may still have connections on this host.

mod failed_server;
mod half_closed;
pub(super) mod replication;
mod stranded;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use onemac_config::{ClusterConfig, Mode};
use onemac_core::node::{ConntrackScan, Node};
use onemac_core::report::{Claims, RemainingConnections};
use onemac_core::time::Time;
use onemac_core::view::ConfigId;
use onemac_decisions::health::SessionMoves;
use onemac_rules::Protocol;
use onemac_rules::netlink::{Connection, Error as NetlinkError, Netfilter as Rules};

use self::failed_server::{LeavingSessions, ListedSlices, Steps};
use self::half_closed::{IdleHalfClosed, Timeouts};
use self::stranded::Stranded;
use crate::config::setup;
use crate::daemon::context::Context;
use crate::util::addresses;
use crate::util::clock;
use crate::util::error::Result;
use crate::util::names::NAMED_CONNECTIONS;
use crate::util::paced::{Pace, PacedJob};

/// Delay between a handover and the first scan, and minimum interval between scans.
const FIRST_SCAN_DELAY: Duration = Duration::from_millis(50);
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The pause even before an urgent scan. Each one has to list all of the host's connections.
const URGENT_PACE: Pace = Pace {
    min_pause: Duration::ZERO,
    cpu_factor: 10,
};
/// The pause while no one waits for the connections, which may stay for days. It leaves half of 1 %
/// of a CPU for the scans that other hosts request.
const LASTING_PACE: Pace = Pace {
    min_pause: Duration::from_secs(8),
    cpu_factor: 200,
};
/// How long after a handover the scans stay frequent in any case. Most connections end by then.
const RECENT_HANDOVER: Duration = Duration::from_secs(5);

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
        for &(age, client) in &other.oldest {
            self.keep_if_oldest(age, client);
        }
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

/// All clients with their ports, by service and slice, including those that have just closed.
pub type Clients = BTreeMap<(String, u32), Vec<(IpAddr, u16)>>;

/// What a scan has found. Clients are included only if they were requested.
type Findings = (LiveConnectionsBySlice, Option<(ConfigId, Clients)>, Steps);

/// The local and the remote endpoint of a connection.
type Endpoints = ((IpAddr, u16), (IpAddr, u16));

/// What one scan leaves for the next.
#[derive(Default)]
struct ScanState {
    /// It stays open, because closing a netfilter socket makes the kernel finish cleaning up earlier
    /// transactions, which blocks new transactions for every process on the machine.
    socket: Option<Rules>,
    half_closed: IdleHalfClosed,
}

/// Parameters of a scan.
struct Scan {
    config: ClusterConfig,
    seed: u32,
    id: ConfigId,
    with_clients: bool,
    /// Services whose connections are deleted instead of being counted.
    abandoned: BTreeSet<String>,
    stranded: Stranded,
    leaving: LeavingSessions,
}

/// Schedules conntrack scans and holds the latest result.
pub struct ConntrackScanner {
    /// The output is `None` if the listing has failed.
    job: PacedJob<Option<Findings>, ScanState>,
    due: Option<Time>,
    /// Whether `due` follows from [`LASTING_PACE`].
    is_slowed: bool,
    /// The number of moving slices at the last look.
    moving_count: usize,
    pub live: Option<LiveConnectionsBySlice>,
    failed: bool,
    /// The VIPs whose receiver cannot relay to this host.
    stranded_vips: BTreeSet<IpAddr>,
    /// What the last scan has done about the sessions of failed servers.
    steps: Steps,
    listed: ListedSlices,
}

impl ConntrackScanner {
    pub fn new() -> Result<Self> {
        Ok(ConntrackScanner {
            job: PacedJob::new("scanner").with_thread()?,
            due: None,
            is_slowed: false,
            moving_count: 0,
            live: None,
            failed: false,
            stranded_vips: BTreeSet::new(),
            steps: Steps::new(),
            listed: ListedSlices::default(),
        })
    }

    pub fn due(&self) -> Option<Time> {
        self.due
    }

    /// Schedules a scan if handed-over slices may still have connections.
    pub fn schedule_if_needed(&mut self, node: &Node) {
        let moving_count = node.moving_slices().values().map(BTreeMap::len).sum();
        let has_new_slices = moving_count > self.moving_count;
        self.moving_count = moving_count;

        if moving_count == 0 {
            self.due = None;
            self.live = None;
        } else if self.due.is_none() && !self.job.is_running() {
            self.due = Some(clock::now() + FIRST_SCAN_DELAY);
        } else if self.is_slowed && (has_new_slices || node.has_drain_timeouts()) {
            self.is_slowed = false;
            self.expedite();
        }
    }

    /// Brings the next scan forward as far as possible, because another host is waiting for it.
    pub fn expedite(&mut self) {
        let earliest = self.job.pause_end(URGENT_PACE);
        self.due = self.due.map(|due| due.min(clock::now()).max(earliest));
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
        session_moves: SessionMoves,
    ) {
        self.due = None;
        self.listed.forget_outdated(node);

        let scan = Scan {
            config: context.config.clone(),
            seed: context.secrets.hash_seed(),
            id: node.config(),
            with_clients,
            abandoned,
            stranded: Stranded::new(&self.stranded_vips, node),
            leaving: LeavingSessions::new(session_moves, &self.listed),
        };
        self.job.start(move |state| {
            let findings = scan.run(state);
            findings
                .inspect_err(|error| tracing::debug!("{error}"))
                .ok()
        });
    }

    /// Waits for the next scan result and converts it for the core.
    pub async fn result(
        &mut self,
        node: &Node,
    ) -> Option<(ConntrackScan, Option<(ConfigId, Clients)>)> {
        let run = self.job.finished().await;
        self.schedule_next(run.started_at, node);

        let found = run.output.flatten();
        if found.is_none() && !self.failed {
            tracing::warn!(
                "cannot list this host's connections (is the nf_conntrack_netlink module \
                 available?); a drain will wait for the full drain timeout, and other hosts will \
                 reset no lost connection in the slices that they have taken over from this one"
            );
        }
        self.failed = found.is_none();

        let (live, clients, steps) = found?;
        let scan = for_core(run.started_at, &live, node);
        self.live = Some(live);
        self.steps = steps;
        Some((scan, clients))
    }

    /// Returns those of the requested slices that are to be listed from the last scan.
    pub fn admit_to_lists(&mut self, requested: &Claims, scanned_at: Time) -> Claims {
        self.listed.admit(requested, &self.steps, scanned_at)
    }

    /// Schedules the scan after the one that has just finished.
    fn schedule_next(&mut self, started_at: Time, node: &Node) {
        let handovers = node.moving_slices().values().flat_map(BTreeMap::values);
        let last_handover = handovers.max();

        let is_old = last_handover.is_some_and(|&at| started_at >= at + RECENT_HANDOVER);
        self.is_slowed = is_old && !node.has_drain_timeouts();
        if self.is_slowed {
            self.due = Some(self.job.pause_end(LASTING_PACE));
            return;
        }

        // The scan does not cover slices that were handed over after it started.
        let has_missed_slices = last_handover.is_some_and(|&at| at >= started_at);
        let min_pause = if has_missed_slices {
            FIRST_SCAN_DELAY
        } else {
            SCAN_INTERVAL
        };

        let pace = Pace {
            min_pause,
            ..URGENT_PACE
        };
        self.due = Some(self.job.pause_end(pace));
    }
}

/// Deletes the conntrack entries of the TCP connections to the VIPs in these slices, which a
/// stopping agent has given up. Their clients' resets go to other hosts, so the entries would stay
/// for days and hold up every later stop and drain.
pub fn forget_connections(context: &Context, slices: &BTreeSet<(String, u32)>) {
    // conntrackd would delete the entries on the other host too.
    if replication::is_running() {
        return;
    }

    let config = &context.config;
    let seed = context.secrets.hash_seed();

    let result = Rules::open().and_then(|mut rules| {
        rules.delete_connections(&config.vips, &|connection| {
            // Without its entry, such a socket would seem to belong to another port's service.
            let (server, server_port) = connection.server;
            let is_redirected = server == connection.vip && server_port != connection.port;

            connection.protocol == Protocol::Tcp
                && !is_redirected
                && config.vips.contains(&connection.vip)
                && !config.vips.contains(&connection.client)
                && slices.contains(&service_and_slice(config, seed, connection))
        })
    });
    if let Err(error) = result {
        tracing::warn!("{error}");
    }
}

impl Scan {
    /// Runs the scan, opening the socket if necessary. If the listing fails, the socket is closed.
    fn run(&self, state: &mut ScanState) -> std::result::Result<Findings, NetlinkError> {
        let ScanState {
            socket,
            half_closed,
        } = state;
        let config = &self.config;
        let mut rules = socket.take().map_or_else(Rules::open, Ok)?;
        let filter = ConnectionFilter::new(config);
        let needs_slice = |connection: &Connection| filter.needs_slice(connection);
        let mut connections =
            rules.selected_connections(&config.vips, config.router, &needs_slice)?;
        let rules = socket.insert(rules);

        self.delete_abandoned(rules, &filter, &mut connections);

        let slice_of = |connection: &Connection| service_and_slice(config, self.seed, connection);
        self.stranded
            .reset(rules, &config.vips, &mut connections, slice_of);

        let is_open = |it: &Connection| it.is_live() && !half_closed.contains(it);
        let steps = self
            .leaving
            .delete(rules, &config.vips, &mut connections, slice_of, is_open);

        let clients = self.with_clients.then(|| {
            let time_wait = Timeouts::read("time_wait");
            let listed = connections.iter().filter(|it| !time_wait.has_ended(it));
            (self.id, clients(listed, slice_of))
        });

        half_closed.update(clock::now(), &Timeouts::read("close_wait"), &connections);
        connections.retain(|connection| !half_closed.contains(connection));
        Ok((live(&connections, slice_of), clients, steps))
    }

    /// Deletes the connections of abandoned services from conntrack and from `connections`. With
    /// the entries left in place, this host would accept those sessions again when their slices
    /// return, although another host has them by then.
    fn delete_abandoned(
        &self,
        rules: &mut Rules,
        filter: &ConnectionFilter<'_>,
        connections: &mut Vec<Connection>,
    ) {
        let is_abandoned = |connection: &Connection| {
            let service = service_of(&self.config, connection);
            self.abandoned.contains(service) && filter.needs_slice(connection)
        };
        if self.abandoned.is_empty() || !connections.iter().any(is_abandoned) {
            return;
        }

        // conntrackd would delete the entries on the new active host too, which needs them.
        let is_replicated = replication::is_running();
        let is_deleted = |connection: &Connection| {
            is_abandoned(connection) && !(is_replicated && self.has_one_active_host(connection))
        };
        match rules.delete_connections(&self.config.vips, &is_deleted) {
            Ok(0) => {}
            Ok(count) => tracing::info!(
                "gave up {count} connections because this host has lost a link or an address that \
                 they need"
            ),
            Err(error) => tracing::warn!("{error}"),
        }
        connections.retain(|connection| !is_abandoned(connection));
    }

    fn has_one_active_host(&self, connection: &Connection) -> bool {
        let service = self.config.service(service_of(&self.config, connection));
        service.is_some_and(|service| service.mode == Mode::Single)
    }
}

/// Selects the connections that work only while this host accepts their slice.
pub(super) struct ConnectionFilter<'a> {
    config: &'a ClusterConfig,
    /// This host's addresses, if it is a router.
    own_addresses: BTreeSet<IpAddr>,
    /// The services whose UDP sessions stay on a host, as TCP connections do.
    session_services: BTreeSet<String>,
}

impl<'a> ConnectionFilter<'a> {
    pub(super) fn new(config: &'a ClusterConfig) -> Self {
        let own_addresses = if config.router {
            addresses::list(None).collect()
        } else {
            BTreeSet::new()
        };

        ConnectionFilter {
            config,
            own_addresses,
            session_services: setup::connection_tracking(config).sessions,
        }
    }

    pub(super) fn needs_slice(&self, connection: &Connection) -> bool {
        let config = self.config;
        let is_served = config.router || config.vips.contains(&connection.vip);
        let endpoints = (connection.client, connection.vip);
        if !is_served || !is_from_outside(&config.vips, &self.own_addresses, endpoints) {
            return false;
        }

        match connection.protocol {
            Protocol::Tcp => true,
            Protocol::Udp => {
                connection.is_live()
                    && self
                        .session_services
                        .contains(service_of(config, connection))
            }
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
    let is_routed = !own.contains(&client) && !own.contains(&to);
    !vips.contains(&client) && (vips.contains(&to) || is_routed)
}

/// Aggregates the live connections by service and slice.
fn live(
    connections: &[Connection],
    slice_of: impl Fn(&Connection) -> (String, u32),
) -> LiveConnectionsBySlice {
    let mut live = LiveConnectionsBySlice::new();
    for connection in connections.iter().filter(|connection| connection.is_live()) {
        let client = SocketAddr::new(connection.client, connection.client_port);
        let summary = live.entry(slice_of(connection)).or_default();
        summary.add(connection.age, client);
    }
    live
}

fn clients<'a>(
    connections: impl Iterator<Item = &'a Connection>,
    slice_of: impl Fn(&Connection) -> (String, u32),
) -> Clients {
    let mut clients = Clients::new();
    for connection in connections {
        clients
            .entry(slice_of(connection))
            .or_default()
            .push((connection.client, connection.client_port));
    }
    clients
}

fn endpoints(connection: &Connection) -> Endpoints {
    (
        (connection.vip, connection.port),
        (connection.client, connection.client_port),
    )
}

fn service_of<'a>(config: &'a ClusterConfig, connection: &Connection) -> &'a str {
    let protocol = match connection.protocol {
        Protocol::Tcp => onemac_config::Protocol::Tcp,
        Protocol::Udp => onemac_config::Protocol::Udp,
    };
    setup::service_at(config, connection.vip, protocol, connection.port)
}

/// Returns the service and slice of a connection.
pub(super) fn service_and_slice(
    config: &ClusterConfig,
    seed: u32,
    connection: &Connection,
) -> (String, u32) {
    let service = service_of(config, connection);
    let affinity = setup::affinity(config, service);
    let port = Some(connection.client_port);
    let slice = affinity.slice_of(connection.client, port, config.slices, seed);
    (service.to_owned(), slice)
}

fn for_core(at: Time, live: &LiveConnectionsBySlice, node: &Node) -> ConntrackScan {
    let mut alive = Claims::new();
    let mut left = RemainingConnections::default();

    for ((service, slice), found) in live {
        alive.entry(service.clone()).or_default().insert(*slice);

        let moving = node.moving_slices().get(service);
        if moving.is_some_and(|slices| slices.contains_key(slice)) {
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

    #[tokio::test]
    async fn urgent_request_respects_pause_after_long_scan() {
        let cpu_time = 2 * SCAN_INTERVAL / URGENT_PACE.cpu_factor;
        let earliest = clock::now() + cpu_time * URGENT_PACE.cpu_factor;
        let mut scanner = ConntrackScanner::new().unwrap();
        scanner.job.start(move |_| {
            crate::util::paced::use_cpu_time(cpu_time);
            Some((LiveConnectionsBySlice::new(), None, Steps::new()))
        });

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
        assert!(due >= earliest);
        assert!(due <= clock::now() + scanner.job.cpu_time() * URGENT_PACE.cpu_factor);

        scanner.expedite();
        assert!(scanner.due().unwrap() >= earliest, "scans again at once");
    }
}
