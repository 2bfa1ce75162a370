//! Converts the connection lists kept by the core ([`onemac_core::connection_lists`]) to and from
//! peer messages.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Once;

use onemac_core::connection_lists::{ConnectionLists, List, ListId, PAGE_LEN, Page, StoreOutcome};
use onemac_core::node::{ConntrackScan, Input, Node};
use onemac_core::report::{Claims, Stamp};
use onemac_core::view::ConfigId;
use onemac_decisions::agent::Agent;
use onemac_rules::MAX_REMOTE_CONNECTIONS;

use super::closing::Closer;
use super::conntrack_scan::{Clients, ConntrackScanner};
use crate::daemon::context::Context;
use crate::gossip::peer_message::{ConnectionList, ConnectionPage, PeerMessage};
use crate::util::clock;
use crate::util::error::Result;
use crate::util::hash::short_hash;

/// Maximum number of clients in one slice that fit in a datagram.
const UNPAGED_MAX: usize = 3000;

/// How a slice with more than [`PAGE_LEN`] clients is sent. If it cannot be, its owner does not
/// respond to unknown connections.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LongLists {
    InPages,
    /// For the previous release, which knows no pages.
    InOneMessage,
}

impl LongLists {
    fn for_peer(node: &Node, peer: &str) -> Self {
        if node.has_current_protocol(peer) {
            LongLists::InPages
        } else {
            LongLists::InOneMessage
        }
    }

    fn max_clients(self) -> usize {
        match self {
            LongLists::InPages => MAX_REMOTE_CONNECTIONS,
            LongLists::InOneMessage => UNPAGED_MAX,
        }
    }
}

/// This host's connections, and the connection lists received from other hosts.
pub struct Connections {
    pub scanner: ConntrackScanner,
    pub closer: Closer,
    /// Lists of clients with their TCP ports.
    pub lists: ConnectionLists<(IpAddr, u16)>,
}

impl Connections {
    pub fn new() -> Result<Self> {
        Ok(Connections {
            scanner: ConntrackScanner::new()?,
            closer: Closer::new()?,
            lists: ConnectionLists::new(MAX_REMOTE_CONNECTIONS),
        })
    }

    pub fn scan(&mut self, context: &Context, agent: &Agent) {
        let now = clock::now();
        self.scanner.start(
            context,
            agent,
            self.lists.has_pending_requests(),
            agent.abandoned_services(now),
            agent.session_moves(now),
        );
    }

    /// Responds to all pending requests from a scan, provided that its clients were grouped by the
    /// services of the active configuration. Returns the scan and the messages to send, with their
    /// recipients.
    pub fn handle_scan(
        &mut self,
        node: &Node,
        (scan, clients): (ConntrackScan, Option<(ConfigId, Clients)>),
    ) -> (ConntrackScan, Vec<(String, PeerMessage)>) {
        let mut replies = Vec::new();
        match clients {
            Some((config, clients)) if config == node.config() => {
                for (host, round, slices) in self.lists.take_requests(node, scan.at) {
                    let slices = self.scanner.admit_to_lists(&slices, scan.at);
                    let long_lists = LongLists::for_peer(node, &host);
                    for message in messages(round, &slices, &clients, long_lists) {
                        replies.push((host.clone(), message));
                    }
                }
            }
            // The request arrived while this scan was already running.
            None if self.lists.has_pending_requests() => self.scanner.expedite(),
            _ => {}
        }

        (scan, replies)
    }

    /// Processes a connection list from another host. Returns an input for the core if the list was
    /// useful and has been stored.
    pub fn handle_list(
        &mut self,
        context: &Context,
        node: &Node,
        from: String,
        listing: ConnectionList,
    ) -> Option<Input> {
        let list = by_slice(listing, |service, client, port| {
            context.slice_of(service, client, Some(port))
        });
        self.store(node, from, list)
    }

    /// Like [`Self::handle_list`], for a page. Only the one that completes a list yields an input.
    pub fn handle_page(
        &mut self,
        context: &Context,
        node: &Node,
        from: String,
        page: ConnectionPage,
    ) -> Option<Input> {
        if !is_wanted(node, context.config.slices, &page.list) {
            return None;
        }

        let list = self.lists.add_page(&from, page)?;
        self.store(node, from, list)
    }

    fn store(&mut self, node: &Node, from: String, list: List<(IpAddr, u16)>) -> Option<Input> {
        match self.lists.handle_list(node, from, list) {
            StoreOutcome::Stored(input) => Some(input),
            StoreOutcome::Late => None,
            // The list was only a precaution, and a failure makes room for those that it needs.
            StoreOutcome::Full if !node.has_orphaned_slices() => None,
            StoreOutcome::Full => {
                static WARNED: Once = Once::new();
                WARNED.call_once(|| {
                    tracing::warn!(
                        "this host's slices have more than {MAX_REMOTE_CONNECTIONS} connections on \
                         other hosts, so it resets no unknown connection in some of them; if a \
                         host has failed, some of its clients will wait for a timeout"
                    );
                });
                None
            }
        }
    }
}

/// Whether a list could be used once it is complete. The pages of any other would only take room.
fn is_wanted(node: &Node, slice_count: u32, list: &ListId) -> bool {
    list.slice < slice_count && !node.is_stale_round(list.round)
}

fn by_slice(
    listing: ConnectionList,
    slice_of: impl Fn(&str, IpAddr, u16) -> u32,
) -> List<(IpAddr, u16)> {
    let ConnectionList {
        round,
        service,
        slices,
        clients,
    } = listing;

    let mut connections: BTreeMap<u32, Vec<(IpAddr, u16)>> = BTreeMap::new();
    for (client, port) in clients {
        let slice = slice_of(&service, client, port);
        connections.entry(slice).or_default().push((client, port));
    }

    List {
        round,
        service,
        slices,
        connections,
    }
}

/// Builds the replies to a request for `slices`. `clients` holds all connections on this host.
///
/// The recipient stores lists until it is full. Pages come last, so that one long list cannot take
/// the room of many short ones.
fn messages(
    round: Stamp,
    slices: &Claims,
    clients: &Clients,
    long_lists: LongLists,
) -> Vec<PeerMessage> {
    let mut messages = Vec::new();
    let mut all_pages = Vec::new();
    for (service, slices) in slices {
        let empty = ConnectionList {
            round,
            service: service.clone(),
            ..ConnectionList::default()
        };
        let mut next = empty.clone();

        for slice in slices.iter() {
            let slice_clients = clients
                .get(&(service.clone(), slice))
                .map_or(&[][..], Vec::as_slice);
            if slice_clients.len() > long_lists.max_clients() {
                continue;
            }
            if slice_clients.len() > PAGE_LEN && long_lists == LongLists::InPages {
                all_pages.extend(pages(round, service, slice, slice_clients.to_vec()));
                continue;
            }

            if !next.slices.is_empty() && next.clients.len() + slice_clients.len() > PAGE_LEN {
                messages.push(PeerMessage::Connections(next));
                next = empty.clone();
            }
            next.slices.insert(slice);
            next.clients.extend(slice_clients);
        }

        if !next.slices.is_empty() {
            messages.push(PeerMessage::Connections(next));
        }
    }

    messages.extend(all_pages.into_iter().map(PeerMessage::ConnectionPage));
    messages
}

fn pages(
    round: Stamp,
    service: &str,
    slice: u32,
    mut clients: Vec<(IpAddr, u16)>,
) -> Vec<ConnectionPage> {
    // Conntrack may list the same connections in another order next time.
    clients.sort_unstable();
    let Ok(bytes) = postcard::to_vec(&clients) else {
        return Vec::new();
    };

    let list = ListId {
        round,
        service: service.into(),
        slice,
        hash: short_hash(&bytes),
    };
    Page::split(&list, &clients)
}

#[cfg(test)]
mod tests {
    use super::*;
    use onemac_core::report::Details;
    use onemac_core::service::Service;
    use onemac_core::slices::SliceSet;
    use onemac_core::time::{Time, Timing};
    use onemac_core::view::Cluster;
    use std::time::Duration;

    const ROUND: Stamp = Stamp {
        incarnation: 3,
        seq: 7,
    };

    fn client(slice: u32, n: u32) -> (IpAddr, u16) {
        let address = std::net::Ipv6Addr::from((u128::from(slice) << 64) | u128::from(n / 1000));
        (address.into(), (1024 + n % 1000) as u16)
    }

    fn slice_of(_: &str, client: IpAddr, _: u16) -> u32 {
        let IpAddr::V6(address) = client else {
            panic!("{client}")
        };
        (u128::from(address) >> 64) as u32
    }

    fn is_page(message: &PeerMessage) -> bool {
        matches!(message, PeerMessage::ConnectionPage(_))
    }

    /// Returns host `a`, in a later incarnation than that of [`ROUND`]. Its peer is `b`.
    fn node() -> Node {
        let cluster = Cluster {
            name: "test".into(),
            config: ConfigId([1; 16]),
            slices: 16,
            hosts: [("a".into(), 1), ("b".into(), 1)].into(),
            services: [Service::shared("dns")].into(),
        };
        let timing = Timing {
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(800),
        };
        Node::new("a", cluster, timing, ROUND.incarnation + 1, Time::default())
    }

    /// Returns a host's replies to a request for `slices`. `of` gives the number of connections in
    /// each slice.
    fn replies(slices: &[u32], of: &[(u32, u32)], long_lists: LongLists) -> Vec<PeerMessage> {
        let requested = [("dns".into(), slices.iter().copied().collect())].into();
        let list = |&(slice, many)| {
            (
                ("dns".into(), slice),
                (0..many).map(|n| client(slice, n)).collect(),
            )
        };
        messages(
            ROUND,
            &requested,
            &of.iter().map(list).collect(),
            long_lists,
        )
    }

    #[test]
    fn splits_list_into_datagram_sized_messages() {
        let messages = replies(
            &[1, 2, 3, 4, 5],
            &[(1, 3), (2, 499), (3, 0), (4, 2999), (9, 5)],
            LongLists::InOneMessage,
        );
        assert_eq!(messages.len(), 4);
        let (mut listed, mut slices) = (BTreeMap::new(), SliceSet::new());
        for message in &messages {
            let bytes = message.encode();
            assert!(bytes.len() < 64_000, "{} bytes", bytes.len());
            let Some(PeerMessage::Connections(listing)) = PeerMessage::decode(&bytes) else {
                panic!("{message:?}")
            };
            let list = by_slice(listing, slice_of);
            assert_eq!((list.round, list.service.as_str()), (ROUND, "dns"));
            slices = slices.union(&list.slices);
            listed.extend(
                list.connections
                    .into_iter()
                    .map(|(slice, clients)| (slice, clients.len())),
            );
        }
        assert_eq!(slices, [1, 2, 3, 4, 5].into_iter().collect());
        assert_eq!(listed, BTreeMap::from([(1, 3), (2, 499), (4, 2999)]));
    }

    #[test]
    fn pages_follow_the_short_lists_of_all_services() {
        let slices = SliceSet::from_iter([1, 2]);
        let requested = [("dns".into(), slices.clone()), ("web".into(), slices)].into();
        let long_list = (0..1000).map(|n| client(1, n)).collect();
        let clients = [(("dns".into(), 1), long_list)].into_iter().collect();

        let messages = messages(ROUND, &requested, &clients, LongLists::InPages);
        let are_pages = messages.iter().map(is_page);
        assert_eq!(Vec::from_iter(are_pages), [false, false, true, true]);
    }

    #[test]
    fn only_peers_with_protocol_17_get_pages() {
        let mut node = node();
        let gets_pages = |node: &Node| {
            let messages = replies(&[1], &[(1, 1000)], LongLists::for_peer(node, "b"));
            assert!(!messages.is_empty());
            messages.iter().any(is_page)
        };
        assert!(!gets_pages(&node), "the peer has not been heard");

        for protocol in [16, 17] {
            let details = Box::new(Details {
                protocol,
                ..node.own_details()
            });
            let host = "b".into();
            node.handle(Time::default(), Input::Details { host, details });
            assert_eq!(gets_pages(&node), protocol == 17, "protocol {protocol}");
        }
    }

    #[test]
    fn pages_of_stale_rounds_and_unknown_slices_are_dropped() {
        let node = node();
        let list = |round, slice| {
            pages(round, "dns", slice, vec![client(slice, 0)])
                .remove(0)
                .list
        };

        assert!(is_wanted(&node, 16, &list(node.list_round(), 15)));
        assert!(!is_wanted(&node, 16, &list(node.list_round(), 16)));
        assert!(!is_wanted(&node, 16, &list(ROUND, 15)));
    }

    #[test]
    fn omits_slice_with_too_many_connections() {
        assert_eq!(replies(&[1], &[(1, 3001)], LongLists::InOneMessage), []);
        assert_eq!(replies(&[1], &[(1, 65_537)], LongLists::InPages), []);
    }

    #[test]
    fn longest_list_arrives_in_pages() {
        let messages = replies(&[1], &[(1, 65_536)], LongLists::InPages);

        let mut lists = ConnectionLists::new(MAX_REMOTE_CONNECTIONS);
        let mut complete = Vec::new();
        for message in &messages {
            let bytes = message.encode();
            assert!(bytes.len() < 10_100, "{} bytes", bytes.len());
            let Some(PeerMessage::ConnectionPage(page)) = PeerMessage::decode(&bytes) else {
                panic!("{message:?}")
            };
            complete.extend(lists.add_page("b", page));
        }

        let [list] = complete.try_into().unwrap();
        let expected = (0..65_536).map(|n| client(1, n));
        assert!(list.connections[&1].iter().copied().eq(expected));
    }

    #[test]
    fn scans_share_pages_only_if_they_find_the_same_clients() {
        let scan = |numbers: [u32; 2]| pages(ROUND, "dns", 1, numbers.map(|n| client(1, n)).into());
        assert_eq!(scan([1, 2]), scan([2, 1]));
        assert_ne!(scan([1, 2])[0].list, scan([1, 3])[0].list);
    }
}
