//! Runs the ECMP recipe of docs/how-to/bgp.md with Debian's BIRD.

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, addr};

use super::{PATIENCE, plan};
use crate::network::anycast::{announce, bird, block};

#[test]
#[ignore = "needs root"]
fn bird_announces_the_vip_while_the_host_serves() -> Result<()> {
    let lab = Lab::start(&plan(2))?;
    let mut programs = Vec::new();
    let mut router = "router id 192.0.2.1;\nprotocol device {}\nprotocol kernel { merge paths on; ipv4 { export all; }; }\n"
        .to_owned();
    for host in lab.hosts() {
        let (own, dir) = (host.v4().to_string(), host.dir().join("bird"));
        router += &block("/etc/bird/bird.conf on the router")?
            .replace("192.0.2.11", &own)
            .replace("ns1", &host.name());
        programs.push(bird(
            host.netns(),
            &dir,
            &block("/etc/bird/bird.conf")?.replace("192.0.2.11", &own),
        )?);
        programs.push(announce(host, &dir)?);
    }
    programs.push(bird(lab.router(), &lab.dir().join("router"), &router)?);
    let routed_via = |wanted: [bool; 2]| {
        lab.wait_until("the router has the expected next hops", PATIENCE, || {
            let route = lab.router().ip(&format!("route show {}", addr::VIP4))?;
            ensure!(
                [1, 2].map(|n| route.contains(&format!("via {} ", lab.host(n).v4()))) == wanted,
                "{route}"
            );
            Ok(true)
        })
    };
    routed_via([true, true])?;
    lab.wait_served("through both hosts", &["h1", "h2"])?;
    ensure!(lab.host(1).onemac(&["drain"])?.code == 0);
    routed_via([false, true])?;
    lab.wait_served("through h2", &["h2"]).map(drop)
}
