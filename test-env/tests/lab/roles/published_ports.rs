//! Tests an active/standby service whose server is behind a DNAT rule, as a container's published
//! port is.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use onemac_test_env::{Lab, Plan, addr, fetch_tcp};

use super::{PATIENCE, PORT, wait_for_clients};

const INNER_PORT: u16 = 9100;

#[test]
#[ignore = "needs root"]
fn programs_on_the_standby_reach_the_active_host() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = "services:
  - { name: app, ports: [1-65535], protocols: [tcp, udp], mode: single, preempt: true, cut_connections: true, track: always }
  - { name: default, follows: app }
"
    .into();
    let lab = Lab::build(&plan)?;
    let mut servers = Vec::new();
    for host in lab.hosts() {
        let rule = format!(
            "fib daddr type local tcp dport {PORT} dnat to {}:{INNER_PORT}",
            host.v4()
        );
        let chain =
            |hook: &str| format!("chain {hook} {{ type nat hook {hook} priority -100; {rule}; }};");
        host.netns().run(
            "nft",
            &[&format!(
                "table ip runtime {{ {} {} }}",
                chain("prerouting"),
                chain("output")
            )],
        )?;
        servers.push(onemac_test_env::Server::start(
            host.netns(),
            &host.name(),
            &[host.v4().into()],
            INNER_PORT,
        )?);
    }
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_for_clients(&lab, "h1")?;
    let vip = SocketAddr::new(addr::VIP4.into(), PORT);
    let server_of = |host: &onemac_test_env::Host| {
        fetch_tcp(
            host.netns(),
            host.v4().into(),
            vip,
            1,
            Duration::from_secs(3),
        )
    };
    for host in lab.hosts() {
        lab.wait_until("a local program to reach h1", PATIENCE, || {
            Ok(server_of(host)? == "h1")
        })?;
    }
    Ok(())
}
