//! The queues and signals that wake the event loop.

use futures_util::stream::{self, LocalBoxStream, SelectAll};
use futures_util::{Stream, StreamExt};
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};

use crate::control::server::ControlRequest;
use crate::daemon::process::signals::Signals;
use crate::gossip::socket::{Datagram, Incoming};
use crate::kernel::PathState;
use crate::kernel::monitors::frame_watch::Sender;
use crate::kernel::netfilter::Committed;
use crate::util::clock::Alarm;
use crate::util::error::Failure;

/// Sources of events that can wake the event loop.
pub struct Inputs {
    /// Timer for the agent's deadlines.
    pub alarm: Alarm,
    /// Messages received by the gossip socket.
    pub incoming: mpsc::Receiver<Incoming>,
    /// Queue that forwards datagrams to chitchat.
    pub gossip_in: mpsc::Sender<Datagram>,
    /// All other sources. Unlike with `select!` branches, idle sources add no polling cost here.
    pub notices: SelectAll<LocalBoxStream<'static, Notice>>,
}

/// An event from another thread or task, or from outside the process.
pub enum Notice {
    /// A message body received through chitchat.
    GossipBody(Vec<u8>),
    /// A frame has arrived from some other machine. This is only sent while no messages are being
    /// received.
    Frame(Sender),
    /// State of the packet path: whether clients can reach this host, and through which interface.
    Path(PathState),
    Committed(Committed),
    Request(ControlRequest),
    /// SIGHUP was received.
    Hangup,
    /// SIGTERM was received.
    Terminate,
    /// SIGINT was received.
    Interrupt,
    /// A component that the agent cannot run without has stopped.
    Failed(Failure),
}

/// The channels and signals that produce notices.
pub struct NoticeSources {
    pub bodies: mpsc::UnboundedReceiver<Vec<u8>>,
    pub frames: mpsc::Receiver<Sender>,
    pub path: watch::Receiver<PathState>,
    pub commits: mpsc::UnboundedReceiver<Committed>,
    pub control_requests: mpsc::Receiver<ControlRequest>,
    pub signals: Signals,
}

impl NoticeSources {
    /// Merges all sources into one stream. It yields [`Notice::Failed`] if the netfilter thread
    /// ends.
    pub fn merge(self) -> SelectAll<LocalBoxStream<'static, Notice>> {
        let NoticeSources {
            mut bodies,
            frames,
            path,
            mut commits,
            control_requests,
            signals,
        } = self;

        let paths = stream::unfold(path, async |mut path| {
            path.changed().await.ok()?;
            let state = path.borrow_and_update().clone();
            Some((Notice::Path(state), path))
        });

        let netfilter_exited = Notice::Failed(failed!("the netfilter thread exited unexpectedly"));
        let commits = stream::poll_fn(move |cx| commits.poll_recv(cx)).map(Notice::Committed);

        stream::select_all([
            stream::poll_fn(move |cx| bodies.poll_recv(cx))
                .map(Notice::GossipBody)
                .boxed_local(),
            queue(frames).map(Notice::Frame).boxed_local(),
            paths.boxed_local(),
            commits
                .chain(stream::iter([netfilter_exited]))
                .boxed_local(),
            queue(control_requests).map(Notice::Request).boxed_local(),
            caught(signals.hangup)
                .map(|()| Notice::Hangup)
                .boxed_local(),
            caught(signals.terminate)
                .map(|()| Notice::Terminate)
                .boxed_local(),
            caught(signals.interrupt)
                .map(|()| Notice::Interrupt)
                .boxed_local(),
        ])
    }
}

fn queue<T>(mut queue: mpsc::Receiver<T>) -> impl Stream<Item = T> {
    stream::poll_fn(move |cx| queue.poll_recv(cx))
}

fn caught(mut signal: Signal) -> impl Stream<Item = ()> {
    stream::poll_fn(move |cx| signal.poll_recv(cx))
}
