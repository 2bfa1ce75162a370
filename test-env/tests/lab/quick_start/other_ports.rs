//! With one service, the ports and protocols that it does not list fail over with it.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, LAB_LEASE, Lab, Server, addr, client_v4, fetch_tcp, query_udp};

use super::{client_of_each_host, edit_config, init, run, wait_for_status, wait_served_by};

const DNS: u16 = 53;
const DNS_OVER_TLS: u16 = 853;

#[test]
#[ignore = "needs root"]
fn unlisted_ports_leave_a_stopped_server_in_a_pair() -> Result<()> {
    unlisted_ports_leave_a_stopped_server(&["h1", "h2"], "unicast")
}

#[test]
#[ignore = "needs root"]
fn unlisted_ports_leave_a_stopped_server_among_four_relays() -> Result<()> {
    unlisted_ports_leave_a_stopped_server(&["h1", "h2", "h3", "h4"], "relay")
}

fn unlisted_ports_leave_a_stopped_server(hosts: &[&str], link: &str) -> Result<()> {
    let lab = init(hosts.len() as u8, &format!("--service 53 --link {link}"))?;
    let mut servers: Vec<_> = lab.hosts().iter().map(serve).collect::<Result<_>>()?;
    lab.start_agents()?;
    wait_for_status(&lab, "OK:")?;
    let request = |client| request_unlisted_ports(&lab, client);
    let clients = client_of_each_host(&lab, request)?;

    drop(servers.remove(0));
    wait_served_by(&lab, &clients, request, &hosts[1..])?;
    wait_for_status(&lab, "fail over together with tcp-53")?;

    // The control: without `follows`, the stopped server gets its share of those ports back.
    edit_config(lab.host(1), ", follows: tcp-53", "")?;
    let output = run(lab.host(1), "apply FILE", 0)?;
    ensure!(output.contains("only for TCP"), "{output}");
    wait_for_status(&lab, "without a health check")?;
    lab.wait_settled()?;
    let mut others = client_v4(200).into_iter();
    ensure!(
        others.any(|client| request(client).is_err()),
        "no client has failed"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn drain_by_bare_name_moves_the_whole_address() -> Result<()> {
    let lab = init(2, "--service 53")?;
    let _servers = [serve(lab.host(1))?, serve(lab.host(2))?];
    lab.start_agents()?;
    wait_for_status(&lab, "OK:")?;
    let request = |client| request_unlisted_ports(&lab, client);
    let clients = client_of_each_host(&lab, request)?;

    for (name, remaining) in [("h2", "h1"), ("tcp-53", "h2")] {
        run(lab.host(1), &format!("drain {name}"), 0)?;
        wait_served_by(&lab, &clients, request, &[remaining])?;

        run(lab.host(1), &format!("undrain {name}"), 0)?;
        wait_served_by(&lab, &clients, request, &["h1", "h2"])?;
    }
    Ok(())
}

fn serve(host: &Host) -> Result<[Server; 2]> {
    Ok([host.start_server(DNS)?, host.start_server(DNS_OVER_TLS)?])
}

/// Returns the host that serves a client on another TCP port, and on the listed port over UDP.
fn request_unlisted_ports(lab: &Lab, client: IpAddr) -> Result<String> {
    let tcp_host = fetch_tcp(
        lab.clients(),
        client,
        (addr::VIP4, DNS_OVER_TLS).into(),
        1,
        LAB_LEASE,
    )?;
    let (udp_host, _) = query_udp(
        lab.clients(),
        client,
        (addr::VIP4, DNS).into(),
        1,
        LAB_LEASE,
    )?;
    ensure!(
        tcp_host == udp_host,
        "{client} reaches {tcp_host} and {udp_host}"
    );
    Ok(tcp_host)
}
