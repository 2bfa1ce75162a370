//! Tests the note about servers that could not bind a VIP at the next boot.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, Plan, PrivateDirs, addr};
use socket2::{Domain, Socket, Type};

use super::{Findings, Level, PORT, commands_in};

const NOTE: &str = "will fail to bind it at the next boot";

#[derive(PartialEq, Eq)]
enum Binding {
    Plain,
    Free,
}

fn listen(host: &Host, address: IpAddr, binding: Binding) -> Result<Socket> {
    let address = SocketAddr::new(address, PORT);
    host.netns().within(|| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        match address {
            SocketAddr::V4(_) => socket.set_freebind_v4(binding == Binding::Free)?,
            SocketAddr::V6(_) => socket.set_freebind_v6(binding == Binding::Free)?,
        }

        socket.bind(&address.into())?;
        socket.listen(1)?;
        Ok(socket)
    })
}

fn start_single_host(services: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(1);
    plan.config.more = format!("services: [{services}]\n");
    let lab = Lab::build(&plan)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(lab)
}

#[test]
#[ignore = "needs root"]
fn server_on_a_vip_is_noted_until_it_can_bind_without_the_agent() -> Result<()> {
    let lab = start_single_host("{ name: web, ports: [9000] }")?;
    let host = lab.host(1);
    let files = PrivateDirs::new(host, &["/etc/sysctl.d"])?;

    for vip in [IpAddr::from(addr::VIP4), addr::VIP6.into()] {
        let server = listen(host, vip, Binding::Free)?;
        Findings::of_running_agent(host)?.ensure(NOTE, Level::Absent)?;
        drop(server);

        let _server = listen(host, vip, Binding::Plain)?;
        let findings = Findings::of_running_agent(host)?;
        findings.ensure(NOTE, Level::Note)?;

        let command = commands_in(findings.advice(NOTE)?, "echo").concat();
        files.run("sh", &["-ec", &command])?;
        Findings::of_running_agent(host)?.ensure(NOTE, Level::Absent)?;
    }

    let saved = files.run("sh", &["-ec", "cat /etc/sysctl.d/*.conf"])?;
    ensure!(
        saved == "net.ipv4.ip_nonlocal_bind=1\nnet.ipv6.ip_nonlocal_bind=1\n",
        "{saved}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn only_a_hook_that_starts_the_server_removes_the_note() -> Result<()> {
    let program = std::fs::read_to_string("/proc/self/comm")?;

    for (verb, expected) in [("reload", Level::Note), ("start", Level::Absent)] {
        // The doctor reads this as a call of systemctl, but it does nothing.
        let command = format!("/bin/true, systemctl, {verb}, {}", program.trim());
        let hook = format!("{{ when: [active], command: [{command}] }}");
        let lab = start_single_host(&format!(
            "{{ name: default, mode: single, role_hooks: [{hook}] }}"
        ))?;

        let _server = listen(lab.host(1), addr::VIP4.into(), Binding::Plain)?;
        Findings::of_running_agent(lab.host(1))?.ensure(NOTE, expected)?;
    }
    Ok(())
}
