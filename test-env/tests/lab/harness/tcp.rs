//! Tests the TCP connection checker. On a single host that has the VIPs but no agent, each possible
//! fault is injected into a connection, and the checker must detect it.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::tcp::{
    CloseReason, ConnectionGenerator, ConnectionPool, Load, PORT, Phase,
};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, addr};

/// Returns a load with few connections and a short stall timeout.
fn load(connections: usize) -> Load {
    Load {
        addresses: 30,
        stall_timeout: Duration::from_millis(800),
        ..Load::with_connections(connections)
    }
}

/// Builds a lab whose first host has the VIPs assigned directly, without an agent.
fn plain() -> Result<Lab> {
    let lab = Lab::build(&Plan::hosts(1))?;
    give_addresses(lab.host(1))?;
    Ok(lab)
}

fn give_addresses(host: &Host) -> Result<()> {
    let (v4, v6) = (addr::VIP4, addr::VIP6);
    host.netns()
        .ip(&format!(
            "addr add {v4}/32 dev eth0\naddr add {v6}/128 dev eth0 nodad"
        ))
        .map(drop)
}

fn crowd(lab: &Lab, count: usize) -> Result<ConnectionPool> {
    lab.start_echo_servers()?;
    ConnectionPool::open_with(lab.clients(), load(count))
}

fn wait_answers(lab: &Lab, crowd: &ConnectionPool, each: u64) -> Result<()> {
    let answered = || Ok(crowd.connections().iter().all(|one| one.answered >= each));
    lab.wait_until("every connection has its answers", PATIENCE, answered)
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn connections_stay_alive_and_close_cleanly() -> Result<()> {
    let lab = plain()?;
    lab.start_echo_servers()?;
    let load = Load {
        interval: Duration::from_millis(20),
        ..load(200)
    };
    let crowd = ConnectionPool::open_with(lab.clients(), load)?;
    wait_answers(&lab, &crowd, 300)?;
    let report = crowd.report();
    ensure!(
        report.alive == 200 && report.by_host == [(1, 200)].into(),
        "{report}"
    );
    report.ensure_unbroken("undisturbed")?;
    assert_eq!(lab.host(1).echo_connections(), 200);
    let both = crowd
        .connections()
        .iter()
        .filter(|one| one.client.is_ipv4())
        .count();
    assert_eq!(both, 100);
    // More than 256 bytes were sent, so the one-byte sequence number has wrapped around, and none
    // was lost.
    let report = crowd.close()?;
    ensure!(
        report.closed == 200 && report.alive == 0 && report.sent == report.answered,
        "{report}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn connections_of_a_host_are_renewed() -> Result<()> {
    let lab = plain()?;
    let crowd = crowd(&lab, 40)?;
    wait_answers(&lab, &crowd, 3)?;
    assert_eq!(crowd.reconnect_from_host(2)?, 0);
    assert_eq!(crowd.reconnect_from_host(1)?, 40);
    let report = crowd.report();
    ensure!(report.alive == 40 && report.closed == 40, "{report}");
    report.ensure_unbroken("renewed")?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn detects_server_close_and_reset() -> Result<()> {
    for (reset, how) in [(false, CloseReason::Eof), (true, CloseReason::Reset)] {
        let lab = plain()?;
        let crowd = crowd(&lab, 40)?;
        wait_answers(&lab, &crowd, 3)?;
        lab.host(1).close_echo_connections(reset);
        let ended = || Ok(crowd.connections().iter().all(|one| one.ended.is_some()));
        lab.wait_until("all connections have ended", PATIENCE, ended)?;
        for one in crowd.connections() {
            assert_eq!(
                one.ended.as_ref().map(|ended| ended.reason),
                Some(how),
                "{one}"
            );
        }
        assert!(crowd.report().ensure_unbroken("cut").is_err());
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn measures_outage_without_breaking_connections() -> Result<()> {
    let lab = plain()?;
    let crowd = crowd(&lab, 40)?;
    wait_answers(&lab, &crowd, 3)?;
    lab.host(1).set_cable(false)?;
    let cut = Instant::now();
    lab.wait_until("all connections stand still", PATIENCE, || {
        Ok(crowd.report().stalled == 40)
    })?;
    assert!(crowd.report().ensure_unbroken("without a cable").is_err());
    let silent = cut.elapsed();
    lab.host(1).set_cable(true)?;
    crowd.wait_unbroken("with the cable again", PATIENCE)?;
    let report = crowd.report();
    ensure!(report.alive == 40 && report.retransmitted >= 40, "{report}");
    // The last echoed byte may have been sent up to 100 ms before the cut, but not after it.
    let least = silent.saturating_sub(Duration::from_millis(200));
    for one in crowd.connections() {
        ensure!(
            one.longest_gap >= least.min(load(1).stall_timeout),
            "{one}, after {silent:?} of silence"
        );
    }
    ensure!(
        crowd.take_longest_gap() >= load(1).stall_timeout,
        "{report}"
    );
    wait_answers(&lab, &crowd, 100)?;
    ensure!(
        crowd.take_longest_gap() > Duration::ZERO,
        "nothing was measured"
    );
    Ok(())
}

/// The network never loses or duplicates bytes in a stream, but a server that takes over from
/// another one can.
#[test]
#[ignore = "needs root"]
fn detects_lost_or_duplicated_byte() -> Result<()> {
    for doubled in [false, true] {
        let lab = plain()?;
        let is_faulty = Arc::new(AtomicBool::new(false));
        let vips: [IpAddr; 2] = [addr::VIP4.into(), addr::VIP6.into()];
        for vip in vips {
            let listener = lab
                .host(1)
                .netns()
                .within(|| Ok(TcpListener::bind(SocketAddr::new(vip, PORT))?))?;
            let is_faulty = Arc::clone(&is_faulty);
            spawn(move || {
                for stream in listener.incoming() {
                    let is_faulty = Arc::clone(&is_faulty);
                    spawn(move || faulty_echo(stream?, &is_faulty, doubled));
                }
            });
        }

        // The pool refuses to open if a connection breaks before the last one is established.
        let crowd = ConnectionPool::open_with(lab.clients(), load(6))?;
        is_faulty.store(true, Ordering::Relaxed);

        let ended = || Ok(crowd.report().garbled == 6);
        lab.wait_until("all are garbled", PATIENCE, ended)?;
        assert!(crowd.report().ensure_unbroken("garbled").is_err());
    }
    Ok(())
}

/// Echoes all bytes except the first after `is_faulty` has been set, which it drops or duplicates.
fn faulty_echo(
    mut stream: std::net::TcpStream,
    is_faulty: &AtomicBool,
    doubled: bool,
) -> std::io::Result<()> {
    stream.write_all(&[1])?;

    let mut byte = [0];
    loop {
        stream.read_exact(&mut byte)?;
        if is_faulty.load(Ordering::Relaxed) {
            break;
        }
        stream.write_all(&byte)?;
    }

    if doubled {
        stream.write_all(&[byte[0]; 2])?;
    }
    loop {
        stream.read_exact(&mut byte)?;
        stream.write_all(&byte)?;
    }
}

#[test]
#[ignore = "needs root"]
fn resets_are_timed_from_first_packet_after_recovery() -> Result<()> {
    let prompt = slowest_reset(false)?;
    let late = slowest_reset(true)?;
    ensure!(
        late > Duration::from_secs(1),
        "resets were held back, but the slowest came after {late:?}"
    );
    ensure!(
        prompt < late,
        "a reset came after {prompt:?}, and after {late:?} where they were held back"
    );
    Ok(())
}

/// Returns the latency of the slowest reset after a single-host cluster loses power and comes back
/// without its connections. With `hold_back`, resets are dropped until every connection has
/// retransmitted without a reply.
fn slowest_reset(hold_back: bool) -> Result<Duration> {
    let lab = Lab::build(&Plan::hosts(1))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let crowd = crowd(&lab, 40)?;
    wait_answers(&lab, &crowd, 3)?;
    let host = lab.host(1);
    host.power_off()?;
    lab.wait_until("all connections stand still", PATIENCE, || {
        Ok(crowd.report().stalled == 40)
    })?;
    host.power_on()?;
    if hold_back {
        let table = "add table inet mute { chain out { type filter hook output priority 0; tcp \
                     flags & rst == rst drop; }; }";
        host.netns().run("nft", &[table])?;
    }
    lab.wait_settled()?;
    let healed = Instant::now();
    if hold_back {
        ensure!(crowd.report().reset == 0, "{}", crowd.report());
        // Each connection retransmits with increasing backoff.
        let former = retransmitted(&crowd);
        lab.wait_until("all have sent again", PATIENCE, || {
            Ok(former
                .iter()
                .zip(retransmitted(&crowd))
                .all(|(before, now)| now > *before))
        })?;
        sleep(Duration::from_millis(1100));
        host.netns().run("nft", &["delete table inet mute"])?;
    }
    lab.wait_until("all connections are reset", PATIENCE, || {
        Ok(crowd.report().reset == 40)
    })?;
    let mut slowest = Duration::ZERO;
    for one in crowd.connections() {
        let ended = one.ended.as_ref().context("it lives")?;
        ensure!(!ended.segments.is_empty() && ended.unanswered > 0, "{one}");
        slowest = slowest.max(ended.delay_after(healed));
    }
    eprintln!("the slowest reset came {slowest:?} after the first segment that could bring it");
    Ok(slowest)
}

fn retransmitted(crowd: &ConnectionPool) -> Vec<u32> {
    crowd
        .connections()
        .iter()
        .map(|one| one.retransmitted)
        .collect()
}

#[test]
#[ignore = "needs root"]
fn new_connections_are_served_and_counted() -> Result<()> {
    let lab = plain()?;
    lab.start_echo_servers()?;
    let newcomers = ConnectionGenerator::start(lab.clients(), 100, 1)?;
    sleep(Duration::from_secs(2));
    let half = Instant::now();
    let first = newcomers.wait_until(half)?;
    first.ensure_served("undisturbed")?;
    sleep(Duration::from_secs(1));
    let all = newcomers.stop()?;
    all.ensure_served("undisturbed")?;
    // No packets are lost here, so any client delay reflects the load on the machine.
    eprintln!("{all}");
    let begun = all.between(half, Instant::now()).0.len() + first.0.len();
    ensure!(
        first.0.len() > 50 && all.0.len() > first.0.len() && begun >= all.0.len(),
        "{all}"
    );
    ensure!(all.by_host() == [(1, all.0.len())].into(), "{all}");
    let v4 = all.0.iter().filter(|one| one.client.is_ipv4()).count();
    ensure!(v4.abs_diff(all.0.len() - v4) <= 1, "{v4} of {all}");
    for one in &all.0 {
        assert_eq!(one.took.len(), 3, "{one}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn detects_retransmission_in_each_connection_phase() -> Result<()> {
    // Drop the first matching segment of each connection. Connections are identified by both client
    // address and port, because two of the 75 clients often use the same port.
    let rules = [
        (Phase::Connect, "tcp flags & (syn | ack) == syn"),
        (Phase::Echo, "tcp flags & psh == psh"),
        (Phase::End, "tcp flags & fin == fin"),
    ];
    for (phase, segments) in rules {
        let lab = plain()?;
        lab.start_echo_servers()?;
        let mut table = String::from("table inet lossy {\n");
        for (ip, address) in [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")] {
            table += &format!(
                "set seen_{ip} {{ type {address} . inet_service; size 65535; flags dynamic; \
                 timeout 60s; }}\n"
            );
        }
        table += "chain in { type filter hook prerouting priority -500;\n";
        for ip in ["ip", "ip6"] {
            table += &format!(
                "{segments} tcp dport {PORT} {ip} saddr . tcp sport != @seen_{ip} add @seen_{ip} \
                 {{ {ip} saddr . tcp sport }} drop\n"
            );
        }
        table += "}\n}\n";
        std::fs::write(lab.dir().join("lossy.nft"), table)?;
        let rules = lab.dir().join("lossy.nft");
        lab.host(1)
            .netns()
            .run("nft", &["-f", rules.to_str().context("a strange path")?])?;
        let newcomers = ConnectionGenerator::start(lab.clients(), 50, 2)?;
        sleep(Duration::from_millis(1500));
        let all = newcomers.stop()?;
        all.ensure_served("with loss")?;
        ensure!(all.ensure_no_retransmissions("with loss").is_err(), "{all}");
        assert_eq!(all.retransmitted(phase), all.0.len(), "{phase:?}: {all}");
        if phase == Phase::Connect {
            // A SYN is retransmitted after one second.
            for one in &all.0 {
                ensure!(one.took[0] >= Duration::from_millis(900), "{one}");
            }
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn detects_refused_connections() -> Result<()> {
    // Without a listener, the host's TCP stack refuses the connections.
    let lab = plain()?;
    let newcomers = ConnectionGenerator::start(lab.clients(), 50, 3)?;
    sleep(Duration::from_secs(1));
    let all = newcomers.stop()?;
    ensure!(!all.0.is_empty() && all.failed() == all.0.len(), "{all}");
    assert!(all.ensure_served("without a server").is_err());
    assert!(all.0.iter().all(|one| {
        one.failure
            .as_ref()
            .is_some_and(|failure| failure.phase == Phase::Connect)
    }));
    // Opening long-lived connections fails too.
    assert!(ConnectionPool::open_with(lab.clients(), load(4)).is_err());
    Ok(())
}
