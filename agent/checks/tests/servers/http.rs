use std::ops::RangeInclusive;

use onemac_config::{CheckKind, TlsOptions};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::certificates::{self, Authority};
use super::support::{LONG, SHORT, failure, serve, target};

/// Returns a check with no expectations, which tests can customise.
fn check() -> Check {
    Check {
        host: None,
        status: Vec::new(),
        header: None,
        body: None,
        digest: None,
    }
}

struct Check {
    host: Option<&'static str>,
    status: Vec<RangeInclusive<u16>>,
    header: Option<(&'static str, &'static str)>,
    body: Option<&'static str>,
    digest: Option<&'static str>,
}

impl Check {
    fn kind(&self, tls: Option<TlsOptions>) -> CheckKind {
        CheckKind::Http {
            tls,
            path: "/healthz?x=1".to_owned(),
            host: self.host.map(ToOwned::to_owned),
            status: self.status.clone(),
            header: self
                .header
                .map(|(name, value)| (name.to_owned(), value.to_owned())),
            body: self.body.map(ToOwned::to_owned),
            digest: self.digest.map(ToOwned::to_owned),
        }
    }
}

/// Reads a complete request, then responds with `head` and echoes the request as the body.
async fn respond<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S, head: &str) {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let Ok(byte) = stream.read_u8().await else {
            return;
        };
        request.push(byte);
    }
    let head = format!("{head}\r\nContent-Length: {}\r\n\r\n", request.len());
    let _ = stream
        .write_all(&[head.as_bytes(), &request].concat())
        .await;
    let _ = stream.shutdown().await;
}

/// Runs the check against a server that responds with `head`. Returns the failure message, or an
/// empty string on success.
async fn failure_message(check: &Check, head: &'static str) -> String {
    let port = serve(move |stream| respond(stream, head)).await;
    failure(&check.kind(None), &target(port, LONG)).await
}

const OK: &str = "HTTP/1.1 200 OK\r\nX-Ready: no\r\nX-Ready: yes";

#[tokio::test]
async fn accepts_2xx_and_3xx_by_default() {
    assert_eq!(failure_message(&check(), OK).await, "");
    assert_eq!(
        failure_message(&check(), "HTTP/1.1 301 Moved Permanently").await,
        ""
    );
    assert_eq!(
        failure_message(&check(), "HTTP/1.0 204 No Content").await,
        ""
    );
    assert_eq!(
        failure_message(&check(), "HTTP/1.1 503 Service Unavailable").await,
        "returned 503 Service Unavailable; try `host` with the site's name"
    );
}

#[tokio::test]
async fn client_error_suggests_host_unless_it_is_set() {
    let head = "HTTP/1.1 404 Not Found";
    assert_eq!(
        failure_message(&check(), head).await,
        "returned 404 Not Found; try `host` with the site's name"
    );
    let named = Check {
        host: Some("www.example"),
        ..check()
    };
    assert_eq!(
        failure_message(&named, head).await,
        "returned 404 Not Found"
    );
}

#[tokio::test]
async fn accepts_obsolete_header_syntax() {
    let check = Check {
        header: Some(("x-state", "up and ready")),
        ..check()
    };
    assert_eq!(
        failure_message(&check, "HTTP/1.1 200 OK\r\nX-State: up\r\n\tand ready").await,
        ""
    );
    assert_eq!(
        failure_message(&check, "HTTP/1.1 200 OK\r\nX-State : up and ready").await,
        ""
    );
}

#[tokio::test]
async fn accepts_complete_response_of_server_that_never_reads() {
    for (response, expected) in [
        ("HTTP/1.1 200 OK\r\n\r\nok", ""),
        ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", ""),
        (
            "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok",
            "connection closed",
        ),
    ] {
        let port = serve(move |mut stream| async move {
            // The unread request turns the close into a reset.
            stream.peek(&mut [0]).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        assert_eq!(
            failure(&check().kind(None), &target(port.await, LONG)).await,
            expected,
            "{response}"
        );
    }
}

#[tokio::test]
async fn requires_configured_status() {
    let check = Check {
        status: vec![404..=404],
        ..check()
    };
    assert_eq!(failure_message(&check, "HTTP/1.1 404 Not Found").await, "");
    assert_eq!(
        failure_message(&check, OK).await,
        "returned 200 OK instead of 404"
    );
}

#[tokio::test]
async fn requires_one_of_the_configured_statuses() {
    let check = Check {
        status: vec![200..=299, 401..=401],
        ..check()
    };
    assert_eq!(failure_message(&check, OK).await, "");
    assert_eq!(
        failure_message(&check, "HTTP/1.1 401 Unauthorized").await,
        ""
    );
    let wrong = "returned 301 Moved Permanently, which is not listed in `status`";
    assert_eq!(
        failure_message(&check, "HTTP/1.1 301 Moved Permanently").await,
        wrong
    );
}

#[tokio::test]
async fn requires_configured_header() {
    let wants = |name, value| Check {
        header: Some((name, value)),
        ..check()
    };
    assert_eq!(failure_message(&wants("x-ready", "yes"), OK).await, "");
    assert_eq!(
        failure_message(&wants("x-ready", "maybe"), OK).await,
        "header x-ready is “no” instead of “maybe”"
    );
    assert_eq!(
        failure_message(&wants("x-other", "yes"), OK).await,
        "the response has no x-other header"
    );
}

#[tokio::test]
async fn sends_expected_request_line_and_host_header() {
    let port = serve(|stream| respond(stream, OK)).await;
    let says = |check: Check| async move { failure(&check.kind(None), &target(port, LONG)).await };
    assert_eq!(
        says(Check {
            body: Some("GET /healthz?x=1 HTTP/1.1"),
            ..check()
        })
        .await,
        ""
    );
    assert_eq!(
        says(Check {
            body: Some("host: www.example\r\n"),
            host: Some("www.example"),
            ..check()
        })
        .await,
        ""
    );
    let own = Box::leak(format!("host: 127.0.0.1:{port}\r\n").into_boxed_str());
    assert_eq!(
        says(Check {
            body: Some(own),
            ..check()
        })
        .await,
        ""
    );
    assert_eq!(
        says(Check {
            body: Some("hello"),
            ..check()
        })
        .await,
        "the body does not contain “hello”"
    );
}

#[tokio::test]
async fn verifies_digest_of_whole_body() {
    let port = serve(|mut stream| async move {
        let mut request = [0; 1000];
        let _ = stream.read(&mut request).await;
        let body = "0123456789".repeat(10_000);
        let _ = stream
            .write_all(
                format!("HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n{body}").as_bytes(),
            )
            .await;
        let _ = stream.shutdown().await;
    })
    .await;
    let says = |check: Check| async move { failure(&check.kind(None), &target(port, LONG)).await };
    // This is the digest as printed by md5sum.
    let right = Some("13572e9e296cff52b79c52148313c3a5");
    assert_eq!(
        says(Check {
            digest: right,
            ..check()
        })
        .await,
        ""
    );
    assert_eq!(
        says(Check {
            digest: right,
            body: Some("9012"),
            ..check()
        })
        .await,
        ""
    );
    assert_eq!(
        says(Check {
            digest: right,
            body: Some("hello"),
            ..check()
        })
        .await,
        "the first 64 KiB of the body does not contain “hello”"
    );
    let other = Some("900150983cd24fb0d6963f7d28e17f72");
    assert_eq!(
        says(Check {
            digest: other,
            ..check()
        })
        .await,
        "the digest of the body is 13572e9e296cff52b79c52148313c3a5 instead of \
         900150983cd24fb0d6963f7d28e17f72"
    );
}

/// The text arrives in one-byte chunks, so no single chunk contains all of it.
#[tokio::test]
async fn finds_text_across_chunks_within_first_64_kib() {
    async fn body(mut stream: tokio::net::TcpStream, before: usize) {
        let _ = stream
            .write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
            .await;
        let filler = format!("{before:x}\r\n{}\r\n", "n".repeat(before));
        let _ = stream.write_all(filler.as_bytes()).await;
        for letter in ["h", "e", "l", "l", "o"] {
            let _ = stream
                .write_all(format!("1\r\n{letter}\r\n").as_bytes())
                .await;
        }
        let _ = stream.write_all(b"0\r\n\r\n").await;
        super::support::read_until_closed(stream).await;
    }
    let kind = Check {
        body: Some("hello"),
        ..check()
    }
    .kind(None);
    let port = serve(|stream| body(stream, 64 * 1024 - 5)).await;
    assert_eq!(failure(&kind, &target(port, LONG)).await, "");
    let port = serve(|stream| body(stream, 64 * 1024 - 4)).await;
    let said = failure(&kind, &target(port, LONG)).await;
    assert_eq!(
        said,
        "the first 64 KiB of the body does not contain “hello”"
    );
}

#[tokio::test]
async fn https_verifies_certificate_before_request() {
    let authority = Authority::new();
    let tls = TlsOptions {
        name: Some("www.example".to_owned()),
        ca: Some(authority.file.0.to_path_buf()),
        ..TlsOptions::default()
    };
    let kind = Check {
        host: Some("www.example"),
        body: Some("host: www.example"),
        ..check()
    }
    .kind(Some(tls));
    let port = certificates::serve(authority.server(&["www.example"]), |stream| {
        respond(stream, OK)
    })
    .await;
    assert_eq!(failure(&kind, &target(port, LONG)).await, "");
    let port = certificates::serve(authority.server(&["other.example"]), |stream| {
        respond(stream, OK)
    })
    .await;
    let said = failure(&kind, &target(port, LONG)).await;
    assert_eq!(
        said,
        "the certificate is for other.example, not www.example"
    );
    let port = serve(|stream| respond(stream, OK)).await;
    // Each side waits for more data from the other.
    assert_eq!(
        failure(&kind, &target(port, SHORT)).await,
        "no TLS handshake within 300 ms"
    );
}

/// Many web servers close a TLS connection without sending close_notify. A body that is shorter
/// than its declared length is still an error.
#[tokio::test]
async fn https_accepts_close_without_close_notify() {
    let authority = Authority::new();
    let serve = |head: &'static str| {
        certificates::serve(
            authority.server(&["www.example"]),
            move |mut stream| async move {
                let mut request = [0; 1024];
                let _ = stream.read(&mut request).await;
                let _ = stream.write_all(head.as_bytes()).await;
                let _ = stream.flush().await;
            },
        )
    };
    // The whole body is read, because the check does not search for any text.
    let kind = check().kind(Some(TlsOptions {
        verify: false,
        ..TlsOptions::default()
    }));
    let port = serve("HTTP/1.0 200 OK\r\n\r\nhello").await;
    assert_eq!(failure(&kind, &target(port, LONG)).await, "");
    let port = serve("HTTP/1.0 200 OK\r\nContent-Length: 9\r\n\r\nhello").await;
    let said = failure(&kind, &target(port, LONG)).await;
    assert!(said.starts_with("connection closed"), "{said}");
}
