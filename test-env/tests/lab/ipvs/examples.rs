//! Runs the services of each file in `examples/lvs`, with the lab's addresses. The directors' table
//! must be the one that ipvsadm makes of the commands in the LVS documents.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::Placement::{BehindDirectors, Lan};
use onemac_test_env::servers::web::{Identity, WebServer};
use onemac_test_env::{GATEWAY4, Host, Lab, PATIENCE, Plan, RealServer, client_v4};
use serde_json::Value;

use super::methods::CLIENT_MACHINE;
use super::site::{self, onemac, vip};
use super::{clients, ftp, table};

/// How long the default health check takes to detect a failure.
const DETECTION_TIME: Duration = Duration::from_secs(5);

/// The lab's real servers speak HTTP on every port.
const NO_SMTP: (&str, &str) = ("type: smtp", "type: http");

/// Returns a plan with the services of an example, after these replacements.
pub fn example(name: &str, directors: u8, replacements: &[(&str, &str)]) -> Result<Plan> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../examples/lvs/{name}.yaml"));
    let text = fs::read_to_string(path)?;
    let (_, services) = text.split_once("\nservices:\n").context("no services")?;

    let mut config = format!("services:\n{services}");
    for (old, new) in replacements {
        ensure!(config.contains(old), "{name}.yaml has no {old}");
        config = config.replace(old, new);
    }
    Ok(site::plan(directors, &config))
}

#[test]
#[ignore = "needs root and IPVS"]
fn web_tunnel() -> Result<()> {
    let addresses = [
        ("192.168.1.2", "192.0.2.151"),
        ("192.168.1.3", "192.0.2.152"),
        ("192.168.1.4", "192.0.2.153"),
    ];
    let mut plan = example("web-tunnel", 2, &addresses)?;
    plan.config.more += "ipvs_timeouts: { tcp: 1h, udp: 90s }\n";
    let lab = site::build(&plan)?;
    let servers = site::start_prepared_servers(&lab, "web", &[1, 2, 3], &[])?;
    site::start_directors(&lab)?;

    table::wait_for(
        &lab,
        "-A -t 192.0.2.53:80 -s rr
         -a -t 192.0.2.53:80 -r 192.0.2.151 -i
         -a -t 192.0.2.53:80 -r 192.0.2.152 -i
         -a -t 192.0.2.53:80 -r 192.0.2.153 -i",
    )?;
    clients::ensure_served_by(&lab, vip(80), &["s1", "s2", "s3"])?;
    wait_until_counted(&lab, clients::usual().len() as u64)?;

    servers[0]
        .netns()
        .ip("address del 192.0.2.53/32 dev onemac-ipip")?;
    site::wait_until_listed(&lab, &[" unhealthy ", "tunnelled connections"])?;
    clients::wait_served_by(&lab, vip(80), &["s2", "s3"])?;
    servers[0]
        .netns()
        .ip("address add 192.0.2.53/32 dev onemac-ipip")?;
    clients::wait_served_by(&lab, vip(80), &["s1", "s2", "s3"])?;

    site::fail_over_and_back(&lab, vip(80), &["s1", "s2", "s3"])?;

    ensure_timeouts(lab.host(2), "3600 120 90")?;
    ensure!(lab.host(2).stop_agent()?.success());
    ensure_timeouts(lab.host(2), "900 120 300")
}

/// Waits until the directors report this many connections, and a packet for each.
fn wait_until_counted(lab: &Lab, count: u64) -> Result<()> {
    lab.wait_until("the connections to be counted", PATIENCE, || {
        let mut total = 0;
        for host in [1, 2] {
            let list = onemac(lab, host, "backend list --json")?;
            let services: BTreeMap<String, Vec<Value>> = serde_json::from_str(&list)?;
            for server in services.values().flatten() {
                let counter = |name: &str| server["traffic"][name].as_u64().unwrap_or(0);
                ensure!(counter("packets_in") >= counter("connections"), "{server}");
                total += counter("connections");
            }
        }
        ensure!(total >= count, "{total} of {count}");
        Ok(true)
    })
    .map(drop)
}

fn ensure_timeouts(host: &Host, expected: &str) -> Result<()> {
    let timeouts = table::ipvsadm(host.netns(), "-L --timeout")?;
    ensure!(
        timeouts.trim().ends_with(&format!(": {expected}")),
        "{timeouts}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root and IPVS"]
fn two_networks() -> Result<()> {
    let addresses = [
        ("202.103.107.2", "10.77.0.151"),
        ("202.103.106.3", "192.0.2.152"),
    ];
    let mut plan = example("two-networks", 2, &addresses)?;
    plan.gossip_network = false;
    let lab = site::build(&plan)?;

    // Only the router leads to the second network.
    lab.switch().netns().ip(&format!(
        "link add router1 type veth peer name eth2 netns {}\nlink set router1 master br1 up",
        lab.router().name()
    ))?;
    lab.router().ip(&format!(
        "link set eth2 up\naddress add {GATEWAY4}/24 dev eth2"
    ))?;

    let remote = RealServer::start_behind_directors(&lab, 1)?;
    remote.prepare(lab.host(1), "web")?;
    let _local = site::start_prepared_servers(&lab, "web", &[2], &[])?;
    site::start_directors(&lab)?;

    table::wait_for(
        &lab,
        "-A -t 192.0.2.53:80 -s wlc
         -a -t 192.0.2.53:80 -r 10.77.0.151 -i -w 1
         -a -t 192.0.2.53:80 -r 192.0.2.152 -i -w 2",
    )?;
    clients::ensure_served_by(&lab, vip(80), &["s1", "s2"])
}

#[test]
#[ignore = "needs root and IPVS"]
fn telnet_direct() -> Result<()> {
    check_telnet("method: direct", "-g")
}

#[test]
#[ignore = "needs root and IPVS"]
fn telnet_through_ipip() -> Result<()> {
    check_telnet("method: tunnel", "-i")
}

#[test]
#[ignore = "needs root and IPVS"]
fn telnet_through_gre() -> Result<()> {
    check_telnet(
        "method: tunnel\n      tunnel: { type: gre }",
        "-i --tun-type gre",
    )
}

#[test]
#[ignore = "needs root and IPVS"]
fn telnet_through_gue() -> Result<()> {
    check_telnet(
        "method: tunnel\n      tunnel: { type: gue, port: 6080 }",
        "-i --tun-type gue --tun-port 6080",
    )
}

/// Runs the telnet example with these keys for its method, which must equal ipvsadm's `options`.
fn check_telnet(method: &str, options: &str) -> Result<()> {
    let replacements = [("172.26.20.112", "192.0.2.151"), ("method: direct", method)];
    let lab = site::build(&example("telnet-direct", 2, &replacements)?)?;
    let servers = site::start_prepared_servers(&lab, "telnet", &[1], &[23])?;
    add_link_to_clients(&lab, &servers[0])?;
    if method.contains("gue") {
        // `onemac realserver` leaves this to the operator.
        servers[0].netns().ip("fou add port 6080 gue")?;
    }
    site::start_directors(&lab)?;

    let commands = format!(
        "-A -t 192.0.2.53:23 -s wlc
         -a -t 192.0.2.53:23 -r 192.0.2.151 {options} -w 1"
    );
    table::wait_for(&lab, &commands)?;
    clients::ensure_served_by(&lab, vip(23), &["s1"])
}

/// Gives a server a link of its own to the clients, and makes that its default route.
fn add_link_to_clients(lab: &Lab, server: &RealServer) -> Result<()> {
    lab.clients().ip(&format!(
        "link add eth1 type veth peer name eth1 netns {}\nlink set eth1 up\n\
         address add 198.51.100.2/24 dev eth1",
        server.netns().name()
    ))?;
    server
        .netns()
        .ip("link set eth1 up\naddress add 198.51.100.12/24 dev eth1\n\
         route replace default via 198.51.100.2")?;
    Ok(())
}

#[test]
#[ignore = "needs root and IPVS"]
fn mail_persistent() -> Result<()> {
    let lab = site::build(&example("mail-persistent", 2, &[NO_SMTP])?)?;
    let servers = site::start_servers(&lab, Lan, &[1], &[25])?;

    // The server is in another subnet on the same segment.
    lab.router().ip("address add 10.0.1.1/24 dev eth0")?;
    for host in lab.hosts() {
        host.netns().ip("route add 10.0.1.0/24 dev eth0")?;
    }
    servers[0].netns().ip(
        "address add 10.0.1.5/24 dev eth0\nroute replace default via 10.0.1.1\n\
         address del 192.0.2.151/24 dev eth0\nroute add 192.0.2.0/24 dev eth0",
    )?;
    servers[0].prepare(lab.host(1), "mail")?;
    site::start_directors(&lab)?;

    table::wait_for(
        &lab,
        "-A -t 192.0.2.53:25 -s lblc -p 360
         -a -t 192.0.2.53:25 -r 10.0.1.5 -g -w 1",
    )?;
    clients::ensure_served_by(&lab, vip(25), &["s1"])
}

#[test]
#[ignore = "needs root and IPVS"]
fn mail_nat() -> Result<()> {
    let replacements = [("10.0.1.5", "10.77.0.151"), NO_SMTP];
    let lab = site::build(&example("mail-nat", 1, &replacements)?)?;
    let servers = site::start_servers(&lab, BehindDirectors, &[1], &[25])?;

    // Only the replies to clients go through the director.
    add_link_to_clients(&lab, &servers[0])?;
    servers[0]
        .netns()
        .ip("route add default via 10.77.0.11 table 25\n\
         rule add from 10.77.0.151 ipproto tcp sport 25 lookup 25")?;
    site::start_directors(&lab)?;

    table::wait_for(
        &lab,
        "-A -t 192.0.2.53:25 -s lblc -p 360
         -a -t 192.0.2.53:25 -r 10.77.0.151:25 -m -w 1",
    )?;
    clients::ensure_served_by(&lab, vip(25), &["s1"])
}

#[test]
#[ignore = "needs root and IPVS"]
fn local_node() -> Result<()> {
    let replacements = [
        ("192.168.1.2", "192.0.2.151"),
        ("192.168.1.3", "192.0.2.152"),
        ("interval: 2s, timeout: 2s", "timeout: 900ms"),
    ];
    let lab = site::build(&example("local-node", 2, &replacements)?)?;
    let _servers = site::start_prepared_servers(&lab, "web", &[1, 2], &[])?;

    let certified = rcgen::generate_simple_self_signed(["www.example.org".into()])?;
    let identity = Identity {
        certificate: certified.cert.pem(),
        key: certified.signing_key.serialize_pem(),
    };
    let first_web = WebServer::start(lab.host(1), &identity)?;
    let _second_web = WebServer::start(lab.host(2), &identity)?;
    site::start_directors(&lab)?;

    table::wait_for(
        &lab,
        "-A -t 192.0.2.53:80 -s rr
         -a -t 192.0.2.53:80 -r 127.0.0.1 -g -w 1
         -a -t 192.0.2.53:80 -r 192.0.2.151 -g -w 1
         -a -t 192.0.2.53:80 -r 192.0.2.152 -g -w 1",
    )?;
    clients::ensure_served_by(&lab, vip(80), &["h1", "h2", "s1", "s2"])?;

    // IPVS must not send the checks of the director's own server to the other servers.
    thread::sleep(DETECTION_TIME * 2);
    site::ensure_listed(&lab, &["local:80 ", " healthy"])?;
    drop(first_web);
    site::wait_until_listed(&lab, &["local:80 ", " unhealthy"])
}

#[test]
#[ignore = "needs root and IPVS"]
fn web_nat() -> Result<()> {
    let addresses = [("172.16.0.2", "10.77.0.151"), ("172.16.0.3", "10.77.0.152")];
    let lab = site::build(&example("web-nat", 1, &addresses)?)?;
    let servers = site::start_servers(&lab, BehindDirectors, &[1, 2], &[8000])?;
    for server in &servers {
        server.netns().ip("route replace default via 10.77.0.11")?;
    }
    let _ftp = ftp::start(&lab, &servers[1])?;
    site::start_directors(&lab)?;

    table::wait_for(
        &lab,
        "-A -t 192.0.2.53:80 -s wlc
         -a -t 192.0.2.53:80 -r 10.77.0.151:80 -m -w 1
         -a -t 192.0.2.53:80 -r 10.77.0.152:8000 -m -w 2
         -A -t 192.0.2.53:21 -s wrr
         -a -t 192.0.2.53:21 -r 10.77.0.152:21 -m -w 1",
    )?;
    clients::ensure_served_by(&lab, vip(80), &["s1", "s2"])?;
    clients::ensure_exactly(&ftp::fetch_in_both_modes(&lab, client_v4(1)[0])?, &["s2"])?;

    ensure_not_routed_to_clients(&lab, &servers[0])
}

/// The agent has enabled forwarding on the servers' interface, but only for the replies.
fn ensure_not_routed_to_clients(lab: &Lab, server: &RealServer) -> Result<()> {
    let receiver = lab
        .clients()
        .within(|| Ok(UdpSocket::bind((CLIENT_MACHINE, 0))?))?;
    receiver.set_read_timeout(Some(Duration::from_secs(2)))?;

    let sender = server
        .netns()
        .within(|| Ok(UdpSocket::bind((server.v4(), 0))?))?;
    sender.send_to(b"?", receiver.local_addr()?)?;
    ensure!(
        receiver.recv(&mut [0]).is_err(),
        "the director has routed a server's own packet"
    );
    Ok(())
}

#[test]
#[ignore = "needs root and IPVS"]
fn web_ftp_direct() -> Result<()> {
    let addresses = [
        ("202.103.106.2", "192.0.2.151"),
        ("202.103.106.3", "192.0.2.152"),
    ];
    let lab = site::build(&example("web-ftp-direct", 2, &addresses)?)?;
    let servers = site::start_prepared_servers(&lab, "web-ftp", &[1, 2], &[443])?;
    let _ftp = [
        ftp::start(&lab, &servers[0])?,
        ftp::start(&lab, &servers[1])?,
    ];
    site::start_directors(&lab)?;

    table::wait_for(
        &lab,
        "-A -f 7 -s rr -p 300
         -a -f 7 -r 192.0.2.151 -g -w 1
         -a -f 7 -r 192.0.2.152 -g -w 1",
    )?;
    clients::ensure_served_by(&lab, vip(80), &["s1", "s2"])?;

    for client in client_v4(4) {
        let mut answers = ftp::fetch_in_both_modes(&lab, client)?;
        for port in [80, 443] {
            answers.extend(clients::served_by(&lab, &[client], vip(port))?);
        }
        clients::ensure_exactly(&answers, &[&answers[0]])?;
    }
    Ok(())
}

/// This example selects the `nft` engine.
#[test]
#[ignore = "needs root and IPVS"]
fn two_directors() -> Result<()> {
    let addresses = [("10.1.1.254", "10.77.0.254"), ("10.1.1.", "10.77.0.15")];
    let second_vip = Ipv4Addr::new(192, 0, 2, 54);
    let mut plan = example("two-directors", 2, &addresses)?;
    plan.config.vips.push(second_vip.into());

    let lab = site::build(&plan)?;
    let _servers = site::start_servers(&lab, BehindDirectors, &[1, 2, 3, 4, 5, 6], &[])?;
    site::start_directors(&lab)?;

    // The hash of the source ports can miss a server, so that part is polled.
    let all = ["s1", "s2", "s3", "s4", "s5", "s6"];
    for service in [vip(8080), (second_vip, 8080).into()] {
        clients::served_by(&lab, &clients::usual(), service)?;
        clients::wait_served_by(&lab, service, &all)?;
    }
    site::fail_over_and_back(&lab, vip(8080), &all)
}
