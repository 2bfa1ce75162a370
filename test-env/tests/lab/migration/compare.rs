//! Runs each setup under keepalived and, after import, under onemac, and checks at every stage which
//! host serves, and which hosts show the VIPs on which interface.
//!
//! Each setup has two tests. `keepalived` verifies the expectations themselves, and `onemac` the
//! import.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;
use std::{fs, io, thread};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, Process, Server, addr, binary};

use super::probe::{PORT, Probe};
use super::setups::{self, Clients, Fault, Setup};
use super::{
    Placement, Program, config_path, ensure_shown, read_template, start_keepalived, write_config,
};

/// The port that the setups' scripts probe.
const HEALTH_PORT: u16 = 9001;
const ECHO_PORT: u16 = 9002;

macro_rules! tests {
    ($($name:ident)*) => {
        const TESTED: &[&str] = &[$(stringify!($name)),*];
        $(mod $name {
            #[test]
            #[ignore = "needs root"]
            fn keepalived() -> anyhow::Result<()> {
                super::run(stringify!($name), super::Program::Keepalived)
            }

            #[test]
            #[ignore = "needs root"]
            fn onemac() -> anyhow::Result<()> {
                super::run(stringify!($name), super::Program::Onemac)
            }
        })*
    };
}

tests! {
    added_weights crossed database dual_stack equal_priorities gateway gateway_script group_weight
    interface_and_script master_backup master_with_low_priority missing_script negative_weight
    no_shebang nopreempt
    nopreempt_on_master notify notify_general notify_on_master_only notify_repeated notify_sync_group
    one_failure own_real_server owner_weight positive_weight preempt_delay reversed_script script script_below
    script_on_master_only second_preferred second_subnet shared_file shared_file_parameters stops_keepalived
    sync_group three_nodes track_interface two_scripts unicast virtual_mac virtual_routes
    virtual_routes_mtu
    weight_in_sync_group weight_on_one_member weight_too_small weight_with_nopreempt weighted_interface
}

#[test]
fn every_setup_has_its_tests() {
    let mut names: Vec<String> = setups::all()
        .iter()
        .map(|setup| setup.name.replace('-', "_"))
        .collect();
    names.sort();
    assert_eq!(names, TESTED);
}

fn run(test: &str, program: Program) -> Result<()> {
    let setup = &setups::all()
        .into_iter()
        .find(|it| it.name == test.replace('_', "-"))
        .context("no such setup")?;
    let lab = build_lab(setup, program)?;
    let probe = Probe::new(&lab, setup.clients)?;
    let mut stages = if program == Program::Onemac {
        setup.onemac
    } else {
        setup.keepalived
    }
    .split(' ');
    let mut notified = setup.notified.split_whitespace();
    // Waits for the next stage, and returns the index of the host that serves the first VIP.
    let mut expect = |stage: &str, nodes: &[Node]| {
        let expected = stages.next().context("too few stages")?;
        probe.wait_for(expected, stage)?;
        lab.wait_until(&format!("the VIPs' places {stage}"), PATIENCE, || {
            ensure_placed(nodes, &probe.vips(), expected, setup.placement(program))?;
            Ok(true)
        })?;
        notified
            .next()
            .map_or(Ok(()), |states| wait_for_scripts(&lab, states, stage))?;
        anyhow::Ok(
            lab.hosts()
                .iter()
                .position(|host| expected.starts_with(&host.name()))
                .unwrap_or(0),
        )
    };

    // h1 boots first, because without preemption a simultaneous start is a race.
    let mut nodes = Vec::new();
    for host in lab.hosts() {
        nodes.push(Node::start(host, setup, program)?);
        lab.wait_until("a host serves", PATIENCE, || {
            Ok(!probe
                .serving_hosts(Duration::from_millis(300))
                .contains('-'))
        })?;
    }
    let settle = || {
        if program == Program::Onemac {
            lab.wait_settled().map(drop)
        } else {
            Ok(())
        }
    };
    settle()?;
    let mut active = expect("at the start", &nodes)?;
    if setup.fails_once {
        start_echo_server(&lab)?;
        survive_one_failure(&lab)?;
    }
    if let Some(route) = setup.route {
        wait_for_route_on_active_host(&lab, route)?;
    }
    if let Some(fault) = setup.fault {
        let first = active;
        for (stage, on_first, healthy) in [
            ("after the check failed on the active host", true, false),
            ("after the check failed on all hosts", false, false),
            ("after the other hosts recovered", false, true),
            ("after all hosts recovered", true, true),
        ] {
            for (_, node) in nodes
                .iter_mut()
                .enumerate()
                .filter(|(index, _)| (*index == first) == on_first)
            {
                node.set_health(fault, healthy)?;
            }
            active = expect(stage, &nodes)?;
        }
    }
    let host = nodes[active].host;
    nodes.swap_remove(active).power_off()?;
    expect("after the power cut", &nodes)?;
    nodes.push(Node::power_on(host, setup, program)?);
    settle()?;
    expect("after the host booted again", &nodes).map(drop)
}

fn build_lab(setup: &Setup, program: Program) -> Result<Lab> {
    let lab = Lab::build(&Plan {
        gossip_network: true,
        ..Plan::hosts(setup.hosts)
    })?;
    let template = read_template(setup.name)?;
    lab.hosts()
        .iter()
        .enumerate()
        .try_for_each(|(index, host)| write_config(host, index, &template))?;
    if program == Program::Onemac {
        import(
            &lab,
            setup,
            template.contains("\n@") || template.contains(" @"),
        )?;
    }
    Ok(lab)
}

/// Checks where the running hosts show the VIPs. `serving` names the host of each, as in `h1+h2`.
fn ensure_placed(
    nodes: &[Node],
    vips: &[IpAddr],
    serving: &str,
    placement: Placement,
) -> Result<()> {
    for (vip, master) in vips.iter().zip(serving.split('+')) {
        for Node { host, .. } in nodes {
            ensure_shown(host, *vip, placement.interface(host.name() == master))?;
        }
    }
    Ok(())
}

fn start_echo_server(lab: &Lab) -> Result<()> {
    let listener = lab
        .host(1)
        .netns()
        .within(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, ECHO_PORT))?))?;
    thread::spawn(move || {
        listener
            .accept()
            .and_then(|(stream, _)| io::copy(&mut &stream, &mut &stream))
    });
    Ok(())
}

fn wait_for_route_on_active_host(lab: &Lab, route: &str) -> Result<()> {
    let has_route = |host: &Host| anyhow::Ok(host.netns().ip("route")?.contains(route));
    let is_on_active = || Ok(has_route(lab.host(1))? && !has_route(lab.host(2))?);
    lab.wait_until(
        "only the active host to have the route",
        PATIENCE,
        is_on_active,
    )?;
    Ok(())
}

/// Waits until each host's notify scripts have recorded the expected state, which they store as the
/// alias of `lo`.
fn wait_for_scripts(lab: &Lab, states: &str, stage: &str) -> Result<()> {
    let have_run = || {
        for (host, state) in lab
            .hosts()
            .iter()
            .zip(states.chars())
            .filter(|(_, state)| *state != '?')
        {
            let link = host.netns().ip("link show lo")?;
            ensure!(
                link.contains(&format!("alias {state}")),
                "{}: {link}",
                host.name()
            );
        }
        Ok(true)
    };
    lab.wait_until(
        &format!("the scripts to record `{states}` {stage}"),
        PATIENCE,
        have_run,
    )
    .map(drop)
}

/// Imports the nodes' files, checks the exit code, fills in the hosts' addresses, and follows the
/// note's advice.
pub fn import(lab: &Lab, setup: &Setup, is_shared_file: bool) -> Result<()> {
    let files =
        lab.hosts()
            .iter()
            .map(config_path)
            .take(if is_shared_file { 1 } else { usize::MAX });
    let output = Command::new(binary()?)
        .args(["import", "keepalived"])
        .args(setup.options)
        .args(files)
        .output()?;
    let (yaml, notes) = (
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    );
    let is_named = |note| {
        notes
            .lines()
            .any(|line| !line.starts_with("review: ") && line.contains(note))
    };
    let code = output.status.code();
    ensure!(
        code == Some(setup.note.is_some().into()) && setup.note.is_none_or(is_named),
        "import: {code:?}\n{notes}"
    );
    let fill = |yaml: String, host: &Host| {
        yaml.replace(
            &format!("ADDRESS-OF-{}", host.name()),
            &host.v4().to_string(),
        )
    };
    let yaml = (setup.advice)(lab.hosts().iter().fold(yaml, fill), &notes);
    lab.hosts()
        .iter()
        .try_for_each(|host| Ok(fs::write(host.config_path(), &yaml)?))
}

/// Makes the check on the active host fail for exactly one run, and verifies that a connection and
/// the roles survive that.
fn survive_one_failure(lab: &Lab) -> Result<()> {
    let host = lab.host(1).netns();
    let mut stream = lab
        .clients()
        .within(|| Ok(TcpStream::connect((addr::VIP4, ECHO_PORT))?))?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    host.ip("link set lo alias UNCHANGED\nlink add fail-once type bridge")?;
    lab.wait_until("the script to fail", PATIENCE, || {
        Ok(host.ip("link show fail-once").is_err())
    })?;
    for _ in 0..12 {
        thread::sleep(Duration::from_millis(500));
        stream
            .write_all(b"x")
            .and_then(|()| stream.read_exact(&mut [0]))
            .context("the connection has broken")?;
    }
    wait_for_scripts(lab, "UB", "after one failed run of the script")
}

/// A running host.
struct Node<'a> {
    host: &'a Host,
    keepalived: Option<Process>,
    health: Option<Server>,
    _server: Server,
}

impl<'a> Node<'a> {
    fn start(host: &'a Host, setup: &Setup, program: Program) -> Result<Self> {
        let mut node = Self::prepare(host, setup)?;
        match program {
            Program::Keepalived => node.keepalived = Some(start_keepalived(host)?),
            Program::Onemac => host.start_agent()?,
        }
        Ok(node)
    }

    fn prepare(host: &'a Host, setup: &Setup) -> Result<Self> {
        if setup.clients == Clients::Lan {
            host.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
            let nat = "table ip nat { chain out { type nat hook postrouting priority srcnat; \
                       oifname eth1 masquerade; }; }";
            host.netns().run("nft", &[nat])?;
        }
        let any = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let _server = Server::start(host.netns(), &host.name(), &any, PORT)?;
        let mut node = Node {
            host,
            keepalived: None,
            health: None,
            _server,
        };
        node.set_health(Fault::Service, true)?;
        Ok(node)
    }

    fn set_health(&mut self, fault: Fault, healthy: bool) -> Result<()> {
        match fault {
            Fault::Uplink => self.host.set_gossip_cable(healthy)?,
            Fault::Service => {
                let start = || {
                    Server::start(
                        self.host.netns(),
                        "ok",
                        &[Ipv4Addr::LOCALHOST.into()],
                        HEALTH_PORT,
                    )
                };
                self.health = healthy.then(start).transpose()?;
            }
        }
        Ok(())
    }

    /// Powers the host off. The links go down before keepalived exits, so that it cannot notify its
    /// peers.
    fn power_off(self) -> Result<()> {
        self.host.power_off()
    }

    fn power_on(host: &'a Host, setup: &Setup, program: Program) -> Result<Self> {
        if program == Program::Onemac {
            host.power_on()?;
            return Self::prepare(host, setup);
        }
        // A new interface has none of the addresses that keepalived left behind.
        host.remove_nic()?;
        host.add_nic(None)?;
        host.set_gossip_cable(true)?;
        Self::start(host, setup, program)
    }
}
