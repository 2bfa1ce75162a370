//! Servers that would keep a client waiting for ever, fill its memory, or speak another protocol, with every type of check.

use std::path::PathBuf;
use std::time::Duration;

use onemac_checks::{Target, try_once};
use onemac_config::{CheckKind, Protocol, Rcode, RecordType, TlsOptions};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::support::{LONG, SHORT, closed_port, failure, listen_on, serve, target};

fn tls() -> TlsOptions {
    TlsOptions { name: Some("www.example".to_owned()), verify: false, ..TlsOptions::default() }
}

fn http(tls: Option<TlsOptions>, body: Option<&str>) -> CheckKind {
    let body = body.map(ToOwned::to_owned);
    CheckKind::Http {
        tls,
        path: "/".to_owned(),
        host: None,
        status: Vec::new(),
        header: None,
        body,
        digest: None,
    }
}

/// All types that expect an answer.
fn talking() -> [CheckKind; 5] {
    let dns = CheckKind::Dns {
        query: "example.org".to_owned(),
        record: RecordType::A,
        rcode: Rcode::NoError,
        answer: None,
    };
    [
        CheckKind::Tls { tls: tls() },
        http(None, None),
        http(Some(tls()), None),
        CheckKind::Smtp { host: None },
        dns,
    ]
}

/// Writes `first`, then repeats `then` until the client closes.
async fn repeat(mut stream: TcpStream, first: &str, then: &str) {
    let block = then.repeat(64 * 1024 / then.len());
    let mut sent = stream.write_all(first.as_bytes()).await;
    while sent.is_ok() {
        sent = stream.write_all(block.as_bytes()).await;
    }
}

#[tokio::test]
async fn a_connection_is_all_that_tcp_asks_for() {
    assert_eq!(failure(&CheckKind::Tcp, &target(serve(listen_on).await, LONG)).await, "");
    assert_eq!(failure(&CheckKind::Tcp, &target(serve(|_| async {}).await, LONG)).await, "");
    assert_eq!(failure(&CheckKind::Tcp, &target(closed_port().await, LONG)).await, "connection refused");
}

#[tokio::test]
async fn a_port_without_a_server_refuses_every_type() {
    for check in talking() {
        assert_eq!(
            failure(&check, &target(closed_port().await, LONG)).await,
            "connection refused",
            "{check:?}"
        );
    }
}

/// Another host of the cluster would answer there.
#[tokio::test]
async fn an_address_that_is_not_on_this_host_is_not_asked() {
    for address in ["192.0.2.1", "2001:db8::1"] {
        let elsewhere = Target {
            addresses: vec![address.parse().unwrap()],
            protocols: vec![Protocol::Udp, Protocol::Tcp],
            ..target(53, LONG)
        };
        for check in talking() {
            let said = try_once(&check, &elsewhere).await.unwrap_err().to_string();
            assert!(said.contains(": the address is not on this host"), "{check:?}: {said}");
        }
    }
}

#[tokio::test]
async fn who_accepts_and_says_nothing_is_ill_at_the_timeout() {
    let port = serve(listen_on).await;
    for check in talking() {
        let said = failure(&check, &target(port, SHORT)).await;
        assert!(said.starts_with("no ") && said.ends_with(" within 300 ms"), "{check:?}: {said}");
    }
}

/// The kernel completes the connections of a server that does not even accept.
#[tokio::test]
async fn who_does_not_accept_is_ill_at_the_timeout() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for check in talking() {
        let said = failure(&check, &target(listener.local_addr().unwrap().port(), SHORT)).await;
        assert!(said.ends_with(" within 300 ms"), "{check:?}: {said}");
    }
}

#[tokio::test]
async fn who_closes_at_once_is_ill() {
    let port = serve(|_| async {}).await;
    for check in talking() {
        let said = failure(&check, &target(port, LONG)).await;
        assert!(said.contains("connection closed") || said.contains("connection reset"), "{check:?}: {said}");
    }
}

#[tokio::test]
async fn who_sends_garbage_is_ill_before_the_timeout() {
    let port = serve(|stream| repeat(stream, "", "\u{1}\u{7f}garb\u{e9}age\r\n")).await;
    for check in talking() {
        let said = failure(&check, &target(port, LONG)).await;
        assert!(!said.is_empty() && !said.contains("within"), "{check:?}: {said}");
    }
}

#[tokio::test]
async fn who_sends_a_byte_now_and_then_is_ill_at_the_timeout() {
    async fn trickle(mut stream: TcpStream) {
        // The beginning of a correct answer for HTTP, then filler.
        for byte in b"HTTP/1.1 200 OK\r\n".iter().chain([b'x'; 1000].iter()) {
            if stream.write_all(&[*byte]).await.is_err() {
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
    let port = serve(trickle).await;
    let said = failure(&http(None, None), &target(port, SHORT)).await;
    assert_eq!(said, "no response within 300 ms");
}

#[tokio::test]
async fn a_head_without_end_is_not_read_for_ever() {
    let port = serve(|stream| repeat(stream, "HTTP/1.1 200 OK\r\n", "X-More: more and more\r\n")).await;
    let said = failure(&http(None, None), &target(port, LONG)).await;
    assert!(said.starts_with("invalid HTTP/1 response: "), "{said}");
    let port = serve(|stream| repeat(stream, "HTTP/1.1 200 OK\r\nX-Long: ", "more and more")).await;
    let said = failure(&http(None, None), &target(port, LONG)).await;
    assert!(said.starts_with("invalid HTTP/1 response: "), "{said}");
    let port = serve(|stream| repeat(stream, "", "HTTP/1.1 100 Continue\r\n\r\n")).await;
    let said = failure(&http(None, None), &target(port, LONG)).await;
    assert_eq!(said, "the server sent more than 256 KiB");
}

#[tokio::test]
async fn of_a_body_without_end_64_kib_are_judged() {
    let port = serve(|stream| repeat(stream, "HTTP/1.1 200 OK\r\n\r\n", "all is well ")).await;
    assert_eq!(failure(&http(None, None), &target(port, LONG)).await, "");
    assert_eq!(failure(&http(None, Some("l is w")), &target(port, LONG)).await, "");
    let said = failure(&http(None, Some("ill")), &target(port, LONG)).await;
    assert_eq!(said, "the first 64 KiB of the body does not contain “ill”");
}

#[tokio::test]
async fn a_body_that_stalls_is_ill_at_the_timeout() {
    async fn stall(mut stream: TcpStream) {
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nbegun").await;
        listen_on(stream).await;
    }
    let said = failure(&http(None, None), &target(serve(stall).await, SHORT)).await;
    assert_eq!(said, "the response body did not finish within 300 ms");
}

#[tokio::test]
async fn a_reply_without_end_is_not_read_for_ever() {
    let smtp = CheckKind::Smtp { host: None };
    let port = serve(|stream| repeat(stream, "", "220-and then\r\n")).await;
    assert_eq!(failure(&smtp, &target(port, LONG)).await, "the reply has more than 100 lines");
    let port = serve(|stream| repeat(stream, "554 ", "no ")).await;
    let said = failure(&smtp, &target(port, LONG)).await;
    assert!(said.starts_with("replied “554 no no") && said.ends_with("…” instead of 220"), "{said}");
}

#[tokio::test]
async fn all_addresses_are_tried_and_the_failing_one_is_named() {
    let port = serve(listen_on).await;
    let listens_not = "127.0.0.2".parse().unwrap();
    let neither = "127.0.0.3".parse().unwrap();
    let here = super::support::HERE;
    let target = |addresses| Target {
        addresses,
        elsewhere: false,
        port,
        protocols: vec![Protocol::Tcp],
        timeout: LONG,
        base: PathBuf::new(),
    };
    assert_eq!(try_once(&CheckKind::Tcp, &target(vec![here])).await, Ok(()));
    let said =
        try_once(&CheckKind::Tcp, &target(vec![here, listens_not, neither])).await.unwrap_err().to_string();
    assert_eq!(said, format!("127.0.0.2:{port}/tcp: connection refused (1 more failed)"));
    let said = try_once(&CheckKind::Tcp, &target(vec![])).await.unwrap_err().to_string();
    assert_eq!(said, "there is no address to check");
}
