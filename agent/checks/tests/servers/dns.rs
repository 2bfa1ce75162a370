use std::path::PathBuf;
use std::time::Duration;

use hickory_proto::op::{Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, MX, NS, SOA};
use hickory_proto::rr::{Name, RData, Record};
use onemac_checks::{Checker, Target, check_once};
use onemac_config::{CheckKind, Protocol, Rcode, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::support::{LOCALHOST, LONG, SHORT, serve};

const ADDRESS: A = A::new(192, 0, 2, 7);

fn check(answer: Option<&str>) -> CheckKind {
    let answer = answer.map(ToOwned::to_owned);
    CheckKind::Dns {
        query: "Example.org".to_owned(),
        random_label: false,
        record: RecordType::A,
        rcode: vec![Rcode::NoError],
        answer,
    }
}

fn target(port: u16, protocols: &[Protocol], timeout: Duration) -> Target {
    Target {
        addresses: vec![LOCALHOST],
        remote: false,
        port,
        protocols: protocols.to_vec(),
        timeout,
        base: PathBuf::new(),
    }
}

/// Builds a valid response that contains this address.
fn answer(question: &Message, address: A) -> Message {
    let mut answer = Message::response(question.metadata.id, OpCode::Query);
    answer.metadata.authoritative = true;
    answer.add_query(question.queries[0].clone());
    answer.add_answer(Record::from_rdata(
        question.queries[0].name.clone(),
        60,
        RData::A(address),
    ));
    answer
}

/// Returns the messages that a server sends in response to a query, in order.
type Answers = fn(&Message) -> Vec<Vec<u8>>;

fn valid_response(question: &Message) -> Vec<Vec<u8>> {
    vec![answer(question, ADDRESS).to_vec().unwrap()]
}

async fn serve_udp(port: u16, answers: Answers) -> u16 {
    let socket = UdpSocket::bind((LOCALHOST, port)).await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            for answer in answers(&Message::from_vec(&buffer[..length]).unwrap()) {
                socket.send_to(&answer, from).await.unwrap();
            }
        }
    });
    port
}

async fn serve_tcp(answers: Answers) -> u16 {
    serve(move |mut stream: TcpStream| async move {
        let Ok(length) = stream.read_u16().await else {
            return;
        };
        let mut question = vec![0; length.into()];
        if stream.read_exact(&mut question).await.is_ok() {
            for answer in answers(&Message::from_vec(&question).unwrap()) {
                let length = u16::try_from(answer.len()).unwrap().to_be_bytes();
                let _ = stream.write_all(&[&length[..], &answer].concat()).await;
            }
        }
        super::support::read_until_closed(stream).await;
    })
    .await
}

/// Runs the check against a server that sends these responses, and asserts that the result is the
/// same over UDP and TCP. Returns the failure message, or an empty string on success.
async fn failure_message(check: &CheckKind, answers: Answers, timeout: Duration) -> String {
    let udp = check_once(
        check,
        &target(serve_udp(0, answers).await, &[Protocol::Udp], timeout),
    )
    .await;
    let tcp = check_once(
        check,
        &target(serve_tcp(answers).await, &[Protocol::Tcp], timeout),
    )
    .await;
    let [udp, tcp] = [(udp, "/udp: "), (tcp, "/tcp: ")].map(|(result, protocol)| {
        let said = result
            .err()
            .map(|failure| failure.to_string())
            .unwrap_or_default();
        said.split_once(protocol)
            .map(|(_, why)| why.to_owned())
            .unwrap_or(said)
    });
    assert_eq!(udp, tcp);
    udp
}

#[tokio::test]
async fn expected_response_is_healthy() {
    assert_eq!(
        failure_message(&check(None), valid_response, LONG).await,
        ""
    );
    assert_eq!(
        failure_message(&check(Some("192.0.2.7")), valid_response, LONG).await,
        ""
    );
}

#[tokio::test]
async fn reports_unexpected_answer() {
    assert_eq!(
        failure_message(&check(Some("192.0.2.8")), valid_response, LONG).await,
        "returned 192.0.2.7 instead of 192.0.2.8"
    );
    let empty = |question: &Message| {
        let mut empty = answer(question, ADDRESS);
        empty.answers.clear();
        vec![empty.to_vec().unwrap()]
    };
    assert_eq!(failure_message(&check(None), empty, LONG).await, "");
    assert_eq!(
        failure_message(&check(Some("192.0.2.7")), empty, LONG).await,
        "returned no A record, expected 192.0.2.7"
    );
}

#[tokio::test]
async fn reports_unexpected_response_code() {
    let failing = |question: &Message| {
        vec![
            Message::error_msg(question.metadata.id, OpCode::Query, ResponseCode::ServFail)
                .to_vec()
                .unwrap(),
        ]
    };
    assert_eq!(
        failure_message(&check(None), failing, LONG).await,
        "returned SERVFAIL instead of NOERROR"
    );
    let accepting = |rcode: &[Rcode]| CheckKind::Dns {
        query: "example.org".to_owned(),
        random_label: false,
        record: RecordType::Soa,
        rcode: rcode.into(),
        answer: None,
    };
    assert_eq!(
        failure_message(
            &accepting(&[Rcode::Refused, Rcode::ServFail]),
            failing,
            LONG
        )
        .await,
        ""
    );
    assert_eq!(
        failure_message(&accepting(&[Rcode::NoError, Rcode::Refused]), failing, LONG).await,
        "returned SERVFAIL instead of NOERROR or REFUSED"
    );
}

#[tokio::test]
async fn international_name_matches_in_either_spelling() {
    let respond = |question: &Message| {
        let mut response = answer(question, ADDRESS);
        response.answers[0].data = RData::MX(MX::new(
            10,
            Name::from_ascii("mx.xn--bcher-kva.example.").unwrap(),
        ));
        vec![response.to_vec().unwrap()]
    };
    for (data, matches) in [
        ("10 mx.xn--bcher-kva.example", true),
        ("10 MX.XN--BCHER-KVA.example.", true),
        ("10 mx.bücher.example", true),
        ("10 mx.xn--mnchen-3ya.example", false),
    ] {
        let (query, answer) = ("example.org".to_owned(), Some(data.to_owned()));
        let check = CheckKind::Dns {
            query,
            random_label: false,
            record: RecordType::Mx,
            rcode: vec![Rcode::NoError],
            answer,
        };
        assert_eq!(
            failure_message(&check, respond, LONG).await.is_empty(),
            matches,
            "{data}"
        );
    }
}

/// Returns messages that do not match the query: one with a different ID, one with a different
/// name, a query, and garbage.
fn unrelated_messages(question: &Message) -> Vec<Vec<u8>> {
    let mut other_id = answer(question, ADDRESS);
    other_id.metadata.id ^= 1;
    let mut other_name = answer(question, ADDRESS);
    other_name.queries = vec![Query::query(
        Name::from_ascii("example.com.").unwrap(),
        "A".parse().unwrap(),
    )];
    let all = [&other_id, &other_name, question].map(|message| message.to_vec().unwrap());
    all.into_iter().chain([b"garbage".to_vec()]).collect()
}

#[tokio::test]
async fn ignores_unrelated_messages() {
    assert_eq!(
        failure_message(
            &check(None),
            |question| [unrelated_messages(question), valid_response(question)].concat(),
            LONG
        )
        .await,
        ""
    );
    let target = target(serve_tcp(unrelated_messages).await, &[Protocol::Tcp], SHORT);
    let said_so = check_once(&check(None), &target)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        said_so.ends_with("no response within 300 ms, only 4 messages that do not match the query"),
        "{said_so}"
    );
    let many = |question: &Message| {
        (0..100)
            .flat_map(|_| unrelated_messages(question))
            .collect()
    };
    assert_eq!(
        failure_message(&check(None), many, LONG).await,
        "no response, only 101 messages that do not match the query"
    );
}

#[tokio::test]
async fn truncated_response_is_healthy() {
    let truncated = |question: &Message| {
        let mut truncated = answer(question, ADDRESS).truncate();
        truncated.answers.clear();
        truncated.metadata.truncation = true;
        truncated.metadata.authoritative = false;
        vec![truncated.to_vec().unwrap()]
    };
    assert_eq!(
        failure_message(&check(Some("192.0.2.9")), truncated, LONG).await,
        ""
    );
}

#[tokio::test]
async fn tcp_only_server_is_unhealthy_for_udp_service() {
    let port = serve_tcp(valid_response).await;
    let both = target(port, &[Protocol::Tcp, Protocol::Udp], LONG);
    let said = check_once(&check(None), &both)
        .await
        .unwrap_err()
        .to_string();
    assert_eq!(said, format!("127.0.0.1:{port}/udp: connection refused"));
    let silent = UdpSocket::bind((LOCALHOST, port)).await.unwrap();
    let said = check_once(
        &check(None),
        &Target {
            timeout: SHORT,
            ..both.clone()
        },
    )
    .await
    .unwrap_err()
    .to_string();
    assert_eq!(
        said,
        format!("127.0.0.1:{port}/udp: no response within 300 ms")
    );
    drop(silent);
    serve_udp(port, valid_response).await;
    assert_eq!(check_once(&check(None), &both).await, Ok(()));
}

#[tokio::test]
async fn retransmits_lost_query() {
    let socket = UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    let target = target(
        socket.local_addr().unwrap().port(),
        &[Protocol::Udp],
        Duration::from_secs(10),
    );
    let server = async {
        let mut buffer = [0; 512];
        socket.recv_from(&mut buffer).await.unwrap();
        let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
        let question = Message::from_vec(&buffer[..length]).unwrap();
        socket
            .send_to(&valid_response(&question)[0], from)
            .await
            .unwrap();
        std::future::pending().await
    };
    let check = check(None);
    let result = tokio::select! {
        result = check_once(&check, &target) => result,
        () = server => unreachable!("the server goes on"),
    };
    assert_eq!(result, Ok(()));
}

/// A late response to one attempt must not count for the next one.
#[tokio::test]
async fn late_response_does_not_satisfy_next_attempt() {
    let socket = UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    let target = target(socket.local_addr().unwrap().port(), &[Protocol::Udp], SHORT);
    let mut buffer = [0; 512];
    let mut late = None;
    for _ in 0..3 {
        assert!(check_once(&check(None), &target).await.is_err());
        while let Ok((length, from)) = socket.try_recv_from(&mut buffer) {
            late = Some((
                valid_response(&Message::from_vec(&buffer[..length]).unwrap()),
                from,
            ));
        }
        let (answer, from) = late.take().unwrap();
        let _ = socket.send_to(&answer[0], from).await;
    }
}

/// Builds a non-authoritative NOERROR response with no answers and optional NS or SOA records in
/// its authority section.
fn no_answers<const RECURSIVE: bool, const HAS_NS: bool, const HAS_SOA: bool>(
    question: &Message,
) -> Vec<Vec<u8>> {
    let mut response = Message::response(question.metadata.id, OpCode::Query);
    response.add_query(question.queries[0].clone());
    response.metadata.recursion_available = RECURSIVE;
    let zone = Name::from_ascii("example.org.").unwrap();
    let ns = HAS_NS.then(|| RData::NS(NS(zone.clone())));
    let soa = HAS_SOA.then(|| RData::SOA(SOA::new(zone.clone(), zone.clone(), 1, 60, 60, 60, 60)));
    for data in [ns, soa].into_iter().flatten() {
        response.add_authority(Record::from_rdata(zone.clone(), 60, data));
    }
    vec![response.to_vec().unwrap()]
}

#[tokio::test]
async fn referral_is_unhealthy() {
    for referral in [
        no_answers::<false, true, false> as Answers,
        no_answers::<true, true, false>,
    ] {
        let said = failure_message(&check(None), referral, LONG)
            .await
            .to_ascii_lowercase();
        assert!(
            said.starts_with("referral to example.org. instead of an answer"),
            "{said}"
        );
    }
    let said = failure_message(&check(None), no_answers::<false, false, false>, LONG).await;
    assert!(
        said.starts_with("empty, non-authoritative response"),
        "{said}"
    );
}

/// The three forms of NODATA in RFC 2308, section 2.2.
#[tokio::test]
async fn nodata_from_a_resolver_is_healthy() {
    for nodata in [
        no_answers::<true, true, true> as Answers,
        no_answers::<true, false, true>,
        no_answers::<true, false, false>,
    ] {
        assert_eq!(failure_message(&check(None), nodata, LONG).await, "");
    }
}

fn wants_signatures(question: &Message) -> bool {
    let edns = question.edns.as_ref();
    edns.is_some_and(|edns| edns.flags().dnssec_ok)
}

fn soa_response(question: &Message) -> Message {
    let zone = question.queries[0].name.clone();
    let soa = SOA::new(zone.clone(), zone.clone(), 7, 1, 2, 3, 4);

    let mut response = answer(question, ADDRESS);
    response.answers = vec![Record::from_rdata(zone, 60, RData::SOA(soa))];
    response
}

/// Has the SOA record, but fails if it is asked for signatures.
fn without_dnssec<const AUTHORITATIVE: bool>(question: &Message) -> Vec<Vec<u8>> {
    let mut response = soa_response(question);
    response.metadata.authoritative = AUTHORITATIVE;
    if wants_signatures(question) {
        response.metadata.response_code = ResponseCode::ServFail;
    }
    vec![response.to_vec().unwrap()]
}

async fn soa_checker(answers: Answers) -> Checker {
    let check = CheckKind::Dns {
        query: "Example.org".to_owned(),
        random_label: false,
        record: RecordType::Soa,
        rcode: vec![Rcode::NoError],
        answer: None,
    };
    let port = serve_udp(0, answers).await;
    Checker::new(check, target(port, &[Protocol::Udp], LONG))
}

#[tokio::test]
async fn resolver_is_never_asked_for_signatures() {
    let mut checker = soa_checker(without_dnssec::<false>).await;
    for _ in 0..3 {
        checker.check_once().await.unwrap();
        assert_eq!(checker.zone_version(), None);
    }
}

#[tokio::test]
async fn failed_query_for_signatures_is_followed_by_a_plain_one() {
    let mut checker = soa_checker(without_dnssec::<true>).await;
    checker.check_once().await.unwrap();
    checker.check_once().await.unwrap_err();
    checker.check_once().await.unwrap();
}

#[tokio::test]
async fn zone_version_comes_only_from_a_query_for_signatures() {
    let mut checker = soa_checker(|question| vec![soa_response(question).to_vec().unwrap()]).await;

    let mut serials = Vec::new();
    for _ in 0..3 {
        checker.check_once().await.unwrap();
        serials.push(checker.zone_version().map(|version| version.serial));
    }
    assert_eq!(serials, [None, Some(7), Some(7)]);
}
