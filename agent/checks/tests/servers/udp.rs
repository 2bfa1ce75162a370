use onemac_config::{Bytes, CheckKind};
use tokio::net::UdpSocket;

use super::support::{HERE, LONG, SHORT, closed_port, failure, target};

/// The check's failure text for a server that answers what it gets, and then one byte; "" for a success.
async fn said(send: &str, reply: Option<&str>) -> String {
    let server = UdpSocket::bind((HERE, 0)).await.unwrap();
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
    let bytes = |text| Bytes::parse(text).unwrap();
    CheckKind::Udp { send: bytes(send), reply: reply.map(bytes) }
}

#[tokio::test]
async fn an_answer_must_begin_as_wanted() {
    assert_eq!(said("0102", Some("0102")).await, "");
    assert_eq!(said("0102", Some("x1 xx 07")).await, "");
    assert_eq!(said("0102", Some("")).await, "");
    assert_eq!(said("0102", Some("01ff")).await, "replied 0102 instead of 01ff");
}

/// No answer comes from many a server that understands nothing: only a closed port tells that there is none.
#[tokio::test]
async fn without_a_wanted_answer_only_a_refusal_is_a_failure() {
    let silent = UdpSocket::bind((HERE, 0)).await.unwrap();
    let port = silent.local_addr().unwrap().port();
    assert_eq!(failure(&kind("", None), &target(port, SHORT)).await, "");
    assert_eq!(failure(&kind("", Some("")), &target(port, SHORT)).await, "no response within 300 ms");
    assert_eq!(failure(&kind("", None), &target(closed_port().await, LONG)).await, "connection refused");
}
