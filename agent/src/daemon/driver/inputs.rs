//! The queues and signals that wake the loop.

use futures_util::stream::{self, LocalBoxStream, SelectAll};
use futures_util::{FutureExt, Stream, StreamExt};
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};

use crate::control::server::Question;
use crate::daemon::signals::Signals;
use crate::gossip::socket::{Datagram, Incoming};
use crate::kernel::PathState;
use crate::kernel::netfilter::Committed;
use crate::util::clock::Alarm;
use crate::util::error::Failure;

/// Events that can wake the loop.
pub struct Inputs {
    /// Timer for the agent's deadlines.
    pub alarm: Alarm,
    /// Messages received by the gossip socket.
    pub incoming: mpsc::Receiver<Incoming>,
    /// Queue that passes chitchat's datagrams on.
    pub gossip_in: mpsc::Sender<Datagram>,
    /// All other sources. Unlike a branch of `select!`, a source costs nothing here while it is silent.
    pub notices: SelectAll<LocalBoxStream<'static, Notice>>,
}

/// An event from another thread or task, or from outside the program.
pub enum Notice {
    /// A body that chitchat has received.
    Body(Vec<u8>),
    /// Any frame of another machine has arrived; only sent while no messages come.
    Frame,
    /// State of the packet path: whether clients reach this host, and by which device.
    Path(PathState),
    Committed(Committed),
    Question(Question),
    /// SIGHUP.
    Hangup,
    /// SIGTERM or SIGINT.
    End,
    /// A part without which the agent cannot go on has ended.
    Failed(Failure),
}

/// Sources of the notices.
pub struct NoticeSources {
    pub bodies: mpsc::UnboundedReceiver<Vec<u8>>,
    pub frames: mpsc::Receiver<()>,
    pub path: watch::Receiver<PathState>,
    pub commits: mpsc::UnboundedReceiver<Committed>,
    pub questions: mpsc::Receiver<Question>,
    pub signals: Signals,
}

impl NoticeSources {
    /// Merges the sources, and the end of chitchat's task.
    pub fn merge(
        self,
        gossip_ended: impl Future<Output = anyhow::Result<()>> + 'static,
    ) -> SelectAll<LocalBoxStream<'static, Notice>> {
        let NoticeSources { mut bodies, frames, path, mut commits, questions, signals } = self;
        let paths = stream::unfold(path, async |mut path| {
            path.changed().await.ok()?;
            let state = path.borrow_and_update().clone();
            Some((Notice::Path(state), path))
        });
        let no_commits = Notice::Failed(failed!("the netfilter thread exited unexpectedly"));
        let commits = stream::poll_fn(move |cx| commits.poll_recv(cx)).map(Notice::Committed);
        let no_gossip = gossip_ended.map(|ended| {
            let why = ended.err().map_or_else(|| "unknown reason".into(), |e| format!("{e:#}"));
            Notice::Failed(failed!("gossip has stopped: {why}"))
        });
        stream::select_all([
            stream::poll_fn(move |cx| bodies.poll_recv(cx)).map(Notice::Body).boxed_local(),
            queue(frames).map(|()| Notice::Frame).boxed_local(),
            paths.boxed_local(),
            commits.chain(stream::iter([no_commits])).boxed_local(),
            queue(questions).map(Notice::Question).boxed_local(),
            caught(signals.hangup).map(|()| Notice::Hangup).boxed_local(),
            caught(signals.terminate).map(|()| Notice::End).boxed_local(),
            caught(signals.interrupt).map(|()| Notice::End).boxed_local(),
            no_gossip.into_stream().boxed_local(),
        ])
    }
}

fn queue<T>(mut queue: mpsc::Receiver<T>) -> impl Stream<Item = T> {
    stream::poll_fn(move |cx| queue.poll_recv(cx))
}

fn caught(mut signal: Signal) -> impl Stream<Item = ()> {
    stream::poll_fn(move |cx| signal.poll_recv(cx))
}
