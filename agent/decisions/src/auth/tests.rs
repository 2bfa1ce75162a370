//! Tests of the handshake, replay protection and secret rotation between two hosts.

use super::*;

fn address(n: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, n], 7946))
}

fn key(n: u8) -> Key {
    Key {
        id: SecretId([n; 4]),
        gossip: [n; 32],
    }
}

fn keys(names: &[u8]) -> Vec<Key> {
    names.iter().map(|&n| key(n)).collect()
}

/// Delivers A's next report to B and returns the ID of the secret that signed it.
fn report(a: &mut Authenticator, b: &mut Authenticator) -> u8 {
    let datagram = a.sign(b.me, Kind::Report, b"report");
    assert_eq!(
        b.verify(a.me, &datagram),
        Verified::New(Kind::Report, b"report")
    );
    assert_eq!(b.verify(a.me, &datagram), Verified::Replay);
    b.peer_secrets(a.me).last.unwrap().0[0]
}

/// Delivers a periodic greeting from A to B, like the one sent every second.
fn send_greeting(a: &mut Authenticator, b: &mut Authenticator) {
    let hello = a.sign(b.me, Kind::Hello, b"");
    std::assert_matches!(b.verify(a.me, &hello), Verified::New(Kind::Hello, _));
}

fn pair() -> (Authenticator, Authenticator) {
    let mut a = Authenticator::new(keys(&[7]), address(1), 11);
    let mut b = Authenticator::new(keys(&[7]), address(2), 22);
    greet(&mut a, &mut b);
    (a, b)
}

/// Performs the handshake. A's greeting shows B only that a host with the key wants to communicate,
/// and B's reply gives A its nonce.
fn greet(a: &mut Authenticator, b: &mut Authenticator) {
    let (at_a, at_b) = (a.me, b.me);
    let hello = a.sign(at_b, Kind::Hello, b"");
    assert_eq!(b.verify(at_a, &hello), Verified::NeedsGreeting);
    let answer = b.sign_greeting(at_a, &hello);
    assert_eq!(a.verify(at_b, &answer), Verified::New(Kind::Hello, b""));
    assert!(a.knows_peer(at_b));
    let proof = a.sign(at_b, Kind::Hello, b"");
    std::assert_matches!(b.verify(at_a, &proof), Verified::New(Kind::Hello, _));
    assert!(b.knows_peer(at_a));
}

#[test]
fn peers_exchange_datagrams_after_handshake() {
    let (mut a, mut b) = pair();
    let one = a.sign(b.me, Kind::Report, b"one");
    assert_eq!(b.verify(a.me, &one), Verified::New(Kind::Report, b"one"));
    let two = b.sign(a.me, Kind::Chitchat, b"two");
    assert_eq!(a.verify(b.me, &two), Verified::New(Kind::Chitchat, b"two"));
}

#[test]
fn rejects_replays_but_accepts_reordered_datagrams() {
    let (mut a, mut b) = pair();
    let sent: Vec<_> = (0..50u8)
        .map(|i| a.sign(b.me, Kind::Report, &[i]))
        .collect();
    for (i, datagram) in sent.iter().enumerate().rev() {
        assert_eq!(
            b.verify(a.me, datagram),
            Verified::New(Kind::Report, &[i as u8]),
            "late is not replayed"
        );
    }
    for datagram in &sent {
        assert_eq!(b.verify(a.me, datagram), Verified::Replay);
    }
}

#[test]
fn rejects_datagrams_older_than_replay_window() {
    let (mut a, mut b) = pair();
    let old = a.sign(b.me, Kind::Report, b"old");
    for _ in 0..64 {
        let new = a.sign(b.me, Kind::Report, b"new");
        std::assert_matches!(b.verify(a.me, &new), Verified::New(..));
    }
    assert_eq!(b.verify(a.me, &old), Verified::Replay);
}

#[test]
fn rejects_any_flipped_bit() {
    let (mut a, mut b) = pair();
    let datagram = a.sign(b.me, Kind::Report, b"body");
    for bit in 0..datagram.len() * 8 {
        let mut forged = datagram.clone();
        forged[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(b.verify(a.me, &forged), Verified::Forged, "bit {bit}");
    }
    assert_eq!(b.verify(a.me, &datagram[..HEADER - 1]), Verified::Forged);
}

#[test]
fn rejects_wrong_key_or_address() {
    let (mut a, mut b) = pair();
    let mut foreign_host = Authenticator::new(keys(&[8]), address(1), 11);
    let datagram = foreign_host.sign(b.me, Kind::Hello, b"");
    assert_eq!(b.verify(a.me, &datagram), Verified::Forged);
    let datagram = a.sign(b.me, Kind::Report, b"for b");
    assert_eq!(
        b.verify(address(3), &datagram),
        Verified::Forged,
        "from another address"
    );
    let mut c = Authenticator::new(keys(&[7]), address(3), 22);
    assert_eq!(
        c.verify(a.me, &datagram),
        Verified::Forged,
        "sent on to another host"
    );
    assert_eq!(a.verify(a.me, &datagram), Verified::Forged, "reflected");
}

#[test]
fn rejects_datagrams_recorded_before_restart() {
    let (mut a, mut b) = pair();
    let old = a.sign(b.me, Kind::Report, b"old run");
    let mut a2 = Authenticator::new(keys(&[7]), a.me, 12);
    greet(&mut a2, &mut b);
    let new = a2.sign(b.me, Kind::Report, b"new run");
    assert_eq!(
        b.verify(a.me, &new),
        Verified::New(Kind::Report, b"new run")
    );
    assert_eq!(b.verify(a.me, &old), Verified::Replay);
    let mut b2 = Authenticator::new(keys(&[7]), b.me, 23);
    assert_eq!(
        b2.verify(a.me, &new),
        Verified::NeedsGreeting,
        "recorded before this run"
    );
}

#[test]
fn late_datagram_from_an_unseen_run_does_not_lock_out_the_current_run() {
    let mut b = Authenticator::new(keys(&[7]), address(2), 22);
    let mut earlier = Authenticator::new(keys(&[7]), address(1), 11);
    let late = earlier.sign_greeting(b.me, &b.sign(address(1), Kind::Hello, b""));
    let mut a = Authenticator::new(keys(&[7]), address(1), 12);
    greet(&mut a, &mut b);
    let accepted = a.sign(b.me, Kind::Report, b"accepted");
    for datagram in [&accepted, &late] {
        std::assert_matches!(
            b.receive(Time::from_millis(0), a.me, datagram).0,
            Verified::New(..)
        );
    }
    let reports_accepted = [100, 600, 700, 800].map(|ms| {
        let (now, report) = (Time::from_millis(ms), a.sign(b.me, Kind::Report, b"report"));
        let (verified, greeting) = b.receive(now, a.me, &report);
        if let Some(greeting) = greeting {
            a.receive(now, b.me, &greeting);
        }
        matches!(verified, Verified::New(..))
    });
    assert_eq!(reports_accepted, [false, false, false, true]);
    for datagram in [&accepted, &late] {
        assert_eq!(b.verify(a.me, datagram), Verified::NeedsGreeting);
    }
}

#[test]
fn rotates_secret_one_host_at_a_time() {
    let (mut a, mut b) = pair();
    assert_eq!(report(&mut a, &mut b), 7);
    // A prefers the new secret but uses the old one until B accepts the new one.
    a.set_keys(keys(&[8, 7]));
    assert!(a.greeting_due(b.me));
    send_greeting(&mut a, &mut b);
    assert!(!a.greeting_due(b.me));
    assert_eq!(b.peer_secrets(a.me).accepts, [key(8).id, key(7).id]);
    assert_eq!((report(&mut a, &mut b), report(&mut b, &mut a)), (7, 7));
    b.set_keys(keys(&[8, 7]));
    assert_eq!(report(&mut b, &mut a), 8, "A has said that it accepts it");
    send_greeting(&mut b, &mut a);
    assert_eq!((report(&mut a, &mut b), report(&mut b, &mut a)), (8, 8));
    let recorded = a.sign(b.me, Kind::Report, b"recorded");
    b.set_keys(keys(&[8]));
    assert_eq!((report(&mut a, &mut b), report(&mut b, &mut a)), (8, 8));
    a.set_keys(keys(&[8]));
    send_greeting(&mut a, &mut b);
    assert_eq!((report(&mut a, &mut b), report(&mut b, &mut a)), (8, 8));
    // A long-delayed datagram is not a replay, so it is accepted exactly once.
    assert_eq!(
        b.verify(a.me, &recorded),
        Verified::New(Kind::Report, b"recorded")
    );
    assert_eq!(b.verify(a.me, &recorded), Verified::Replay);
}

#[test]
fn rejects_replays_during_secret_rotation() {
    let (mut a, mut b) = pair();
    let old = a.sign(b.me, Kind::Report, b"old");
    std::assert_matches!(b.verify(a.me, &old), Verified::New(..));
    for set in [&[7, 8][..], &[8, 7], &[8, 7]] {
        a.set_keys(keys(set));
        b.set_keys(keys(set));
        send_greeting(&mut b, &mut a);
        assert_eq!(
            b.verify(a.me, &old),
            Verified::Replay,
            "the window is the same"
        );
    }
    let new = a.sign(b.me, Kind::Report, b"new");
    std::assert_matches!(b.verify(a.me, &new), Verified::New(..));
    assert_eq!(b.peer_secrets(a.me).last, Some(key(8).id));
    b.set_keys(keys(&[8]));
    assert_eq!(b.verify(a.me, &old), Verified::Forged);
    assert_eq!(b.verify(a.me, &new), Verified::Replay);
}

#[test]
fn handshake_succeeds_with_any_common_secret() {
    for (ours, theirs, met) in [
        (&[8, 7][..], &[7][..], 7),
        (&[8, 7], &[8], 8),
        (&[7, 8], &[8, 7], 7),
        (&[7], &[8, 7], 7),
        (&[8], &[8, 7], 8),
    ] {
        let (_, mut b) = pair();
        b.set_keys(keys(theirs));
        let mut a = Authenticator::new(keys(ours), address(1), 12);
        let at_b = b.me;
        // One of the two greetings uses the right key.
        let answers: Vec<_> = (0..2)
            .filter_map(|_| {
                let hello = a.sign(at_b, Kind::Hello, b"");
                let opened = b.verify(a.me, &hello);
                (opened == Verified::NeedsGreeting).then(|| b.sign_greeting(a.me, &hello))
            })
            .collect();
        assert!(!answers.is_empty(), "{ours:?} {theirs:?}");
        for answer in &answers {
            assert_eq!(answer.len(), HEADER, "a greeting is answered by no more");
            std::assert_matches!(a.verify(at_b, answer), Verified::New(..));
        }
        send_greeting(&mut a, &mut b);
        send_greeting(&mut b, &mut a);
        assert_eq!(report(&mut a, &mut b), met, "{ours:?} {theirs:?}");
    }
}
