//! A web server with a pool of workers. Clients, checks and retries all wait in its one queue.

use std::collections::VecDeque;

use onemac_core::attempt::{Ending, SEVERAL};
use onemac_sim::rng::SimRng;

/// How long a page normally takes.
pub const FINE_MS: u64 = 100;
/// By how much a page may be quicker or slower than usual.
pub const JITTER_PERCENT: u64 = 20;
/// From this length, the agent takes an accept queue for a backlog.
const LONG_QUEUE: usize = 8;

/// Where requests wait for a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queue {
    /// At the socket, where the agent sees them, as with Apache.
    Accept,
    /// In the server, as with gunicorn's threads.
    Internal,
    /// Behind a proxy, which sends nothing to a client that has given up, as with PHP-FPM.
    Proxied,
    /// In a server that skips a request if its client has given up.
    Skipping,
    /// In a short queue, beyond which they get the status 503.
    Limited,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// It gives right answers after about this many milliseconds.
    Works(u64),
    /// It returns the status 500 after about this many milliseconds.
    Fails(u64),
    /// It returns the status 503 at once.
    Rejects,
    Refuses,
    Hangs,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    Client,
    Check,
    Retry,
}

#[derive(Clone, Copy)]
pub struct Request {
    pub sender: Sender,
    /// When the sender gives up.
    pub deadline_ms: u64,
}

pub struct Server {
    pub condition: Condition,
    /// When it last sent data to a client.
    pub replied_at_ms: u64,
    queue: Queue,
    workers: usize,
    waiting: VecDeque<Request>,
    /// The requests that have a worker, each with the time at which it is done.
    running: Vec<(Request, u64)>,
    rng: SimRng,
}

impl Server {
    pub fn new(queue: Queue, workers: u64, rng: SimRng) -> Self {
        Server {
            condition: Condition::Works(FINE_MS),
            replied_at_ms: 0,
            queue,
            workers: workers as usize,
            waiting: VecDeque::new(),
            running: Vec::new(),
            rng,
        }
    }

    pub fn receive(&mut self, request: Request) {
        self.waiting.push_back(request);
    }

    /// Advances the time, and returns the responses for which their senders are still waiting.
    pub fn step(&mut self, now_ms: u64) -> Vec<(Sender, Ending)> {
        let ended = match self.condition {
            Condition::Works(page_ms) => self.work(now_ms, page_ms, Ending::Passed),
            Condition::Fails(page_ms) => self.work(now_ms, page_ms, Ending::Failed),
            Condition::Rejects => self.end_all(Ending::Rejected),
            Condition::Refuses => self.end_all(Ending::Refused),
            Condition::Hangs => Vec::new(),
        };

        let mut responses = Vec::new();
        for (request, ending) in ended {
            let is_awaited = now_ms < request.deadline_ms;
            let is_sent = is_awaited || matches!(self.queue, Queue::Accept | Queue::Internal);
            if is_sent && request.sender == Sender::Client && ending != Ending::Refused {
                self.replied_at_ms = now_ms;
            }
            if is_awaited {
                responses.push((request.sender, ending));
            }
        }
        responses
    }

    pub fn has_backlog(&self) -> bool {
        self.queue == Queue::Accept && self.waiting.len() >= LONG_QUEUE
    }

    /// Returns the number of waiting clients, as far as the agent counts them.
    pub fn connections(&self, now_ms: u64) -> u8 {
        let running = self.running.iter().map(|(request, _)| request);
        let requests = running.chain(self.waiting.iter().rev());
        let open = requests.filter(|it| it.sender == Sender::Client && now_ms < it.deadline_ms);
        open.take(SEVERAL.into()).count() as u8
    }

    /// Returns how long a new request would wait for a right answer, if it would get one.
    pub fn response_ms(&self, now_ms: u64) -> Option<u64> {
        let Condition::Works(page_ms) = self.condition else {
            return None;
        };

        let mut wait_ms = self.waiting.len() as u64 * page_ms / self.workers as u64;
        if self.queue == Queue::Skipping {
            let last_deadline_ms = self
                .waiting
                .iter()
                .rfind(|it| it.sender == Sender::Client)
                .map_or(0, |it| it.deadline_ms);
            wait_ms = wait_ms.min(last_deadline_ms.saturating_sub(now_ms));
        }
        Some(wait_ms + page_ms)
    }

    /// Returns whether it gives right answers, but its queue grows at this rate of requests.
    pub fn falls_behind(&self, per_minute: u64) -> bool {
        match self.condition {
            Condition::Works(page_ms) => {
                per_minute > capacity_per_minute(self.workers as u64, page_ms)
            }
            _ => false,
        }
    }

    fn work(&mut self, now_ms: u64, page_ms: u64, ending: Ending) -> Vec<(Request, Ending)> {
        let done = self
            .running
            .extract_if(.., |(_, done_at_ms)| *done_at_ms <= now_ms);
        let mut ended: Vec<_> = done.map(|(request, _)| (request, ending)).collect();

        while self.running.len() < self.workers
            && let Some(request) = self.waiting.pop_front()
        {
            if self.queue != Queue::Skipping || now_ms < request.deadline_ms {
                let percent = self.rng.between(100 - JITTER_PERCENT, 100 + JITTER_PERCENT);
                let duration_ms = page_ms * percent / 100;
                self.running.push((request, now_ms + duration_ms));
            }
        }

        if self.queue == Queue::Limited && self.waiting.len() > self.workers {
            let excess = self.waiting.drain(self.workers..);
            ended.extend(excess.map(|request| (request, Ending::Rejected)));
        }
        ended
    }

    fn end_all(&mut self, ending: Ending) -> Vec<(Request, Ending)> {
        let running = self.running.drain(..).map(|(request, _)| request);
        let requests = running.chain(self.waiting.drain(..));
        requests.map(|request| (request, ending)).collect()
    }
}

pub fn capacity_per_minute(workers: u64, page_ms: u64) -> u64 {
    workers * 60_000 / page_ms
}
