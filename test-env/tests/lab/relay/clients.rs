//! Clients on the segment and on the hosts themselves, and machines that are not involved.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::network::frames;
use onemac_test_env::{
    Capture, Host, Lab, addr, client_v4, client_v6, neighbour_v4, neighbour_v6, query_udp,
};

use super::{PATIENCE, VIPS, plan, receiver};

#[test]
#[ignore = "needs root"]
fn neighbours_are_served_and_see_no_other_clients() -> Result<()> {
    let lab = Lab::start(&plan(2))?;
    let capture = Capture::start(lab.neighbour(), "eth0")?;
    lab.wait_served("behind the router", &["h1", "h2"])?;
    let local = neighbour_v4(20)
        .into_iter()
        .map(IpAddr::from)
        .chain(neighbour_v6(20).into_iter().map(IpAddr::from));
    let log = Prober::with_clients(lab.neighbour(), local.collect()).udp()?;
    log.ensure_answered_once("on the segment")?;
    ensure!(log.shares().len() == 2);

    let remote = [client_v4(100), client_v6(100)].concat();
    let seen: Vec<_> = capture
        .stop()?
        .iter()
        .filter_map(|frame| frames::addresses(&frame.data))
        .collect();
    ensure!(
        seen.iter().any(|(from, _)| VIPS.contains(from)),
        "the capture works"
    );
    ensure!(
        !seen
            .iter()
            .any(|(from, to)| remote.contains(from) || remote.contains(to))
    );
    ensure!(!lab.switch().saw_spoofed_mac()?);
    for host in lab.hosts() {
        ensure!([receiver(host, VIPS[0])?, receiver(host, VIPS[1])?] == ["h1", "h2"]);
        lab.wait_until("no warnings", PATIENCE, || {
            let warnings = &host.status()?["warnings"];
            ensure!(warnings.as_array().is_some_and(Vec::is_empty), "{warnings}");
            Ok(true)
        })?;
    }
    let text = lab.host(1).onemac(&["status"])?.stdout;
    ensure!(text.contains("192.0.2.53 via h1"), "{text}");
    let file = lab.host(1).config_path().display().to_string();
    let program = lab.host(1).binary_path()?.display().to_string();
    let text = lab
        .host(1)
        .netns()
        .run(&program, &["plan", &file, "--host", "h1", "--short"])?;
    ensure!(
        text.contains("MAC address of eth0 (relay mode)") && !text.contains(addr::CLUSTER_MAC),
        "{text}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn programs_on_the_hosts_reach_the_owner() -> Result<()> {
    const PORT: u16 = 9000;
    let mut plan = plan(3);
    plan.config.more += &format!(
        "services: [{{ name: app, ports: [{PORT}], protocols: [tcp, udp], hosts: [h3] }}]\n"
    );
    let lab = Lab::build(&plan)?;
    let _server = lab.host(3).start_server(PORT)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let reaches_h3 = |host: &Host| {
        lab.wait_until(
            &format!("a program on {} reaches h3", host.name()),
            PATIENCE,
            || {
                for (any, vip) in [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()]
                    .into_iter()
                    .zip(VIPS)
                {
                    let (name, _) = query_udp(
                        host.netns(),
                        any,
                        (vip, PORT).into(),
                        100,
                        Duration::from_secs(1),
                    )?;
                    ensure!(name == "h3");
                }
                Ok(true)
            },
        )
    };
    lab.hosts()
        .iter()
        .try_for_each(|host| reaches_h3(host).map(drop))?;
    // Without an agent, h1 is an ordinary client. It sends to h2, which must not take the frames
    // for relayed ones.
    lab.host(1).stop_agent()?;
    reaches_h3(lab.host(1)).map(drop)
}
