//! Tests every check type against servers that stall forever, try to exhaust the client's memory,
//! or speak the wrong protocol.

use std::path::PathBuf;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use onemac_checks::{Target, check_once};
use onemac_config::{CheckKind, Protocol, Rcode, RecordType, TlsOptions};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::support::{
    LOCALHOST, LONG, SHORT, closed_port, failure, read_until_closed, serve, target,
};

fn tls() -> TlsOptions {
    TlsOptions {
        name: Some("www.example".to_owned()),
        verify: false,
        ..TlsOptions::default()
    }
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

/// Returns all check types that expect a response.
fn checks_expecting_response() -> [CheckKind; 5] {
    let dns = CheckKind::Dns {
        query: "example.org".to_owned(),
        random_label: false,
        record: RecordType::A,
        rcode: vec![Rcode::NoError],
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
async fn tcp_check_only_requires_a_connection() {
    assert_eq!(
        failure(
            &CheckKind::Tcp,
            &target(serve(read_until_closed).await, LONG)
        )
        .await,
        ""
    );
    assert_eq!(
        failure(&CheckKind::Tcp, &target(serve(|_| async {}).await, LONG)).await,
        ""
    );
    assert_eq!(
        failure(&CheckKind::Tcp, &target(closed_port().await, LONG)).await,
        "connection refused"
    );
}

/// A check reaches the server only if its thread is 200 ms late, which most are not.
#[tokio::test]
async fn tcp_check_gives_the_server_no_connection() {
    const CHECKS: usize = 40;
    let listener = std::net::TcpListener::bind((LOCALHOST, 0)).unwrap();
    listener.set_nonblocking(true).unwrap();
    let target = target(listener.local_addr().unwrap().port(), LONG);

    for _ in 0..CHECKS {
        assert_eq!(failure(&CheckKind::Tcp, &target).await, "");
    }
    let accepted = listener.incoming().map_while(Result::ok).count();
    assert!(accepted < CHECKS / 2, "{accepted} connections");
}

#[tokio::test]
async fn tcp_check_times_out_on_a_full_queue() {
    let listener = std::net::TcpListener::bind((LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    // Linux queues one connection more than the backlog.
    socket2::SockRef::from(&listener).listen(0).unwrap();
    let _client = TcpStream::connect(address).await.unwrap();

    let said = failure(&CheckKind::Tcp, &target(address.port(), SHORT)).await;
    assert!(said.contains("within 300 ms"), "{said}");
}

#[tokio::test]
async fn closed_port_fails_every_check_type() {
    for check in checks_expecting_response() {
        assert_eq!(
            failure(&check, &target(closed_port().await, LONG)).await,
            "connection refused",
            "{check:?}"
        );
    }
}

/// Otherwise, another host in the cluster would respond at that address.
#[tokio::test]
async fn fails_if_address_is_not_local() {
    assert_foreign_addresses_fail().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn fails_if_address_is_not_local_despite_nonlocal_bind() {
    unshare(CloneFlags::CLONE_NEWNET).expect("this test has to run as root");
    for version in ["ipv4", "ipv6"] {
        std::fs::write(format!("/proc/sys/net/{version}/ip_nonlocal_bind"), "1").unwrap();
    }
    assert_foreign_addresses_fail().await;
}

async fn assert_foreign_addresses_fail() {
    for address in ["192.0.2.1", "2001:db8::1"] {
        let elsewhere = Target {
            addresses: vec![address.parse().unwrap()],
            protocols: vec![Protocol::Udp, Protocol::Tcp],
            ..target(53, LONG)
        };
        for check in checks_expecting_response() {
            let said = check_once(&check, &elsewhere)
                .await
                .unwrap_err()
                .to_string();
            assert!(
                said.contains(": the address is not on this host"),
                "{check:?}: {said}"
            );
        }
    }
}

#[tokio::test]
async fn silent_server_times_out() {
    let port = serve(read_until_closed).await;
    for check in checks_expecting_response() {
        let said = failure(&check, &target(port, SHORT)).await;
        assert!(
            said.starts_with("no ") && said.ends_with(" within 300 ms"),
            "{check:?}: {said}"
        );
    }
}

/// The kernel completes the TCP handshake even if the server never calls `accept`.
#[tokio::test]
async fn server_that_never_accepts_times_out() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for check in checks_expecting_response() {
        let said = failure(
            &check,
            &target(listener.local_addr().unwrap().port(), SHORT),
        )
        .await;
        assert!(said.ends_with(" within 300 ms"), "{check:?}: {said}");
    }
}

#[tokio::test]
async fn server_that_closes_immediately_is_unhealthy() {
    let port = serve(|_| async {}).await;
    for check in checks_expecting_response() {
        let said = failure(&check, &target(port, LONG)).await;
        assert!(
            said.contains("connection closed") || said.contains("connection reset"),
            "{check:?}: {said}"
        );
    }
}

#[tokio::test]
async fn garbage_response_fails_before_timeout() {
    let port = serve(|stream| repeat(stream, "", "\u{1}\u{7f}garb\u{e9}age\r\n")).await;
    for check in checks_expecting_response() {
        let said = failure(&check, &target(port, LONG)).await;
        assert!(
            !said.is_empty() && !said.contains("within"),
            "{check:?}: {said}"
        );
    }
}

#[tokio::test]
async fn trickling_response_times_out() {
    async fn trickle(mut stream: TcpStream) {
        // Send the start of a valid HTTP response, followed by filler.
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
async fn rejects_endless_headers() {
    let port =
        serve(|stream| repeat(stream, "HTTP/1.1 200 OK\r\n", "X-More: more and more\r\n")).await;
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
async fn checks_first_64_kib_of_endless_body() {
    let port = serve(|stream| repeat(stream, "HTTP/1.1 200 OK\r\n\r\n", "all is well ")).await;
    assert_eq!(failure(&http(None, None), &target(port, LONG)).await, "");
    assert_eq!(
        failure(&http(None, Some("l is w")), &target(port, LONG)).await,
        ""
    );
    let said = failure(&http(None, Some("ill")), &target(port, LONG)).await;
    assert_eq!(said, "the first 64 KiB of the body does not contain “ill”");
}

#[tokio::test]
async fn stalled_body_times_out() {
    async fn stall(mut stream: TcpStream) {
        let _ = stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nbegun")
            .await;
        read_until_closed(stream).await;
    }
    let said = failure(&http(None, None), &target(serve(stall).await, SHORT)).await;
    assert_eq!(said, "the response body did not finish within 300 ms");
}

#[tokio::test]
async fn rejects_endless_smtp_reply() {
    let smtp = CheckKind::Smtp { host: None };
    let port = serve(|stream| repeat(stream, "", "220-and then\r\n")).await;
    assert_eq!(
        failure(&smtp, &target(port, LONG)).await,
        "the reply has more than 100 lines"
    );
    let port = serve(|stream| repeat(stream, "554 ", "no ")).await;
    let said = failure(&smtp, &target(port, LONG)).await;
    assert!(
        said.starts_with("replied “554 no no") && said.ends_with("…” instead of 220"),
        "{said}"
    );
}

#[tokio::test]
async fn checks_all_addresses_and_reports_first_failure() {
    let port = serve(read_until_closed).await;
    let listens_not = "127.0.0.2".parse().unwrap();
    let neither = "127.0.0.3".parse().unwrap();
    let here = super::support::LOCALHOST;
    let target = |addresses| Target {
        addresses,
        remote: false,
        port,
        protocols: vec![Protocol::Tcp],
        timeout: LONG,
        base: PathBuf::new(),
    };
    assert_eq!(
        check_once(&CheckKind::Tcp, &target(vec![here])).await,
        Ok(())
    );
    let said = check_once(&CheckKind::Tcp, &target(vec![here, listens_not, neither]))
        .await
        .unwrap_err()
        .to_string();
    assert_eq!(
        said,
        format!("127.0.0.2:{port}/tcp: connection refused (it also fails at 127.0.0.3)")
    );
    let said = check_once(&CheckKind::Tcp, &target(vec![]))
        .await
        .unwrap_err()
        .to_string();
    assert_eq!(said, "there is no address to check");
}
