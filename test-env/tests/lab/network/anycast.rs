//! Anycast across segments, as described in docs/how-to/bgp.md. Two clusters, each with its
//! own router, announce the same address over BGP, using Debian's bird and the configuration from
//! that page. A client behind a third router is served by the nearer cluster for as long as it is
//! up.

use std::fs;
use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Netns, PATIENCE, Plan, Process, addr, binary};
use onemac_testkit::command;

const PAGE: &str = include_str!("../../../../docs/how-to/bgp.md");
/// The address that both clusters serve. It is outside both segments' subnets.
const ANYCAST: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 53);
/// The file with which the operator withdraws the route.
const WITHDRAW_FILE: &str = "/etc/bird/withdraw";
/// Address of the client behind the router that connects the segments.
const CLIENT: &str = "100.64.0.1";

/// Returns the code block in the page that is labelled with `file`.
pub fn block(file: &str) -> Result<&'static str> {
    let rest = PAGE.split_once(&format!(" {file}\n")).map(|(_, rest)| rest);
    let block = rest
        .and_then(|rest| rest.split_once("\n```"))
        .map(|(block, _)| block);
    block.with_context(|| format!("docs/how-to/bgp.md has no block for {file}"))
}

pub fn bird(machine: &Netns, dir: &std::path::Path, configuration: &str) -> Result<Process> {
    fs::create_dir_all(dir)?;
    let (file, socket) = (dir.join("bird.conf"), dir.join("bird.ctl"));
    fs::write(&file, configuration)?;
    let mut command = machine.command("bird");
    command
        .arg("-f")
        .arg("-c")
        .arg(&file)
        .arg("-s")
        .arg(&socket)
        .arg("-P")
        .arg(dir.join("bird.pid"));
    Process::start(command, "bird", &dir.join("bird.log"), false)
}

/// One segment, consisting of a lab and the processes that announce its route.
struct Segment {
    lab: Lab,
    _programs: Vec<Process>,
}

impl Segment {
    /// Starts announcing the cluster over BGP. `number` is its port on the router that connects the
    /// segments.
    fn announced(lab: Lab, name: &str, number: u8, between: &Netns) -> Result<Self> {
        let (router, near, far) = (
            lab.router(),
            format!("10.9.{number}.1"),
            format!("10.9.{number}.2"),
        );
        between.ip(&format!(
            "link add up{number} type veth peer name wan netns {}\nlink set up{number} up\naddr \
             add {far}/24 dev up{number}",
            router.name()
        ))?;
        router.ip(&format!(
            "link set wan up\naddr add {near}/24 dev wan\nroute add {CLIENT}/32 via {far}"
        ))?;
        let mut programs = Vec::new();
        let mut sessions = String::new();
        for host in lab.hosts() {
            host.set_nameserver_answer(name)?;
            let own = host.v4().to_string();
            sessions += &block("/etc/bird/bird.conf on the router")?
                .replace("192.0.2.11", &own)
                .replace("ns1", &host.name());
            let dir = host.dir().join("bird");
            let text = block("/etc/bird/bird.conf")?
                .replace("192.0.2.11", &own)
                .replace("route 192.0.2.53", &format!("route {ANYCAST}"));
            programs.push(bird(host.netns(), &dir, &text)?);
            programs.push(announce(host, &dir)?);
        }
        let routing = format!(
            "router id 192.0.2.1;\nprotocol device {{}}\nprotocol kernel {{ ipv4 {{ export all; }}; }}\n{sessions}\n\
             protocol bgp upstream {{ local {near} as 65010; neighbor {far} as 65000; ipv4 {{ import none; export all; \
             next hop self; }}; }}\n"
        );
        programs.push(bird(router, &lab.dir().join("router"), &routing)?);
        Ok(Self {
            lab,
            _programs: programs,
        })
    }
}

/// Runs the announcement script from the page, where it is started by a systemd unit.
pub fn announce(host: &Host, dir: &std::path::Path) -> Result<Process> {
    let program = format!(
        "'{}' status --run-dir {}",
        binary()?.display(),
        host.run_dir().display()
    );
    let birdc = format!("birdc -s {}", dir.join("bird.ctl").display());
    let script = block("/usr/local/sbin/announce-vip")?
        .replace("onemac status", &program)
        .replace("birdc", &birdc)
        .replace(
            WITHDRAW_FILE,
            &host.dir().join("withdraw").display().to_string(),
        );
    let mut command = host.netns().command("sh");
    command.args(["-c", &script]);
    Process::start(command, "announce", &dir.join("announce.log"), false)
}

#[test]
#[ignore = "needs root"]
fn anycast_route_is_withdrawn_when_cluster_stops_serving() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.vips.push(ANYCAST.into());
    let labs = (Lab::start(&plan)?, Lab::start(&plan)?);
    let between = Netns::create(&format!("{}between", labs.0.prefix()))?;
    between.sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv4.conf.all.rp_filter", "0"),
    ])?;
    between.ip(&format!("addr add {CLIENT}/32 dev lo"))?;
    let near = Segment::announced(labs.0, "near", 1, &between)?;
    let _far = Segment::announced(labs.1, "far", 2, &between)?;
    let upstream = |name: &str, number: u8, preference: u32| {
        format!(
            "protocol bgp {name} {{ local 10.9.{number}.2 as 65000; neighbor 10.9.{number}.1 as \
             65010; ipv4 {{ export none; import filter {{ bgp_local_pref = {preference}; accept; \
             }}; }}; }}\n"
        )
    };
    let text = format!(
        "router id {CLIENT};\nprotocol device {{}}\nprotocol kernel {{ ipv4 {{ export all; }}; }}\n{}{}",
        upstream("near", 1, 200),
        upstream("far", 2, 100)
    );
    let _bird = bird(&between, &near.lab.dir().join("between"), &text)?;

    let served_by = |name: &str, when: &str| {
        near.lab
            .wait_until(&format!("{name} to answer {when}"), PATIENCE, || {
                let (at, words) = (
                    format!("@{ANYCAST}"),
                    ["example.org", "TXT", "+short", "+timeout=1", "+retry=0"],
                );
                let mut kdig = between.command("kdig");
                let said = command::run_command(kdig.args(["-b", CLIENT, &at]).args(words))?;
                ensure!(
                    said.contains(name),
                    "{said}; {}",
                    between.run("ip", &["route"])?
                );
                Ok(true)
            })
    };
    served_by("near", "at first")?;
    // The remaining host announces the same next hop, which is the segment's VIP.
    near.lab.host(1).stop_agent()?;
    near.lab.wait_settled()?;
    served_by("near", "with one host")?;
    near.lab.host(2).stop_agent()?;
    served_by("far", "when nobody serves in the nearer segment")?;
    let route = near
        .lab
        .router()
        .run("ip", &["route", "show", &ANYCAST.to_string()])?;
    ensure!(
        !route.contains(&addr::VIP4.to_string()),
        "still announced: {route}"
    );
    near.lab.host(1).start_agent()?;
    served_by("near", "when one of its hosts is back")?;

    let withdraw = near.lab.host(1).dir().join("withdraw");
    fs::write(&withdraw, "")?;
    served_by("far", "when the operator withdraws the route")?;
    fs::remove_file(&withdraw)?;
    served_by("near", "after the maintenance")?;

    // BIRD's default hold time is longer than this test waits.
    near.lab.host(1).power_off()?;
    served_by("far", "after a power cut").map(drop)
}
