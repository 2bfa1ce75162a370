//! Rehearses the cutover of an imported pair with `onemac doctor`.

use std::fs;
use std::net::TcpListener;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, addr, binary, known_phrase};

use super::probe::{PORT, Probe};
use super::setups::Clients;
use super::{config_path, read_template, start_keepalived, with_passing_check, write_config};

#[test]
#[ignore = "needs root"]
fn master_with_the_lower_priority_stays_active() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let (backup, master) = (lab.host(1), lab.host(2));
    let settings = "interface eth0\nmcast_src_ip 192.0.2.1[[1|2]]\nnotify_master \"ip link set lo \
                    alias promoted\"";
    for (index, host) in lab.hosts().iter().enumerate() {
        write_config(
            host,
            index,
            &read_template("nopreempt")?.replace("interface eth0", settings),
        )?;
    }
    let is_promoted =
        |host: &Host| anyhow::Ok(host.netns().ip("link show lo")?.contains("promoted"));
    let on_master = start_keepalived(master)?;
    lab.wait_until("h2 to become the master", PATIENCE, || is_promoted(master))?;
    let on_backup = start_keepalived(backup)?;
    lab.wait_until("keepalived to run on h1", PATIENCE, || {
        Ok(on_backup.log_tail(50).contains("BACKUP"))
    })?;

    // Only an import on the master can see that the priorities do not tell which node that is.
    rehearse(
        &lab,
        &import_on(&lab, backup)?,
        Some(&format!("the cutover would move {}", addr::VIP4)),
    )?;
    let config = import_on(&lab, master)?;
    rehearse(
        &lab,
        &config.replace("vips: [", "vips: [198.51.100.10/24, "),
        Some("no address of its own"),
    )?;
    for (script, problem) in [
        ("ip a | grep 192.0.2.", "searches the host's addresses"),
        ("pidof keepalived", "keepalived is running"),
    ] {
        rehearse(
            &lab,
            &format!("{config}    check: {{ type: exec, command: [/bin/sh, -c, '{script}'] }}\n"),
            Some(problem),
        )?;
    }
    rehearse(&lab, &config, None)?;
    for host in lab.hosts() {
        ensure_noted(
            host,
            "the VIPs are in use, as is expected while keepalived runs",
        )?;
    }

    for mut keepalived in [on_backup, on_master] {
        keepalived.signal(Signal::SIGTERM)?;
        keepalived.wait_exit(PATIENCE)?;
    }
    master.start_agent()?;
    backup.start_agent()?;
    lab.wait_settled()?;
    let _servers = [master.start_server(PORT)?, backup.start_server(PORT)?];
    Probe::new(&lab, Clients::Routed(&["192.0.2.53"]))?.wait_for("h2", "after the cutover")?;
    ensure!(!is_promoted(backup)?, "notify_master has run on the backup");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn finds_the_wrong_master_of_a_pair_with_addresses() -> Result<()> {
    const SEARCH: &str = "notify_master \"/bin/sh -c 'ip address | grep 192.0.2.53'\"";
    let lab = Lab::build(&Plan::hosts(2))?;
    let (backup, master) = (lab.host(1), lab.host(2));

    let settings = format!("interface eth0\nmcast_src_ip 192.0.2.1[[1|2]]\n{SEARCH}");
    let template = read_template("nopreempt")?.replace("interface eth0", &settings);
    for (index, host) in lab.hosts().iter().enumerate() {
        write_config(host, index, &with_passing_check(&template))?;
    }

    let _on_master = start_keepalived(master)?;
    lab.wait_until("h2 to become the master", PATIENCE, || {
        Ok(!master.interfaces_with(addr::VIP4.into())?.is_empty())
    })?;
    let on_backup = start_keepalived(backup)?;
    lab.wait_until("keepalived to run on h1", PATIENCE, || {
        Ok(on_backup.log_tail(50).contains("BACKUP"))
    })?;

    let problem = format!("the cutover would move {}", addr::VIP4);
    rehearse(&lab, &import_on(&lab, backup)?, Some(&problem))?;
    // The script's search for the VIP is no problem.
    rehearse(&lab, &import_on(&lab, master)?, None)
}

#[test]
#[ignore = "needs root"]
fn notes_a_blocked_server_until_the_service_lists_its_ports() -> Result<()> {
    const FIREWALL: &str = "table inet test { chain input { type filter hook input priority 0; \
                            tcp dport { 80, 81 } drop; }; }";
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);
    let _server = host
        .netns()
        .within(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
    let base = fs::read_to_string(host.config_path())?;
    let configure = |service| {
        fs::write(
            host.config_path(),
            format!("{base}services: [{{ {service} }}]\n"),
        )
    };

    // These are the forms that the importer writes.
    for service in [
        "name: default, mode: single",
        "name: web, ports: [1-65535], protocols: [tcp, udp]",
        "name: web, ports: [1-24, 26-65535], protocols: [tcp, udp]",
    ] {
        configure(service)?;
        host.netns().run("nft", &["flush ruleset"])?;
        ensure_noted(host, "will not warn if a firewall blocks service")?;

        host.netns().run("nft", &[FIREWALL])?;
        ensure_noted(host, "the firewall blocks 80/tcp of service")?;
    }

    configure("name: web, ports: [80], protocols: [tcp]")?;
    let output = host.onemac(&["doctor", &host.config_path().display().to_string()])?;
    ensure!(output.stdout.contains("every client of web"), "{output:?}");
    ensure!(
        !output.stdout.contains(known_phrase("will not warn")),
        "{output:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn notes_a_check_that_names_one_host() -> Result<()> {
    const NOTE: &str = "the check of service web names";
    let lab = Lab::build(&Plan::hosts(2))?;
    let (first, second) = (lab.host(1), lab.host(2));
    let netns = first.netns();
    netns.ip("address add 192.0.2.211/24 dev eth0")?;
    netns.ip("link add storage type veth peer name switch")?;
    netns.ip("address add 10.9.0.11/24 dev storage")?;

    let base = fs::read_to_string(first.config_path())?;
    let configure = |target: &str| {
        let check = format!("{{ type: exec, command: [/bin/true, 'http://{target}/'] }}");
        let config = format!("{base}services: [{{ name: web, ports: [80], check: {check} }}]\n");
        fs::write(first.config_path(), &config)?;
        fs::write(second.config_path(), &config)
    };

    for target in ["192.0.2.11", "h1"] {
        configure(target)?;
        ensure_noted(second, &format!("{NOTE} {target}, which is the host h1"))?;
        ensure_not_noted(first, NOTE)?;
    }

    // The config does not list these addresses, so only their owner can recognise them.
    for target in ["192.0.2.211", "10.9.0.11"] {
        configure(target)?;
        ensure_noted(first, &format!("{NOTE} {target}, which is this host's"))?;
    }

    for target in ["192.0.2.110", "127.0.0.1", &addr::VIP4.to_string()] {
        configure(target)?;
        ensure_not_noted(second, NOTE)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn notes_calico() -> Result<()> {
    const NOTE: &str = "IP_AUTODETECTION_METHOD";
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);
    ensure_not_noted(host, NOTE)?;

    for interface in ["cali0123456789a", "vxlan.calico"] {
        let netns = host.netns();
        netns.ip(&format!("link add {interface} type veth peer name pod"))?;
        ensure_noted(host, NOTE)?;
        netns.ip(&format!("link delete {interface}"))?;
    }
    Ok(())
}

/// Verifies that the rehearsal passes, and does not print this text.
fn ensure_not_noted(host: &Host, text: &str) -> Result<()> {
    let output = host.onemac(&["doctor", &host.config_path().display().to_string()])?;
    ensure!(
        output.code == 0 && !output.stdout.contains(text),
        "{}: did not expect `{text}`: {output:?}",
        host.name()
    );
    Ok(())
}

/// Verifies that the rehearsal passes, and prints this text.
fn ensure_noted(host: &Host, text: &str) -> Result<()> {
    let output = host.onemac(&["doctor", &host.config_path().display().to_string()])?;
    ensure!(
        output.code == 0 && output.stdout.contains(text),
        "{}: expected `{text}`: {output:?}",
        host.name()
    );
    Ok(())
}

fn import_on(lab: &Lab, host: &Host) -> Result<String> {
    let [first, second] = [1, 2].map(|number| config_path(lab.host(number)).display().to_string());
    host.netns().run(
        &binary()?.display().to_string(),
        &["import", "keepalived", &first, &second],
    )
}

/// Installs a config, and verifies that the rehearsal finds this problem on both hosts, or else
/// passes.
fn rehearse(lab: &Lab, config: &str, problem: Option<&str>) -> Result<()> {
    for host in lab.hosts() {
        fs::write(host.config_path(), config)?;
        let output = host.onemac(&["doctor", &host.config_path().display().to_string()])?;
        let is_found = |problem| {
            output
                .stdout
                .lines()
                .any(|line| line.starts_with('!') && line.contains(problem))
        };
        ensure!(
            output.code == i32::from(problem.is_some()) && problem.is_none_or(is_found),
            "{}: expected {problem:?}:\n{}{}",
            host.name(),
            output.stdout,
            output.stderr
        );
    }
    Ok(())
}
