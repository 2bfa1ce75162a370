//! Tests that the agent adds and removes only its own addresses, from its start to the cleanup
//! after a crash.

use onemac_test_env::Snapshot;

use super::*;

#[test]
#[ignore = "needs root"]
fn addresses_survive_a_restart_and_go_with_the_last_agent() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    let h1 = pair.lab.host(1);
    let before = Snapshot::take(h1.netns())?;
    pair.start(ADDRESSES)?;
    let status = run(h1, &["status"])?;
    ensure!(status.contains("198.51.100.80/24 on eth1"), "{status}");

    // This route would disappear with the address, however briefly that was missing.
    h1.netns().ip(&format!(
        "route add 203.0.113.0/24 via {OUTSIDE4} src {ADDRESS4}"
    ))?;
    run(h1, &["restart"])?;
    pair.lab.wait_settled()?;
    h1.netns().ip("route del 203.0.113.0/24")?;

    h1.netns().ip(&format!(
        "addr del {ADDRESS4}/24 dev eth1\naddr del {ADDRESS6}/64 dev eth1"
    ))?;
    pair.wait_for("h1")?;
    ensure!(pair.lab.host(2).stop_agent()?.success() && h1.stop_agent()?.success());
    before.ensure_same(&Snapshot::take(h1.netns())?, "after the stop")
}

#[test]
#[ignore = "needs root"]
fn clean_keeps_the_addresses_of_other_programs() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    let h1 = pair.lab.host(1);
    h1.netns().sysctl(&[
        ("net.ipv4.conf.all.promote_secondaries", "0"),
        ("net.ipv4.conf.eth1.promote_secondaries", "0"),
    ])?;
    h1.netns().ip("addr del 198.51.100.11/24 dev eth1")?;
    pair.start(ADDRESSES)?;
    h1.kill_agent();
    // The host's own address is now a secondary of the agent's, and the IPv6 address belongs to
    // another program.
    h1.netns().ip("addr add 198.51.100.11/24 dev eth1")?;
    h1.netns().ip(&format!(
        "addr del {ADDRESS6}/64 dev eth1\naddr add {ADDRESS6}/64 dev eth1 nodad"
    ))?;
    let report = run(h1, &["clean"])?;
    ensure!(
        report.contains("address 198.51.100.80/24 on eth1"),
        "{report}"
    );
    let left = h1.netns().ip("addr show dev eth1")?;
    ensure!(
        ["198.51.100.80/", "198.51.100.11/", "77::80/"].map(|it| left.contains(it))
            == [false, true, true],
        "{left}"
    );
    ensure!(
        h1.netns()
            .run("cat", &["/proc/sys/net/ipv4/conf/eth1/promote_secondaries"])?
            .trim()
            == "0"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn agent_does_not_start_with_an_address_that_is_in_use() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    let h1 = pair.lab.host(1);
    for (address, message) in [
        ("198.51.100.11", "already added it to eth1"),
        ("198.51.100.200", "on eth1 uses it"),
        ("2001:db8:77::200", "on eth1 uses it"),
    ] {
        pair.configure(&format!(
            "addresses: [{{ address: '{address}', interface: eth1 }}]"
        ))?;
        let doctor = h1.onemac(&["doctor", &h1.config_path().to_string_lossy()])?;
        let words = doctor
            .stdout
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        ensure!(doctor.code == 1 && words.contains(message), "{doctor:?}");
        h1.start_agent()?;
        ensure!(!h1.wait_agent_exit(PATIENCE)?.success());
        ensure!(h1.agent_log(1).contains(message), "{}", h1.agent_log(5));
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn reload_adds_only_free_addresses_and_removes_them_again() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    let (lab, h1) = (&pair.lab, pair.lab.host(1));
    let reload = |keys: &str| {
        pair.configure(keys)?;
        lab.hosts()
            .iter()
            .try_for_each(|host| run(host, &["reload"]).map(drop))
    };
    pair.configure("")?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let refusal = reload("addresses: [{ address: 198.51.100.11, interface: eth1 }]")
        .err()
        .context("accepted")?;
    ensure!(
        refusal.to_string().contains("already added it to eth1"),
        "{refusal}"
    );
    let refusal = reload(&ADDRESSES.replace("eth1", "eht1"))
        .err()
        .context("accepted a typo")?;
    ensure!(
        refusal.to_string().contains("no interface eht1"),
        "{refusal}"
    );

    pair.outside
        .ip(&format!("addr add {ADDRESS4}/32 dev eth1"))?;
    reload(ADDRESSES)?;
    let peer_warns = || {
        anyhow::Ok(
            lab.host(2)
                .status()?
                .to_string()
                .contains("on eth1 uses it"),
        )
    };
    lab.wait_until("the conflict to be reported", PATIENCE, peer_warns)?;
    ensure!(assigned(h1)? == 1, "{}", h1.agent_log(20));
    pair.outside
        .ip(&format!("addr del {ADDRESS4}/32 dev eth1"))?;
    pair.wait_for("h1")?;
    lab.wait_until("the warning to clear", PATIENCE, || Ok(!peer_warns()?))?;

    reload("")?;
    pair.wait_for_removal(h1)?;
    ensure!(
        !h1.netns()
            .run("nft", &["-t", "list ruleset"])?
            .contains("eth1")
    );
    Ok(())
}

/// A DHCP client that restarts adds the host's address after the agent has restored the service's.
#[test]
#[ignore = "needs root"]
fn restored_address_is_not_the_source_of_the_hosts_connections() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    let h1 = pair.lab.host(1).netns();
    pair.start(ADDRESSES)?;
    h1.ip("addr del 198.51.100.11/24 dev eth1\naddr del 2001:db8:77::1/64 dev eth1")?;
    h1.ip(&format!("addr del {ADDRESS6}/64 dev eth1"))?;
    pair.wait_for("h1")?;

    h1.ip("addr add 198.51.100.11/24 dev eth1\naddr add 2001:db8:78::11/64 dev eth1 nodad")?;
    pair.lab
        .wait_until("h1 to use its own addresses", PATIENCE, || {
            let routes = h1.ip(&format!("route get {OUTSIDE4}\nroute get {OUTSIDE6}"))?;
            Ok(routes.contains("src 198.51.100.11 ") && routes.contains("src 2001:db8:78::11 "))
        })?;
    pair.wait_for("h1").map(drop)
}
