//! Runs the ECMP recipe of docs/how-to/relay-mode.md with Debian's BIRD.

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Lab, Process, addr, binary};

use super::{PATIENCE, plan};
use crate::network::anycast::bird;

const PAGE: &str = include_str!("../../../../docs/how-to/relay-mode.md");

/// Returns the code block in the page that starts with this comment.
fn block(comment: &str) -> Result<&'static str> {
    let block = PAGE
        .split_once(comment)
        .and_then(|(_, rest)| rest.split_once("\n```"));
    block
        .map(|(block, _)| block)
        .with_context(|| format!("the page has no block for {comment}"))
}

#[test]
#[ignore = "needs root"]
fn bird_announces_the_vip_while_the_host_serves() -> Result<()> {
    let lab = Lab::start(&plan(2))?;
    let mut programs = Vec::new();
    let mut router = "router id 192.0.2.1;\nprotocol device {}\nprotocol kernel { merge paths on; ipv4 { export all; }; }\n"
        .to_owned();
    for host in lab.hosts() {
        let (own, dir) = (host.v4().to_string(), host.dir().join("bird"));
        router += &format!(
            "protocol bgp {{ local 192.0.2.1 as 65000; neighbor {own} as 65001; passive; ipv4 {{ \
             import all; export none; }}; }}\n"
        );
        programs.push(bird(
            host.netns(),
            &dir,
            &block("# /etc/bird/bird.conf on ns1")?.replace("192.0.2.11", &own),
        )?);
        let status = format!(
            "'{}' status --run-dir {}",
            binary()?.display(),
            host.run_dir().display()
        );
        let birdc = format!("birdc -s {}", dir.join("bird.ctl").display());
        let script = block("# /usr/local/sbin/announce-vip")?
            .replace("onemac status", &status)
            .replace("birdc", &birdc);
        let mut command = host.netns().command("sh");
        command.args(["-c", &script]);
        programs.push(Process::start(
            command,
            "announce",
            &dir.join("announce.log"),
            false,
        )?);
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
