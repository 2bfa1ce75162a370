use std::time::Duration;

use super::neighbours::Neighbour;
use super::*;

const ROUTER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));
const MAC: [u8; 6] = [2; 6];

const HEALTHY: Peers = Peers {
    unresponsive: 0,
    miss_frames: false,
    miss_probes: false,
    are_steady: true,
    is_unacknowledged: false,
    is_held_down: false,
};
const SILENT: Peers = Peers {
    unresponsive: 1,
    are_steady: false,
    ..HEALTHY
};
const CUT_OFF: Peers = Peers {
    are_steady: false,
    is_unacknowledged: true,
    ..HEALTHY
};

/// A host with the default timing, and the probes that it has sent.
struct Host {
    reachability: Reachability,
    now_ms: u64,
    sent: Vec<(u64, Probe)>,
}

impl Host {
    fn new(routers: &[IpAddr]) -> Self {
        let timing = Timing {
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(800),
        };
        let mut reachability = Reachability::new(timing);
        reachability.set_routers(
            routers,
            PerVersion {
                v4: true,
                v6: false,
            },
        );
        Host {
            reachability,
            now_ms: 10_000,
            sent: Vec::new(),
        }
    }

    /// Returns a host whose router has been replying for a while.
    fn settled() -> Self {
        let mut host = Host::new(&[ROUTER]);
        assert_eq!(host.run(5500, HEALTHY, |_, _| true), Some(true));
        host.sent.clear();
        host
    }

    /// Runs for `ms` and returns the result. `replies` gets the time and the target of each probe.
    fn run(
        &mut self,
        ms: u64,
        peers: Peers,
        mut replies: impl FnMut(u64, IpAddr) -> bool,
    ) -> Option<bool> {
        for at in (self.now_ms..=self.now_ms + ms).step_by(10) {
            let now = Time::from_millis(at);
            if !self.reachability.is_due(now, peers) {
                continue;
            }
            for probe in self.reachability.poll(now, peers) {
                self.sent.push((at, probe));
                if replies(at, probe.target) {
                    self.reachability.handle_reply(probe.target, MAC);
                }
            }
        }
        self.now_ms += ms;
        self.reachability.results().v4
    }

    fn client_frame(&mut self, neighbour: Option<IpAddr>) {
        self.reachability.handle_client_frame(ClientFrame {
            mac: MAC,
            neighbour,
        });
    }
}

#[test]
fn healthy_host_sends_one_unicast_probe_a_second() {
    let mut host = Host::settled();
    host.run(60_000, HEALTHY, |_, _| true);
    assert_eq!(host.sent.len(), 60);
    assert!(host.sent.iter().all(|(_, probe)| probe.mac == Some(MAC)));
}

#[test]
fn host_that_stops_receiving_knows_before_its_peers_lease_expires() {
    let mut host = Host::settled();
    assert_eq!(
        [140, 10].map(|ms| host.run(ms, SILENT, |_, _| false)),
        [Some(true), Some(false)]
    );
}

#[test]
fn failure_of_a_peer_costs_two_probes() {
    let mut host = Host::settled();
    assert_eq!(
        (host.run(900, SILENT, |_, _| true), host.sent.len()),
        (Some(true), 2)
    );
}

#[test]
fn scattered_losses_are_partial_loss_but_an_outage_is_not() {
    let mut host = Host::settled();
    for ms in (0..45_000).step_by(100) {
        host.run(100, HEALTHY, |_, _| ms >= 6000);
        assert!(!host.reachability.has_partial_loss(), "after {ms} ms");
    }
    let mut count = 0;
    host.run(3000, HEALTHY, |_, _| {
        count += 1;
        count != 2
    });
    assert!(host.reachability.has_partial_loss());
    host.run(33_000, HEALTHY, |_, _| true);
    assert!(!host.reachability.has_partial_loss());
}

#[test]
fn single_losses_do_not_fail_the_probes() {
    let (mut host, mut count) = (Host::settled(), 0);
    let mut loses_a_fifth = |_, _| {
        count += 1;
        count % 5 > 0
    };
    assert!((0..600).all(|_| host.run(100, HEALTHY, &mut loses_a_fifth) == Some(true)));
}

#[test]
fn router_that_returns_is_confirmed_soon_after_its_first_frame() {
    let mut host = Host::settled();
    assert_eq!(host.run(5000, HEALTHY, |_, _| false), Some(false));
    host.reachability.take_contact();
    host.client_frame(None);
    assert_eq!(host.reachability.take_contact(), Some(true));
    assert_eq!(host.run(1100, HEALTHY, |_, _| true), Some(true));
}

#[test]
fn scattered_replies_do_not_end_a_failure() {
    let (mut host, mut count) = (Host::settled(), 0);
    // This is longer than an interruption, which two replies would end.
    host.run(4000, HEALTHY, |_, _| false);
    let mut loses_a_quarter = |_, _| {
        count += 1;
        count % 4 > 0
    };
    assert!((0..600).all(|_| host.run(100, HEALTHY, &mut loses_a_quarter) == Some(false)));
}

#[test]
fn two_replies_end_an_interruption_unless_the_host_is_still_cut_off() {
    for (peers, replies, recovers) in [(HEALTHY, 2, true), (CUT_OFF, 3, false), (CUT_OFF, 4, true)]
    {
        let (mut host, mut count) = (Host::settled(), 0);
        assert_eq!(host.run(150, SILENT, |_, _| false), Some(false));
        let mut answers_the_first = |_, _| {
            count += 1;
            count <= replies
        };
        let has_recovered =
            (0..500).any(|_| host.run(10, peers, &mut answers_the_first) == Some(true));
        assert_eq!(has_recovered, recovers, "{peers:?} {replies}");
    }
}

#[test]
fn one_reply_does_not_outweigh_the_failure_of_the_other_ip_version() {
    for (ipv4_losses, ipv6_replies, expected) in [
        (1, false, Some(true)),
        (2, false, None),
        (2, true, Some(true)),
    ] {
        let (mut host, mut count) = (Host::new(&[]), 0);
        host.reachability.set_routers(
            &[ROUTER, "2001:db8::1".parse().unwrap()],
            PerVersion { v4: true, v6: true },
        );
        host.run(5500, HEALTHY, |_, _| true);
        host.run(200, SILENT, |_, target| {
            count += u32::from(target.is_ipv4());
            if target.is_ipv4() {
                count > ipv4_losses
            } else {
                ipv6_replies
            }
        });
        assert_eq!(
            host.reachability.results(),
            PerVersion {
                v4: expected,
                v6: Some(ipv6_replies)
            }
        );
    }
}

#[test]
fn no_second_has_more_than_four_probes() {
    let mut host = Host::settled();
    for round in 0..400 {
        host.run(
            150,
            if round % 2 == 0 { SILENT } else { HEALTHY },
            |at, _| at % 70 > 20,
        );
    }
    assert!(host.sent.len() >= 60, "{} probes", host.sent.len());
    assert!(
        host.sent
            .array_windows::<5>()
            .all(|[first, .., last]| last.0 - first.0 > 1000)
    );
}

#[test]
fn one_of_two_routers_is_enough() {
    for dead in [ROUTER, OTHER] {
        let mut host = Host::new(&[ROUTER, OTHER]);
        host.run(5000, HEALTHY, |_, _| true);
        assert!((0..200).all(|_| host.run(100, HEALTHY, |_, target| target != dead) == Some(true)));
        assert!(
            host.reachability
                .router_states()
                .all(|(router, replies)| replies == (router != dead))
        );
        assert_eq!(host.run(1200, SILENT, |_, _| false), Some(false));
    }
}

#[test]
fn router_that_has_never_replied_counts_only_while_the_peers_hear_badly() {
    let mut host = Host::new(&[ROUTER]);
    assert_eq!(host.run(3000, Peers::default(), |_, _| false), Some(false));
    assert_eq!(host.run(3000, HEALTHY, |_, _| false), None);
    assert_eq!(
        host.run(500, SILENT, |_, _| false),
        None,
        "the failure of a peer changes nothing"
    );
    assert_eq!(host.reachability.router_states().count(), 0);
}

#[test]
fn client_is_probed_only_without_a_router_and_is_replaced_when_it_leaves() {
    let mut routed = Host::settled();
    routed.run(3000, HEALTHY, |_, _| false);
    routed.client_frame(Some(OTHER));
    assert_eq!(
        routed.run(3000, HEALTHY, |_, target| target == OTHER),
        Some(false)
    );

    let mut host = Host::new(&[]);
    for client in [ROUTER, OTHER] {
        assert!(host.reachability.wants_client_frames());
        host.client_frame(Some(client));
        assert_eq!(
            host.run(2000, HEALTHY, |_, target| target == client),
            Some(true)
        );
        assert!(!host.reachability.wants_client_frames());
        assert_eq!(host.run(3000, HEALTHY, |_, _| false), None);
    }
}

#[test]
fn replies_from_before_a_stall_do_not_count() {
    let mut host = Host::settled();
    host.reachability.handle_stall();
    assert_eq!(host.reachability.results().v4, None);
    assert_eq!(host.run(0, HEALTHY, |_, _| true), Some(true));
}

fn neighbour(number: u8) -> Neighbour {
    Neighbour {
        mac: [number; 6],
        address: Some([192, 0, 2, number].into()),
    }
}

impl Host {
    /// Returns the requests that the search for a neighbour sends.
    fn search(&mut self, heard: Vec<Heard>, known: Vec<Neighbour>) -> Vec<Probe> {
        let now = Time::from_millis(self.now_ms);
        let news = Neighbourhood { heard, known };
        self.reachability
            .search_neighbours(now, news, &mut ArpBudget::new())
    }

    fn confirm(&mut self, neighbour: Neighbour) {
        let reply = Heard {
            neighbour,
            has_replied: true,
        };
        self.search(vec![], vec![neighbour]);
        self.search(vec![reply], vec![]);
        self.search(vec![reply], vec![]);
    }
}

#[test]
fn neighbour_excuses_lost_probes_until_a_peer_or_the_router_is_heard() {
    let signs: [fn(&mut Host); 3] = [
        |host| host.reachability.record_sign_of_life(),
        |host| host.reachability.handle_reply(ROUTER, MAC),
        |host| host.client_frame(None),
    ];

    for sign in signs {
        let mut host = Host::settled();
        host.confirm(neighbour(7));
        assert_eq!(host.run(300, SILENT, |_, _| false), None);

        sign(&mut host);
        assert_eq!(host.run(1500, SILENT, |_, _| false), Some(false));
    }
}

#[test]
fn sign_of_life_counts_in_later_searches_until_the_loss_has_ended() {
    for (recovery_ms, expected) in [(0, Some(false)), (6000, None)] {
        let mut host = Host::settled();
        host.run(60, SILENT, |_, _| false);
        host.search(vec![], vec![]);
        host.reachability.record_sign_of_life();
        host.reachability.end_search();

        host.run(recovery_ms, HEALTHY, |_, _| true);
        host.confirm(neighbour(7));
        assert_eq!(host.run(2000, SILENT, |_, _| false), expected);
    }
}

#[test]
fn next_search_begins_with_the_neighbour_that_replied() {
    let mut host = Host::settled();
    host.confirm(neighbour(70));
    host.reachability.end_search();

    let requests = host.search(vec![], (10..=70).map(neighbour).collect());
    assert_eq!(requests[0].mac, Some(neighbour(70).mac));
}
