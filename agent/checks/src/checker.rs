//! Runs a single attempt of a health check.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use onemac_config::{CheckKind, Protocol};
use onemac_core::attempt::Ending;

use crate::bounded::{BoundedStream, Endpoints};
use crate::deadline::Deadline;
use crate::dns::Signatures;
use crate::exec::{self, CommandInput, EarlierRuns};
use crate::failure::{Cause, Failure};
use crate::feedback::percentage;
use crate::zone::{ZoneVersion, checked_zone};
use crate::{dns, http, smtp, tcp, tls, udp};

/// The addresses and timeout of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The addresses to check, which are all tried concurrently. A command only receives the first
    /// one.
    pub addresses: Vec<IpAddr>,
    /// Whether the addresses belong to another machine, such as a real server. If not, an attempt
    /// fails while they are not on this host.
    pub remote: bool,
    /// The port to check. It is also passed to a command.
    pub port: u16,
    /// The service's protocols. A `dns` check sends a query over each of them, a `udp` check uses
    /// UDP, and all other checks use TCP.
    pub protocols: Vec<Protocol>,
    /// Timeout for the whole attempt.
    pub timeout: Duration,
    /// The directory against which a relative `ca` path is resolved.
    pub base: PathBuf,
}

impl Target {
    /// Returns every combination of address and protocol that one attempt checks.
    fn endpoints(&self, kind: &CheckKind) -> Vec<(SocketAddr, Protocol)> {
        let protocols = match kind {
            CheckKind::Exec { .. } => &[][..],
            CheckKind::Dns { .. } => &self.protocols,
            CheckKind::Udp { .. } => &[Protocol::Udp],
            _ => &[Protocol::Tcp],
        };

        let mut endpoints = Vec::new();
        for &address in &self.addresses {
            for &protocol in protocols {
                endpoints.push((SocketAddr::new(address, self.port), protocol));
            }
        }
        endpoints
    }
}

/// Runs a check once.
///
/// # Errors
/// Returns the [`Failure`] of the first endpoint in [`Target::addresses`] that failed.
pub async fn check_once(check: &CheckKind, target: &Target) -> Result<(), Failure> {
    Checker::new(check.clone(), target.clone())
        .check_once()
        .await
}

/// A check that is run repeatedly, one attempt at a time.
#[derive(Debug)]
pub struct Checker {
    kind: CheckKind,
    target: Target,
    earlier_runs: EarlierRuns,
    percentage: Option<u8>,
    zone_version: Option<ZoneVersion>,
    /// Whether the next query asks for DNSSEC signatures. Only a server that has just answered with
    /// authority is asked, because a forwarder may bypass its cache for such a query.
    signatures: Signatures,
    has_retransmitted: bool,
}

impl Checker {
    /// Creates a check that has not been run yet.
    #[must_use]
    pub fn new(kind: CheckKind, target: Target) -> Self {
        Checker {
            kind,
            target,
            earlier_runs: EarlierRuns::default(),
            percentage: None,
            zone_version: None,
            signatures: Signatures::NotWanted,
            has_retransmitted: false,
        }
    }

    /// Replaces the addresses that the next attempts check.
    pub(crate) fn set_addresses(&mut self, addresses: Vec<IpAddr>) {
        self.target.addresses = addresses;
    }

    /// Returns the maximum number of sockets that an attempt uses, or 0 for a command.
    pub(crate) fn sockets(&self) -> usize {
        self.target.endpoints(&self.kind).len()
    }

    /// Returns the load that a real server reported as a percentage at the start of its last
    /// response. If there were several responses, the lowest value is used. Returns `None` if the
    /// response started with something else or the attempt failed.
    #[must_use]
    pub fn percentage(&self) -> Option<u8> {
        self.percentage
    }

    /// Returns the version of the zone that the last attempt received, if it passed and asked for
    /// signatures. If there were several responses, the first endpoint's is used.
    #[must_use]
    pub fn zone_version(&self) -> Option<ZoneVersion> {
        self.zone_version
    }

    /// Returns whether the last attempt got a response only to a retransmitted DNS query.
    pub(crate) fn has_retransmitted(&self) -> bool {
        self.has_retransmitted
    }

    /// Runs one attempt within the timeout. Dropping the future kills any commands and closes any
    /// connections that it has started.
    ///
    /// # Errors
    /// Returns the [`Failure`] of the first endpoint in [`Target::addresses`] that failed.
    pub async fn check_once(&mut self) -> Result<(), Failure> {
        let deadline = Deadline::start(self.target.timeout);
        self.percentage = None;
        self.zone_version = None;

        if let CheckKind::Exec { command, user } = &self.kind {
            let input = match self.target.addresses.first() {
                Some(&address) => CommandInput::Server(SocketAddr::new(address, self.target.port)),
                None => CommandInput::Nothing,
            };
            let result = exec::run(
                command,
                user.as_deref(),
                input,
                deadline,
                &mut self.earlier_runs,
            )
            .await;
            let output = result.map_err(|failure| match failure.exit_code() {
                None if deadline.has_reached(1.0) => failure.with_ending(Ending::TimedOut),
                _ => failure,
            })?;
            self.percentage = percentage(&output);
        } else {
            let result = self.check_endpoints(deadline).await;
            self.record_zone(result.as_deref().unwrap_or_default());
            self.percentage = result?.iter().filter_map(|it| it.percentage).min();
        }
        Ok(())
    }

    fn record_zone(&mut self, successes: &[Success]) {
        let version = successes.iter().find_map(|it| it.zone_version);

        // Without the signatures, the digest would differ from that of the peers.
        if self.signatures == Signatures::Wanted {
            self.zone_version = version;
        }

        self.signatures = if version.is_some() && checked_zone(&self.kind).is_some() {
            Signatures::Wanted
        } else {
            Signatures::NotWanted
        };
    }

    /// Checks all endpoints concurrently.
    async fn check_endpoints(&mut self, deadline: Deadline) -> Result<Vec<Success>, Failure> {
        let endpoints = self.target.endpoints(&self.kind);
        if endpoints.is_empty() {
            return Err(Cause::Setup("there is no address to check".to_owned()).into());
        }

        let checker = &*self;
        let attempts = endpoints.into_iter().map(|(address, protocol)| async move {
            let result = checker.check_endpoint(address, protocol, deadline).await;
            let ending = classify(&result, deadline);
            (
                result.map_err(|cause| Failure::at(address, protocol, cause)),
                ending,
            )
        });
        let (results, endings): (Vec<_>, Vec<_>) = join_all(attempts).await.into_iter().unzip();
        self.has_retransmitted = endings.contains(&Some(Ending::Retransmitted));

        let mut successes = Vec::new();
        let mut failures = Vec::new();
        for result in results {
            match result {
                Ok(success) => successes.push(success),
                Err(failure) => failures.push(failure),
            }
        }

        let mut failures = failures.into_iter();
        match failures.next() {
            None => Ok(successes),
            Some(first) => Err(first
                .with_others(failures)
                .with_ending(combine_failures(&endings))),
        }
    }

    /// Checks one endpoint.
    async fn check_endpoint(
        &self,
        to: SocketAddr,
        protocol: Protocol,
        deadline: Deadline,
    ) -> Result<Success, Cause> {
        let base = &self.target.base;
        let ends = if self.target.remote {
            Endpoints::remote(to)
        } else {
            // Otherwise another host could respond.
            onemac_linux::local_address::require(to.ip())?;
            Endpoints::local(to)
        };

        let mut success = Success::default();
        match &self.kind {
            CheckKind::Tcp => tcp::probe(ends, deadline).await?,
            CheckKind::Tls { tls } => {
                let stream = BoundedStream::connect(ends, deadline).await?;
                let stream = tls::handshake(stream, to.ip(), tls, base, None, deadline).await?;
                stream.close(deadline).await?;
            }
            CheckKind::Http {
                tls,
                path,
                host,
                status,
                header,
                body,
                digest,
            } => {
                let wanted = http::Expected {
                    status,
                    header: header.as_ref(),
                    body: body.as_deref(),
                    digest: digest.as_deref(),
                    has_host: host.is_some(),
                };
                let host = http::host(host.as_deref(), to, tls.is_some());

                let stream = BoundedStream::connect(ends, deadline).await?;
                success.percentage = if let Some(tls) = tls {
                    let alpn = Some(tls::HTTP_1_1);
                    let stream = tls::handshake(stream, to.ip(), tls, base, alpn, deadline).await?;
                    http::send_request(stream, path, &host, wanted, deadline).await?
                } else {
                    http::send_request(stream, path, &host, wanted, deadline).await?
                };
            }
            CheckKind::Dns {
                query,
                random_label,
                record,
                rcode,
                answer,
            } => {
                let name = if *random_label {
                    &dns::with_random_label(query)
                } else {
                    query
                };
                let dns_query = dns::DnsQuery::new(name, *record, self.signatures)?;
                let wanted = dns::Expected {
                    rcode,
                    answer: answer.as_deref(),
                };

                let reply = match protocol {
                    Protocol::Udp => dns::query_udp(ends, &dns_query, wanted, deadline).await?,
                    Protocol::Tcp => dns::query_tcp(ends, &dns_query, wanted, deadline).await?,
                };
                success.zone_version = reply.zone_version;
                // A random label makes a resolver wait for its upstream, after which it may answer
                // either query first.
                success.has_lost_query = reply.is_to_retransmission && !random_label;
            }
            CheckKind::Udp { send, reply } => {
                udp::probe(ends, send, reply.as_ref(), deadline).await?;
            }
            CheckKind::Smtp { host } => {
                let stream = BoundedStream::connect(ends, deadline).await?;
                smtp::greet(stream, host.as_deref(), deadline).await?;
            }
            // Not reached: a command has no endpoints, and `check_once` runs it.
            CheckKind::Exec { .. } => {}
        }
        Ok(success)
    }
}

/// What an endpoint that has passed shows about its server.
#[derive(Default)]
struct Success {
    /// The percentage that an HTTP server reported.
    percentage: Option<u8>,
    /// Whether a DNS server answered only the retransmission.
    has_lost_query: bool,
    zone_version: Option<ZoneVersion>,
}

/// Classifies the result that one endpoint has just returned. See [`Cause::ending`].
fn classify(result: &Result<Success, Cause>, deadline: Deadline) -> Option<Ending> {
    match result {
        Ok(success) if success.has_lost_query => Some(Ending::Retransmitted),
        Ok(_) => Some(Ending::Passed),
        Err(cause) => match cause.ending() {
            None | Some(Ending::Failed) if deadline.has_reached(1.0) => Some(Ending::TimedOut),
            ending => ending,
        },
    }
}

/// Returns how an attempt ended in which at least one endpoint failed.
fn combine_failures(endings: &[Option<Ending>]) -> Ending {
    let has = |ending| endings.contains(&Some(ending));

    if endings
        .iter()
        .all(|ending| *ending == Some(Ending::Refused))
    {
        Ending::Refused
    } else if has(Ending::Refused) || has(Ending::Failed) {
        Ending::Failed
    } else if has(Ending::Rejected) {
        Ending::Rejected
    } else if has(Ending::TimedOut) {
        Ending::TimedOut
    } else {
        Ending::Failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::DnsError;
    use crate::tls::TlsError;

    /// dnsdist drops the odd TCP connection while its UDP socket overflows.
    #[test]
    fn dropped_connection_counts_as_a_timeout_only_beside_one() {
        let deadline = Deadline::start(Duration::from_hours(1));
        for (error, other_endpoint, expected) in [
            (Cause::Reset, Ending::TimedOut, Ending::TimedOut),
            (
                Cause::Tls(TlsError::Transport(Box::new(Cause::Reset))),
                Ending::TimedOut,
                Ending::TimedOut,
            ),
            (Cause::Closed, Ending::TimedOut, Ending::TimedOut),
            (Cause::Reset, Ending::Passed, Ending::Failed),
            (Cause::Reset, Ending::Refused, Ending::Failed),
            (Cause::Refused, Ending::TimedOut, Ending::Failed),
            (
                Cause::Dns(DnsError::NotAuthoritative),
                Ending::TimedOut,
                Ending::Failed,
            ),
        ] {
            let endings = [
                classify(&Err(error.clone()), deadline),
                Some(other_endpoint),
            ];
            assert_eq!(
                combine_failures(&endings),
                expected,
                "{error}, {other_endpoint:?}"
            );
        }
    }
}
