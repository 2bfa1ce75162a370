//! Tests that local clients on a cluster host can connect to a VIP and reach a host that serves it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, addr, fetch_tcp, query_udp};

use crate::host_setup::routed_container;

const SHARED: u16 = 9000;
const SINGLE: u16 = 9001;

/// A connection from a local client on a host, together with the name of the host that serves it.
struct LocalConnection {
    stream: BufReader<TcpStream>,
    by: String,
}

impl LocalConnection {
    fn open(host: &Host, vip: IpAddr, port: u16) -> Result<Self> {
        let to = SocketAddr::new(vip, port);
        let stream = host
            .netns()
            .within(|| Ok(TcpStream::connect_timeout(&to, Duration::from_secs(5))?))?;
        let own: [IpAddr; 2] = [host.v4().into(), host.v6().into()];
        ensure!(
            own.contains(&stream.local_addr()?.ip()),
            "{} asks from {}",
            host.name(),
            stream.local_addr()?
        );
        stream.set_read_timeout(Some(PATIENCE))?;
        let mut asked = Self {
            stream: BufReader::new(stream),
            by: String::new(),
        };
        asked.stream.read_line(&mut asked.by)?;
        asked.by.truncate(asked.by.trim_end().len());
        Ok(asked)
    }

    fn ensure_alive(&mut self) -> Result<()> {
        writeln!(self.stream.get_mut(), "1000")?;
        Ok(self.stream.read_exact(&mut [0; 1000])?)
    }
}

#[test]
#[ignore = "needs root"]
fn local_clients_reach_serving_host_and_keep_connections() -> Result<()> {
    let plan = plan_with_check_through_vip();
    let lab = Lab::build(&plan)?;
    let before = routing_state(lab.host(1))?;
    let mut servers = Vec::new();
    for host in lab.hosts() {
        servers.push((host.start_server(SHARED)?, host.start_server(SINGLE)?));
    }
    lab.start_agents()?;
    lab.wait_settled()?;
    let vips: [IpAddr; 2] = [addr::VIP4.into(), addr::VIP6.into()];
    let all_get = |port: u16, by: &dyn Fn(&Host) -> String| {
        lab.wait_until("own programs to get the host that serves", PATIENCE, || {
            let gets = |host: &Host, vip: IpAddr| {
                let any: IpAddr = if vip.is_ipv4() {
                    Ipv4Addr::UNSPECIFIED.into()
                } else {
                    Ipv6Addr::UNSPECIFIED.into()
                };
                let datagram = query_udp(
                    host.netns(),
                    any,
                    (vip, port).into(),
                    100,
                    Duration::from_secs(2),
                );
                datagram.is_ok_and(|(name, _)| name == by(host))
                    && LocalConnection::open(host, vip, port)
                        .is_ok_and(|asked| asked.by == by(host))
            };
            Ok(lab
                .hosts()
                .iter()
                .all(|host| vips.iter().all(|vip| gets(host, *vip))))
        })
    };
    all_get(SINGLE, &|_| "h1".into())?;
    all_get(SHARED, &Host::name)?;

    // Existing connections stay on their original host, including connections from a host to
    // itself.
    let mut lines = Vec::new();
    for host in lab.hosts() {
        for vip in vips {
            lines.push((LocalConnection::open(host, vip, SINGLE)?, "single"));
            lines.push((LocalConnection::open(host, vip, SHARED)?, "shared"));
        }
    }
    let drained = lab.host(2).onemac(&["drain", "--host", "h1"])?;
    ensure!(drained.code == 0, "{drained:?}");
    all_get(SINGLE, &|_| "h2".into())?;
    for (line, what) in &mut lines {
        ensure!(
            line.ensure_alive().is_ok(),
            "a {what} connection to {} broke",
            line.by
        );
    }

    // When the local server is down, another host serves the local clients. The health check must
    // still detect both the failure and the recovery.
    let third = servers.pop();
    drop(third);
    lab.wait_until("h3 to ask another host", PATIENCE, || {
        Ok(LocalConnection::open(lab.host(3), vips[0], SHARED).is_ok_and(|asked| asked.by == "h2"))
    })?;
    servers.push((
        lab.host(3).start_server(SHARED)?,
        lab.host(3).start_server(SINGLE)?,
    ));
    lab.wait_until("h3 to ask itself again", PATIENCE, || {
        Ok(LocalConnection::open(lab.host(3), vips[0], SHARED).is_ok_and(|asked| asked.by == "h3"))
    })?;

    drop(lines);
    lab.host(1).kill_agent();
    let clean = lab.host(1).onemac(&["clean"])?;
    ensure!(clean.code == 0, "{clean:?}");
    let after = routing_state(lab.host(1))?;
    ensure!(before == after, "before:\n{before}\nafter:\n{after}");
    Ok(())
}

fn routing_state(host: &Host) -> Result<String> {
    let told = [
        "-4 rule",
        "-6 rule",
        "-4 route show table all",
        "-6 route show table all",
        "neigh show nud permanent",
    ];
    told.iter()
        .map(|words| {
            host.netns()
                .run("ip", &words.split(' ').collect::<Vec<_>>())
        })
        .collect()
}

fn plan_with_check_through_vip() -> Plan {
    let mut plan = Plan::hosts(3).lease("3s");
    // The check command connects to the VIP, and must reach the server on its own host.
    let asks = format!("exec 3<>/dev/tcp/{}/{SHARED}", addr::VIP4);
    plan.config.more = format!(
        "services:\n  - {{ name: web, ports: [{SHARED}], protocols: [tcp, udp], check: {{ type: exec, command: [/bin/bash, -c, {asks:?}] }} }}\n  \
         - {{ name: db, ports: [{SINGLE}], protocols: [tcp, udp], mode: single, hosts: [h1, h2, h3] }}\n"
    );
    plan
}

/// systemd-networkd does this whenever it configures the interface.
#[test]
#[ignore = "needs root"]
fn standby_reaches_active_host_without_the_service_interfaces_routes() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = "services: [{ name: default, mode: single, preempt: true }]\n".into();
    let lab = Lab::build(&plan)?;
    let standby = lab.host(2);
    let _servers = [
        lab.host(1).start_server(SINGLE)?,
        standby.start_server(SINGLE)?,
    ];
    lab.start_agents()?;
    lab.wait_settled()?;

    // The agent restores the routes within a second, so a single attempt could be too late.
    for _ in 0..5 {
        for (version, vip) in [("-4", IpAddr::V4(addr::VIP4)), ("-6", addr::VIP6.into())] {
            let flush = format!("{version} route flush table local proto 147 dev eth0");
            standby
                .netns()
                .run("ip", &Vec::from_iter(flush.split(' ')))?;
            ensure!(LocalConnection::open(standby, vip, SINGLE)?.by == "h1");
        }
    }

    // networkd also removes the host's own address for a moment.
    let own_address = format!("{}/24 dev eth0", standby.v4());
    standby.netns().ip(&format!("addr del {own_address}"))?;
    for _ in 0..10 {
        let outcome = standby.netns().ip(&format!("route get {}", addr::VIP4))?;
        ensure!(
            !outcome.contains(&format!("src {} ", addr::VIP4)),
            "{outcome}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    standby.netns().ip(&format!("addr add {own_address}"))?;

    // A restored fallback must not hide the route on the service interface.
    let lookup = format!("route get fibmatch {}", addr::VIP4);
    let fallback = "table local proto 147 dev onemac0";
    let is_repaired = || {
        let has_fallback = !standby
            .netns()
            .ip(&format!("route show {fallback}"))?
            .is_empty();
        anyhow::Ok(has_fallback && standby.netns().ip(&lookup)?.contains("dev eth0"))
    };
    lab.wait_until("the route to be back", PATIENCE, is_repaired)?;
    standby.netns().ip(&format!("route flush {fallback}"))?;
    lab.wait_until("the fallback to be back", PATIENCE, is_repaired)
        .map(drop)
}

/// A UDP server that replies on the interface on which each datagram arrived, as OpenVPN's
/// `multihome` option does.
const MULTIHOME_SERVER: &str = "import socket
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.setsockopt(0, 8, 1)
s.bind(('0.0.0.0', 9002))
while True:
    data, (info,), _, client = s.recvmsg(100, 100)
    s.sendmsg([b'here %d' % len(data)], [info], 0, client)";

#[test]
#[ignore = "needs root"]
fn local_clients_keep_routes_and_reach_single_writer() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    let vips = [
        IpAddr::V4(addr::VIP4),
        Ipv4Addr::from(u32::from(addr::VIP4) + 1).into(),
    ];
    plan.config.vips.push(vips[1]);
    plan.config.more = format!(
        "services:\n  - {{ name: web, ports: [{SHARED}] }}\n  \
         - {{ name: db, ports: [{SINGLE}], mode: single, hosts: [h1, h2], cut_connections: true }}\n"
    );
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    let mut servers = Vec::new();
    for host in lab.hosts() {
        servers.push((host.start_server(SHARED)?, host.start_server(SINGLE)?));
    }
    let mut by_device = host
        .netns()
        .command("python3")
        .args(["-c", MULTIHOME_SERVER])
        .spawn()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let gets = |port: u16, by: &str| {
        lab.wait_until("own programs to get the host that serves", PATIENCE, || {
            Ok(vips.iter().all(|vip| {
                LocalConnection::open(host, *vip, port).is_ok_and(|asked| asked.by == by)
            }))
        })
    };
    let answers_by_device = || {
        lab.wait_until("an answer by the device that was asked", PATIENCE, || {
            let ask = |vip| {
                let any = Ipv4Addr::UNSPECIFIED.into();
                query_udp(
                    host.netns(),
                    any,
                    (vip, 9002).into(),
                    10,
                    Duration::from_secs(1),
                )
            };
            Ok(vips.iter().all(|vip| ask(*vip).is_ok()))
        })
    };
    gets(SHARED, "h1")?;
    gets(SINGLE, "h1")?;
    answers_by_device()?;

    // The agent restores routes that other programs remove, and installs no routing rules.
    let rules = || host.netns().run("ip", &["rule"]);
    let before = rules()?;
    ensure!(
        before.lines().count() == 3,
        "more rules than the kernel's own:\n{before}"
    );
    for _ in 0..2 {
        host.netns().ip("route flush table local proto 147")?;
        lab.wait_until("the routes to be back", PATIENCE, || {
            Ok(host
                .netns()
                .ip("route show table local proto 147")?
                .lines()
                .count()
                == 2 * vips.len())
        })?;
    }
    lab.wait_settled()?;
    gets(SHARED, "h1")?;
    answers_by_device()?;
    let after = rules()?;
    ensure!(before == after, "before:\n{before}\nafter:\n{after}");

    ensure_containers_follow_the_writer(&lab, host, &vips)?;
    by_device.kill()?;
    by_device.wait()?;
    Ok(())
}

/// Without forwarding, containers can reach only the server on their own host, and only while
/// that host is serving.
fn ensure_containers_follow_the_writer(lab: &Lab, host: &Host, vips: &[IpAddr]) -> Result<()> {
    let mut containers = Vec::new();
    for host in lab.hosts() {
        let container = routed_container(lab, host)?;
        containers.push((host.name(), container));
    }
    let containers_reach = |port: u16, hosts: &[&str]| {
        lab.wait_until(
            &format!("the containers of {hosts:?} alone to reach port {port}"),
            PATIENCE,
            || {
                let connect = || {
                    Ok(TcpStream::connect_timeout(
                        &(vips[0], port).into(),
                        Duration::from_secs(1),
                    )?)
                };
                let reach = containers
                    .iter()
                    .filter(|(_, container)| container.within(connect).is_ok());
                Ok(reach.map(|(host, _)| host).eq(hosts))
            },
        )
    };
    containers_reach(SHARED, &["h1", "h2"])?;

    // Once its agent is gone, a host must stop writing to its local database.
    let writer = LocalConnection::open(host, vips[0], SINGLE)?.by;
    let other = lab
        .hosts()
        .iter()
        .map(Host::name)
        .find(|name| *name != writer)
        .unwrap_or_default();
    containers_reach(SINGLE, &[&writer])?;
    let host = lab.host_named(&writer)?;
    host.kill_agent();
    lab.wait_until("own programs to leave the former writer", PATIENCE, || {
        Ok(LocalConnection::open(host, vips[0], SINGLE).is_ok_and(|asked| asked.by == other))
    })?;
    containers_reach(SINGLE, &[&other])?;
    ensure!(
        LocalConnection::open(host, vips[0], SHARED)?.by == writer,
        "the server beside it still answers"
    );
    Ok(())
}

/// Without an address of its own, a host's programs connect from the VIP, as its health checks do.
#[test]
#[ignore = "needs root"]
fn unplugged_host_without_an_address_is_no_second_writer() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = format!(
        "services:\n  - {{ name: db, ports: [1-65535], protocols: [tcp, udp], mode: single, \
         hosts: [h1, h2], preempt: true, cut_connections: true, check: [{{ type: tcp, port: \
         {SINGLE} }}, {{ type: udp, port: {SINGLE}, send: '71', reply: any }}] }}\n"
    );
    let lab = Lab::build(&plan)?;
    let _servers = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(SINGLE))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    let replies = |host: &Host| {
        let mut count = 0;
        for vip in [IpAddr::V4(addr::VIP4), IpAddr::V6(addr::VIP6)] {
            let (to, limit) = ((vip, SINGLE).into(), Duration::from_millis(500));
            count += usize::from(fetch_tcp(host.netns(), vip, to, 1, limit).is_ok());
            count += usize::from(query_udp(host.netns(), vip, to, 1, limit).is_ok());
        }
        count
    };
    lab.wait_until("h1 to serve itself", PATIENCE, || {
        Ok(replies(lab.host(1)) == 4)
    })?;
    lab.wait_until("the standby's checks to pass", PATIENCE, || {
        let status = lab.host(2).status()?;
        Ok(status["services"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|it| it["name"] == "db" && it["healthy"] == true))
    })?;
    lab.host(1).set_cable(false)?;
    lab.host(1).netns().ip("addr flush dev eth0")?;
    lab.wait_until("h2 to serve itself", PATIENCE, || {
        Ok(replies(lab.host(2)) == 4)
    })?;
    ensure!(replies(lab.host(1)) == 0);
    Ok(())
}
