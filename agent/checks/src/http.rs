//! Sends an HTTP/1.1 request and validates the response.

use std::error::Error;
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, HOST, HeaderMap, USER_AGENT};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use crate::deadline::Deadline;
use crate::failure::{Cause, HttpError, Note, Step, excerpt};
use crate::feedback::percentage;
use crate::request_first::RequestFirst;

/// Amount of the body that is read and searched, in KiB.
const BODY_KIB: usize = 64;

/// Maximum size of the response headers, in bytes. By default, nginx and Apache send less than
/// 8 KiB.
const HEAD_MAX: usize = 64 * 1024;

/// Expectations for a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected<'a> {
    /// Accepted status codes. If empty, any 2xx or 3xx status is accepted.
    pub status: &'a [RangeInclusive<u16>],
    /// A header name and a value that it must have.
    pub header: Option<&'a (String, String)>,
    /// Text that must occur within the first [`BODY_KIB`] KiB of the body.
    pub body: Option<&'a str>,
    /// The MD5 digest of the whole body.
    pub digest: Option<&'a str>,
    /// Whether the check names a site. If not, the response comes from the server's default site.
    pub has_host: bool,
}

/// Returns the value of the `Host` header. This is `name` if given, and otherwise the address,
/// including the port unless it is the scheme's default.
pub(crate) fn host(name: Option<&str>, to: SocketAddr, tls: bool) -> String {
    let default_port = if tls { 443 } else { 80 };
    match (name, to) {
        // IPv6 literals must be enclosed in brackets (RFC 9110, section 7.2).
        (Some(name), _) if name.parse::<Ipv6Addr>().is_ok() => format!("[{name}]"),
        (Some(name), _) => name.to_owned(),
        (None, to) if to.port() != default_port => to.to_string(),
        (None, SocketAddr::V4(to)) => to.ip().to_string(),
        (None, SocketAddr::V6(to)) => format!("[{}]", to.ip()),
    }
}

/// Requests a path and validates the response. Returns the percentage at the start of the body, if
/// any.
pub(crate) async fn send_request<S>(
    stream: S,
    path: &str,
    host: &str,
    wanted: Expected<'_>,
    deadline: Deadline,
) -> Result<Option<u8>, Cause>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let request = build_request(path, host)?;

    let handshake = http1::Builder::new()
        .max_buf_size(HEAD_MAX)
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .handshake(TokioIo::new(RequestFirst::new(stream)))
        .await;
    let (mut sender, connection) = handshake.map_err(|error| cause_of(&error))?;

    // Dropping a `JoinSet` aborts its tasks, so the connection task does not outlive this function.
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);

    let response = deadline
        .step(Step::Response, sender.send_request(request))
        .await?
        .map_err(|error| explain_no_response(&error, wanted))?;
    validate_status(response.status(), wanted)?;
    validate_headers(response.headers(), wanted)?;

    let body_check = async {
        match wanted.digest {
            Some(digest) => validate_digest(response, wanted.body, digest).await,
            None => validate_body(response, wanted.body).await,
        }
    };
    deadline.step(Step::Body, body_check).await?
}

fn build_request(path: &str, host: &str) -> Result<Request<Empty<Bytes>>, Cause> {
    let user_agent = concat!("onemac/", env!("CARGO_PKG_VERSION"), " health check");
    Request::get(path)
        .header(HOST, host)
        .header(USER_AGENT, user_agent)
        .header(CONNECTION, "close")
        .body(Empty::new())
        .map_err(|error| Cause::Setup(format!("cannot build the HTTP request: {error}")))
}

/// nginx's `return 444` rejects an unknown site by closing or resetting the connection.
fn explain_no_response(error: &hyper::Error, wanted: Expected<'_>) -> Cause {
    match cause_of(error) {
        Cause::Reset | Cause::Closed | Cause::Http(HttpError::ClosedBeforeResponse)
            if !wanted.has_host =>
        {
            Cause::Closed.with_note(Note::TryHost)
        }
        cause => cause,
    }
}

fn validate_status(status: StatusCode, wanted: Expected<'_>) -> Result<(), Cause> {
    let is_accepted = match wanted.status {
        [] => status.is_success() || status.is_redirection(),
        ranges => ranges.iter().any(|range| range.contains(&status.as_u16())),
    };
    if is_accepted {
        return Ok(());
    }

    let cause = Cause::Http(HttpError::Status {
        found: status,
        accepted: wanted.status.to_vec(),
    });

    // HAProxy returns 503 if no backend matches the site.
    let may_be_unknown_site = status.is_client_error() || status == StatusCode::SERVICE_UNAVAILABLE;
    if may_be_unknown_site && !wanted.has_host {
        return Err(cause.with_note(Note::TryHost));
    }
    Err(cause)
}

fn validate_headers(headers: &HeaderMap, wanted: Expected<'_>) -> Result<(), Cause> {
    let Some((name, value)) = wanted.header else {
        return Ok(());
    };

    let found = headers.get_all(name.as_str());
    if found.iter().any(|found| found == value) {
        return Ok(());
    }

    let name = name.clone();
    Err(Cause::Http(match found.iter().next() {
        Some(other) => HttpError::WrongHeader {
            name,
            found: excerpt(other.as_bytes()),
            wanted: value.clone(),
        },
        None => HttpError::MissingHeader { name },
    }))
}

/// Buffers the start of a body and searches it for the expected text.
struct BodyPrefix<'a> {
    wanted: Option<&'a [u8]>,
    seen: Vec<u8>,
    found: bool,
}

impl<'a> BodyPrefix<'a> {
    fn new(wanted: Option<&'a str>) -> Self {
        BodyPrefix {
            wanted: wanted.map(str::as_bytes),
            seen: Vec::new(),
            found: wanted.is_none(),
        }
    }

    fn add(&mut self, data: &[u8]) {
        let room = BODY_KIB * 1024 - self.seen.len();
        let old_length = self.seen.len();
        self.seen.extend_from_slice(&data[..data.len().min(room)]);

        if let Some(wanted) = self.wanted {
            // A match may start in earlier data, but searching the whole buffer again would be slow
            // if data arrives byte by byte.
            let unsearched = &self.seen[old_length.saturating_sub(wanted.len())..];
            self.found |= unsearched.windows(wanted.len()).any(|part| part == wanted);
        }
    }

    fn is_full(&self) -> bool {
        self.seen.len() >= BODY_KIB * 1024
    }

    /// Returns whether further data can no longer change the result.
    fn is_complete(&self) -> bool {
        self.is_full() || (self.wanted.is_some() && self.found)
    }

    fn validate(&self) -> Result<Option<u8>, Cause> {
        let wanted = match self.wanted {
            Some(wanted) if !self.found => wanted,
            _ => return Ok(percentage(&self.seen)),
        };

        Err(Cause::Http(HttpError::MissingText {
            wanted: excerpt(wanted),
            limit_kib: self.is_full().then_some(BODY_KIB),
        }))
    }
}

/// Reads the body until it ends, the text is found, or [`BODY_KIB`] KiB have been read.
async fn validate_body(
    response: Response<Incoming>,
    wanted: Option<&str>,
) -> Result<Option<u8>, Cause> {
    let mut prefix = BodyPrefix::new(wanted);
    let mut body = response.into_body();
    while !prefix.is_complete()
        && let Some(data) = next_data(&mut body).await?
    {
        prefix.add(&data);
    }
    prefix.validate()
}

/// Reads the whole body and verifies its digest.
async fn validate_digest(
    response: Response<Incoming>,
    wanted: Option<&str>,
    digest: &str,
) -> Result<Option<u8>, Cause> {
    let mut prefix = BodyPrefix::new(wanted);
    let mut md5 = md5::Context::new();
    let mut body = response.into_body();
    while let Some(data) = next_data(&mut body).await? {
        prefix.add(&data);
        md5.consume(&data);
    }

    let found = format!("{:x}", md5.finalize());
    if found != digest {
        let wanted = digest.to_owned();
        return Err(Cause::Http(HttpError::Digest { found, wanted }));
    }
    prefix.validate()
}

/// Returns the next piece of a body, or `None` at its end. Trailers are skipped.
async fn next_data(body: &mut Incoming) -> Result<Option<Bytes>, Cause> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| cause_of(&error))?;
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

fn cause_of(error: &hyper::Error) -> Cause {
    // If the connection fails before the request is written, hyper cancels the request and wraps
    // the real error.
    if error.is_canceled() {
        let cause = error.source().and_then(|cause| cause.downcast_ref());
        return match cause {
            Some(cause) => cause_of(cause),
            None => Cause::Http(HttpError::ClosedBeforeRequest),
        };
    }
    if error.is_incomplete_message() {
        return Cause::Http(HttpError::ClosedBeforeResponse);
    }

    match error.source() {
        Some(cause) => match cause.downcast_ref::<std::io::Error>() {
            Some(cause) => Cause::of_io(cause),
            None => Cause::Http(HttpError::Invalid(format!("{error}: {cause}"))),
        },
        None => Cause::Http(HttpError::Invalid(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use onemac_core::attempt::Ending;
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    #[test]
    fn only_503_and_429_are_rejections() {
        for accepted in [&[][..], &[200..=200], &[200..=299]] {
            let wanted = Expected {
                status: accepted,
                header: None,
                body: None,
                digest: None,
                has_host: false,
            };

            for (code, expected) in [(503, true), (429, true), (500, false), (404, false)] {
                let status = StatusCode::from_u16(code).unwrap();
                let error = validate_status(status, wanted).unwrap_err();
                let is_rejection = error.ending() == Some(Ending::Rejected);
                assert_eq!(is_rejection, expected, "{error}");
            }
        }
    }

    #[tokio::test]
    async fn accepts_response_that_arrives_before_the_request() {
        let (client, mut server) = duplex(1024);
        server
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok\r\n")
            .await
            .unwrap();
        let wanted = Expected {
            status: &[],
            header: None,
            body: Some("ok"),
            digest: None,
            has_host: true,
        };
        let deadline = Deadline::start(Duration::from_mins(1));
        assert_eq!(
            send_request(client, "/", "www.example", wanted, deadline).await,
            Ok(None)
        );
    }

    #[tokio::test]
    async fn suggests_host_if_the_server_closes_without_a_response() {
        for has_host in [false, true] {
            let (client, mut server) = duplex(1024);
            server.shutdown().await.unwrap();
            let wanted = Expected {
                status: &[],
                header: None,
                body: None,
                digest: None,
                has_host,
            };

            let deadline = Deadline::start(Duration::from_mins(1));
            let why = send_request(client, "/", "a", wanted, deadline)
                .await
                .unwrap_err();
            assert_eq!(why.to_string().contains("try `host`"), !has_host, "{why}");
            assert_eq!(why.ending(), None, "a hint must not change the verdict");
        }
    }

    #[test]
    fn host_header_uses_url_syntax() {
        let host = |name, to: &str, tls| host(name, to.parse().unwrap(), tls);
        assert_eq!(
            host(Some("www.example"), "192.0.2.1:8080", false),
            "www.example"
        );
        assert_eq!(
            host(Some("2001:db8::1"), "192.0.2.1:80", false),
            "[2001:db8::1]"
        );
        assert_eq!(host(None, "192.0.2.1:80", false), "192.0.2.1");
        assert_eq!(host(None, "192.0.2.1:80", true), "192.0.2.1:80");
        assert_eq!(host(None, "[2001:db8::1]:443", true), "[2001:db8::1]");
        assert_eq!(
            host(None, "[2001:db8::1]:8080", false),
            "[2001:db8::1]:8080"
        );
    }
}
