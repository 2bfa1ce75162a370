//! Fuzz tests that randomly corrupt samples of every external input and check that no parser panics.
//!
//! Private parsers have similarly named tests in their own modules. docs/testing.md explains how to run ten million
//! iterations of each.

mod chitchat;
mod conversation;

use std::net::SocketAddr;
use std::time::Duration;

use onemac_core::node::{Node, StartParams};
use onemac_core::time::Time;
use onemac_decisions::delivery::Probe;
use onemac_decisions::exchange::Via;
use onemac_testkit::fuzz::{self, Samples};

use self::conversation::{Host, conversation, secrets};
use crate::config::secret::Secrets;
use crate::control::messages::{AdminCommand, BackendRequest, CommandRequest};
use crate::gossip::auth::{Authenticator, Kind};
use crate::gossip::peer_message::PeerMessage;
use crate::gossip::probe;

fn address(n: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, n], 7946))
}

/// Feeds in correctly authenticated messages with garbage content, as an agent with corrupted memory might send.
#[test]
fn damaged_reports_do_not_panic() {
    /// Number of messages to feed to one agent before replacing it.
    const MESSAGES: u64 = 200;
    let samples = Samples::new(conversation());
    fuzz::run_rounds("messages of other hosts", |rng| {
        let mut c = Host::new("c", 3);
        for n in 0..MESSAGES {
            if n % 8 == 0 {
                c.wait(Duration::from_millis(rng.below(200) as u64));
            }
            let via = [Via::Frame, Via::Datagram("a"), Via::AntiEntropy][rng.below(3)];
            c.receive(via, &samples.mutated(rng));
        }
        let _ = c.agent.status(c.now);
        MESSAGES
    });
}

#[test]
fn damaged_datagrams_do_not_panic() {
    // Use the first datagrams between two agents as samples.
    let [mut a, mut b] = [1, 2].map(|n| Authenticator::new(secrets().keys(), address(n), u64::from(n)));
    let hello = a.sign(address(2), Kind::Hello, b"");
    let answer = b.sign_greeting(address(1), &hello);
    let samples = Samples::new([hello, answer, a.sign(address(2), Kind::Report, b"report")]);
    let mut b = Authenticator::new(secrets().keys(), address(2), 2);
    fuzz::fuzz_bytes("datagrams", &samples, |datagram| {
        let _ = b.verify(address(1), datagram);
        let _ = b.sign_greeting(address(1), datagram);
    });
}

#[test]
fn damaged_peer_messages_do_not_panic() {
    let command = AdminCommand::Drain { service: Some("dns".into()) };
    let reply = PeerMessage::Reply { id: 7, result: Err("no".into()) };
    let connections = PeerMessage::Connections(Default::default());
    let changes = PeerMessage::RealServers(Default::default());
    let all = [PeerMessage::Command { id: 7, command }, reply, connections, changes];
    fuzz::fuzz_bytes(
        "messages between agents",
        &Samples::new(all.iter().map(PeerMessage::encode)),
        |bytes| {
            let _ = PeerMessage::decode(bytes);
        },
    );
}

#[test]
fn damaged_probes_do_not_panic() {
    let keys = secrets().keys();
    let probe = probe::sign(
        &Probe { host: "a".into(), incarnation: 7, sent_ms: 1 << 40, v6: true, number: Some(9) },
        &keys,
    );
    fuzz::fuzz_bytes("delivery probes", &Samples::new([probe]), |bytes| {
        let _ = probe::verify(bytes, &keys);
    });
}

#[test]
fn damaged_control_requests_do_not_panic() {
    let samples = Samples::new([
        r#"{"host":"a","order":{"Drain":{"service":"dns"}}}"#,
        r#"{"service":null,"server":"10.0.0.1:80","command":{"Weight":7}}"#,
    ]);
    fuzz::fuzz_bytes("requests by the control socket", &samples, |text| {
        let _ = serde_json::from_slice::<CommandRequest>(text);
        let _ = serde_json::from_slice::<BackendRequest>(text);
    });
}

#[test]
fn damaged_configs_do_not_panic() {
    let samples = Samples::new([
        conversation::CONFIG,
        include_str!("../../../examples/services.yaml"),
        include_str!("../../../examples/director.yaml"),
        include_str!("../../../examples/all-active-nat.yaml"),
    ]);
    fuzz::fuzz_text("definitions", &samples, |text| match onemac_config::parse("f", text) {
        Ok(config) => drop(config.ineffective_keys()),
        Err(problems) => drop(problems.to_string()),
    });
}

#[test]
fn damaged_import_files_do_not_panic() {
    let ipvsadm = Samples::new([
        include_str!("../../import/tests/files/script.ipvsadm"),
        include_str!("../../import/tests/files/web.ipvsadm"),
    ]);
    let keepalived = Samples::new([
        include_str!("../../import/tests/files/dns.keepalived"),
        include_str!("../../import/tests/files/vrrp.keepalived"),
        include_str!("../../import/tests/files/web.keepalived"),
    ]);
    fuzz::fuzz_text("files of ipvsadm", &ipvsadm, |text| drop(onemac_import::ipvsadm(text)));
    fuzz::fuzz_text("files of keepalived", &keepalived, |text| drop(onemac_import::keepalived(text)));
}

/// Corrupts the state that an agent saves for its next run, then runs an agent from it for a while.
#[test]
fn damaged_checkpoints_do_not_panic() {
    let mut a = Host::new("a", 1);
    (0..60).for_each(|_| drop(a.wait(Duration::from_millis(50))));
    let kept = [a.agent.checkpoint(), a.agent.saved_checkpoint()];
    let samples = Samples::new(kept.iter().flatten().map(|kept| serde_json::to_vec(kept).unwrap()));
    fuzz::fuzz_bytes("checkpoints", &samples, |text| {
        let Ok(checkpoint) = serde_json::from_slice(text) else { return };
        let start = StartParams {
            incarnation: 5000,
            lease_until: Some(Time::from_millis(4500)),
            checkpoint: Some(checkpoint),
            ..conversation::configs("a").start_params()
        };
        let now = Time::from_millis(4000);
        let mut a = Host::from_node(Node::start(start, now), "a", 1, now);
        (0..30).for_each(|_| drop(a.wait(Duration::from_millis(50))));
    });
}

#[test]
fn damaged_secret_files_do_not_panic() {
    let [first, second, seed] = ["07", "08", "09"].map(|byte| byte.repeat(32));
    let samples = Samples::new([format!("# two\n{first}\n{second}\nseed {seed}\n")]);
    fuzz::fuzz_text("secret files", &samples, |text| drop(Secrets::parse(text)));
}
