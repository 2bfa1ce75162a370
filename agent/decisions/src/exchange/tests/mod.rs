mod links;
mod net;

use self::net::Net;
use super::fragments::PartialBody;
use super::*;
use super::{body, fragments};
use crate::message::{MAX_BODY_LEN, MAX_PAYLOAD_LEN};
use onemac_core::report::{
    Claims, INCARNATION_MAX, PREVIOUS_PROTOCOL, Promised, ReceivedReport, ServingRole,
};
use onemac_core::slices::SliceSet;
use onemac_core::view::{ConfigId, ViewId};

const INTERVAL_MS: u64 = 100;
const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(INTERVAL_MS),
    lease: Duration::from_millis(800),
};

fn at(ms: u64) -> Time {
    Time(1_000_000_000_000 + ms * 1_000_000)
}

fn name(n: usize) -> String {
    format!("h{n}")
}

#[test]
fn reports_arrive_intact_and_heartbeats_stay_small_with_16_hosts() {
    let mut net = Net::new(16);
    net.heartbeats(10);
    net.ensure_all_heard(0);
    for at in 0..16 {
        for of in (0..16).filter(|&of| of != at) {
            let heard = &net.heard[at][&name(of)].0;
            // Reports sent later in the round had not arrived yet.
            assert_eq!(heard.stamp, net.reports[of].stamp);
            assert!(heard.acknowledged.is_some());
            assert_eq!(net.hosts[of].body.as_ref().unwrap().report.heard.len(), 15);
        }
    }
    // Each host sends one frame and no datagrams, even after an hour.
    net.now += 3_600_000;
    for report in &mut net.reports {
        report.stamp.seq += 36_000;
        report
            .heard
            .values_mut()
            .for_each(|stamp| stamp.seq += 36_000);
    }
    net.heartbeats(10);
    assert_eq!(net.last.len(), 16);
    for (_, to, word) in &net.last {
        assert!(to.is_none());
        // Include the frame's length field and authentication tag.
        assert!(2 + 16 + word.len() <= 100, "{} bytes", word.len());
    }
}

#[test]
fn heartbeats_use_both_networks_with_dedicated_gossip_network() {
    let mut net = Net::new(3);
    net.heartbeats(10);
    net.hosts
        .iter_mut()
        .for_each(|exchange| exchange.set_dedicated_network(true));
    net.heartbeat();
    assert_eq!(net.last.len(), 3 + 6);
}

#[test]
fn lost_body_is_requested_before_report_is_delivered() {
    let mut net = Net::new(2);
    net.heartbeats(10);
    net.reports[0].weight = 9;
    net.frames_cut.push((0, 1));
    let before = net.heard[1][&name(0)].0.stamp;
    net.heartbeat();
    net.frames_cut.clear();
    // A heartbeat without its body produces no report.
    net.now += INTERVAL_MS;
    net.heartbeat_of(0, &Recipients::All);
    assert_eq!(net.heard[1][&name(0)].0.stamp, before);
    net.heartbeat();
    net.heartbeat();
    assert_eq!(
        (net.silence(1, 0), net.heard[1][&name(0)].0.report.weight),
        (0, 9)
    );
}

/// The host's clock jumped backwards, so its peers reject its messages. Their reports tell it its
/// previous incarnation.
#[test]
fn host_with_older_incarnation_is_notified_immediately() {
    let mut net = Net::new(2);
    net.heartbeats(10);
    net.restart(1, 500);
    net.heartbeats(4);
    assert_eq!(net.silence(1, 0), 0);
    assert_eq!(
        net.heard[1][&name(0)]
            .0
            .acknowledged
            .map(|stamp| stamp.incarnation),
        Some(1000)
    );
}

/// One host started first, and only frames get through. The first body that contains the other
/// host's run ID is lost.
#[test]
fn recovers_from_lost_body_using_only_frames() {
    let mut net = Net::new(2);
    net.cut(0, 1);
    net.heartbeats(20);
    net.frames_cut = vec![(0, 1)];
    net.heartbeats(2);
    net.frames_cut.clear();
    net.heartbeats(4);
    net.ensure_all_heard(0);
}

/// Returns all messages that host 0 sends as frames, in order.
fn recorded(net: &mut Net) -> Vec<Vec<u8>> {
    let mut words = Vec::new();
    for _ in 0..20 {
        net.heartbeat();
        words.extend(
            net.last
                .iter()
                .filter(|(from, to, _)| (*from, *to) == (0, None))
                .map(|(_, _, word)| word.clone()),
        );
    }
    words
}

/// The receiver of a heartbeat only processes the changes, regardless of the report size and the
/// number of hosts.
#[test]
fn unchanged_heartbeats_share_report_but_update_stamps() {
    let mut net = Net::new(3);
    net.heartbeats(10);
    let first = Arc::clone(&net.heard[1][&name(0)].0.report);
    for _ in 0..300 {
        net.heartbeat();
        let (heard, _) = &net.heard[1][&name(0)];
        assert!(Arc::ptr_eq(&heard.report, &first));
        assert_eq!(heard.stamp, net.reports[0].stamp);
        // Host 0 sends before host 1.
        let seq = net.reports[1].stamp.seq - 1;
        assert_eq!(
            heard.acknowledged,
            Some(Stamp {
                seq,
                ..net.reports[1].stamp
            })
        );
    }
    net.reports[0].weight = 7;
    net.heartbeat();
    assert_eq!(net.heard[1][&name(0)].0.report.weight, 7);
}

/// These fields change constantly while many hosts are joining, and a body is more expensive to
/// process than a heartbeat.
#[test]
fn state_view_and_incarnation_changes_need_no_new_body() {
    let mut net = Net::new(3);
    net.heartbeats(10);
    let digest = net.hosts[0].body.as_ref().unwrap().digest;
    let other = Some(ViewId([7; 16]));
    let stands = [
        (HostState::Joining, Promised::Everyone, false, None),
        (HostState::Joining, Promised::Nobody, true, other),
        (HostState::Draining, Promised::RecentPeers, false, other),
        (
            HostState::Leaving,
            Promised::Nobody,
            false,
            Some(ViewId([8; 16])),
        ),
        (HostState::Serving, Promised::Nobody, false, None),
    ];
    for (n, (state, has_promised, candidate, view)) in stands.into_iter().enumerate() {
        let report = &mut net.reports[0];
        (
            report.state,
            report.has_promised,
            report.candidate,
            report.view,
        ) = (state, has_promised, candidate, view);
        // Host 1 starts a new incarnation within the same agent run.
        let stamp = Stamp {
            incarnation: 1001 + n as u64 * 300,
            seq: 5,
        };
        net.reports[0].heard.insert(name(1), stamp);
        net.heartbeat_of(0, &Recipients::All);
        for at in [1, 2] {
            let (heard, _) = &net.heard[at][&name(0)];
            let Report {
                state: is,
                has_promised: heard_promise,
                candidate: is_one,
                view: has,
                ..
            } = *heard.report;
            assert_eq!(
                (is, heard_promise, is_one, has),
                (state, has_promised, candidate, view)
            );
            assert_eq!(heard.stamp, net.reports[0].stamp);
        }
        assert_eq!(net.heard[1][&name(0)].0.acknowledged, Some(stamp));
        let of_another = net.reports[0].heard[&name(2)];
        assert_eq!(net.heard[2][&name(0)].0.acknowledged, Some(of_another));
        assert_eq!(net.hosts[0].body.as_ref().unwrap().digest, digest);
    }
}

/// A host that has lost the body could not request it in time.
#[test]
fn resends_body_on_role_change_and_final_message() {
    let mut net = Net::new(2);
    net.heartbeats(5);
    let states = [
        (HostState::Joining, false),
        (HostState::Joining, true),
        (HostState::Serving, false),
        (HostState::Leaving, false),
        (HostState::Left, false),
    ];
    for (state, candidate) in states {
        (net.reports[0].state, net.reports[0].candidate) = (state, candidate);
        for with_body in [true, state == HostState::Left] {
            net.heartbeat();
            let own = net.last.iter().find(|(from, ..)| *from == 0);
            let (_, rest) = Header::read(&own.unwrap().2).unwrap();
            assert_eq!(
                rest[0] == HEARTBEAT_WITH_BODY,
                with_body,
                "{state:?} {candidate}"
            );
        }
    }
}

/// When all hosts start together, each one requests every other host's body. The first requester
/// gets it immediately, and the rest get it with the next heartbeat.
#[test]
fn only_first_requester_gets_body_immediately() {
    let mut net = Net::new(8);
    net.heartbeats(10);
    net.now += INTERVAL_MS;
    let tag = net.hosts[0].tag;
    let mut at_once = 0;
    for n in 1..8 {
        net.reports[n].stamp.seq += 1;
        let report = net.reports[n].clone();
        net.hosts[n]
            .send(at(net.now), (&report, &details()), &Recipients::All)
            .unwrap();
        let mut beat = net.hosts[n].heartbeat.clone().unwrap();
        beat.missing = vec![(tag, Missing::Body)];
        let heard = net.hosts[0]
            .receive(at(net.now), Via::Frame, &beat.write(&name(n), HEARTBEAT))
            .unwrap();
        at_once += heard.unicasts.len();
    }
    assert_eq!(at_once, 1);
    let report = Report {
        stamp: Stamp {
            seq: net.reports[0].stamp.seq + 1,
            ..net.reports[0].stamp
        },
        ..net.reports[0].clone()
    };
    let outgoing = net.hosts[0]
        .send(at(net.now), (&report, &details()), &Recipients::All)
        .unwrap();
    let digest = net.hosts[0].body.as_ref().unwrap().digest;
    let (header, rest) = Header::read(&outgoing.messages[0]).unwrap();
    let (beat, body) = Heartbeat::read(&header, &rest[1..]).unwrap();
    assert_eq!(
        (rest[0], beat.digest, body::digest(body)),
        (HEARTBEAT_WITH_BODY, digest, digest)
    );
}

#[test]
fn rejects_replays_in_same_and_next_run() {
    let mut net = Net::new(2);
    let words = recorded(&mut net);
    let mut last = 0;
    for word in &words {
        let heard = net.hosts[1].receive(at(net.now), Via::Frame, word);
        assert!(
            heard.is_none_or(|heard| heard.message.is_none()),
            "a second time"
        );
    }
    // A restarted host does not consider the replayed host alive, no matter how long the replay is.
    net.hosts[1] = net.start(1, 99, 2);
    for word in &words {
        net.now += INTERVAL_MS;
        let heard = net.hosts[1].receive(at(net.now), Via::Frame, word);
        assert!(
            heard.is_none_or(|heard| heard.message.is_none()),
            "to the next run"
        );
        last += 1;
    }
    assert!(last >= 20);
    // The replayed host is in fact alive, and echoes the new run ID.
    net.reports[1].stamp = Stamp {
        incarnation: 2000,
        seq: 0,
    };
    net.heard[1].clear();
    net.datagrams_cut.extend([(0, 1), (1, 0)]);
    net.heartbeats(4);
    assert_eq!((net.silence(1, 0), net.silence(0, 1)), (0, 0));
}

/// h1 never heard the run of h0 that was recorded, and the clock of h0 has jumped backwards since.
#[test]
fn recording_with_a_later_incarnation_does_not_replace_a_live_run() {
    let mut net = Net::new(2);
    net.cut(0, 1);
    let words = recorded(&mut net);
    (net.frames_cut, net.datagrams_cut) = (Vec::new(), Vec::new());
    net.restart(0, 500);
    net.heartbeats(5);
    words.iter().for_each(|word| net.deliver(0, 1, true, word));
    assert_eq!(net.heard[1][&name(0)].0.stamp.incarnation, 500);
}

#[test]
fn restarted_host_that_cannot_receive_is_believed_after_one_expiry() {
    let mut net = Net::new(2);
    net.heartbeats(10);
    (net.frames_cut, net.datagrams_cut) = (vec![(1, 0)], vec![(0, 1), (1, 0)]);
    net.restart(0, 2000);
    for (heartbeats, incarnation) in [(8, 1000), (1, 2000)] {
        net.heartbeats(heartbeats);
        assert_eq!(net.heard[1][&name(0)].0.stamp.incarnation, incarnation);
    }
}

#[test]
fn anti_entropy_delivers_body_without_proving_liveness() {
    let mut net = Net::new(2);
    net.now += INTERVAL_MS;
    let report = net.reports[0].clone();
    let spread = net.hosts[0]
        .send(at(net.now), (&report, &details()), &Recipients::All)
        .unwrap()
        .anti_entropy
        .unwrap();
    let heard = net.hosts[1]
        .receive(at(net.now), Via::AntiEntropy, &spread)
        .unwrap();
    assert!(heard.message.is_none());
    // From now on, a heartbeat without a body is enough.
    net.heartbeat_of(0, &Recipients::One(name(1)));
    assert_eq!(net.silence(1, 0), 0);
}

#[test]
fn rejects_mismatched_or_out_of_range_incarnation() {
    let mut net = Net::new(2);
    net.heartbeats(5);
    let exchange = &net.hosts[0];
    let mut beat = exchange.heartbeat.clone().unwrap();
    let own = exchange.body.as_ref().unwrap();
    let mut body = Body::read(own.digest, own.bytes.clone(), "h1").unwrap();
    beat.stamp.incarnation += 1;
    let word = beat.write("h0", HEARTBEAT);
    let heard = net.hosts[1]
        .receive(at(net.now), Via::Datagram("h0"), &word)
        .unwrap();
    assert!(heard.message.is_none());
    assert_eq!(body.apply_changes(beat.stamp, &beat.changes), None);
    beat.stamp.incarnation = INCARNATION_MAX + 1;
    assert!(
        net.hosts[1]
            .receive(
                at(net.now),
                Via::Datagram("h0"),
                &beat.write("h0", HEARTBEAT)
            )
            .is_none()
    );
    let mut report = net.reports[0].clone();
    report.heard.insert(
        "h1".into(),
        Stamp {
            incarnation: INCARNATION_MAX + 1,
            seq: 0,
        },
    );
    let body = Body::new(&report, [0; 8], Vec::new()).unwrap();
    assert!(Body::read(body.digest, body.bytes, "h1").is_none());
}

#[test]
fn header_is_readable_across_protocol_versions() {
    let mut net = Net::new(2);
    net.heartbeats(5);
    let (_, _, word) = &net.last[0];
    let (header, _) = Header::read(word).unwrap();
    let stamp = net.reports[0].stamp;
    assert_eq!(
        header,
        Header {
            version: VERSION,
            part: ServingRole::Serving,
            stamp,
            host: "h0"
        }
    );
    let stamp = Stamp {
        seq: stamp.seq + 1,
        ..stamp
    };
    let theirs = Header {
        version: 2,
        part: ServingRole::Candidate,
        stamp,
        host: "h0",
    }
    .write();
    for (times, via) in [Via::Frame, Via::Datagram("h0")].into_iter().enumerate() {
        let heard = net.hosts[1].receive(at(net.now), via, &theirs);
        let other = Message::OtherVersion {
            host: "h0".into(),
            stamp,
            part: ServingRole::Candidate,
            newer: false,
        };
        let expected = (times == 0).then_some(other);
        assert_eq!(heard.and_then(|heard| heard.message), expected, "once");
    }
    // A host with a different version does not report what it receives, so it is sent datagrams.
    assert_eq!(net.hosts[1].unicast_targets(at(net.now)), ["h0"]);
}

/// Returns what h1 makes of the next heartbeat of h0.
fn next_message_from_h0(net: &mut Net) -> Received {
    net.reports[0].stamp.seq += 1;
    let now = at(net.now);
    let outgoing = net.hosts[0].send(now, (&net.reports[0], &details()), &Recipients::All);
    let message = &outgoing.unwrap().messages[0];
    net.hosts[1].receive(now, Via::Frame, message).unwrap()
}

#[test]
fn peer_counts_as_another_version_while_it_is_older_than_the_previous_release() {
    let mut net = Net::new(2);
    net.heartbeats(5);

    net.hosts[0].set_protocol(PREVIOUS_PROTOCOL - 1);
    // Only the first of these heartbeats has the body.
    for _ in 0..2 {
        let received = next_message_from_h0(&mut net);
        let refusal = Message::OtherVersion {
            host: "h0".into(),
            stamp: net.reports[0].stamp,
            part: ServingRole::Serving,
            newer: false,
        };
        assert_eq!((received.message, received.details), (Some(refusal), None));
    }

    net.hosts[0].set_protocol(PREVIOUS_PROTOCOL);
    let received = next_message_from_h0(&mut net);
    std::assert_matches!(received.message, Some(Message::Report(_)));
}

#[test]
fn peer_without_details_counts_as_another_version() {
    let mut net = Net::new(2);
    net.heartbeats(5);

    let report = &net.reports[0];
    let body = Body::new(report, [0; 8], vec![[1; 8]]).unwrap();
    let heartbeat = Heartbeat {
        version: VERSION,
        stamp: Stamp {
            seq: report.stamp.seq + 1,
            ..report.stamp
        },
        part: report.serving_role(),
        digest: body.digest,
        missing: Vec::new(),
        changes: body.changes(report).unwrap(),
    };
    let messages = heartbeat.messages("h0", Some(&body), MAX_PAYLOAD_LEN);

    let received = net.hosts[1].receive(at(net.now), Via::Frame, &messages[0]);
    std::assert_matches!(
        received.unwrap().message,
        Some(Message::OtherVersion { newer: false, .. })
    );
}

/// Anyone can record frames and gossip and replay them. Only a host's own datagrams are known to be
/// new.
#[test]
fn earlier_stamp_of_another_version_counts_only_in_a_datagram_from_a_silent_host() {
    let message = |incarnation| {
        let stamp = Stamp {
            incarnation,
            seq: 7,
        };
        Header {
            version: 2,
            part: ServingRole::Serving,
            stamp,
            host: "h0",
        }
        .write()
    };
    for (via, silent_ms, counts) in [
        (Via::Datagram("h0"), 2000, true),
        (Via::Datagram("h0"), 0, false),
        (Via::Datagram("h2"), 2000, false),
        (Via::Frame, 2000, false),
        (Via::AntiEntropy, 2000, false),
    ] {
        for incarnation in [4, 5] {
            let mut net = Net::new(2);
            assert!(
                net.hosts[1]
                    .receive(at(1000), Via::Frame, &message(5))
                    .is_some()
            );
            let received = net.hosts[1].receive(at(1000 + silent_ms), via, &message(incarnation));
            assert_eq!(received.is_some(), counts, "{via:?} after {silent_ms} ms");
        }
    }
}

#[test]
fn outdated_report_reveals_our_later_incarnation_only_if_it_is_fresh() {
    let mut net = Net::new(2);
    net.datagrams_cut = vec![(0, 1), (1, 0)];
    net.heartbeats(5);
    let before_restart = net.last.clone();
    let restart = |net: &mut Net, n: usize, run| {
        net.hosts[n] = net.start(n, run, 2);
        net.reports[n].stamp = Stamp {
            incarnation: 500,
            seq: 0,
        };
        net.reports[n].heard.clear();
        before_restart
            .iter()
            .for_each(|(from, _, message)| net.deliver(*from, n, true, message));
    };
    restart(&mut net, 0, 10);
    restart(&mut net, 1, 11);
    net.heartbeats(8);
    net.frames_cut = vec![(0, 1)];
    net.heartbeat();
    let (_, _, frame) = net.last[0].clone();
    let receive = |net: &mut Net| {
        net.hosts[1]
            .receive(at(net.now), Via::Frame, &frame)?
            .message
    };
    let stamp = Stamp {
        incarnation: 1000,
        seq: 0,
    };
    assert_eq!(
        receive(&mut net),
        Some(Message::LaterIncarnation {
            host: name(0),
            stamp
        })
    );

    net.frames_cut.clear();
    restart(&mut net, 1, 12);
    net.frames_cut = vec![(0, 1)];
    net.heartbeats(8);
    assert_eq!(
        receive(&mut net),
        None,
        "the frame is a recording from before this run"
    );
}

#[test]
fn ignores_malformed_messages() {
    let mut net = Net::new(2);
    net.heartbeats(5);
    let (_, _, word) = net.last[0].clone();
    for cut in 0..word.len() {
        let heard = net.hosts[1].receive(at(net.now), Via::Datagram("h0"), &word[..cut]);
        assert!(heard.is_none_or(|heard| heard.message.is_none()), "{cut}");
    }
    assert!(
        net.hosts[1]
            .receive(at(net.now), Via::Frame, &[255; 64])
            .is_none()
    );
}

/// Returns the largest report that a config allows: 256 hosts and 64 services with maximum-length
/// names, and 4,096 slices, each of which may be accepted, moving, ready and relayed to any other
/// host.
fn largest() -> Report {
    let host = |n: usize| format!("{n:0>63}");
    let service = |n: usize| format!("{n:0>32}");
    let of_all =
        |set: &dyn Fn(usize) -> SliceSet| (0..64).map(|n| (service(n), set(n))).collect::<Claims>();
    // Select half of the slices by hash, so that neither set encoding is compact.
    let half = |salt: usize| -> SliceSet {
        (0..4096u32)
            .filter(|s| (s.wrapping_mul(2_654_435_761) >> 7) as usize % 2 == salt % 2)
            .collect()
    };
    let stamp = Stamp {
        incarnation: INCARNATION_MAX,
        seq: u64::MAX >> 1,
    };
    let to = |n: usize| {
        of_all(&|service| {
            (0..4096)
                .filter(|s| (s * 37 + service as u32) as usize % 255 == n)
                .collect()
        })
    };
    Report {
        mac: [2; 6],
        weight: 100,
        view: Some(ViewId([2; 16])),
        drained: (0..64).map(service).collect(),
        staged: Some(ConfigId([3; 16])),
        claims: of_all(&half),
        relayed: (0..255).map(|n| (host(n), to(n))).collect(),
        ready: of_all(&half),
        moving: of_all(&half),
        heard: (0..255).map(|n| (host(n), stamp)).collect(),
        delivery: onemac_core::delivery::Delivery {
            missing: (0..255).map(|n| (host(n), Default::default())).collect(),
            ..Default::default()
        },
        ..Report::minimal(host(255), stamp, ConfigId([1; 16]), HostState::Serving)
    }
}

#[test]
fn reassembles_largest_report_from_out_of_order_fragments() {
    let mut report = largest();
    let host = report.host.clone();
    let mut sender = Exchange::new(&host, [1; 8], TIMING, at(0));
    let mut listener = Exchange::new("h1", [2; 8], TIMING, at(0));
    sender.set_hosts((0..255).map(|n| format!("{n:0>63}")), TIMING);
    // Add one run ID per host.
    for n in 0..255u8 {
        let mut peer = Peer::new("");
        peer.run = Some([n; 8]);
        sender.peers.insert(format!("{n:0>63}"), peer);
    }
    let mut words = sender
        .send(at(0), (&report, &details()), &Recipients::All)
        .unwrap()
        .messages;
    assert!(words.iter().all(|word| word.len() <= MAX_PAYLOAD_LEN));
    let size = sender.body.as_ref().unwrap().bytes.len();
    println!("{size} bytes in {} pieces", words.len() - 1);
    assert!((MAX_BODY_LEN / 2..=MAX_BODY_LEN).contains(&size), "{size}");
    // A third of the fragments are lost and the rest arrive in reverse order. The missing ones
    // arrive when the body is resent.
    words.reverse();
    let hear = |listener: &mut Exchange, message: &[u8]| {
        listener
            .receive(at(0), Via::Datagram(&host), message)
            .and_then(|h| h.message)
    };
    for (_, word) in words
        .iter()
        .enumerate()
        .filter(|(n, _)| n % 3 != 0 || *n == words.len() - 1)
    {
        assert_eq!(hear(&mut listener, word), None);
    }
    report.stamp.seq += 1;
    sender.body_sent = false;
    let again = sender
        .send(at(0), (&report, &details()), &Recipients::All)
        .unwrap()
        .messages;
    let heard: Vec<_> = again
        .iter()
        .filter_map(|word| hear(&mut listener, word))
        .collect();
    let [Message::Report(heard)] = &heard[..] else {
        panic!("{} reports", heard.len())
    };
    assert_eq!(heard.stamp, report.stamp);
    report.stamp.seq = 0;
    // Acknowledgements only matter to the acknowledged hosts.
    report.heard.clear();
    assert_eq!(*heard.report, report);
    let held = &listener.peers[&host];
    assert!(held.partial.is_none());
}

#[test]
fn discards_invalid_fragments() {
    let stamp = Stamp {
        incarnation: 1,
        seq: 1,
    };
    let mut slot = None;
    for piece in [&[0, 0, 255, 255][..], &[1, 0, 1, 0], &[0, 0, 0, 0], &[0, 0]] {
        assert_eq!(
            PartialBody::add_fragment(&mut slot, [0; 8], stamp, piece),
            None
        );
        assert!(slot.is_none(), "{piece:?}");
    }
    let bytes = vec![7; 5000];
    let pieces = fragments::split(&bytes, 1100);
    assert_eq!(pieces.len(), 5);
    let take = |slot: &mut Option<PartialBody>, seq, digest, piece: &[u8]| {
        PartialBody::add_fragment(
            slot,
            digest,
            Stamp {
                incarnation: 1,
                seq,
            },
            piece,
        )
    };
    assert_eq!(take(&mut slot, 5, body::digest(&bytes), &pieces[0]), None);
    assert_eq!(
        take(&mut slot, 4, [9; 8], &pieces[1]),
        None,
        "an earlier one displaces nothing"
    );
    let rest: Vec<_> = pieces[1..]
        .iter()
        .filter_map(|p| take(&mut slot, 6, body::digest(&bytes), p))
        .collect();
    assert_eq!(rest, [bytes]);
}

/// The peers saw one heartbeat from a host, which failed before they trusted it. Its clock then
/// jumped backwards.
#[test]
fn host_learns_previous_incarnation_that_peers_never_trusted() {
    let mut net = Net::new(3);
    // Block datagrams, which would prove that the heartbeat is recent.
    net.datagrams_cut.extend([(0, 1), (0, 2)]);
    net.heartbeat_of(0, &Recipients::All);
    net.datagrams_cut.clear();
    net.restart(0, 500);
    net.heartbeats(5);
    let acknowledged_stamp = net.heard[0][&name(1)].0.acknowledged;
    assert_eq!(
        acknowledged_stamp,
        Some(Stamp {
            incarnation: 1000,
            seq: 0
        })
    );
}

/// The host ran a different release before its clock jumped backwards. A delayed message from that
/// time arrives after its peers have started trusting it again.
#[test]
fn host_learns_previous_incarnation_from_delayed_other_version_message() {
    let mut net = Net::new(2);
    net.heartbeats(4);
    let stamp = Stamp {
        incarnation: 2000,
        seq: 50,
    };
    let late = Header {
        version: VERSION + 1,
        part: ServingRole::Serving,
        stamp,
        host: &name(0),
    }
    .write();
    net.deliver(0, 1, false, &late);
    net.heartbeats(3);
    let acknowledged_stamp = net.heard[0][&name(1)].0.acknowledged;
    assert_eq!(
        acknowledged_stamp,
        Some(Stamp {
            incarnation: 2000,
            seq: 0
        })
    );
}

fn details() -> Details {
    Details {
        protocol: PROTOCOL_VERSION,
        ..Details::UNKNOWN
    }
}
