//! HTTP clients that send one request each, and report which real server has answered.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Lab, PATIENCE, client_v4, connect_from};

/// How long a client waits in a poll, which must not use up the time of the whole wait.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns enough clients to reach every real server through either director.
pub fn usual() -> Vec<IpAddr> {
    client_v4(24)
}

pub fn send_request(mut stream: &TcpStream, path: &str) -> Result<()> {
    Ok(stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?)
}

pub fn read_body(mut stream: &TcpStream) -> Result<String> {
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response.split_once("\r\n\r\n").context("no response")?;
    Ok(body.trim().to_owned())
}

/// Lets all clients connect at the same time. Returns each one's server, or why it has none.
pub fn visit(
    lab: &Lab,
    clients: &[IpAddr],
    service: SocketAddr,
    timeout: Duration,
) -> Result<Vec<Result<String>>> {
    let fetch = |client: IpAddr| {
        let stream = connect_from(client, service, timeout)?;
        send_request(&stream, "/")?;
        read_body(&stream).with_context(|| format!("{client} got no response from {service}"))
    };

    lab.clients().within(|| {
        thread::scope(|scope| {
            let threads = Vec::from_iter(clients.iter().map(|it| scope.spawn(move || fetch(*it))));
            let outcomes = threads.into_iter().map(|thread| thread.join());
            Ok(outcomes
                .map(|it| it.unwrap_or_else(|panic| resume_unwind(panic)))
                .collect())
        })
    })
}

/// Returns the server of each client. All of them must be answered.
pub fn served_by(lab: &Lab, clients: &[IpAddr], service: SocketAddr) -> Result<Vec<String>> {
    visit(lab, clients, service, PATIENCE)?
        .into_iter()
        .collect()
}

/// Checks that the answers come from all of these servers, and from no others.
pub fn ensure_exactly(answers: &[String], servers: &[&str]) -> Result<()> {
    let found: BTreeSet<&str> = answers.iter().map(String::as_str).collect();
    ensure!(
        found == servers.iter().copied().collect(),
        "expected answers from {servers:?}, but got {answers:?}"
    );
    Ok(())
}

/// Checks that every client is answered at once, and by exactly these servers.
pub fn ensure_served_by(lab: &Lab, service: SocketAddr, servers: &[&str]) -> Result<()> {
    ensure_exactly(&served_by(lab, &usual(), service)?, servers)
}

/// Waits until every client is answered, and by exactly these servers.
pub fn wait_served_by(lab: &Lab, service: SocketAddr, servers: &[&str]) -> Result<()> {
    wait_until_clients_reach(lab, &usual(), service, servers)
}

pub fn wait_until_clients_reach(
    lab: &Lab,
    clients: &[IpAddr],
    service: SocketAddr,
    servers: &[&str],
) -> Result<()> {
    lab.wait_until(&format!("{servers:?} to serve {service}"), PATIENCE, || {
        let outcomes = visit(lab, clients, service, POLL_TIMEOUT)?;
        let answers: Vec<String> = outcomes.into_iter().collect::<Result<_>>()?;
        ensure_exactly(&answers, servers).map(|()| true)
    })
    .map(drop)
}

/// Checks that each client has one server at both ports, and that not all have the same.
pub fn ensure_one_server_each(
    lab: &Lab,
    clients: &[IpAddr],
    vip: IpAddr,
    [first_port, second_port]: [u16; 2],
) -> Result<()> {
    let first = served_by(lab, clients, (vip, first_port).into())?;
    ensure!(first.iter().any(|server| *server != first[0]), "{first:?}");

    // In the same order, round robin would choose the same servers without any persistence.
    for (client, server) in clients.iter().zip(&first).rev() {
        let second = served_by(lab, &[*client], (vip, second_port).into())?;
        ensure!(
            second[0] == *server,
            "{client} reached {server} and {second:?}"
        );
    }
    Ok(())
}
