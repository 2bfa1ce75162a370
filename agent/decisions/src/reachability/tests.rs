use super::*;

const ROUTER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
const ROUTER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const OTHER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 2];

/// A host with one router and the default timing, stepped every 10 ms.
struct Host {
    reachability: Reachability,
    ms: u64,
    peers: Option<UnresponsivePeers>,
    probes: u32,
    /// Whether a peer reports that the router replies to it without a rate limit.
    replies_to_peer: bool,
}

impl Host {
    /// Returns a host whose router has replied to everything for a minute.
    fn healthy() -> Self {
        let mut host = Host::new();
        host.run(60_000, |_| true);
        host
    }

    /// Returns a host whose router has replied at most twice per second for a minute.
    fn behind_rate_limit() -> Self {
        let mut host = Host { replies_to_peer: false, ..Host::new() };
        let mut last_reply = 0;
        for _ in 0..6000 {
            let ms = host.ms;
            host.run(10, |_| ms >= last_reply + 500 && std::mem::replace(&mut last_reply, ms) < ms);
        }
        host
    }

    fn new() -> Self {
        let timing = Timing { heartbeat: Duration::from_millis(100), lease: Duration::from_millis(800) };
        let mut reachability = Reachability::new(timing);
        reachability.set_targets(&[ROUTER], &[]);
        Host { reachability, ms: 1000, peers: None, probes: 0, replies_to_peer: true }
    }

    fn now(&self) -> Time {
        Time::from_millis(self.ms)
    }

    /// Advances the time by `ms`. `replies` is called with the number of each probe and returns whether the router
    /// replies.
    fn run(&mut self, ms: u64, mut replies: impl FnMut(u32) -> bool) {
        for _ in 0..ms / 10 {
            self.ms += 10;
            let result = if self.replies_to_peer { PeerResult::Replies } else { PeerResult::NoReplies };
            self.reachability.record_peer_results(self.now(), |_| result);
            for probe in self.reachability.poll(self.now(), self.peers) {
                self.probes += 1;
                if replies(self.probes) {
                    self.reachability.handle_reply(self.now(), probe.target, ROUTER_MAC);
                }
            }
        }
    }

    /// Simulates a peer that was just heard from but does not acknowledge this host.
    fn hear_peer(&mut self) {
        self.peers = Some(UnresponsivePeers {
            recent: 1,
            last_heard: Some(self.now()),
            is_serving: true,
            reports_rate_limit: false,
        });
    }

    fn verdict(&self) -> Option<bool> {
        self.reachability.verdict(self.now())
    }

    /// Makes the peer and the router go silent at the same time.
    fn lose_both(&mut self) {
        self.hear_peer();
        self.run(200, |_| false);
        assert_eq!(self.verdict(), Some(false));
    }
}

#[test]
fn self_check_passes_when_only_the_peer_fails() {
    let mut host = Host::healthy();
    host.hear_peer();
    host.run(200, |_| true);
    assert_eq!(host.verdict(), Some(true));
}

#[test]
fn self_check_waits_for_late_replies_if_the_lease_is_long() {
    for (late_replies, verdict) in [(3, true), (0, false)] {
        let mut host = Host::healthy();
        host.reachability.timing.lease = Duration::from_secs(3);
        host.hear_peer();
        host.run(800, |_| false);
        assert_eq!(host.verdict(), None);
        for _ in 0..late_replies {
            host.reachability.handle_reply(host.now(), ROUTER, ROUTER_MAC);
        }
        host.run(200, |_| false);
        assert_eq!(host.verdict(), Some(verdict));
    }
}

#[test]
fn self_check_fails_right_after_startup() {
    Host::new().lose_both();
}

#[test]
fn self_check_is_inconclusive_if_router_failed_before_peer() {
    let mut host = Host::healthy();
    host.run(3000, |_| false);
    host.hear_peer();
    host.run(5000, |_| false);
    assert_eq!(host.verdict(), None);
}

#[test]
fn self_check_is_inconclusive_if_router_rate_limits_bursts() {
    let mut host = Host::behind_rate_limit();
    assert_eq!(host.reachability.rate_limited_routers(), PerVersion { v4: true, v6: false });
    host.hear_peer();
    host.run(200, |_| false);
    assert_eq!(host.verdict(), None);
}

#[test]
fn rate_limited_router_is_probed_less_often_while_it_replies() {
    for (replies, to_peer, expected) in
        [(true, false, 7..=10), (false, false, 27..=30), (true, true, 30..=34)]
    {
        let mut host = Host::behind_rate_limit();
        (host.probes, host.replies_to_peer) = (0, to_peer);
        host.run(30_000, |_| replies);
        assert!(expected.contains(&host.probes), "{} probes", host.probes);
    }
}

#[test]
fn router_may_limit_arp_until_it_has_passed_calibration() {
    let hosts = [Host::new(), Host::behind_rate_limit(), Host::healthy()];
    assert_eq!(hosts.map(|host| host.reachability.may_limit_arp()), [true, true, false]);
}

#[test]
fn rate_limit_found_by_a_peer_counts_until_own_calibration_has_passed() {
    for (mut host, verdict) in [(Host::new(), None), (Host::healthy(), Some(false))] {
        host.hear_peer();
        host.peers.iter_mut().for_each(|peers| peers.reports_rate_limit = true);
        host.run(200, |_| false);
        assert_eq!(host.verdict(), verdict);
    }
}

#[test]
fn failed_host_serves_again_when_the_router_returns() {
    let mut host = Host::healthy();
    host.lose_both();
    host.run(60_000, |_| false);
    assert_eq!(host.verdict(), Some(false), "no client needs it");
    host.run(1200, |_| true);
    assert_eq!(host.verdict(), Some(true));
}

#[test]
fn failed_host_serves_when_a_local_client_arrives_and_no_peer_is_heard() {
    for traffic in [Traffic::Arp(OTHER_MAC), Traffic::Local(OTHER_MAC)] {
        let mut host = Host::healthy();
        host.lose_both();
        host.reachability.observe(traffic);
        host.run(700, |_| false);
        assert_eq!(host.verdict(), Some(true));
    }
}

#[test]
fn lossy_host_stays_down_while_peer_is_heard_intermittently() {
    let mut host = Host::healthy();
    host.lose_both();
    host.reachability.observe(Traffic::Routed);
    for _ in 0..5 {
        host.run(19_000, |_| false);
        assert_eq!(host.verdict(), Some(false));
        host.hear_peer();
    }
    host.run(20_000, |_| false);
    assert_eq!(host.verdict(), Some(true), "a lossy host is better than none");
}

#[test]
fn failed_host_serves_when_its_peer_has_failed_too() {
    let mut host = Host::healthy();
    host.lose_both();
    host.reachability.observe(Traffic::Routed);
    host.peers = Some(UnresponsivePeers { recent: 1, ..UnresponsivePeers::default() });
    host.run(10, |_| false);
    assert_eq!((host.verdict(), host.reachability.has_failed()), (Some(true), true));
}

#[test]
fn host_that_hears_its_peer_only_by_arp_fails_until_an_ip_packet_arrives() {
    let mut host = Host::healthy();
    host.hear_peer();
    host.run(200, |_| true);
    host.reachability.observe(Traffic::PeerArp);
    host.reachability.observe(Traffic::Arp(ROUTER_MAC));
    assert_eq!(host.verdict(), Some(false));
    host.reachability.observe(Traffic::Routed);
    assert_eq!(host.verdict(), Some(true));
}

#[test]
fn router_gets_about_one_probe_a_second_in_every_steady_state() {
    let routers: [fn(u32) -> bool; 4] = [|_| true, |_| false, |n| n % 2 == 0, |n| n % 10 > 0];
    for (replies, peer_flaps) in routers.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut host = Host::healthy();
        host.probes = 0;
        for _ in 0..1000 {
            host.run(300, replies);
            match host.peers {
                None if peer_flaps => host.hear_peer(),
                _ => host.peers = None,
            }
        }
        assert!((290..=300 * 5 / 4 + BUCKET).contains(&host.probes), "{} probes in 300 s", host.probes);
    }
}

#[test]
fn scattered_loss_cuts_a_host_off_sooner_than_total_loss() {
    let cut_off_after = |replies: fn(u32) -> bool| {
        let mut host = Host::healthy();
        let from = host.ms;
        while !host.reachability.is_cut_off(host.now(), false) && host.ms < from + 60_000 {
            host.run(10, replies);
        }
        host.ms - from
    };
    assert!(cut_off_after(|n| n % 4 == 0) < 3000);
    // The other hosts need time to notice that the router itself is down.
    assert!((3000..5000).contains(&cut_off_after(|_| false)));
    assert_eq!(cut_off_after(|n| n % 10 > 0), 60_000);
}

#[test]
fn link_that_fails_during_calibration_cuts_the_host_off() {
    let mut host = Host::new();
    host.run(12_000, |probe| probe == 1);
    assert!(host.reachability.is_cut_off(host.now(), false));
}

#[test]
fn link_that_becomes_lossy_during_calibration_cuts_the_host_off_quickly() {
    let mut host = Host::new();
    host.run(5000, |probe| probe % 4 == 1);
    assert!(host.reachability.is_cut_off(host.now(), false));
}

#[test]
fn two_stray_replies_do_not_pass_the_self_check_if_the_router_has_no_rate_limit() {
    let mut host = Host::healthy();
    host.lose_both();
    for _ in 0..2 {
        let next = host.probes + 1;
        while host.probes < next + BURST {
            host.run(10, |probe| probe == next);
        }
        host.run(100, |_| false);
    }
    assert_eq!(host.verdict(), Some(false));
}

/// A handover over a link that delays frames would duplicate replies.
#[test]
fn late_replies_keep_a_host_from_being_cut_off() {
    let mut host = Host::healthy();
    let is_cut_off = |host: &Host| host.reachability.is_cut_off(host.now(), false);
    for _ in 0..2000 {
        host.run(10, |_| false);
        let is_idle =
            host.reachability.burst.is_none() && host.reachability.targets[&ROUTER].deadline.is_none();
        if is_idle {
            host.reachability.handle_reply(host.now(), ROUTER, ROUTER_MAC);
        }
        assert!(!is_cut_off(&host));
    }
    host.run(7000, |_| false);
    assert!(is_cut_off(&host), "the replies are now lost rather than late");
}

#[test]
fn router_counts_as_reliable_soon_after_an_outage() {
    let mut host = Host::healthy();
    for down_ms in [40_000, 3000, 3000] {
        host.run(down_ms, |_| false);
        assert!(host.reachability.router_states().eq([(ROUTER, false)]));
        host.run(10_000, |_| true);
        assert!(host.reachability.router_states().eq([(ROUTER, true)]));
    }
}

#[test]
fn first_reply_after_an_outage_counts_even_without_tokens_for_a_burst() {
    let mut host = Host::healthy();
    host.run(8000, |_| false);
    assert!(host.reachability.is_cut_off(host.now(), false));
    host.reachability.full_at = host.now() + TOKEN * (BUCKET - 2 * BURST);
    let before = host.probes;
    host.run(1000, |_| true);
    assert_eq!(host.probes, before + 1);
    assert!(!host.reachability.is_cut_off(host.now(), false));
    assert!(host.reachability.router_states().eq([(ROUTER, true)]));
    host.hear_peer();
    host.run(300, |_| false);
    assert_eq!(host.verdict(), Some(false), "a second fault must fail the self-check");
}

#[test]
fn neighbours_are_tried_in_turn_until_one_replies() {
    let neighbours = [7, 8, 9].map(|n| IpAddr::from([192, 0, 2, n]));
    let mut reachability = Host::new().reachability;
    reachability.set_targets(&[], &neighbours);
    let mut probed: Vec<IpAddr> = Vec::new();
    for now in (1000..5000).step_by(100).map(Time::from_millis) {
        for Probe { target, .. } in reachability.poll(now, None) {
            probed.extend((probed.last() != Some(&target)).then_some(target));
            if target == neighbours[1] {
                reachability.handle_reply(now, target, OTHER_MAC);
            }
        }
    }
    assert_eq!(probed, [0, 1].map(|n| neighbours[n]));
}

#[test]
fn replies_count_as_missing_on_a_lossy_link_but_not_behind_a_rate_limit() {
    for mut host in [Host::healthy(), Host::behind_rate_limit()] {
        assert!(!host.reachability.misses_replies());
        host.run(10_000, |_| false);
        for _ in 0..60 {
            host.run(1000, |probe| probe % 20 == 0);
            assert!(host.reachability.misses_replies());
        }
        host.run(5000, |_| true);
        assert!(!host.reachability.misses_replies());
    }
}

#[test]
fn missed_heartbeats_trigger_two_bursts_and_no_handover_if_the_router_replies() {
    let mut host = Host::healthy();
    host.run(10_000, |_| true);
    host.probes = 0;
    for miss in [true, false].repeat(20) {
        host.reachability.set_peers_miss_frames(host.now(), miss);
        host.run(500, |_| true);
        assert!(!host.reachability.is_cut_off(host.now(), false));
    }
    assert_eq!(host.probes, 20 + 2 * BURST);
}

#[test]
fn lucky_replies_do_not_end_the_cut_off_of_a_lossy_host() {
    let mut host = Host::healthy();
    host.run(20_000, |probe| probe % 4 == 0);
    host.reachability.set_peers_miss_frames(host.now(), true);
    let lucky = host.probes + 5;
    for _ in 0..900 {
        host.run(10, |probe| probe <= lucky);
        assert!(host.reachability.is_cut_off(host.now(), false));
    }
    host.run(9000, |_| true);
    assert!(!host.reachability.is_cut_off(host.now(), false));
}

#[test]
fn single_loss_in_a_burst_is_followed_up_while_heartbeats_are_missed() {
    let mut host = Host::healthy();
    host.run(10_100, |_| true);
    host.probes = 0;
    host.reachability.set_peers_miss_frames(host.now(), true);
    host.run(600, |probe| probe != 2);
    assert_eq!(host.probes, 2 * BURST);
}

#[test]
fn host_that_cannot_receive_leaves_most_of_a_rate_limit_to_others() {
    for (mut host, expected) in [(Host::behind_rate_limit(), 10), (Host::healthy(), 40)] {
        host.reachability.cannot_receive = true;
        host.run(10_000, |_| false);
        host.probes = 0;
        host.run(40_000, |_| false);
        assert_eq!(host.probes, expected);
    }
}
