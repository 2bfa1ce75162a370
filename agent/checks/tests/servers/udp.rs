use onemac_config::{BytePattern, CheckKind};
use tokio::net::UdpSocket;

use super::support::{LOCALHOST, LONG, SHORT, closed_port, failure, target};

/// Runs the check against a server that echoes each datagram with one byte appended. Returns the
/// failure message, or an empty string on success.
async fn failure_message(send: &str, reply: Option<&str>) -> String {
    let server = UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    let port = server.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut buffer = [0; 100];
        while let Ok((length, from)) = server.recv_from(&mut buffer).await {
            buffer[length] = 7;
            let _ = server.send_to(&buffer[..=length], from).await;
        }
    });
    failure(&kind(send, reply), &target(port, LONG)).await
}

fn kind(send: &str, reply: Option<&str>) -> CheckKind {
    let bytes = |text| BytePattern::parse(text).unwrap();
    CheckKind::Udp {
        send: bytes(send),
        reply: reply.map(bytes),
    }
}

#[tokio::test]
async fn response_must_match_expected_prefix() {
    assert_eq!(failure_message("0102", Some("0102")).await, "");
    assert_eq!(failure_message("0102", Some("x1 xx 07")).await, "");
    assert_eq!(failure_message("0102", Some("")).await, "");
    assert_eq!(
        failure_message("0102", Some("01ff")).await,
        "replied 0102 instead of 01ff"
    );
}

/// Many servers do not respond to a datagram that they do not understand, so only a closed port
/// shows that no server is running.
#[tokio::test]
async fn only_closed_port_fails_when_no_reply_is_expected() {
    let silent = UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    let port = silent.local_addr().unwrap().port();
    assert_eq!(failure(&kind("", None), &target(port, SHORT)).await, "");
    assert_eq!(
        failure(&kind("", Some("")), &target(port, SHORT)).await,
        "no response within 300 ms"
    );
    assert_eq!(
        failure(&kind("", None), &target(closed_port().await, LONG)).await,
        "connection refused"
    );
}
