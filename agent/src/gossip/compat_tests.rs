//! Tests that this version can read messages recorded from releases 0.1.0 and 0.6.0 to 0.10.0.
//!
//! The files in `released` hold what that release's agents sent in a lab, in hexadecimal, with one
//! frame or message on each line.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::time::Time;

use super::auth::Kind;
use super::peer_message::PeerMessage;
use super::socket::{GossipSocket, Incoming};
use crate::config::secret::Secrets;
use onemac_core::unhealthy::Unhealthy;
use onemac_decisions::configs::Contention;
use onemac_decisions::exchange::{Exchange, Via};
use onemac_decisions::message::Message;

/// Secret of the recorded cluster, which consists of hosts h1 and h2.
const SECRET: &str = "1ba24460eae7ed167cdf1fde4753d1de4c3b5e3e0d9333c9147b4f8be30615fa";

/// Frames that h1 sent on the service network. The first heartbeat includes a report body, and the
/// later one does not.
const FRAMES: [&str; 2] = [
    "ffffffffffffc692ec9f66a488b5010d5fe88b602d8842d0eedeac6fafa26a2107029abb4a9ca20100000c00000000000000\
    02683101143157bef5f5640300020021004a35adbbf6ad2afc0194c3a9dcdda0b76c0268319af7aae2a934009d4b7e6b12cc\
    cc191aeec63d81fca075c692ec9f66a40101000001d74ea072a8e42073730a5db5642e8f8500000000000000010764656661\
    756c74810100240d6abc633bdff1c72d7f2a46bf1a233ee3a1860ed1aac80c740b53db88e1cccda1f2106ddbb605a29accc9\
    467089c534c133f703496d0d25ea3f272992a06fa97e4ef19e5b6cef05b90ffde18a4f508812499a74aa28a1b6d54a64fb62\
    cdea8ceea7df9e1de0f2d5315ac8dabdf4780c4fc4097d591b909283a4c9447843f90000000000000102683294fbaae2a934\
    05",
    "ffffffffffffc692ec9f66a488b50023876c4cad773dbe1fc9577826b25bd5d307029abb4a9ca20100001100000000000000\
    02683100143157bef5f564030002002105",
];

/// Secret of the cluster in which 0.6.0 was recorded.
const SECRET_0_6_0: &str = "f74b3688fe6ec62ec029bad5083a924f44fdfde6573eb50d4131eae24b91c71d";
/// Secret of the cluster in which 0.7.0 was recorded.
const SECRET_0_7_0: &str = "18de397a8a105f04b942a7bf080a541a769739892d0cc6976c9f7d9ed09da783";
/// Secret of the cluster in which 0.8.0 was recorded.
const SECRET_0_8_0: &str = "e19e7e3731183da2e9062a6bf899edd582914ca528a71f5c287d2680cd2d78e9";
/// Secret of the cluster in which 0.9.0 was recorded.
const SECRET_0_9_0: &str = "ca2084af60a865b030c72465dd4ea25df0783c50c707c9e4b7340b5b2c5cde4b";
/// Secret of the cluster in which 0.10.0 was recorded.
const SECRET_0_10_0: &str = "320eaf697894bebc27a9e84a65dc0ba6cb13ae848fed0be929cfd514e164dd45";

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

/// Decodes two heartbeats that h1 sent to h2 while it served. The first one has a body.
fn check_frames(secret: &str, frames: &[&str], sequence: [u64; 2], protocol: u8) {
    assert_eq!(frames.len(), sequence.len());

    let keys = Secrets::parse(secret).unwrap().keys();
    let key = blake3::derive_key(
        "onemac 2026-11 reports on the service wire",
        &keys[0].gossip,
    );
    let timing = onemac_core::time::Timing {
        heartbeat: Duration::from_millis(100),
        lease: Duration::from_millis(800),
    };
    let mut exchange = Exchange::new("h2", [7; 8], timing, Time::from_millis(1));

    for (frame, seq) in frames.iter().zip(sequence) {
        let frame = bytes(frame);
        let length = usize::from(u16::from_be_bytes([frame[14], frame[15]]));
        let content = &frame[32..32 + length];
        assert_eq!(
            frame[16..32],
            blake3::keyed_hash(&key, content).as_bytes()[..16]
        );
        let received = exchange
            .receive(Time::from_millis(2), Via::Datagram("h1"), content)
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
            (seq == sequence[0]).then_some(protocol)
        );
    }
}

#[test]
fn verifies_and_decodes_frames_from_first_release() {
    check_frames(SECRET, &FRAMES, [12, 17], 7);
}

#[test]
fn verifies_and_decodes_frames_from_0_6_0() {
    let frames: Vec<&str> = include_str!("released/0.6.0/frames.txt").lines().collect();
    check_frames(SECRET_0_6_0, &frames, [126, 127], 12);
}

#[test]
fn verifies_and_decodes_frames_from_0_7_0() {
    let frames: Vec<&str> = include_str!("released/0.7.0/frames.txt").lines().collect();
    check_frames(SECRET_0_7_0, &frames, [28, 29], 13);
}

#[test]
fn verifies_and_decodes_frames_from_0_8_0() {
    let frames: Vec<&str> = include_str!("released/0.8.0/frames.txt").lines().collect();
    check_frames(SECRET_0_8_0, &frames, [18, 19], 14);
}

#[test]
fn verifies_and_decodes_frames_from_0_9_0() {
    let frames: Vec<&str> = include_str!("released/0.9.0/frames.txt").lines().collect();
    check_frames(SECRET_0_9_0, &frames, [118, 119], 15);
}

#[test]
fn verifies_and_decodes_frames_from_0_10_0() {
    let frames: Vec<&str> = include_str!("released/0.10.0/frames.txt").lines().collect();
    check_frames(SECRET_0_10_0, &frames, [119, 120], 15);
}

#[test]
fn released_peer_messages_keep_their_encoding() {
    let recorded = concat!(
        include_str!("released/0.6.0/peer-messages.txt"),
        include_str!("released/0.7.0/peer-messages.txt"),
        include_str!("released/0.8.0/peer-messages.txt"),
        include_str!("released/0.9.0/peer-messages.txt"),
        include_str!("released/0.10.0/peer-messages.txt"),
    );
    let lines: Vec<&str> = recorded.lines().collect();
    assert_eq!(lines.len(), 48);

    for line in lines {
        let (variant, digits) = line.split_once(' ').unwrap();
        let message = PeerMessage::decode(&bytes(digits)).expect(variant);

        assert!(format!("{message:?}").starts_with(variant), "{message:?}");
        assert_eq!(message.encode(), bytes(digits), "{variant}");
    }
}

async fn open_socket(me: SocketAddr, peer: SocketAddr) -> Arc<GossipSocket> {
    let keys = Secrets::parse(SECRET_0_7_0).unwrap().keys();
    let nonce = me.port().into();
    let peers = [(peer, "peer".to_owned())].into();
    GossipSocket::open(me, keys, nonce, peers).await.unwrap()
}

#[tokio::test]
async fn replication_of_0_7_0_is_ignored_without_a_warning() {
    const PATIENCE: Duration = Duration::from_secs(60);
    let reserved = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    let [from, to] = reserved.map(|socket| socket.local_addr().unwrap());
    let sender = open_socket(from, to).await;
    let receiver = open_socket(to, from).await;
    let _greetings = sender.listen();
    let mut incoming = receiver.listen();

    // Reports are dropped until the handshake is complete.
    let handshake = async {
        while incoming.is_empty() {
            sender.send(to, Kind::Report, b"");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, handshake).await.unwrap();

    for line in include_str!("released/0.7.0/peer-messages.txt").lines() {
        let (_, digits) = line.split_once(' ').unwrap();
        assert!(sender.send(to, Kind::PeerMessage, &bytes(digits)));
    }
    sender.send(to, Kind::PeerMessage, &PeerMessage::ChangesRequest.encode());

    let mut variants = Vec::new();
    loop {
        match tokio::time::timeout(PATIENCE, incoming.recv())
            .await
            .unwrap()
        {
            Some(Incoming::PeerMessage(_, PeerMessage::ChangesRequest)) => break,
            Some(Incoming::PeerMessage(_, message)) => variants.push(message.encode()[1]),
            _ => {}
        }
    }

    // The recording also has the variants 5 and 11.
    assert_eq!(variants, [4, 6, 8, 9, 10]);
    assert_eq!(receiver.counts.list()["unreadable"], 0);
}

#[test]
fn decrypts_released_commands_and_replies() {
    check_sealed(SECRET_0_6_0, include_str!("released/0.6.0/sealed.txt"));
    check_sealed(SECRET_0_7_0, include_str!("released/0.7.0/sealed.txt"));
    check_sealed(SECRET_0_8_0, include_str!("released/0.8.0/sealed.txt"));
    check_sealed(SECRET_0_9_0, include_str!("released/0.9.0/sealed.txt"));
    check_sealed(SECRET_0_10_0, include_str!("released/0.10.0/sealed.txt"));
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
        (Unhealthy::Failed("SERVFAIL".into()), "SERVFAIL"),
    ] {
        let encoded = [&[text.len() as u8], text.as_bytes()].concat();

        assert_eq!(postcard::to_stdvec(&state).unwrap(), encoded);
        assert_eq!(postcard::from_bytes(&encoded), Ok(state));
    }
}
