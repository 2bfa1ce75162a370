//! Collects and analyses the results of the numbered clients.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::failure::SafetyViolation;

/// A reply to a query.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reply {
    pub client: u16,
    pub number: u32,
    pub host: u8,
    /// The kernel's receive timestamp, in microseconds since the start.
    pub at_us: u64,
    /// Whether the reply came from the VIP that was queried.
    pub from_vip: bool,
}

/// All queries and replies of a run.
#[derive(Clone, Debug)]
pub struct Results {
    clients: Vec<IpAddr>,
    started: Instant,
    started_unix: Duration,
    /// The send times of each client's queries, in microseconds since the start.
    sent: Vec<Vec<u64>>,
    /// Each client's replies, in order of arrival.
    replies: Vec<Vec<Reply>>,
    unmatched: usize,
}

/// A query that got more than one reply.
#[derive(Clone, Debug)]
pub struct Duplicate {
    /// The client that sent the query.
    pub client: IpAddr,
    /// The query's sequence number.
    pub number: u32,
    /// The hosts that replied, each with the time of its reply since the clients started.
    pub replies: Vec<(u8, Duration)>,
}

/// A period in which a client waited, from sending a query until that query or a later one was
/// answered. If a busy machine prevents the clients from sending on time, that does not count as an
/// outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Outage {
    /// Duration of the outage.
    pub length: Duration,
    /// Time at which the query was sent, relative to the start of the clients.
    pub from: Duration,
    /// The client that waited.
    pub client: IpAddr,
}

impl Results {
    pub(super) fn new(
        clients: Vec<IpAddr>,
        (started, started_unix): (Instant, Duration),
        sent: Vec<Vec<u64>>,
        all: Vec<Reply>,
    ) -> Self {
        let mut replies = vec![Vec::new(); clients.len()];
        let mut unmatched = 0;
        for answer in all {
            let client = usize::from(answer.client);
            if answer.from_vip
                && sent
                    .get(client)
                    .is_some_and(|sent| (answer.number as usize) < sent.len())
            {
                replies[client].push(answer);
            } else {
                unmatched += 1;
            }
        }
        Self {
            clients,
            started,
            started_unix,
            sent,
            replies,
            unmatched,
        }
    }

    /// Returns the time at which the clients started.
    #[must_use]
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Returns the number of queries sent.
    #[must_use]
    pub fn sent(&self) -> usize {
        self.sent.iter().map(Vec::len).sum()
    }

    /// Converts a time since the start of the clients to Unix time, for finding it in a log.
    #[must_use]
    pub fn unix_time(&self, since_start: Duration) -> Duration {
        self.started_unix + since_start
    }

    /// Returns the number of queries that got no reply.
    #[must_use]
    pub fn lost(&self) -> usize {
        let answered: usize = self
            .replies
            .iter()
            .map(|answers| {
                let mut numbers: Vec<u32> = answers.iter().map(|answer| answer.number).collect();
                numbers.sort_unstable();
                numbers.dedup();
                numbers.len()
            })
            .sum();
        self.sent() - answered
    }

    /// Returns the queries that got more than one reply.
    #[must_use]
    pub fn duplicates(&self) -> Vec<Duplicate> {
        let mut found = Vec::new();
        for (client, replies) in self.clients.iter().zip(&self.replies) {
            let mut by_number: BTreeMap<u32, Vec<(u8, Duration)>> = BTreeMap::new();
            for answer in replies {
                let at = Duration::from_micros(answer.at_us);
                by_number
                    .entry(answer.number)
                    .or_default()
                    .push((answer.host, at));
            }
            let twice = by_number
                .into_iter()
                .filter(|(_, replies)| replies.len() > 1);
            found.extend(twice.map(|(number, replies)| Duplicate {
                client: *client,
                number,
                replies,
            }));
        }
        found
    }

    /// Checks that no query was answered twice and that every reply matches a query.
    ///
    /// # Errors
    /// Returns an error that lists the first few duplicates, or the number of unmatched replies.
    pub fn ensure_no_duplicates(&self, what: &str) -> Result<()> {
        let twice = self.duplicates();
        let some: Vec<String> = twice.iter().take(10).map(ToString::to_string).collect();
        if !twice.is_empty() {
            let (count, sent, some) = (twice.len(), self.sent(), some.join("\n  "));
            let message =
                format!("{what}: {count} of {sent} queries got duplicate replies:\n  {some}");
            return Err(SafetyViolation::record(message).into());
        }
        ensure!(
            self.unmatched == 0,
            "{what}: {} replies match no query",
            self.unmatched
        );
        Ok(())
    }

    /// Returns the longest outage of any client that started between `from` and `to`.
    #[must_use]
    pub fn longest_outage(&self, from: Instant, to: Instant) -> Option<Outage> {
        self.outages(from, to, Duration::ZERO)
            .into_iter()
            .map(|(silence, _)| silence)
            .max()
    }

    /// Returns the outages that started between `from` and `to` and lasted at least `least`, each
    /// with the host whose reply ended it, if any.
    #[must_use]
    pub fn outages(
        &self,
        from: Instant,
        to: Instant,
        least: Duration,
    ) -> Vec<(Outage, Option<u8>)> {
        let span = [from, to].map(|moment| moment.saturating_duration_since(self.started));
        (0..self.clients.len())
            .flat_map(|client| self.client_outages(client, span))
            .filter(|(silence, _)| silence.length >= least)
            .collect()
    }

    /// Returns a client's outages: one for each answered query, and one for each run of consecutive
    /// unanswered queries.
    fn client_outages(
        &self,
        client: usize,
        [from, to]: [Duration; 2],
    ) -> Vec<(Outage, Option<u8>)> {
        let sent = &self.sent[client];
        let mut answered: Vec<Option<(Duration, u8)>> = vec![None; sent.len()];
        for answer in &self.replies[client] {
            // The replies are in order of arrival, and only the first one counts.
            let at = Duration::from_micros(answer.at_us);
            answered[answer.number as usize].get_or_insert((at, answer.host));
        }
        let mut found = Vec::new();
        // Iterate backwards, because an outage ends with the first reply to this query or to any
        // later one.
        let mut end: Option<(Duration, u8)> = None;
        for (number, &sent_us) in sent.iter().enumerate().rev() {
            end = answered[number].into_iter().chain(end).min();
            let began = Duration::from_micros(sent_us);
            let within_row = number > 0
                && answered[number - 1].is_none()
                && Duration::from_micros(sent[number - 1]) >= from;
            if (from..to).contains(&began) && !within_row {
                let length = end.map_or(to, |(at, _)| at).saturating_sub(began);
                let silence = Outage {
                    length,
                    from: began,
                    client: self.clients[client],
                };
                found.push((silence, end.map(|(_, host)| host)));
            }
        }
        found
    }

    /// Returns the number of clients that each host replied to last, keyed by host number.
    #[must_use]
    pub fn shares(&self) -> BTreeMap<u8, usize> {
        let mut shares = BTreeMap::new();
        for last in self.replies.iter().filter_map(|answers| answers.last()) {
            *shares.entry(last.host).or_default() += 1;
        }
        shares
    }
}

impl fmt::Display for Duplicate {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} number {}:", self.client, self.number)?;
        self.replies
            .iter()
            .try_for_each(|(host, at)| write!(out, " h{host} at {:.6} s", at.as_secs_f64()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(client: u16, number: u32, host: u8, at_ms: u64) -> Reply {
        Reply {
            client,
            number,
            host,
            at_us: at_ms * 1000,
            from_vip: true,
        }
    }

    /// Builds results for clients that sent the given numbers of queries, one every 100 ms.
    fn results(started: Instant, counts: &[u64], answers: Vec<Reply>) -> Results {
        let clients = (1..=counts.len() as u8)
            .map(|n| IpAddr::from([198, 18, 0, n]))
            .collect();
        let sent = counts
            .iter()
            .map(|&count| (0..count).map(|n| n * 100_000).collect())
            .collect();
        Results::new(clients, (started, Duration::ZERO), sent, answers)
    }

    #[test]
    fn detects_duplicates_from_same_or_different_hosts() {
        let now = Instant::now();
        let log = results(
            now,
            &[2, 2],
            vec![answer(0, 0, 1, 1), answer(1, 0, 1, 1), answer(0, 0, 2, 9)],
        );
        let twice = log.duplicates();
        assert_eq!(twice.len(), 1);
        assert_eq!(
            twice[0].to_string(),
            "198.18.0.1 number 0: h1 at 0.001000 s h2 at 0.009000 s"
        );
        assert!(log.ensure_no_duplicates("here").is_err());
        assert_eq!((log.sent(), log.lost()), (4, 2));
        assert!(
            results(now, &[1], vec![answer(0, 0, 1, 1), answer(0, 0, 1, 2)])
                .duplicates()
                .len()
                == 1
        );
    }

    #[test]
    fn rejects_replies_that_match_no_query() {
        let now = Instant::now();
        assert!(
            results(now, &[1], vec![answer(0, 0, 1, 1)])
                .ensure_no_duplicates("here")
                .is_ok()
        );
        assert!(
            results(now, &[1], vec![answer(0, 1, 1, 1)])
                .ensure_no_duplicates("here")
                .is_err()
        );
        let elsewhere = Reply {
            from_vip: false,
            ..answer(0, 0, 1, 1)
        };
        assert!(
            results(now, &[1], vec![elsewhere])
                .ensure_no_duplicates("here")
                .is_err()
        );
    }

    #[test]
    fn outage_spans_from_lost_query_to_next_reply() {
        let now = Instant::now();
        let at = |ms| now + Duration::from_millis(ms);
        let ms = Duration::from_millis;
        let first = [
            answer(0, 0, 1, 1),
            answer(0, 3, 2, 305),
            answer(0, 4, 2, 410),
        ];
        let second = [answer(1, 0, 1, 7), answer(1, 1, 1, 102)];
        let log = results(now, &[5, 2], [first.as_slice(), &second].concat());
        let longest = log.longest_outage(now, at(500)).unwrap();
        assert_eq!((longest.length, longest.from), (ms(205), ms(100)));
        assert_eq!(longest.client, IpAddr::from([198, 18, 0, 1]));
        assert_eq!(log.outages(now, at(500), ms(200)), vec![(longest, Some(2))]);
        // Waiting for a late reply counts as an outage even if nothing was lost.
        assert_eq!(log.longest_outage(at(300), at(500)).unwrap().length, ms(10));
        assert_eq!(log.longest_outage(now, at(50)).unwrap().length, ms(7));
    }

    #[test]
    fn unrecovered_outage_extends_to_end_of_interval() {
        let now = Instant::now();
        let end = now + Duration::from_millis(350);
        let log = results(now, &[3], vec![answer(0, 0, 1, 1)]);
        assert_eq!(
            log.longest_outage(now, end).unwrap().length,
            Duration::from_millis(250)
        );
    }
}
