//! Manages the long-lived connections of a soak test, and tracks which of them are allowed to
//! break.

use std::collections::HashSet;
use std::fmt;
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};

use super::TIMEOUT;
use crate::clients::tcp::{CloseReason, ConnectionPool, ConnectionStats, Load};
use crate::lab::Lab;
use crate::wait::poll_until;

const CONNECTIONS: usize = 60;
/// A connection counts as stalled if it gets no reply for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Time to wait for the servers to start closing their connections.
const CLOSE_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Connections<'a> {
    lab: &'a Lab,
    crowd: Option<ConnectionPool>,
    /// Connections that are allowed to break, or that have already been reported as broken.
    excused: HashSet<SocketAddr>,
    opened: usize,
    of_dead: usize,
    broken: usize,
    /// Number of connections on hosts whose lease expired because the machine stalled.
    starved: usize,
}

impl<'a> Connections<'a> {
    pub(super) fn new(lab: &'a Lab) -> Self {
        let excused = HashSet::new();
        Self {
            lab,
            crowd: None,
            excused,
            opened: 0,
            of_dead: 0,
            broken: 0,
            starved: 0,
        }
    }

    pub(super) fn crowd(&self) -> Option<&ConnectionPool> {
        self.crowd.as_ref()
    }

    pub(super) fn open(&mut self) -> Result<()> {
        let load = Load {
            addresses: 30,
            interval: Duration::from_secs(1),
            ..Load::with_connections(CONNECTIONS)
        };
        self.crowd = Some(ConnectionPool::open_with(
            self.lab.clients(),
            Load {
                stall_timeout: STALL_TIMEOUT,
                ..load
            },
        )?);
        self.excused.clear();
        self.opened += CONNECTIONS;
        Ok(())
    }

    /// Allows the connections of this host to break from now on.
    pub(super) fn allow_breakage(&mut self, host: u8) {
        let of_host = |one: &ConnectionStats| one.host == Some(host) && one.ended.is_none();
        let all: Vec<_> = self
            .all()
            .into_iter()
            .filter(of_host)
            .map(|one| one.client)
            .collect();
        self.of_dead += all.len();
        self.excused.extend(all);
    }

    /// Allows the connections of this host to break, because its lease expired and the others have
    /// taken its slices.
    pub(super) fn allow_breakage_after_stall(&mut self, host: u8) {
        for one in self.all().iter().filter(|one| one.host == Some(host)) {
            self.starved += usize::from(self.excused.insert(one.client));
        }
    }

    /// Describes the connections that have broken since the last call, if there are any.
    pub(super) fn broken(&mut self) -> Option<String> {
        let is_broken = |one: &ConnectionStats| {
            one.ended
                .as_ref()
                .is_some_and(|ended| ended.reason != CloseReason::Closed)
        };
        let all = self.all();
        let broken: Vec<&ConnectionStats> = all
            .iter()
            .filter(|one| is_broken(one) && !self.excused.contains(&one.client))
            .collect();
        self.excused.extend(broken.iter().map(|one| one.client));
        self.broken += broken.len();
        Some(format!(
            "{} connections broken, the first: {}",
            broken.len(),
            broken.first()?
        ))
    }

    /// Waits until no connection is stalled, apart from those that are allowed to break.
    pub(super) fn wait_recovered(&self) -> Result<()> {
        let stands = |one: &ConnectionStats| {
            one.ended.is_none()
                && one.current_wait > STALL_TIMEOUT
                && !self.excused.contains(&one.client)
        };
        let mended = poll_until(TIMEOUT, || Ok(!self.all().iter().any(stands)));
        mended.map(drop).context("a connection is stalled")
    }

    /// Closes all connections gracefully. This also closes connections that remain on a failed
    /// host's server because their clients could not reach it when they closed them.
    pub(super) fn close(&mut self) -> Result<()> {
        if let Some(crowd) = self.crowd.take() {
            crowd.close()?;
        }
        self.lab
            .hosts()
            .iter()
            .for_each(|host| host.close_echo_connections(true));
        sleep(CLOSE_DELAY);
        let left = || {
            self.lab
                .hosts()
                .iter()
                .map(|host| host.echo_connections())
                .sum::<usize>()
        };
        poll_until(TIMEOUT, || Ok(left() == 0))
            .map(drop)
            .context("servers have connections left")
    }

    /// Drops all connections without closing them gracefully.
    pub(super) fn forget(&mut self) {
        self.crowd = None;
    }

    fn all(&self) -> Vec<ConnectionStats> {
        self.crowd
            .as_ref()
            .map(ConnectionPool::connections)
            .unwrap_or_default()
    }
}

impl fmt::Display for Connections<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            opened,
            of_dead,
            broken,
            starved,
            ..
        } = self;
        write!(
            out,
            "{opened} connections, {of_dead} on failed hosts, {broken} others broken"
        )?;
        if *starved > 0 {
            write!(out, " ({starved} were on hosts whose lease expired)")?;
        }
        Ok(())
    }
}
