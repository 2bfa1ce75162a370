//! Exchange over cut links: by datagrams, or through other hosts.

use super::*;

#[test]
fn with_one_link_of_three_cut_for_good_each_hears_the_other_by_the_third() {
    let mut net = Net::new(3);
    net.heartbeats(20);
    net.cut(0, 1);
    for beat in 1..50 {
        net.heartbeat();
        // The acknowledgements, too, are fresh: half a lease old at most.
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
fn who_starts_while_a_link_is_cut_is_heard_by_way_of_others() {
    let mut net = Net::new(4);
    net.cut(0, 1);
    net.heartbeats(15);
    net.ensure_all_heard(100);
}

#[test]
fn of_a_row_of_hosts_the_last_hears_the_first() {
    let mut net = Net::new(4);
    for (a, b) in [(0, 2), (0, 3), (1, 3)] {
        net.cut(a, b);
    }
    net.heartbeats(20);
    net.ensure_all_heard(300);
}

#[test]
fn whoever_hears_only_one_of_two_networks_misses_nothing() {
    for frames in [true, false] {
        let mut net = Net::new(5);
        net.heartbeats(20);
        for other in 1..5 {
            let links = [(0, other), (other, 0)];
            if frames { &mut net.frames_cut } else { &mut net.datagrams_cut }.extend(links);
        }
        for beat in 0..30 {
            net.heartbeat();
            net.ensure_all_heard(if beat < 5 { 300 } else { 0 });
        }
        // A host that starts meanwhile misses nothing either.
        net.hosts[0] = net.start(0, 77, 5);
        net.reports[0].stamp = Stamp { incarnation: 2000, seq: 0 };
        net.reports[0].heard.clear();
        net.heard[0].clear();
        net.heartbeats(8);
        net.ensure_all_heard(100);
        assert!((1..5).all(|at| net.heard[at][&name(0)].0.stamp.incarnation == 2000));
    }
}

/// Without this host's acknowledgements the leases of those that it misses would end.
#[test]
fn a_host_that_misses_most_of_many_others_hears_them_by_way_of_the_rest() {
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
fn dead_hosts_keep_nobody_from_relaying() {
    let mut net = Net::new(20);
    net.cut(0, 1);
    net.heartbeats(20);
    for dead in 9..20 {
        (0..dead).for_each(|other| net.cut(other, dead));
    }
    net.heartbeats(10);
    assert_eq!((net.silence(0, 1), net.silence(1, 0)), (0, 0));
}

/// As in a common start, or when all hosts are overloaded.
#[test]
fn nobody_relays_while_most_hosts_miss_many_others() {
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

/// A storm control may do that, for instance. Then each host has less than a lease to find all others.
#[test]
fn where_broadcasts_do_not_arrive_any_more_many_hosts_go_on_by_datagrams() {
    for trunk_alone in [false, true] {
        let mut net = Net::new(40);
        net.heartbeats(10);
        let pairs = (0..40).flat_map(|from| (0..40).map(move |to| (from, to)));
        net.frames_cut = pairs.filter(|&(from, to)| !trunk_alone || (from < 20) != (to < 20)).collect();
        // A new body that none of the hosts behind the cut has received.
        net.reports[0].weight = 7;
        for _ in 0..10 {
            net.heartbeat();
            net.ensure_all_heard(400);
        }
        net.ensure_all_heard(100);
    }
}

/// If the host relayed only some messages, hosts whose messages are lost would still count for others, and acknowledge none.
#[test]
fn the_only_host_that_hears_two_sides_relays_everything_between_them() {
    let mut net = Net::new(20);
    for one in 0..12 {
        (12..19).for_each(|other| net.cut(one, other));
    }
    net.heartbeats(20);
    net.ensure_all_heard(200);
}

/// Missing messages may wait in its sockets, and unicasts would make it later.
#[test]
fn who_is_late_itself_asks_nobody_to_pass_on_words_and_passes_on_none() {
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

/// All hosts of a machine that is overloaded are late, and each datagram would make them later.
#[test]
fn a_late_host_of_many_sends_no_datagram_to_each_unless_broadcasts_are_lost() {
    for broadcasts_pass in [true, false] {
        let mut net = Net::new(20);
        if !broadcasts_pass {
            net.frames_cut = (0..20).flat_map(|from| (0..20).map(move |to| (from, to))).collect();
        }
        net.heartbeats(30);
        for _ in 0..4 {
            net.now += INTERVAL_MS;
            (1..20).for_each(|host| net.heartbeat_of(host, &Recipients::All));
        }
        net.last.clear();
        net.heartbeat_of(0, &Recipients::All);
        let datagrams = net.last.iter().filter(|(from, to, _)| *from == 0 && to.is_some()).count();
        assert_eq!(datagrams, if broadcasts_pass { UNKNOWN_BATCH } else { 19 });
        net.heartbeat();
        net.ensure_all_heard(0);
    }
}

/// While many hosts join, each body is soon replaced, and a busy host misses one after the other.
#[test]
fn a_host_that_misses_ever_new_bodies_of_many_is_not_taken_for_narrow() {
    let mut net = Net::new(20);
    net.heartbeats(20);
    net.narrow = Some((2, 500));
    net.reports[0].claims = (0..8).map(|n| (format!("s{n}"), (0..1024).step_by(3).collect())).collect();
    for weight in 2..12 {
        net.reports[0].weight = weight;
        net.heartbeats(2);
    }
    assert_eq!(net.hosts[0].narrow(at(net.now)).count(), 0);
    net.heartbeats(8);
    assert_eq!(net.hosts[0].narrow(at(net.now)).collect::<Vec<_>>(), ["h2"], "it misses one that stays");
}

/// A report with a third of 1,024 slices for eight services takes more than one small message.
#[test]
fn a_host_that_no_large_message_reaches_hears_every_change() {
    let mut net = Net::new(4);
    net.heartbeats(20);
    net.narrow = Some((2, 500));
    for step in 0..3u32 {
        let third = |n: u32| {
            (0..1024u32).filter(|slice| slice * (2 * n + 7) % 1021 % 3 == step).collect::<SliceSet>()
        };
        net.reports[0].claims = (0..8).map(|n| (format!("s{n}"), third(n))).collect();
        net.heartbeats(if step == 0 { 10 } else { 2 });
        let heard = &net.heard[2][&name(0)].0.report;
        assert_eq!(heard.claims, net.reports[0].claims, "change {step}");
        net.ensure_all_heard(200);
    }
    let narrow: Vec<&str> = net.hosts[0].narrow(at(net.now)).collect();
    assert_eq!(narrow, ["h2"]);
}

/// The new agent would wait an expiry for the host that has left, and take no slices meanwhile.
#[test]
fn an_agent_that_was_being_replaced_gets_the_last_message_of_a_host_that_has_left() {
    let mut net = Net::new(3);
    net.heartbeats(20);
    net.reports[2].state = HostState::Left;
    net.heartbeat();
    net.begin_anew(0, 1000);
    net.reports[0].stamp.seq = 10_000;
    for _ in 0..3 {
        net.now += INTERVAL_MS;
        (0..2).for_each(|host| net.heartbeat_of(host, &Recipients::All));
    }
    assert_eq!(net.heard[0].get(&name(2)).map(|(heard, _)| heard.report.state), Some(HostState::Left));
}
