//! Feeds corrupted messages to chitchat, which decodes report bodies in its own format.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex as Shared};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{ChannelTransport, Socket, Transport};
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable,
    FailureDetectorConfig, Serializable, spawn_chitchat,
};
use onemac_testkit::fuzz::{self, Samples};
use tokio::sync::{Mutex, mpsc};

use super::address;

type MessageLog = Arc<Shared<Vec<Vec<u8>>>>;

/// A transport that records all sent messages.
struct Recorded {
    network: ChannelTransport,
    sent: MessageLog,
}

#[async_trait]
impl Transport for Recorded {
    async fn open(&self, listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(RecordedSocket {
            socket: self.network.open(listen).await?,
            sent: self.sent.clone(),
        }))
    }
}

struct RecordedSocket {
    socket: Box<dyn Socket>,
    sent: MessageLog,
}

#[async_trait]
impl Socket for RecordedSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.sent.lock().unwrap().push(message.serialize_to_vec());
        self.socket.send(to, message).await
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        self.socket.recv().await
    }
}

/// A transport that delivers the given messages and discards all replies.
struct ReplayTransport(Mutex<Option<mpsc::Receiver<ChitchatMessage>>>);

#[async_trait]
impl Transport for ReplayTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let messages = self.0.lock().await.take();
        Ok(Box::new(ReplaySocket(
            messages.ok_or_else(|| anyhow::anyhow!("open already"))?,
        )))
    }
}

struct ReplaySocket(mpsc::Receiver<ChitchatMessage>);

#[async_trait]
impl Socket for ReplaySocket {
    async fn send(&mut self, _: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        drop(message.serialize_to_vec());
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        match self.0.recv().await {
            Some(message) => Ok((address(1), message)),
            // There are no more messages.
            None => std::future::pending().await,
        }
    }
}

async fn start(
    number: u8,
    seeds: Vec<String>,
    interval: Duration,
    by: &dyn Transport,
) -> ChitchatHandle {
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(format!("h{number}"), number.into(), address(number)),
        cluster_id: "c".into(),
        gossip_interval: interval,
        listen_addr: address(number),
        seed_nodes: seeds,
        failure_detector_config: FailureDetectorConfig::default(),
        marked_for_deletion_grace_period: Duration::from_hours(1),
        catchup_callback: None,
        extra_liveness_predicate: None,
    };
    spawn_chitchat(config, vec![("body".into(), "x".repeat(300))], by)
        .await
        .unwrap()
}

/// Runs three nodes until each has all report bodies, and returns the messages they exchanged.
async fn conversation() -> Vec<Vec<u8>> {
    let recorded = Recorded {
        network: ChannelTransport::default(),
        sent: MessageLog::default(),
    };
    let mut all = Vec::new();
    for number in 1..=3 {
        all.push(
            start(
                number,
                vec![address(1).to_string()],
                Duration::from_millis(5),
                &recorded,
            )
            .await,
        );
    }
    let knows_all = async |one: &ChitchatHandle| {
        one.with_chitchat(|one| {
            one.node_states()
                .values()
                .filter(|of| of.get("body").is_some())
                .count()
        })
        .await
            == 3
    };
    for one in &all {
        while !knows_all(one).await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    // Depending on the order of the rounds, as few as nine messages can be enough for that.
    while recorded.sent.lock().unwrap().len() <= 10 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    all.iter().for_each(ChitchatHandle::abort);
    let sent = std::mem::take(&mut *recorded.sent.lock().unwrap());
    assert!(sent.len() > 10, "{} messages", sent.len());
    sent
}

#[test]
fn damaged_chitchat_messages_do_not_panic() {
    /// Number of messages to feed to one node before replacing it, since it remembers every host it
    /// hears about.
    const MESSAGES: u64 = 500;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let samples = Samples::new(runtime.block_on(conversation()));
    fuzz::run_rounds("anti-entropy", |rng| {
        runtime.block_on(async {
            let (feed, messages) = mpsc::channel(16);
            let transport = ReplayTransport(Mutex::new(Some(messages)));
            let one = start(2, Vec::new(), Duration::from_hours(1), &transport).await;
            for _ in 0..MESSAGES {
                if let Ok(message) =
                    ChitchatMessage::deserialize(&mut samples.mutated(rng).as_slice())
                {
                    assert!(feed.send(message).await.is_ok(), "chitchat has ended");
                }
            }
            // Wait until the last messages have been read. This fails if the chitchat task has
            // exited.
            while feed.capacity() < feed.max_capacity() {
                assert!(!feed.is_closed(), "chitchat has ended");
                tokio::task::yield_now().await;
            }
            one.abort();
        });
        MESSAGES
    });
}
