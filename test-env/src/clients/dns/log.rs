//! Records the clients' queries and replies, and computes statistics from them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::ensure_on_time;
use crate::failure::SafetyViolation;

/// A reply to a query.
#[derive(Clone, Debug)]
pub struct Reply {
    /// Time at which the reply arrived.
    pub at: Instant,
    /// Name of the host that sent the reply.
    pub host: Arc<str>,
}

/// A query and its replies.
#[derive(Clone, Debug)]
pub struct QueryLog {
    /// Time at which the query was sent.
    pub sent: Instant,
    /// All replies, in order of arrival. There should be exactly one.
    pub replies: Vec<Reply>,
}

/// All queries of one client, in the order in which they were sent.
#[derive(Clone, Debug)]
pub struct ClientLog {
    /// Address of the client.
    pub client: IpAddr,
    /// The queries that the client sent.
    pub queries: Vec<QueryLog>,
    /// Errors other than a missing reply, such as a refusal, a reset or a reply from the wrong
    /// address.
    pub errors: Vec<String>,
}

/// The logs of all clients.
#[derive(Clone, Debug)]
pub struct Log {
    /// One entry for each client.
    pub clients: Vec<ClientLog>,
    /// The packet drop counters that increased during the run, one per line. Empty if no queries
    /// were lost.
    pub drops: String,
}

/// Number of IPv4 and IPv6 clients, keyed by the host that served them last.
pub type Shares = BTreeMap<String, (usize, usize)>;

impl ClientLog {
    /// Returns the host that last replied to this client.
    #[must_use]
    pub fn server(&self) -> Option<&Arc<str>> {
        self.queries
            .iter()
            .rev()
            .find_map(|query| query.replies.first())
            .map(|answer| &answer.host)
    }

    /// Returns whether the client's most recent query has a reply.
    #[must_use]
    pub fn is_last_query_answered(&self) -> bool {
        let last = self.queries.last();
        last.is_some_and(|query| !query.replies.is_empty())
    }

    /// Returns the time at which the client recovered, which is the first reply after its last
    /// unanswered query since `cut`.
    ///
    /// Returns `None` if all queries were answered, and `Some(None)` if the client had not
    /// recovered by the end of the log.
    #[must_use]
    pub fn recovered_at(&self, cut: Instant) -> Option<Option<Instant>> {
        let last_lost = self
            .queries
            .iter()
            .rposition(|query| query.sent >= cut && query.replies.is_empty())?;
        let after = &self.queries[last_lost + 1..];
        Some(
            after
                .iter()
                .filter_map(|query| query.replies.first())
                .map(|answer| answer.at)
                .min(),
        )
    }

    /// Returns the longest gap between replies, including the gaps from `from` to the first reply
    /// and from the last reply to `to`.
    #[must_use]
    pub fn longest_outage(&self, from: Instant, to: Instant) -> Duration {
        let mut times: Vec<Instant> = self
            .queries
            .iter()
            .flat_map(|query| &query.replies)
            .map(|answer| answer.at)
            .collect();
        times.retain(|at| (from..to).contains(at));
        times.push(to);
        times.sort();
        let mut last = from;
        let mut longest = Duration::ZERO;
        for at in times {
            longest = longest.max(at.saturating_duration_since(last));
            last = at;
        }
        longest
    }
}

impl Log {
    /// Returns the number of queries sent.
    #[must_use]
    pub fn queries(&self) -> usize {
        self.clients.iter().map(|client| client.queries.len()).sum()
    }

    /// Returns the number of queries that got exactly one reply.
    #[must_use]
    pub fn answered_once(&self) -> usize {
        self.each_query()
            .filter(|query| query.replies.len() == 1)
            .count()
    }

    /// Returns whether every query sent since `from` has been answered.
    #[must_use]
    pub fn answered_since(&self, from: Instant) -> bool {
        let last = |client: &ClientLog| {
            client
                .queries
                .iter()
                .rev()
                .take_while(|query| query.sent >= from)
                .all(|q| !q.replies.is_empty())
        };
        self.clients.iter().all(last)
    }

    /// Returns whether every client has a reply to at least one query sent since `from`.
    #[must_use]
    pub fn all_served_since(&self, from: Instant) -> bool {
        self.clients.iter().all(|client| {
            let newest_first = client.queries.iter().rev();
            newest_first
                .take_while(|query| query.sent >= from)
                .any(|query| !query.replies.is_empty())
        })
    }

    /// Returns the number of queries that got no reply.
    #[must_use]
    pub fn lost(&self) -> usize {
        self.each_query()
            .filter(|query| query.replies.is_empty())
            .count()
    }

    /// Checks that every query got exactly one reply, and that it came from the right address.
    ///
    /// # Errors
    /// Returns an error that lists the queries with missing, duplicate or invalid replies.
    pub fn ensure_answered_once(&self, what: &str) -> Result<()> {
        // Check for safety violations first, because packet loss may be retried.
        self.ensure_no_duplicates(what)?;
        let losers: Vec<String> = self
            .clients_with_loss()
            .iter()
            .map(|loser| format!("{loser:?}"))
            .collect();
        ensure_on_time!(
            losers.is_empty(),
            "{what}: {} of {} queries were lost. The clients, and the host that answered each \
             last:{}{}",
            self.lost(),
            self.queries(),
            examples(&losers),
            self.drops
        );
        Ok(())
    }

    /// Checks that no query got a duplicate reply or a reply from the wrong address. Lost queries
    /// are allowed.
    ///
    /// # Errors
    /// Returns an error that lists the offending queries.
    pub fn ensure_no_duplicates(&self, what: &str) -> Result<()> {
        let (twice, errors) = (self.duplicates(), self.errors());
        if !twice.is_empty() {
            let message = format!(
                "{what}: {} queries got duplicate replies:{}",
                twice.len(),
                examples(&twice)
            );
            return Err(SafetyViolation::record(message).into());
        }
        ensure!(
            errors.is_empty(),
            "{what}: {} errors:{}{}",
            errors.len(),
            examples(&errors),
            self.drops
        );
        Ok(())
    }

    /// Returns the clients that never got a reply.
    #[must_use]
    pub fn unserved(&self) -> Vec<IpAddr> {
        self.clients
            .iter()
            .filter(|client| client.server().is_none())
            .map(|client| client.client)
            .collect()
    }

    /// Returns a description of each query that got more than one reply. Two hosts must never reply
    /// to the same query.
    #[must_use]
    pub fn duplicates(&self) -> Vec<String> {
        let mut found = Vec::new();
        for client in &self.clients {
            for query in client
                .queries
                .iter()
                .filter(|query| query.replies.len() > 1)
            {
                let who: Vec<String> = query
                    .replies
                    .iter()
                    .map(|answer| {
                        format!(
                            "{} after {:?}",
                            answer.host,
                            answer.at.saturating_duration_since(query.sent)
                        )
                    })
                    .collect();
                found.push(format!("{}: {}", client.client, who.join(", ")));
            }
        }
        found
    }

    /// Returns the clients that have an unanswered query, each with the host that last replied to
    /// it.
    #[must_use]
    pub fn clients_with_loss(&self) -> Vec<(IpAddr, Option<&str>)> {
        self.clients
            .iter()
            .filter(|client| client.queries.iter().any(|query| query.replies.is_empty()))
            .map(|client| (client.client, client.server().map(|who| &**who)))
            .collect()
    }

    /// Returns the error messages of all clients.
    #[must_use]
    pub fn errors(&self) -> Vec<String> {
        self.clients
            .iter()
            .flat_map(|client| {
                client
                    .errors
                    .iter()
                    .map(move |error| format!("{}: {error}", client.client))
            })
            .collect()
    }

    /// Returns the number of clients per host, counting each client for the host that served it
    /// last.
    #[must_use]
    pub fn shares(&self) -> Shares {
        let mut shares = Shares::new();
        for client in &self.clients {
            if let Some(who) = client.server() {
                let entry = shares.entry(who.to_string()).or_default();
                if client.client.is_ipv4() {
                    entry.0 += 1
                } else {
                    entry.1 += 1
                }
            }
        }
        shares
    }

    /// Returns the host that last served `client`.
    #[must_use]
    pub fn server_of(&self, client: IpAddr) -> Option<&str> {
        self.clients
            .iter()
            .find(|log| log.client == client)?
            .server()
            .map(|who| &**who)
    }

    /// Returns the time from `cut` until the last client was served again, and the number of
    /// clients that lost queries. Returns `None` if a client has not recovered.
    #[must_use]
    pub fn recovery_time(&self, cut: Instant) -> Option<(Duration, usize)> {
        let mut last = Duration::ZERO;
        let mut hit = 0;
        for at in self
            .clients
            .iter()
            .filter_map(|client| client.recovered_at(cut))
        {
            hit += 1;
            last = last.max(at?.saturating_duration_since(cut));
        }
        Some((last, hit))
    }

    /// Returns the longest gap between replies for any client between `from` and `to`, together
    /// with that client's address.
    #[must_use]
    pub fn longest_outage(&self, from: Instant, to: Instant) -> Option<(Duration, IpAddr)> {
        self.clients
            .iter()
            .map(|client| (client.longest_outage(from, to), client.client))
            .max()
    }

    fn each_query(&self) -> impl Iterator<Item = &QueryLog> {
        self.clients.iter().flat_map(|client| &client.queries)
    }
}

/// Formats the first few cases, each on its own line.
fn examples(cases: &[String]) -> String {
    cases
        .iter()
        .take(10)
        .map(|case| format!("\n  {case}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_of(clients: Vec<ClientLog>) -> Log {
        Log {
            clients,
            drops: String::new(),
        }
    }

    fn client(start: Instant, queries: &[(u64, &[u64])]) -> ClientLog {
        let at = |ms: u64| start + Duration::from_millis(ms);
        ClientLog {
            client: "198.18.0.1".parse().unwrap(),
            queries: queries
                .iter()
                .map(|(sent, answers)| QueryLog {
                    sent: at(*sent),
                    replies: answers
                        .iter()
                        .map(|ms| Reply {
                            at: at(*ms),
                            host: "h1".into(),
                        })
                        .collect(),
                })
                .collect(),
            errors: Vec::new(),
        }
    }

    #[test]
    fn recovery_ends_at_first_reply_after_last_lost_query() {
        let start = Instant::now();
        let cut = start + Duration::from_millis(100);
        let log = client(
            start,
            &[
                (0, &[]),
                (110, &[111]),
                (210, &[]),
                (310, &[]),
                (410, &[415]),
                (510, &[511]),
            ],
        );
        assert_eq!(
            log.recovered_at(cut),
            Some(Some(start + Duration::from_millis(415)))
        );
        let undisturbed = client(start, &[(0, &[]), (110, &[111])]);
        assert_eq!(undisturbed.recovered_at(cut), None);
        let dead = client(start, &[(110, &[111]), (210, &[])]);
        assert_eq!(dead.recovered_at(cut), Some(None));
        assert_eq!(
            log_of(vec![log, undisturbed.clone()]).recovery_time(cut),
            Some((Duration::from_millis(315), 1))
        );
        assert_eq!(log_of(vec![undisturbed, dead]).recovery_time(cut), None);
    }

    #[test]
    fn longest_gap_includes_interval_boundaries() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let log = client(start, &[(0, &[300]), (0, &[400]), (0, &[450])]);
        assert_eq!(
            log.longest_outage(start, at(1000)),
            Duration::from_millis(550)
        );
        assert_eq!(
            log.longest_outage(start, at(460)),
            Duration::from_millis(300)
        );
        assert_eq!(
            log.longest_outage(at(350), at(460)),
            Duration::from_millis(50)
        );
    }

    #[test]
    fn second_reply_counts_as_duplicate() {
        let start = Instant::now();
        let log = log_of(vec![client(start, &[(0, &[1, 2]), (10, &[11]), (20, &[])])]);
        assert_eq!((log.queries(), log.answered_once(), log.lost()), (3, 1, 1));
        assert_eq!(log.duplicates().len(), 1);
    }
}
