//! Finds the connections that the server has closed and the client has left open, as a connection
//! pool does. Conntrack keeps them for ten minutes, but a handover need not wait for them. Likewise, a
//! connection list need not include those that have been in TIME_WAIT for a while.
//!
//! Conntrack does not report the time of the last packet. Every packet restarts the entry's timer,
//! so that time is derived from what is left of the timeout.
//!
//! If a server has closed its direction but is still reading, a client that pauses for over a
//! minute during a drain is reset. A connection that only the client has closed may still await a
//! reply, so it counts until it has been idle for ten minutes.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;
use onemac_rules::netlink::{Connection, Side, TcpState};

use super::{Endpoints, endpoints};
use crate::kernel::sysctl;

/// A server may close its direction and go on reading, so the client gets this long to send more.
const IDLE_LIMIT: Duration = Duration::from_mins(1);
/// Conntrack enters TIME_WAIT at any ACK after the second FIN, even if data is still in flight.
const TIME_WAIT_IDLE_LIMIT: Duration = Duration::from_secs(5);
/// The kernel reports whole seconds, and a scan takes time.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(2);

/// The values at which a packet may restart the timer of a connection in one state. The kernel uses
/// shorter ones while data is unacknowledged or retransmitted, or the receive window is closed.
pub(super) struct Timeouts(Vec<Duration>);

impl Timeouts {
    /// Reads the timeouts for a state, which is named as in the sysctls.
    pub(super) fn read(state: &str) -> Self {
        let read = |name| {
            let seconds = sysctl::read(&format!("net/netfilter/nf_conntrack_tcp_timeout_{name}"));
            Some(Duration::from_secs(seconds.ok()?.into()))
        };

        // Unless all of them are known, no connection counts as idle.
        let names = [state, "unacknowledged", "max_retrans"];
        let timeouts: Option<Vec<Duration>> = names.into_iter().map(read).collect();
        Timeouts(timeouts.unwrap_or_default())
    }

    /// Returns whether a connection is idle in TIME_WAIT, given the timeouts of that state.
    pub(super) fn has_ended(&self, connection: &Connection) -> bool {
        let is_idle = |expires_in| self.least_idle_time(expires_in) > TIME_WAIT_IDLE_LIMIT;
        connection.state == TcpState::TimeWait && connection.expires_in.is_some_and(is_idle)
    }

    /// Returns the time for which an entry has certainly seen no packet.
    fn least_idle_time(&self, expires_in: Duration) -> Duration {
        let timeouts = self.0.iter();
        let idle_times = timeouts.filter_map(|timeout| timeout.checked_sub(expires_in));
        idle_times.min().unwrap_or_default()
    }
}

/// The connections that the server has closed, and that have been idle since.
#[derive(Default)]
pub(super) struct IdleHalfClosed {
    /// A timer that runs down past a shorter timeout looks as if it had just been restarted. An
    /// unchanged expiry time shows that it has not.
    expiry_times: BTreeMap<Endpoints, Time>,
}

impl IdleHalfClosed {
    /// Replaces the connections with those of a new scan.
    pub(super) fn update(&mut self, now: Time, timeouts: &Timeouts, connections: &[Connection]) {
        let previous = std::mem::take(&mut self.expiry_times);

        for connection in connections
            .iter()
            .filter(|entry| is_closed_by_server(entry))
        {
            let Some(expires_in) = connection.expires_in else {
                continue;
            };

            let key = endpoints(connection);
            let expires_at = now + expires_in;
            if timeouts.least_idle_time(expires_in) > IDLE_LIMIT {
                self.expiry_times.insert(key, expires_at);
            } else if let Some(&known) = previous.get(&key)
                && is_same_expiry(known, expires_at)
            {
                self.expiry_times.insert(key, known);
            }
        }
    }

    pub(super) fn contains(&self, connection: &Connection) -> bool {
        // A UDP session may have the same endpoints.
        is_closed_by_server(connection) && self.expiry_times.contains_key(&endpoints(connection))
    }
}

fn is_closed_by_server(connection: &Connection) -> bool {
    connection.state == TcpState::CloseWait && connection.closed_first == Some(Side::Server)
}

fn is_same_expiry(a: Time, b: Time) -> bool {
    a.max(b).since(a.min(b)) <= EXPIRY_TOLERANCE
}

#[cfg(test)]
mod tests {
    use onemac_rules::Protocol;

    use super::*;

    fn connection(state: TcpState, closed_first: Side) -> Connection {
        let client = [198, 51, 100, 7].into();
        let vip = [192, 0, 2, 80].into();
        Connection {
            protocol: Protocol::Tcp,
            client,
            client_port: 4000,
            vip,
            port: 80,
            server: (vip, 80),
            reply_dst: (client, 4000),
            state,
            closed_first: Some(closed_first),
            replied: true,
            age: None,
            expires_in: None,
        }
    }

    /// Returns whether a connection is idle after these scans, each given as its time and the
    /// seconds that the entry has left.
    fn is_idle(closed_first: Side, scans: &[(u64, u64)]) -> bool {
        let timeouts = Timeouts([600, 300, 300].map(Duration::from_secs).into());
        let mut connections = [connection(TcpState::CloseWait, closed_first)];

        let mut idle = IdleHalfClosed::default();
        for &(at_s, left_s) in scans {
            connections[0].expires_in = Some(Duration::from_secs(left_s));
            idle.update(Time(0) + Duration::from_secs(at_s), &timeouts, &connections);
        }
        idle.contains(&connections[0])
    }

    #[test]
    fn connection_closed_by_server_is_idle_after_a_minute() {
        assert!(!is_idle(Side::Server, &[(0, 540)]));
        assert!(is_idle(Side::Server, &[(0, 539)]));
    }

    #[test]
    fn only_a_connection_that_is_idle_in_time_wait_has_ended() {
        let timeouts = Timeouts([120, 300, 300].map(Duration::from_secs).into());
        let has_ended = |state, left_s| {
            timeouts.has_ended(&Connection {
                expires_in: Some(Duration::from_secs(left_s)),
                ..connection(state, Side::Server)
            })
        };

        assert!(has_ended(TcpState::TimeWait, 114));
        assert!(!has_ended(TcpState::TimeWait, 115));
        assert!(!has_ended(TcpState::Established, 114));
    }

    #[test]
    fn connection_closed_by_client_is_never_idle() {
        assert!(!is_idle(Side::Client, &[(0, 400)]));
    }

    #[test]
    fn shorter_timeout_of_a_stalled_upload_is_not_idle_time() {
        assert!(!is_idle(Side::Server, &[(0, 299)]));
        assert!(is_idle(Side::Server, &[(0, 239)]));
    }

    #[test]
    fn connection_stays_idle_until_its_next_packet() {
        assert!(is_idle(Side::Server, &[(0, 310), (20, 289), (40, 270)]));
        assert!(!is_idle(Side::Server, &[(0, 400), (1, 599)]));
        assert!(!is_idle(Side::Server, &[(0, 400), (1, 299)]));
    }
}
