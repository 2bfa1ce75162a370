//! Delivers records to one peer reliably, and asks that peer whether it has delivered its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use onemac_core::time::Time;

use super::kernel::{Key, Map};
use super::message::{Message, SentRecord};
use super::record::Record;

/// Maximum number of records per message. Each takes about 30 bytes.
const BATCH_RECORDS: usize = 200;
/// Maximum number of unacknowledged messages, which keeps a burst from displacing heartbeats.
const WINDOW: usize = 32;
/// Interval between attempts to deliver a batch or a query.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Number of attempts after which only the oldest batch is repeated.
const EAGER_ATTEMPTS: u32 = 12;
/// Number of added batches beyond which a queue is replaced with the current records.
const MAX_BACKLOG: usize = 2000;

/// Records that travel in one message.
#[derive(Debug)]
pub(super) struct Batch {
    map: Map,
    records: Vec<(Key, Record)>,
}

impl Batch {
    pub fn split(map: &Map, records: &[(Key, Record)]) -> Vec<Arc<Batch>> {
        let batches = records.chunks(BATCH_RECORDS).map(|chunk| Batch {
            map: map.clone(),
            records: chunk.to_vec(),
        });
        batches.map(Arc::new).collect()
    }
}

#[derive(Debug)]
struct Queued {
    batch: Arc<Batch>,
    due: Time,
    attempts: u32,
}

/// A peer's confirmation that this director has all of its records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Confirmation {
    pub at: Time,
    pub slots: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Link {
    /// Whether the queue is to be replaced with all records.
    pub needs_all: bool,
    queue: BTreeMap<u64, Queued>,
    max_queue_len: usize,
    next_batch: u64,
    peer_session: Option<u64>,
    unanswered_query: Option<u64>,

    session: u64,
    query: u64,
    query_due: Time,
    pub confirmation: Option<Confirmation>,
}

impl Link {
    /// Starts to exchange all records. IDs begin at the time, so that they differ from those of
    /// earlier links and agents.
    pub fn new(now: Time) -> Self {
        Link {
            needs_all: true,
            queue: BTreeMap::new(),
            max_queue_len: MAX_BACKLOG,
            next_batch: now.0,
            peer_session: None,
            unanswered_query: None,
            session: now.0,
            query: now.0,
            query_due: now,
            confirmation: None,
        }
    }

    pub fn enqueue(&mut self, batches: &[Arc<Batch>]) {
        for batch in batches {
            let queued = Queued {
                batch: Arc::clone(batch),
                due: Time::default(),
                attempts: 0,
            };
            self.queue.insert(self.next_batch, queued);
            self.next_batch += 1;
        }
        self.needs_all |= self.queue.len() > self.max_queue_len;
    }

    pub fn replace_queue(&mut self, all: &[Arc<Batch>]) {
        self.needs_all = false;
        self.max_queue_len = all.len() + MAX_BACKLOG;
        self.queue.clear();
        self.enqueue(all);
    }

    pub fn record_acknowledgement(&mut self, batch: u64) {
        self.queue.remove(&batch);
    }

    pub fn record_query(&mut self, session: u64, id: u64) {
        self.needs_all |= self.peer_session != Some(session);
        self.peer_session = Some(session);
        self.unanswered_query = Some(id);
    }

    /// Records the reply to a query, and returns whether it is news.
    pub fn record_reply(&mut self, now: Time, id: u64, slots: Option<u64>) -> bool {
        let is_known = self.confirmation.is_some_and(|known| known.slots == slots);
        if id != self.query || is_known {
            return false;
        }

        self.confirmation = Some(Confirmation { at: now, slots });
        true
    }

    pub fn request_confirmation(&mut self, now: Time) {
        self.query += 1;
        self.query_due = now;
        self.confirmation = None;
    }

    pub fn request_all(&mut self, now: Time) {
        self.session += 1;
        self.request_confirmation(now);
    }

    pub fn due_batches(&mut self, now: Time) -> Vec<Message> {
        let window = match self.queue.values().next() {
            Some(oldest) if oldest.attempts >= EAGER_ATTEMPTS => 1,
            _ => WINDOW,
        };

        let mut messages = Vec::new();
        for (id, queued) in self.queue.iter_mut().take(window) {
            if now < queued.due {
                continue;
            }
            queued.due = now + RETRY_INTERVAL;
            queued.attempts = queued.attempts.saturating_add(1);

            let records = queued.batch.records.iter();
            messages.push(Message::Records {
                batch: *id,
                map: queued.batch.map.clone(),
                records: records
                    .map(|(key, record)| SentRecord::new(now, *key, record))
                    .collect(),
            });
        }
        messages
    }

    pub fn due_query(&mut self, now: Time) -> Option<Message> {
        if now < self.query_due {
            return None;
        }

        self.query_due = now + RETRY_INTERVAL;
        Some(Message::Query {
            session: self.session,
            id: self.query,
        })
    }

    pub fn due_reply(&mut self, slots: Option<u64>) -> Option<Message> {
        if !self.queue.is_empty() {
            return None;
        }

        let id = self.unanswered_query.take()?;
        Some(Message::Complete { id, slots })
    }
}
