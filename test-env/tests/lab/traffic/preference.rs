//! Tests a setup with one preferred VIP per host, like two VRRP instances with crossed priorities.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, Pinger, Plan, addr, client_v4, client_v6, fetch_tcp};

const PORT: u16 = 9000;
const SECOND: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 54);

#[test]
#[ignore = "needs root"]
fn crossed_vips_fail_over_and_back() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.vips = vec![addr::VIP4.into(), SECOND.into(), addr::VIP6.into()];
    let service = |name: &str, vips: &str, hosts: &str| {
        format!(
            "  - {{ name: {name}, ports: [1-65535], protocols: [tcp, udp], vips: [{vips}], mode: \
             single, hosts: [{hosts}], preempt: true, preempt_delay: 2s }}\n"
        )
    };
    let first = service(
        "one",
        &format!("{}, \"{}\"", addr::VIP4, addr::VIP6),
        "h1, h2",
    );
    plan.config.more = format!(
        "services:\n{first}{}",
        service("two", &SECOND.to_string(), "h2, h1")
    );
    let lab = Lab::build(&plan)?;
    let config = lab.host(1).config_path().display().to_string();
    let rules = lab.host(1).onemac(&["plan", &config, "--host", "h1"])?;
    ensure!(
        rules.stdout.lines().count() < 4_000,
        "the plan has {} lines",
        rules.stdout.lines().count()
    );

    let _servers = [
        lab.host(1).start_server(PORT)?,
        lab.host(2).start_server(PORT)?,
    ];
    lab.start_agents()?;
    let clients = [client_v4(20), client_v6(20)].concat();
    let all_get = |owners: [&str; 2]| {
        let [one, two] = owners;
        let gets = |client: &IpAddr, vip: IpAddr, by: &str| {
            let answer = fetch_tcp(
                lab.clients(),
                *client,
                SocketAddr::new(vip, PORT),
                3000,
                Duration::from_secs(3),
            );
            answer.is_ok_and(|name| name == by)
        };
        lab.wait_until(&format!("clients to get {one} and {two}"), PATIENCE, || {
            Ok(clients.iter().all(|client| match client {
                IpAddr::V4(_) => {
                    gets(client, addr::VIP4.into(), one) && gets(client, SECOND.into(), two)
                }
                IpAddr::V6(_) => gets(client, addr::VIP6.into(), one),
            }))
        })
    };
    all_get(["h1", "h2"])?;
    // Traffic without a port, such as ping, is also handled by exactly one host.
    for vip in plan.config.vips {
        let pings = Pinger::start(lab.clients(), vip, lab.dir())?;
        std::thread::sleep(Duration::from_secs(1));
        pings.ensure_answered_once()?;
    }

    lab.host(1).power_off()?;
    all_get(["h2", "h2"])?;
    lab.host(1).power_on()?;
    let _again = lab.host(1).start_server(PORT)?;
    all_get(["h1", "h2"])?;
    let drained = lab.host(1).onemac(&["drain", "--host", "h2"])?;
    ensure!(drained.code == 0, "{drained:?}");
    all_get(["h1", "h1"])?;
    let resumed = lab.host(1).onemac(&["resume", "--host", "h2"])?;
    ensure!(resumed.code == 0, "{resumed:?}");
    all_get(["h1", "h2"]).map(drop)
}
