//! Entry points for fuzzing the agent's private parsers. Compiled into `onemac` with
//! `--cfg fuzzing` only.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use onemac_core::node::{Node, StartParams};
use onemac_core::time::Time;
use onemac_decisions::exchange::Via;
use onemac_decisions::frames::Frames;

use self::conversation::{Host, configs, conversation, secrets};
use crate::gossip::auth::{Authenticator, Kind};
use crate::gossip::peer_message::PeerMessage;
use crate::gossip::probe;

#[allow(dead_code, reason = "shared with the unit tests")]
#[path = "../../agent/src/malformed_input/conversation.rs"]
mod conversation;

const TICK: Duration = Duration::from_millis(50);

/// Parses `data` as an unauthenticated datagram, and as the body of an authenticated one.
pub fn datagram(data: &[u8]) {
    let keys = secrets().keys();
    let [a, b] = [1, 2].map(|n| SocketAddr::from(([192, 0, 2, n], 7946)));
    let mut receiver = Authenticator::new(keys.clone(), b, 2);
    let _ = (
        receiver.receive(Time::from_millis(1000), a, data),
        receiver.sign_greeting(a, data),
        probe::verify(data, &keys),
    );

    // A fuzzer cannot guess a MAC, so the input is signed to get past that check.
    let mut sender = Authenticator::new(keys, a, 1);
    let greeting = receiver.sign_greeting(a, &sender.sign(b, Kind::Hello, b""));
    let _ = sender.verify(b, &greeting);
    let _ = receiver.verify(a, &sender.sign(b, Kind::Report, data));
    let _ = PeerMessage::decode(data);
}

/// Parses `data` as an unauthenticated frame, and as the content of an authenticated one.
pub fn frame(data: &[u8]) {
    let [sender, mut receiver] =
        [1, 2].map(|n| Frames::new("c", &secrets().frame_keys(), [2, 0, 0, 0, 0, n]));
    let mut frames = sender.sign(data);
    frames.push(data.to_vec());
    let _ = receiver.read(&frames);
}

/// Gives an agent `data` as a message from a peer, and lets it act on it.
pub fn message(data: &[u8]) {
    write_seeds(conversation);
    let mut host = Host::new("c", 3);
    for via in [Via::Frame, Via::Datagram("a"), Via::AntiEntropy] {
        host.receive(via, data);
        host.wait(TICK);
    }
    let _ = host.agent.status(host.now);
}

/// Restarts an agent from `data` as its checkpoint, and lets it run for a while.
pub fn checkpoint(data: &[u8]) {
    write_seeds(|| {
        let mut host = Host::new("a", 1);
        (0..60).for_each(|_| drop(host.wait(TICK)));
        vec![serde_json::to_vec(&host.agent.checkpoint()).expect("checkpoints can be serialised")]
    });
    let Ok(checkpoint) = serde_json::from_slice(data) else {
        return;
    };
    let start = StartParams {
        incarnation: 5000,
        lease_until: Some(Time::from_millis(4500)),
        checkpoint: Some(checkpoint),
        ..configs("a").start_params()
    };
    let now = Time::from_millis(4000);
    let mut host = Host::from_node(Node::start(start, now), "a", 1, now);
    (0..30).for_each(|_| drop(host.wait(TICK)));
}

/// Parses `data` as a recording, up to the first invalid entry.
pub fn recording(data: &[u8]) {
    let mut file = fs::File::from(
        memfd_create("recording", MFdFlags::MFD_CLOEXEC).expect("memfd_create works"),
    );
    file.write_all(data).expect("the input fits in memory");
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let entries = crate::storage::recording::read(Path::new(&path)).expect("/proc is mounted");
    entries.map_while(Result::ok).for_each(drop);
}

/// Writes valid inputs to the directory in `ONEMAC_FUZZ_SEEDS`, if that is set. The seeds are
/// generated so that they stay valid when a format changes.
fn write_seeds(seeds: impl FnOnce() -> Vec<Vec<u8>>) {
    let Some(dir) = std::env::var_os("ONEMAC_FUZZ_SEEDS") else {
        return;
    };
    for (number, seed) in seeds().iter().enumerate() {
        fs::write(Path::new(&dir).join(format!("seed-{number}")), seed)
            .expect("the corpus is writable");
    }
}
