//! Tests that this version can read the messages of the releases whose protocol it accepts.
//!
//! The files in `released` hold what that release's agents sent in a lab, in hexadecimal, with one
//! frame or message on each line.

use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::time::{Time, Timing};
use onemac_core::unhealthy::Unhealthy;
use onemac_decisions::configs::Contention;
use onemac_decisions::exchange::{Exchange, Via};
use onemac_decisions::frames::Frames;
use onemac_decisions::message::Message;

use super::peer_message::PeerMessage;
use crate::config::secret::Secrets;

/// What hosts h1 and h2 of a cluster sent to each other.
struct Release {
    cluster: &'static str,
    secret: &'static str,
    protocol: u8,
    /// Two heartbeats that h1 sent while it served. The first one has a body.
    frames: &'static str,
    /// The sequence numbers of those heartbeats.
    sequence: [u64; 2],
    peer_messages: &'static str,
    /// Three commands and their replies.
    sealed: &'static str,
}

const RELEASES: [Release; 1] = [Release {
    cluster: "lab",
    secret: "dfc01667a01482106082eff72793563ef671649bd33a3d7bf8a716be967023d0",
    protocol: 16,
    frames: include_str!("released/0.12.0/frames.txt"),
    sequence: [130, 131],
    peer_messages: include_str!("released/0.12.0/peer-messages.txt"),
    sealed: include_str!("released/0.12.0/sealed.txt"),
}];

fn bytes(digits: &str) -> Vec<u8> {
    let digits: Vec<u8> = digits
        .bytes()
        .filter_map(|digit| char::from(digit).to_digit(16))
        .map(|d| d as u8)
        .collect();
    digits
        .chunks(2)
        .map(|pair| pair[0] << 4 | pair[1])
        .collect()
}

/// Returns the message in a recorded frame, and checks that this version would build the same frame.
fn open_frame(release: &Release, frame: &[u8]) -> Vec<u8> {
    let keys = Secrets::parse(release.secret).unwrap().frame_keys();
    let source = frame[6..12].try_into().unwrap();
    let mut frames = Frames::new(release.cluster, &keys, source);

    let batch = [frame];
    let [message] = frames.read(&batch)[..] else {
        panic!("the frame was dropped");
    };
    assert_eq!(frames.sign(message), batch);
    message.to_vec()
}

fn check_frames(release: &Release) {
    let timing = Timing {
        heartbeat: Duration::from_millis(100),
        lease: Duration::from_millis(800),
    };
    let mut exchange = Exchange::new("h2", [7; 8], timing, Time::from_millis(1));

    assert_eq!(release.frames.lines().count(), release.sequence.len());
    for (digits, seq) in release.frames.lines().zip(release.sequence) {
        let message = open_frame(release, &bytes(digits));

        // The frames do not echo this run's ID, so only a datagram is trusted.
        let received = exchange
            .receive(Time::from_millis(2), Via::Datagram("h1"), &message)
            .unwrap();
        let Some(Message::Report(heard)) = received.message else {
            panic!("{received:?}")
        };
        assert_eq!((heard.report.host.as_str(), heard.stamp.seq), ("h1", seq));
        assert_eq!(heard.report.state, HostState::Serving);
        assert!(heard.report.view.is_some());
        assert!(heard.acknowledged.is_some());

        // The core is told the details only once.
        assert_eq!(
            received.details.map(|it| it.protocol),
            (seq == release.sequence[0]).then_some(release.protocol)
        );
    }
}

#[test]
fn verifies_and_decodes_released_frames() {
    RELEASES.iter().for_each(check_frames);
}

#[test]
fn released_peer_messages_keep_their_encoding() {
    let recorded = RELEASES.iter().map(|release| release.peer_messages);
    let lines: Vec<&str> = recorded.flat_map(str::lines).collect();
    assert_eq!(lines.len(), 14);

    for line in lines {
        let (variant, digits) = line.split_once(' ').unwrap();
        let message = PeerMessage::decode(&bytes(digits)).expect(variant);

        assert!(format!("{message:?}").starts_with(variant), "{message:?}");
        assert_eq!(message.encode(), bytes(digits), "{variant}");
    }
}

#[test]
fn decrypts_released_commands_and_replies() {
    for release in &RELEASES {
        check_sealed(release.secret, release.sealed);
    }
}

fn check_sealed(secret: &str, recorded: &str) {
    let key = Secrets::parse(secret).unwrap().frame_keys()[0];

    let mut commands = Vec::new();
    let mut replies = Vec::new();
    for digits in recorded.lines() {
        let Some(PeerMessage::Sealed(sealed)) = PeerMessage::decode(&bytes(digits)) else {
            panic!("not an encrypted message: {digits}");
        };
        match sealed.open(&key) {
            Some(PeerMessage::Command { command, .. }) => commands.push(command.to_string()),
            Some(PeerMessage::Reply { result, .. }) => replies.push(result.unwrap()),
            other => panic!("{other:?}"),
        }
    }

    assert_eq!(commands, ["drain --persist", "resume", "weight 2"]);
    assert_eq!(replies[2], "h2 now has weight 2");
}

#[test]
fn replies_of_the_apply_lock_keep_their_text() {
    for (contention, text) in [
        (Contention::Wait, "another `onemac apply` is in progress"),
        (
            Contention::GiveWay,
            "another `onemac apply` is in progress and takes precedence",
        ),
    ] {
        assert_eq!(contention.reply(), text);
        assert_eq!(Contention::from_reply(text), Some(contention));
    }
}

#[test]
fn unhealthy_states_keep_their_encoding() {
    for (state, text) in [
        (Unhealthy::Pending, "its check has no result yet"),
        (
            Unhealthy::PreemptDelay,
            "it is well, and waits for `preempt_delay`",
        ),
        (
            Unhealthy::Flapping,
            "it answers again, but fails often: held out for a while",
        ),
        (Unhealthy::Standby("replica".into()), "standby: replica"),
        (
            Unhealthy::Waiting,
            "standby: it waits for the last active host",
        ),
        (Unhealthy::Failed("SERVFAIL".into()), "SERVFAIL"),
    ] {
        let encoded = [&[text.len() as u8], text.as_bytes()].concat();

        assert_eq!(postcard::to_vec(&state).unwrap(), encoded);
        assert_eq!(postcard::from_bytes(&encoded), Ok(state));
    }
}
