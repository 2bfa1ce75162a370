//! Sends a DNS query over UDP or TCP and validates the response.

use std::io;
use std::net::SocketAddr;

use hickory_proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{Ipv4RecvErr, Ipv6RecvErr};
use onemac_config::{Keyword, RANDOM_LABEL_LENGTH, Rcode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;
use tokio::time::sleep_until;

use crate::bounded::{BoundedStream, Endpoints};
use crate::deadline::Deadline;
use crate::failure::{Cause, DnsError, Note, Step, excerpt};
use crate::own_address::{keep_local, own_address};
use crate::zone::{self, ZoneVersion};

/// Maximum UDP response size that we advertise, in bytes, as recommended by DNS Flag Day 2020.
const PAYLOAD: u16 = 1232;

/// Number of messages unrelated to our query after which the server is considered broken.
const UNRELATED_MAX: usize = 100;

/// An encoded query and its ID.
#[derive(Debug)]
pub(crate) struct DnsQuery {
    query: Query,
    id: u16,
    bytes: Vec<u8>,
}

/// Expectations for a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected<'a> {
    /// The accepted response codes.
    pub rcode: &'a [Rcode],
    /// Data that one record of the queried type must have.
    pub answer: Option<&'a str>,
}

/// What a valid response shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    /// Whether it answers the retransmission. That is not so if the response is merely late.
    pub is_to_retransmission: bool,
    pub zone_version: Option<ZoneVersion>,
}

/// Whether a query asks for DNSSEC signatures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signatures {
    Wanted,
    NotWanted,
}

impl DnsQuery {
    pub(crate) fn new(
        name: &str,
        record: onemac_config::RecordType,
        signatures: Signatures,
    ) -> Result<Self, Cause> {
        let fail = |why: &dyn std::fmt::Display| {
            Cause::Setup(format!("cannot build a query for {name} {record}: {why}"))
        };

        let mut name = Name::from_ascii(name).map_err(|error| fail(&error))?;
        name.set_fqdn(true);
        let record: RecordType = record.as_str().parse().map_err(|error| fail(&error))?;
        let query = Query::query(name.clone(), record);

        // The ID is random. Recursion is requested, as clients do, and a nameserver that is not a
        // resolver ignores the flag.
        let mut message = Message::query();
        message.metadata.recursion_desired = true;
        message.add_query(query.clone());

        let mut edns = Edns::new();
        edns.set_max_payload(PAYLOAD);
        edns.set_dnssec_ok(signatures == Signatures::Wanted);
        message.set_edns(edns);

        let bytes = message.to_vec().map_err(|error| fail(&error))?;
        Ok(DnsQuery {
            query,
            id: message.metadata.id,
            bytes,
        })
    }

    /// Returns the same query with another ID, so that a response shows which one has arrived.
    fn retransmission(&self) -> Self {
        let id = !self.id;
        let mut bytes = self.bytes.clone();
        bytes[..2].copy_from_slice(&id.to_be_bytes());

        DnsQuery {
            query: self.query.clone(),
            id,
            bytes,
        }
    }

    /// Parses a message, and returns `None` unless it is a response to this query. An error
    /// response may omit the question section.
    fn parse_response(&self, bytes: &[u8]) -> Option<Message> {
        let message = Message::from_vec(bytes).ok()?;
        let metadata = &message.metadata;
        let echoed = match &message.queries[..] {
            [] => metadata.response_code != ResponseCode::NoError,
            [query] => query.name == self.query.name && query.query_type == self.query.query_type,
            _ => false,
        };

        let is_response = metadata.id == self.id && metadata.message_type == MessageType::Response;
        (is_response && echoed).then_some(message)
    }

    /// Validates a response, and returns what it shows.
    fn accept(&self, response: &Message, wanted: Expected<'_>) -> Result<Reply, Cause> {
        self.validate(response, wanted)?;
        Ok(Reply {
            is_to_retransmission: response.metadata.id != self.id,
            zone_version: zone::version(response, &self.query.name),
        })
    }

    /// Validates a response. The error describes what is wrong with it.
    fn validate(&self, message: &Message, wanted: Expected<'_>) -> Result<(), Cause> {
        let found = message.metadata.response_code;
        if !known_rcode(found).is_some_and(|rcode| wanted.rcode.contains(&rcode)) {
            let accepted = wanted.rcode.to_vec();
            return Err(Cause::Dns(DnsError::Rcode { found, accepted }));
        }

        if let Some(error) = explain_empty_response(message) {
            return Err(Cause::Dns(error));
        }

        match wanted.answer {
            // A truncated response tells the client to retry over TCP, so the server is working.
            Some(data) if !message.metadata.truncation => self.validate_answer(message, data),
            _ => Ok(()),
        }
    }

    /// Checks that a response has a record of the queried type with this data.
    fn validate_answer(&self, message: &Message, data: &str) -> Result<(), Cause> {
        let kind = self.query.query_type;
        let records: Vec<String> = message
            .answers
            .iter()
            .filter(|record| record.record_type() == kind)
            .map(|record| record.data.to_string())
            .collect();

        let wanted = data.to_owned();
        if records.is_empty() {
            return Err(Cause::Dns(DnsError::MissingRecord { kind, wanted }));
        }
        if !records.iter().any(|record| is_same(kind, record, data)) {
            let found = excerpt(records.join(", ").as_bytes());
            return Err(Cause::Dns(DnsError::WrongRecords { found, wanted }));
        }
        Ok(())
    }
}

/// Returns a name below `parent` that no resolver has in its cache.
pub(crate) fn with_random_label(parent: &str) -> String {
    let label: String = std::iter::repeat_with(fastrand::lowercase)
        .take(RANDOM_LABEL_LENGTH)
        .collect();
    format!("{label}.{}", parent.trim_end_matches('.'))
}

/// Explains a NOERROR response that says nothing about the name. That is either a referral (RFC
/// 2308, section 2.2) or an empty response from a server that is neither authoritative nor
/// recursive. Returns `None` for a genuine "no such record" response (NODATA).
fn explain_empty_response(message: &Message) -> Option<DnsError> {
    let flags = &message.metadata;
    let is_empty = flags.response_code == ResponseCode::NoError && message.answers.is_empty();
    if !is_empty || flags.authoritative || authority(message, RecordType::SOA).is_some() {
        return None;
    }

    match authority(message, RecordType::NS) {
        Some(referral) => Some(DnsError::Referral {
            zone: excerpt(referral.name.to_ascii().as_bytes()),
        }),
        None if flags.recursion_available || flags.truncation => None,
        None => Some(DnsError::NotAuthoritative),
    }
}

/// Returns the first record of a type in the authority section.
fn authority(message: &Message, kind: RecordType) -> Option<&Record> {
    message
        .authorities
        .iter()
        .find(|record| record.record_type() == kind)
}

/// Sends the query over UDP, and retransmits it after half of the timeout in case a datagram was
/// lost.
pub(crate) async fn query_udp(
    ends: Endpoints,
    dns_query: &DnsQuery,
    wanted: Expected<'_>,
    deadline: Deadline,
) -> Result<Reply, Cause> {
    let mut unrelated = 0;
    let exchange = exchange_udp(ends, dns_query, deadline, &mut unrelated);
    let outcome = deadline.step(Step::Response, exchange).await.flatten();

    let response = finish(outcome, unrelated)?;
    dns_query.accept(&response, wanted)
}

/// Sends the query, retransmits it once after half of the timeout, and returns the first response
/// to either. Counts all other messages in `unrelated`, and returns `None` after too many. The
/// caller enforces the timeout.
async fn exchange_udp(
    ends: Endpoints,
    dns_query: &DnsQuery,
    deadline: Deadline,
    unrelated: &mut usize,
) -> Result<Option<Message>, Cause> {
    let default_socket = UdpSocket::bind(ends.from).await?;

    // Query a VIP from the host's own address, to expose a server that replies from the wrong one.
    let host_address = if ends.from.ip().is_unspecified() {
        None
    } else {
        own_address(ends.from.ip())
    };
    let socket = match host_address {
        Some(address) => UdpSocket::bind((address, 0)).await?,
        None => default_socket,
    };
    prepare_socket(&socket, ends.to)?;

    socket.send_to(&dns_query.bytes, ends.to).await?;
    let mut retransmit_timer = std::pin::pin!(sleep_until(deadline.at_fraction(0.5)));
    let mut retransmission = None;

    let mut buffer = [0; 4096];
    while *unrelated <= UNRELATED_MAX {
        let received = tokio::select! {
            received = socket.recv_from(&mut buffer) => Some(received?),
            () = &mut retransmit_timer, if retransmission.is_none() => None,
        };
        let Some((length, from)) = received else {
            let second = retransmission.insert(dns_query.retransmission());
            socket.send_to(&second.bytes, ends.to).await?;
            continue;
        };

        let mut sent = std::iter::once(dns_query).chain(&retransmission);
        if let Some(response) = sent.find_map(|query| query.parse_response(&buffer[..length])) {
            if from.ip() == ends.to.ip() && from.port() == ends.to.port() {
                return Ok(Some(response));
            }
            if Some(from.ip()) == host_address {
                return Err(Cause::Dns(DnsError::WrongSource {
                    source: from.ip(),
                    vip: ends.to.ip(),
                }));
            }
        }
        *unrelated += 1;
    }
    Ok(None)
}

fn prepare_socket(socket: &UdpSocket, to: SocketAddr) -> io::Result<()> {
    // If the server's port is closed and in the ephemeral range, the kernel may assign it to this
    // socket, which would then receive its own query.
    if socket.local_addr()? == to {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }

    keep_local(socket);
    enable_icmp_errors(socket, to)
}

/// Makes the kernel report ICMP errors, such as a closed port, to a socket that is not connected.
fn enable_icmp_errors(socket: &UdpSocket, to: SocketAddr) -> io::Result<()> {
    match to {
        SocketAddr::V4(_) => setsockopt(socket, Ipv4RecvErr, &true)?,
        SocketAddr::V6(_) => setsockopt(socket, Ipv6RecvErr, &true)?,
    }
    Ok(())
}

/// Sends the query over a new TCP connection.
pub(crate) async fn query_tcp(
    ends: Endpoints,
    dns_query: &DnsQuery,
    wanted: Expected<'_>,
    deadline: Deadline,
) -> Result<Reply, Cause> {
    let mut stream = BoundedStream::connect(ends, deadline).await?;

    let mut unrelated = 0;
    let exchange = exchange_tcp(&mut stream, dns_query, &mut unrelated);
    let outcome = deadline.step(Step::Response, exchange).await.flatten();

    let response = finish(outcome, unrelated)?;
    dns_query.accept(&response, wanted)
}

/// Sends the query and waits for its response. Returns `None` after too many `unrelated` messages.
async fn exchange_tcp(
    stream: &mut BoundedStream,
    dns_query: &DnsQuery,
    unrelated: &mut usize,
) -> Result<Option<Message>, Cause> {
    let length = u16::try_from(dns_query.bytes.len()).unwrap_or(u16::MAX);
    let request = [&length.to_be_bytes()[..], &dns_query.bytes].concat();
    stream.write_all(&request).await?;

    while *unrelated <= UNRELATED_MAX {
        let length = stream.read_u16().await?;
        let mut buffer = vec![0; length.into()];
        stream.read_exact(&mut buffer).await?;

        if let Some(response) = dns_query.parse_response(&buffer) {
            return Ok(Some(response));
        }
        *unrelated += 1;
    }
    Ok(None)
}

/// Converts the outcome of a query into a result. An error also mentions any unrelated messages
/// that were received.
fn finish(outcome: Result<Option<Message>, Cause>, unrelated: usize) -> Result<Message, Cause> {
    let cause = match outcome {
        Ok(Some(response)) => return Ok(response),
        Ok(None) => Cause::Dns(DnsError::NoResponse),
        Err(cause) => cause,
    };

    Err(match unrelated {
        0 => cause,
        count => cause.with_note(Note::UnrelatedMessages(count)),
    })
}

/// Returns whether a record's data matches the configured value. Names are case-insensitive and may
/// end in a dot.
fn is_same(kind: RecordType, found: &str, wanted: &str) -> bool {
    if kind == RecordType::TXT {
        return found == wanted || found == wanted.trim_matches('"');
    }

    found
        .split_whitespace()
        .map(normalise)
        .eq(wanted.split_whitespace().map(normalise))
}

/// Returns one field of a record in a form for comparison. Records are printed with their `xn--`
/// labels decoded.
fn normalise(field: &str) -> String {
    let field = field.trim_end_matches('.').to_ascii_lowercase();
    match Name::from_ascii(&field) {
        Ok(name) if field.contains("xn--") => name.to_string(),
        _ => field,
    }
}

/// Returns a response code if the config file has a name for it.
pub(crate) fn known_rcode(code: ResponseCode) -> Option<Rcode> {
    let known = match code {
        ResponseCode::NoError => Rcode::NoError,
        ResponseCode::FormErr => Rcode::FormErr,
        ResponseCode::ServFail => Rcode::ServFail,
        ResponseCode::NXDomain => Rcode::NxDomain,
        ResponseCode::NotImp => Rcode::NotImp,
        ResponseCode::Refused => Rcode::Refused,
        ResponseCode::NotAuth => Rcode::NotAuth,
        _ => return None,
    };
    Some(known)
}

#[cfg(fuzzing)]
#[path = "../../../fuzz/hooks/dns.rs"]
pub(crate) mod fuzz;

#[cfg(test)]
mod tests {
    use onemac_config::RecordType as Configured;

    use super::*;

    #[test]
    fn supports_all_configurable_record_types_and_rcodes() {
        for record in Configured::ALL {
            let dns_query = DnsQuery::new("example.org", *record, Signatures::NotWanted).unwrap();
            assert_eq!(dns_query.query.query_type.to_string(), record.as_str());
        }
        let known: Vec<_> = (0..=9)
            .filter_map(|code| known_rcode(ResponseCode::from(0, code)))
            .collect();
        for rcode in Rcode::ALL {
            assert!(known.contains(rcode), "{rcode} is not in {known:?}");
        }
    }

    #[test]
    fn random_label_is_fresh_and_directly_below_the_name() {
        for (parent, expected) in [("a.org", "a.org."), ("a.org.", "a.org."), (".", ".")] {
            let name = with_random_label(parent);
            assert_ne!(name, with_random_label(parent));

            let query = DnsQuery::new(&name, Configured::A, Signatures::NotWanted)
                .unwrap()
                .query;
            assert_eq!(query.name.base_name().to_ascii(), expected);
        }
    }

    #[test]
    fn record_comparison_normalises_names_and_quotes() {
        assert!(is_same(
            RecordType::MX,
            "10 mail.example.org.",
            "10 Mail.Example.org"
        ));
        assert!(is_same(RecordType::A, "192.0.2.1", "192.0.2.1"));
        assert!(!is_same(RecordType::A, "192.0.2.10", "192.0.2.1"));
        assert!(is_same(RecordType::TXT, "v=1 Yes", "\"v=1 Yes\""));
        assert!(!is_same(RecordType::TXT, "v=1 Yes", "v=1 yes"));
    }

    #[tokio::test]
    async fn socket_that_gets_the_port_of_the_server_reports_it_as_closed() {
        // No other test uses this loopback address, so the port stays free.
        let address = std::net::UdpSocket::bind("127.0.53.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let query = DnsQuery::new("example.org", Configured::Txt, Signatures::NotWanted).unwrap();
        let expected = Expected {
            rcode: &[Rcode::NoError],
            answer: None,
        };
        let deadline = Deadline::start(std::time::Duration::from_secs(5));
        let result = query_udp(
            Endpoints {
                from: address,
                to: address,
            },
            &query,
            expected,
            deadline,
        )
        .await;
        assert_eq!(result, Err(Cause::Refused));
    }

    #[tokio::test]
    async fn late_response_is_told_from_a_lost_query() {
        let results = tokio::join!(answer_one_of_two(0), answer_one_of_two(1));
        assert_eq!(results, (Ok(false), Ok(true)));
    }

    /// Queries a server that waits for the retransmission, and then answers the query with this
    /// index.
    async fn answer_one_of_two(index: usize) -> Result<bool, Cause> {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = async {
            let mut queries = [[0; 512]; 2];
            socket.recv_from(&mut queries[0]).await.unwrap();
            let (length, client) = socket.recv_from(&mut queries[1]).await.unwrap();

            let mut response = Message::from_vec(&queries[index][..length]).unwrap();
            response.metadata.message_type = MessageType::Response;
            response.metadata.authoritative = true;
            let bytes = response.to_vec().unwrap();
            socket.send_to(&bytes, client).await.unwrap();
        };

        let ends = Endpoints::remote(socket.local_addr().unwrap());
        let query = DnsQuery::new("example.org", Configured::Txt, Signatures::NotWanted).unwrap();
        let expected = Expected {
            rcode: &[Rcode::NoError],
            answer: None,
        };
        let deadline = Deadline::start(std::time::Duration::from_secs(10));
        let (reply, ()) = tokio::join!(query_udp(ends, &query, expected, deadline), server);
        Ok(reply?.is_to_retransmission)
    }
}
