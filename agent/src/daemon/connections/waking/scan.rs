//! Lists the TCP connections whose clients would wait for ever if this host failed.
//!
//! Sockets are the main source, because an idle connection can outlive its conntrack entry. Only
//! conntrack knows the connections that are passed on with DNAT, as to a container's published port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use onemac_config::{ClusterConfig, Method, Service, Track};
use onemac_decisions::waking::lasting::Lasting;
use onemac_decisions::waking::list::{Connection, List};
use onemac_linux::sock_diag::{self, States, Transport};
use onemac_rules::netlink;
use onemac_rules::netlink::TcpState::{CloseWait, Established, FinWait};

use crate::config::setup;
use crate::daemon::connections::conntrack_scan::replication;
use crate::kernel::netfilter::{Nat, with_kept_socket};
use crate::kernel::sysctl;
use crate::util::addresses;

const CONNTRACK_COUNT: &str = "net/netfilter/nf_conntrack_count";

pub(super) struct Scan {
    pub(super) config: ClusterConfig,
    pub(super) guest_networks: Vec<IpNet>,
}

/// What one scan leaves for the next.
#[derive(Default)]
pub(super) struct ScanState {
    lasting: Lasting,
    nat: Nat,
    has_warned: bool,
}

/// Where a connection was found.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Socket,
    Dnat,
}

impl Scan {
    pub(super) fn run(&self, state: &mut ScanState) -> List {
        let mut filter = Filter::new(self);
        let mut observe = |source, connection| {
            if filter.accepts(source, connection) {
                state.lasting.observe(connection);
            }
        };

        let sockets = visit_sockets(|connection| observe(Source::Socket, connection));
        let translated = visit_translated(&self.config, &mut state.nat, |connection| {
            observe(Source::Dnat, connection);
        });

        if let Err(error) = sockets.and(translated)
            && !std::mem::replace(&mut state.has_warned, true)
        {
            tracing::warn!(
                "cannot list all of this host's connections: {error} (are the modules tcp_diag and \
                 nf_conntrack_netlink available?); if it fails, some clients will not be woken"
            );
        }

        let is_cut = |server| self.service_at(server).is_some_and(|s| s.cut_connections);
        List::new(state.lasting.finish_scan(), is_cut)
    }

    /// Returns `None` for the service `default`, unless the config lists it.
    fn service_at(&self, server: SocketAddr) -> Option<&Service> {
        let protocol = onemac_config::Protocol::Tcp;
        let name = setup::service_at(&self.config, server.ip(), protocol, server.port());
        self.config.service(name)
    }

    /// Returns whether the connections to this port of a VIP die with this host.
    fn ends_with_host(&self, source: Source, server: SocketAddr) -> bool {
        let Some(service) = self.service_at(server) else {
            return true;
        };

        let backends = service.backends.as_ref();
        let has_gateway = backends.is_some_and(|to| to.method == Method::Nat && !to.snat);
        let is_continued_by_peers = source == Source::Dnat && has_gateway;
        service.track != Track::Never && !is_continued_by_peers
    }
}

/// Selects the connections to list.
struct Filter<'a> {
    scan: &'a Scan,
    own_addresses: Option<BTreeSet<IpAddr>>,
    /// The answers of [`Scan::ends_with_host`].
    servers: BTreeMap<(Source, SocketAddr), bool>,
}

impl<'a> Filter<'a> {
    fn new(scan: &'a Scan) -> Self {
        Filter {
            scan,
            own_addresses: None,
            servers: BTreeMap::new(),
        }
    }

    fn accepts(&mut self, source: Source, Connection { server, client }: Connection) -> bool {
        if !self.scan.config.is_client_address(server.ip()) || self.is_local(client.ip()) {
            return false;
        }

        *self
            .servers
            .entry((source, server))
            .or_insert_with(|| self.scan.ends_with_host(source, server))
    }

    /// Returns whether a client is this host or one of its guests, which fail together with it.
    fn is_local(&mut self, client: IpAddr) -> bool {
        let own_addresses = self
            .own_addresses
            .get_or_insert_with(|| addresses::list(None).collect());
        let mut guest_networks = self.scan.guest_networks.iter();

        own_addresses.contains(&client) || guest_networks.any(|network| network.contains(&client))
    }
}

fn visit_sockets(mut visit: impl FnMut(Connection)) -> Result<(), String> {
    let outcome = sock_diag::visit(Transport::Tcp, States::DELIVERING, |socket| {
        visit(Connection {
            server: socket.local,
            client: socket.remote,
        });
    });
    outcome.map_err(|error| error.to_string())
}

/// Visits the connections whose destination this host translates.
fn visit_translated(
    config: &ClusterConfig,
    nat: &mut Nat,
    mut visit: impl FnMut(Connection),
) -> Result<(), String> {
    // A request would load conntrack.
    if sysctl::read(CONNTRACK_COUNT).unwrap_or(0) == 0 {
        return Ok(());
    }
    // A dump visits every bucket of the conntrack table, which takes milliseconds even if all are
    // empty.
    if !nat.may_be_in_use() {
        return Ok(());
    }
    // With conntrackd, a gateway's connections outlive it.
    if config.router && replication::is_running() {
        return Ok(());
    }

    let mut visit_entry = |entry: netlink::Connection| {
        if matches!(entry.state, Established | FinWait | CloseWait) {
            visit(Connection {
                server: SocketAddr::new(entry.vip, entry.port),
                client: SocketAddr::new(entry.client, entry.client_port),
            });
        }
    };

    with_kept_socket(|netfilter| netfilter.visit_dnat_connections(&mut visit_entry))
        .map_err(|error| error.to_string())
}
