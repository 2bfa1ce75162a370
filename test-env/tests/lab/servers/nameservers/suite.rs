//! DNS test queries, and helpers that send them with kdig.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use onemac_test_env::Netns;
use onemac_testkit::command;

use super::primary::{BIG, HUGE};

/// A DNS query and the expected properties of its response.
#[derive(Clone, Debug)]
pub struct Query {
    /// Arguments for kdig.
    words: Vec<String>,
    status: &'static str,
    truncated: bool,
    /// Port and protocol over which the response must arrive. Port 853 is DNS over TLS.
    by: &'static str,
    answers: usize,
}

/// A DNS response, without the fields that vary between queries.
#[derive(Clone, Debug, PartialEq)]
pub struct Response {
    pub status: String,
    pub flags: String,
    pub by: String,
    pub records: BTreeSet<String>,
    answers: usize,
    /// Size of the message, in bytes.
    pub bytes: usize,
    /// Name of the server (NSID).
    pub who: String,
    /// The client and server cookies.
    pub cookie: String,
}

fn query(words: &str, status: &'static str, by: &'static str, answers: usize) -> Query {
    let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
    Query {
        words,
        status,
        truncated: false,
        by,
        answers,
    }
}

fn truncated(words: &str) -> Query {
    Query {
        truncated: true,
        ..query(words, "NOERROR", "53/UDP", 0)
    }
}

/// Returns the queries to send to every nameserver. DNS over TLS queries are included if `tls`
/// gives the server's certificate.
pub fn standard_queries(tls: Option<&Path>) -> Vec<Query> {
    let mut all = vec![
        query("www.example.org A", "NOERROR", "53/UDP", 1),
        query("www.example.org AAAA", "NOERROR", "53/UDP", 1),
        query("example.org SOA", "NOERROR", "53/UDP", 1),
        query("example.org NS", "NOERROR", "53/UDP", 1),
        query("text.example.org TXT", "NOERROR", "53/UDP", 1),
        query("none.example.org A", "NXDOMAIN", "53/UDP", 0),
        query("www.example.org A +tcp", "NOERROR", "53/TCP", 1),
        query("www.example.org A +dnssec", "NOERROR", "53/UDP", 2),
        query("none.example.org A +dnssec", "NXDOMAIN", "53/UDP", 0),
        truncated("big.example.org TXT +ignore +bufsize=512"),
        // Responses larger than 1,232 bytes use TCP even if the client accepts more, so they are
        // never fragmented.
        truncated("big.example.org TXT +dnssec +ignore +bufsize=4096"),
        query(
            "big.example.org TXT +bufsize=1232",
            "NOERROR",
            "53/TCP",
            BIG,
        ),
        query(
            "huge.example.org TXT +bufsize=1232",
            "NOERROR",
            "53/TCP",
            HUGE,
        ),
    ];
    if let Some(certificate) = tls {
        let check = format!(
            "+tls-ca={} +tls-hostname=ns.example.org",
            certificate.display()
        );
        all.push(query(
            &format!("www.example.org A {check}"),
            "NOERROR",
            "853/TCP",
            1,
        ));
        all.push(query(
            &format!("huge.example.org TXT {check}"),
            "NOERROR",
            "853/TCP",
            HUGE,
        ));
    }
    all
}

/// Returns a UDP query whose signed response is larger than a frame and is therefore fragmented.
pub fn fragmented_queries() -> Vec<Query> {
    vec![query(
        "big.example.org TXT +dnssec +ignore +bufsize=4096",
        "NOERROR",
        "53/UDP",
        BIG + 1,
    )]
}

/// Returns UDP and TCP queries whose responses span more than one packet.
pub fn large_queries() -> Vec<Query> {
    let huge = query("huge.example.org TXT +tcp", "NOERROR", "53/TCP", HUGE);
    fragmented_queries().into_iter().chain([huge]).collect()
}

/// Returns only the first query, which is enough to see whether a server responds and which one it
/// is.
pub fn basic_queries() -> Vec<Query> {
    standard_queries(None)
        .split_off(0)
        .into_iter()
        .take(1)
        .collect()
}

fn kdig(netns: &Netns, client: IpAddr, server: IpAddr, words: &[String]) -> Result<String> {
    let mut kdig = netns.command("kdig");
    kdig.args([
        "-b",
        &client.to_string(),
        &format!("@{server}"),
        "+nottl",
        "+nsid",
        "+timeout=5",
        "+retry=3",
    ]);
    command::run_command(kdig.args(words))
}

/// Sends all queries and checks that each response has the expected properties.
pub fn send_queries(
    netns: &Netns,
    client: IpAddr,
    server: IpAddr,
    questions: &[Query],
) -> Result<Vec<Response>> {
    let words = |question: &Query| {
        [
            &["-q".to_owned()],
            &question.words[..1],
            &["-t".to_owned()],
            &question.words[1..],
        ]
        .concat()
    };
    let words: Vec<String> = questions.iter().flat_map(words).collect();
    let text = kdig(netns, client, server, &words)?;
    let answers = text
        .split(";; ->>HEADER<<-")
        .skip(1)
        .map(read)
        .collect::<Result<Vec<_>>>()?;
    ensure!(
        answers.len() == questions.len(),
        "{} answers of {}: {text}",
        answers.len(),
        questions.len()
    );
    for (question, answer) in questions.iter().zip(&answers) {
        let right = answer.status == question.status
            && answer.flags.split(' ').any(|flag| flag == "tc") == question.truncated
            && answer.by == question.by
            && (question.truncated || answer.answers == question.answers);
        ensure!(
            right,
            "{client} asked {server} for {question:?} and got {answer:?}"
        );
    }
    Ok(answers)
}

/// Parses one response from kdig's output.
fn read(text: &str) -> Result<Response> {
    let after = |what: &str, end: &[char]| -> Result<String> {
        let rest = text
            .split_once(what)
            .with_context(|| format!("no {what:?} in {text}"))?
            .1;
        Ok(rest.split(end).next().unwrap_or_default().to_owned())
    };
    let records = text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with(';') && !line.starts_with(' '));
    Ok(Response {
        status: after("status: ", &[';'])?,
        flags: after("Flags: ", &[';'])?,
        by: after("@", &[')'])?.replace('(', "/"),
        records: records.map(str::to_owned).collect(),
        answers: after("ANSWER: ", &[';'])?.parse()?,
        bytes: after(";; Received ", &[' '])?.parse()?,
        who: after(";; NSID: ", &['\n'])
            .ok()
            .and_then(|nsid| Some(nsid.split('"').nth(1)?.to_owned()))
            .unwrap_or_default(),
        cookie: after(";; COOKIE: ", &['\n']).unwrap_or_default(),
    })
}

/// Sends a query with the given cookie and returns the response, whatever its status.
pub fn query_with_cookie(
    netns: &Netns,
    client: IpAddr,
    server: IpAddr,
    cookie: &str,
) -> Result<Response> {
    let words = [
        "www.example.org",
        "A",
        "+nobadcookie",
        &format!("+cookie={cookie}"),
    ]
    .map(str::to_owned);
    let text = kdig(netns, client, server, &words)?;
    read(
        text.split_once(";; ->>HEADER<<-")
            .with_context(|| format!("no answer: {text}"))?
            .1,
    )
}

/// Returns the serial number of the zone at a server, if it has one.
pub fn serial(netns: &Netns, client: IpAddr, server: IpAddr) -> Result<Option<u32>> {
    let text = kdig(
        netns,
        client,
        server,
        &["example.org", "SOA", "+short"].map(str::to_owned),
    )?;
    Ok(text.split(' ').nth(2).map(str::parse).transpose()?)
}

/// Notifies a server that the zone has changed.
pub fn notify(netns: &Netns, from: IpAddr, server: IpAddr) -> Result<()> {
    let text = kdig(
        netns,
        from,
        server,
        &["example.org", "NOTIFY"].map(str::to_owned),
    )?;
    ensure!(
        text.contains("status: NOERROR"),
        "{server} does not take a notify: {text}"
    );
    Ok(())
}

/// Transfers the whole zone and returns its records in sorted order.
pub fn transfer(netns: &Netns, client: IpAddr, server: IpAddr) -> Result<Vec<String>> {
    let text = kdig(
        netns,
        client,
        server,
        &["example.org", "AXFR"].map(str::to_owned),
    )?;
    ensure!(
        !text.contains("ERROR") && text.contains(" records)"),
        "{client} got no zone from {server}: {text}"
    );
    let mut records: Vec<String> = text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with(';'))
        .map(str::to_owned)
        .collect();
    records.sort();
    Ok(records)
}
