//! Clients that keep connecting to a pair's VIP, and record who answers.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use onemac_test_env::clients::numbered::{PRIORITY_ABOVE_AGENTS, set_realtime_priority};
use onemac_test_env::{Lab, Netns, addr, client_v4, fetch_tcp};
use parking_lot::Mutex;

use super::scripts::Scripts;
use crate::migration::probe::PORT;

const PAUSE: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_millis(500);
/// The clients take turns, so that two hosts that both serve give changing answers.
const CLIENTS: u16 = 4;

/// One attempt to connect.
#[derive(Clone, Copy)]
pub struct Attempt {
    pub ended: Instant,
    /// The time since the attempt before it ended.
    pub lasted: Duration,
    /// The index of the host that answered.
    pub answer: Option<usize>,
    /// Whether that host had started its script for `MASTER`.
    pub is_promoted: bool,
}

/// The clients stop when this is dropped.
pub struct Clients {
    attempts: Arc<Mutex<Vec<Attempt>>>,
}

impl Clients {
    pub fn start(lab: &Lab, scripts: &Scripts) -> Self {
        let attempts = Arc::default();
        let record = Arc::downgrade(&attempts);
        let netns = lab.clients().clone();
        let scripts = scripts.clone();

        thread::spawn(move || keep_connecting(&netns, &scripts, &record));
        Clients { attempts }
    }

    pub fn attempts_since(&self, start: Instant) -> Vec<Attempt> {
        let mut attempts = self.attempts.lock().clone();
        attempts.retain(|attempt| attempt.ended > start);
        attempts
    }

    /// Returns the longest time for which the machine has not run the clients.
    pub fn longest_stall(&self) -> Duration {
        let longest = self.attempts.lock().iter().map(|it| it.lasted).max();
        longest.unwrap_or_default().saturating_sub(PAUSE + TIMEOUT)
    }
}

fn keep_connecting(netns: &Netns, scripts: &Scripts, record: &Weak<Mutex<Vec<Attempt>>>) {
    set_realtime_priority(PRIORITY_ABOVE_AGENTS);
    let server = SocketAddr::from((addr::VIP4, PORT));
    let mut last_ended = Instant::now();

    for client in client_v4(CLIENTS).into_iter().cycle() {
        thread::sleep(PAUSE);
        let name = fetch_tcp(netns, client, server, 1, TIMEOUT).unwrap_or_default();
        let answer = ["h1", "h2"].iter().position(|host| *host == name);

        let ended = Instant::now();
        let attempt = Attempt {
            ended,
            lasted: ended - last_ended,
            answer,
            is_promoted: answer.is_some_and(|host| scripts.is_promoted(host)),
        };
        last_ended = ended;

        let Some(attempts) = record.upgrade() else {
            return;
        };
        attempts.lock().push(attempt);
    }
}
