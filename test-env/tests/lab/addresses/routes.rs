//! Tests a service's `routes`, and the routes that its hooks add.

use std::fs;

use onemac_test_env::{Snapshot, known_phrase};

use super::*;

/// The first route needs the second, and the last one needs an address of the service.
const ROUTES: &str = "routes: [{ to: 10.1.0.0/16, via: 10.2.0.1, table: 1000, metric: 5 }, \
    { to: 10.2.0.1, interface: eth1 }, { to: default, via: 198.51.100.200 }, \
    { to: '2001:db8:99::/48', via: '2001:db8:77::200', source: '2001:db8:77::80' }]";
const HOOK_ROUTE: &str = "10.1.0.0/16 via 198.51.100.200";

#[test]
#[ignore = "needs root"]
fn routes_move_with_the_active_host_and_are_repaired() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    let h1 = pair.lab.host(1);
    let h2 = pair.lab.host(2);
    raise_metric_of_default_route(h1)?;

    // The operator's routes must survive, including one that equals the service's.
    h1.netns().ip("route add 10.2.0.1 dev eth1")?;
    let before = Snapshot::take(h1.netns())?;
    pair.start(&format!("{ADDRESSES}, {ROUTES}"))?;
    wait_for_counts(&pair, [4, 0])?;
    ensure!(h1.netns().ip("route get 10.3.0.1")?.contains("dev eth1"));

    h1.netns().ip("route flush proto 148")?;
    h1.netns().ip(&format!("addr del {ADDRESS6}/64 dev eth1"))?;
    pair.lab
        .wait_until("the source to be restored", PATIENCE, || {
            Ok(listing(h1)?.contains(&format!("src {ADDRESS6}")))
        })?;
    wait_for_counts(&pair, [4, 0])?;

    run(h1, &["restart"])?;
    pair.lab.wait_settled()?;
    run(h1, &["drain"])?;
    wait_for_counts(&pair, [0, 4])?;
    run(h1, &["resume"])?;
    wait_for_counts(&pair, [4, 0])?;

    h1.kill_agent();
    let report = run(h1, &["clean"])?;
    ensure!(report.contains("route 0.0.0.0/0 via"), "{report}");
    before.ensure_same(&Snapshot::take(h1.netns())?, "after the cleanup")?;
    wait_for_counts(&pair, [0, 4])?;
    ensure!(h2.stop_agent()?.success() && listing(h2)?.is_empty());
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn doctor_notes_a_route_of_the_host_with_the_same_metric() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    let h1 = pair.lab.host(1);
    pair.start(&format!("{ADDRESSES}, {ROUTES}"))?;
    wait_for_counts(&pair, [4, 0])?;

    let report = h1.onemac(&["doctor", "--json"])?.stdout;
    ensure!(report.contains("and metric of 0.0.0.0/0 via"), "{report}");

    raise_metric_of_default_route(h1)?;
    let report = h1.onemac(&["doctor", "--json"])?.stdout;
    ensure!(!report.contains(known_phrase("and metric of")), "{report}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn reload_changes_routes_and_reports_a_wrong_one() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    pair.configure("")?;
    pair.lab.start_agents()?;
    pair.lab.wait_settled()?;

    let good = "{ to: 10.1.0.0/16, via: 198.51.100.200 }";
    reload(
        &pair,
        &format!("routes: [{good}, {{ to: 10.2.0.0/16, interface: eht1 }}]"),
    )?;
    wait_for_counts(&pair, [1, 0])?;
    let warning = "dev eht1 cannot be added (there is no such interface)";
    let peer = pair.lab.host(2);
    pair.lab
        .wait_until("the warning", PATIENCE, || reports(peer, warning))?;

    reload(&pair, "")?;
    wait_for_counts(&pair, [0, 0])?;
    pair.lab
        .wait_until("the warning to clear", PATIENCE, || {
            Ok(!reports(peer, warning)?)
        })
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn hook_restores_its_lost_route_or_is_reported() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    let h1 = pair.lab.host(1);
    let script = h1.dir().join("hook");
    fs::write(&script, format!("ip route replace {HOOK_ROUTE}"))?;
    pair.configure(&format!(
        "role_hooks: [{{ when: [active], command: [/bin/sh, '{}'] }}]",
        script.display()
    ))?;
    pair.lab.start_agents()?;
    pair.lab.wait_settled()?;
    wait_for_hook_route(&pair)?;
    pair.lab.wait_active_hooks(h1, "default")?;

    // The next agent has not seen the hook run.
    run(h1, &["restart"])?;
    pair.lab.wait_settled()?;
    h1.netns().ip(&format!("route del {HOOK_ROUTE}"))?;
    wait_for_hook_route(&pair)?;

    fs::write(&script, "true")?;
    h1.netns().ip(&format!("route del {HOOK_ROUTE}"))?;
    pair.lab
        .wait_until("the warning", PATIENCE, || {
            reports(h1, "10.1.0.0/16 is still missing")
        })
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn route_that_a_hook_adds_after_its_timeout_is_watched() -> Result<()> {
    let pair = start_slow_hook("")?;
    let h1 = pair.lab.host(1);
    add_and_lose_route(&pair)?;

    pair.lab.wait_until("the hook to end", PATIENCE, || {
        let text = fs::read_to_string(h1.run_dir().join("hook-routes.json"))?;
        Ok(!text.contains("to_restore"))
    })?;
    fs::write(h1.dir().join("hook"), "sleep 1")?;
    h1.netns().ip(&format!("route del {HOOK_ROUTE}"))?;
    pair.lab
        .wait_until("the warning", PATIENCE, || {
            reports(h1, "10.1.0.0/16 is still missing")
        })
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn route_of_a_hanging_hook_is_watched_even_if_added_after_a_restart() -> Result<()> {
    let pair = start_slow_hook("while test -e go; do sleep 1; done")?;
    let h1 = pair.lab.host(1);

    let is_accepted = || run(h1, &["restart"]).map(|_| true);
    pair.lab.wait_until("a restart", PATIENCE, is_accepted)?;
    pair.lab.wait_settled()?;
    add_and_lose_route(&pair)
}

/// Starts a pair, and waits for the timeout of h1's hook. The hook adds its route once the file `go`
/// exists, and then runs `last_command`.
fn start_slow_hook(last_command: &str) -> Result<TwoNetworks> {
    let pair = TwoNetworks::build(false)?;
    let h1 = pair.lab.host(1);
    let script = h1.dir().join("hook");
    let text = format!(
        "cd {}; until test -e go; do test -e hook || exit; sleep 0.1; done
         ip route replace {HOOK_ROUTE}; {last_command}",
        h1.dir().display()
    );
    fs::write(&script, text)?;
    pair.configure(&format!(
        "role_hooks: [{{ when: [active], command: [/bin/sh, '{}'], timeout: 100ms, kill: false }}]",
        script.display()
    ))?;

    pair.lab.start_agents()?;
    pair.lab.wait_until("the hook's timeout", PATIENCE, || {
        Ok(fs::read_to_string(h1.run_dir().join("roles.json"))?.contains("active"))
    })?;
    Ok(pair)
}

/// Lets the slow hook add its route, removes the route, and waits until it is restored.
fn add_and_lose_route(pair: &TwoNetworks) -> Result<()> {
    let h1 = pair.lab.host(1);
    fs::write(h1.dir().join("go"), "")?;
    pair.lab
        .wait_until("the route to be watched", PATIENCE, || {
            let text = fs::read_to_string(h1.run_dir().join("hook-routes.json"))?;
            let services: serde_json::Value = serde_json::from_str(&text)?;
            let record = services.as_object().and_then(|it| it.values().next());
            Ok(record.is_some_and(|it| it["named"].to_string().contains("10.1.0.0")))
        })?;

    h1.netns().ip(&format!("route del {HOOK_ROUTE}"))?;
    wait_for_hook_route(pair).map(drop)
}

#[test]
#[ignore = "needs root"]
fn route_of_another_program_does_not_rerun_the_hooks() -> Result<()> {
    const BAN: &str = "unreachable 203.0.113.7";
    /// The agent checks the routes every second, and acts on the second check.
    const SEVERAL_CHECKS: Duration = Duration::from_secs(5);

    let pair = TwoNetworks::build(false)?;
    let h1 = pair.lab.host(1);
    let runs = h1.dir().join("runs");
    let script = format!(
        "echo run >>{}; until ip route show | grep -q unreachable; do sleep 0.1; done; \
         ip route replace {HOOK_ROUTE}",
        runs.display()
    );
    pair.configure(&format!(
        "role_hooks: [{{ when: [active], command: [/bin/sh, -c, '{script}'] }}]"
    ))?;

    pair.lab.start_agents()?;
    pair.lab
        .wait_until("the hook to start", PATIENCE, || Ok(runs.exists()))?;
    h1.netns().ip(&format!("route add {BAN}"))?;
    wait_for_hook_route(&pair)?;

    h1.netns().ip(&format!("route del {BAN}"))?;
    std::thread::sleep(SEVERAL_CHECKS);
    assert_eq!(fs::read_to_string(runs)?, "run\n");
    Ok(())
}

/// The kernel alternates between default routes of one metric while a neighbour entry is stale.
fn raise_metric_of_default_route(host: &Host) -> Result<()> {
    let route = format!("default via {}", addr::ROUTER4);
    host.netns().ip(&format!("route add {route} metric 100"))?;
    host.netns().ip(&format!("route del {route}"))?;
    Ok(())
}

/// Waits until h1 has the route, and its hook has finished.
fn wait_for_hook_route(pair: &TwoNetworks) -> Result<Duration> {
    let h1 = pair.lab.host(1);
    pair.lab
        .wait_until("the hook to add its route", PATIENCE, || {
            let has_route = h1.netns().ip("route show")?.contains(HOOK_ROUTE);
            Ok(
                has_route
                    && fs::read_to_string(h1.run_dir().join("roles.json"))?.contains("active"),
            )
        })
}

fn reload(pair: &TwoNetworks, keys: &str) -> Result<()> {
    pair.configure(keys)?;
    for host in pair.lab.hosts() {
        run(host, &["reload"])?;
    }
    Ok(())
}

fn reports(host: &Host, text: &str) -> Result<bool> {
    Ok(host.status()?.to_string().contains(text))
}

fn listing(host: &Host) -> Result<String> {
    host.netns().ip("route show table all proto 148")
}

/// Waits until each host has this many of the service's routes.
fn wait_for_counts(pair: &TwoNetworks, counts: [usize; 2]) -> Result<Duration> {
    pair.lab
        .wait_until(&format!("{counts:?} routes"), PATIENCE, || {
            for (host, count) in pair.lab.hosts().iter().zip(counts) {
                let routes = listing(host)?;
                ensure!(routes.lines().count() == count, "{}: {routes}", host.name());
            }
            Ok(true)
        })
}
