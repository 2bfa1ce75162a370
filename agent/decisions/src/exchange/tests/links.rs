//! Tests for exchanging messages despite failed links, using datagrams or relays.

use super::*;

#[test]
fn third_host_relays_around_failed_link() {
    let mut net = Net::new(3);
    net.heartbeats(20);
    net.cut(0, 1);
    for beat in 1..50 {
        net.heartbeat();
        // The acknowledgements are also fresh, at most half a lease old.
        net.ensure_all_heard(if beat < 6 { 400 } else { 100 });
        let answer = net.heard[0][&name(1)].0.acknowledged.unwrap().seq;
        assert!(net.reports[0].stamp.seq - answer <= 5, "beat {beat}");
    }
    // A changed body arrives too.
    net.reports[0].weight = 7;
    net.heartbeats(3);
    assert_eq!(net.heard[1][&name(0)].0.report.weight, 7);
}

#[test]
fn host_starting_with_failed_link_is_reached_through_relays() {
    let mut net = Net::new(4);
    net.cut(0, 1);
    net.heartbeats(15);
    net.ensure_all_heard(100);
}

#[test]
fn relays_along_chain_of_hosts() {
    let mut net = Net::new(4);
    for (a, b) in [(0, 2), (0, 3), (1, 3)] {
        net.cut(a, b);
    }
    net.heartbeats(20);
    net.ensure_all_heard(300);
}

#[test]
fn one_working_network_is_sufficient() {
    for frames in [true, false] {
        let mut net = Net::new(5);
        net.heartbeats(20);
        for other in 1..5 {
            let links = [(0, other), (other, 0)];
            if frames {
                &mut net.frames_cut
            } else {
                &mut net.datagrams_cut
            }
            .extend(links);
        }
        for beat in 0..30 {
            net.heartbeat();
            net.ensure_all_heard(if beat < 5 { 300 } else { 0 });
        }
        // A host that starts in the meantime also receives everything.
        net.hosts[0] = net.start(0, 77, 5);
        net.reports[0].stamp = Stamp {
            incarnation: 2000,
            seq: 0,
        };
        net.reports[0].heard.clear();
        net.heard[0].clear();
        net.heartbeats(8);
        net.ensure_all_heard(100);
        assert!((1..5).all(|at| net.heard[at][&name(0)].0.stamp.incarnation == 2000));
    }
}

/// Without this host's acknowledgements, the leases of the hosts that it cannot hear would expire.
#[test]
fn host_cut_off_from_most_peers_receives_through_relays() {
    let mut net = Net::new(20);
    net.heartbeats(20);
    for other in 1..=12 {
        net.frames_cut.push((other, 0));
        net.datagrams_cut.push((other, 0));
    }
    net.heartbeats(10);
    net.ensure_all_heard(100);
}

#[test]
fn down_hosts_do_not_prevent_relaying() {
    let mut net = Net::new(20);
    net.cut(0, 1);
    net.heartbeats(20);
    for dead in 9..20 {
        (0..dead).for_each(|other| net.cut(other, dead));
    }
    net.heartbeats(10);
    assert_eq!((net.silence(0, 1), net.silence(1, 0)), (0, 0));
}

/// This happens when all hosts start together or are overloaded.
#[test]
fn no_relaying_during_widespread_message_loss() {
    let mut net = Net::new(20);
    net.heartbeats(20);
    for one in 0..9 {
        (9..19).for_each(|other| net.cut(one, other));
    }
    net.heartbeats(10);
    let is_relayed = |(from, _, message): &(usize, Option<usize>, Vec<u8>)| {
        Header::read(message).is_some_and(|(header, _)| header.host != name(*from))
    };
    assert!(!net.last.iter().any(is_relayed));
}

/// Storm control on a switch can cause this, for example. Each host then has less than one lease to
/// reach all of its peers.
#[test]
fn large_cluster_falls_back_to_datagrams_when_broadcasts_fail() {
    for trunk_alone in [false, true] {
        let mut net = Net::new(40);
        net.heartbeats(10);
        let pairs = (0..40).flat_map(|from| (0..40).map(move |to| (from, to)));
        net.frames_cut = pairs
            .filter(|&(from, to)| !trunk_alone || (from < 20) != (to < 20))
            .collect();
        // Create a new body that no host behind the failed link has received.
        net.reports[0].weight = 7;
        for _ in 0..10 {
            net.heartbeat();
            net.ensure_all_heard(400);
        }
        net.ensure_all_heard(100);
    }
}

/// If the host relayed only some messages, hosts whose messages are lost would still limit their
/// peers' leases without acknowledging them.
#[test]
fn only_host_bridging_a_partition_relays_all_messages() {
    let mut net = Net::new(20);
    for one in 0..12 {
        (12..19).for_each(|other| net.cut(one, other));
    }
    net.heartbeats(20);
    net.ensure_all_heard(200);
}

/// The missing messages may be queued in its sockets, and sending unicasts would delay it further.
#[test]
fn stalled_host_neither_requests_nor_provides_relays() {
    let mut net = Net::new(3);
    net.heartbeats(20);
    net.cut(0, 1);
    net.heartbeats(10);
    let missing = |net: &Net, n: usize, of: usize| net.hosts[n].missing(at(net.now), &name(of));
    assert_eq!(missing(&net, 0, 1), Some(Missing::Direct));
    net.now += 9 * INTERVAL_MS;
    for n in [2, 0] {
        net.heartbeat_of(n, &Recipients::All);
    }
    assert_eq!(missing(&net, 0, 1), Some(Missing::Body));
    assert_eq!(net.hosts[2].unicasts_left, 0);
    net.heartbeats(8);
    net.ensure_all_heard(100);
}

/// On an overloaded machine all hosts are late, and every datagram would delay them further.
#[test]
fn stalled_host_in_large_cluster_limits_datagrams_unless_broadcasts_fail() {
    for broadcasts_pass in [true, false] {
        let mut net = Net::new(20);
        if !broadcasts_pass {
            net.frames_cut = (0..20)
                .flat_map(|from| (0..20).map(move |to| (from, to)))
                .collect();
        }
        net.heartbeats(30);
        for _ in 0..4 {
            net.now += INTERVAL_MS;
            (1..20).for_each(|host| net.heartbeat_of(host, &Recipients::All));
        }
        net.last.clear();
        net.heartbeat_of(0, &Recipients::All);
        let datagrams = net
            .last
            .iter()
            .filter(|(from, to, _)| *from == 0 && to.is_some())
            .count();
        assert_eq!(datagrams, if broadcasts_pass { UNKNOWN_BATCH } else { 19 });
        net.heartbeat();
        net.ensure_all_heard(0);
    }
}

/// While many hosts are joining, bodies are replaced quickly, so a busy host can miss several in a
/// row.
#[test]
fn rapidly_changing_bodies_do_not_trigger_small_mtu_fallback() {
    let mut net = Net::new(20);
    net.heartbeats(20);
    net.narrow = Some((2, 500));
    net.reports[0].claims = (0..8)
        .map(|n| (format!("s{n}"), (0..1024).step_by(3).collect()))
        .collect();
    for weight in 2..12 {
        net.reports[0].weight = weight;
        net.heartbeats(2);
    }
    assert_eq!(net.hosts[0].small_mtu_hosts(at(net.now)).count(), 0);
    net.heartbeats(8);
    assert_eq!(
        net.hosts[0]
            .small_mtu_hosts(at(net.now))
            .collect::<Vec<_>>(),
        ["h2"],
        "it misses one that stays"
    );
}

/// A report with a third of 1,024 slices for each of eight services does not fit in one small
/// message.
#[test]
fn host_with_small_mtu_receives_every_change() {
    let mut net = Net::new(4);
    net.heartbeats(20);
    net.narrow = Some((2, 500));
    for step in 0..3u32 {
        let third = |n: u32| {
            (0..1024u32)
                .filter(|slice| slice * (2 * n + 7) % 1021 % 3 == step)
                .collect::<SliceSet>()
        };
        net.reports[0].claims = (0..8).map(|n| (format!("s{n}"), third(n))).collect();
        net.heartbeats(if step == 0 { 10 } else { 2 });
        let heard = &net.heard[2][&name(0)].0.report;
        assert_eq!(heard.claims, net.reports[0].claims, "change {step}");
        net.ensure_all_heard(200);
    }
    let narrow: Vec<&str> = net.hosts[0].small_mtu_hosts(at(net.now)).collect();
    assert_eq!(narrow, ["h2"]);
}

/// Otherwise the new agent would wait an expiry period for the departed host, and acquire no slices
/// in the meantime.
#[test]
fn restarted_agent_receives_final_message_of_departed_host() {
    let mut net = Net::new(3);
    net.heartbeats(20);
    net.reports[2].state = HostState::Left;
    net.heartbeat();
    net.restart(0, 1000);
    net.reports[0].stamp.seq = 10_000;
    for _ in 0..3 {
        net.now += INTERVAL_MS;
        (0..2).for_each(|host| net.heartbeat_of(host, &Recipients::All));
    }
    assert_eq!(
        net.heard[0]
            .get(&name(2))
            .map(|(heard, _)| heard.report.state),
        Some(HostState::Left)
    );
}
