//! Tests the wording, and the cases that the simulator's comparison with real agents lacks.

use super::*;
use crate::core_config::healthy_member;

const HOOKS: &str = "role_hooks: [{ when: [active], command: [/up] }, \
                     { when: [standby, fault, stopped], command: [/down], repeat: false }]";

fn config(hosts: u8, services: &str) -> ClusterConfig {
    let host = |n| format!("{{ name: h{n}, gossip: '192.0.2.1{n}:7946', interface: eth0 }}");
    let hosts = Vec::from_iter((1..=hosts).map(host)).join(", ");
    let text = format!(
        "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nhosts: [{hosts}]\nservices: [{services}]"
    );
    onemac_config::parse("a.yaml", &text).unwrap()
}

fn database(name: &str, keys: &str) -> ClusterConfig {
    let service = format!("{{ name: {name}, ports: [5432], mode: single, {HOOKS}, {keys} }}");
    config(2, &service)
}

/// Returns a healthy pair in which `db` has failed over to h2.
fn after_failover() -> Running {
    let hosts = config(2, "").hosts;
    let mut members: BTreeMap<_, _> = hosts
        .iter()
        .map(|host| (host.name.clone(), healthy_member(host)))
        .collect();
    members.get_mut("h2").unwrap().holds.insert("db".into());

    Running {
        members,
        failures: BTreeMap::new(),
        joining: BTreeSet::new(),
        is_agreed: true,
    }
}

fn with_failure_on_h1(why: Unhealthy) -> Running {
    let mut running = after_failover();
    let h1 = running.members.get_mut("h1").unwrap();
    h1.unhealthy.insert("db".into());
    running.failures = [("h1".into(), [("db".into(), why)].into())].into();
    running
}

fn describe(running: &Running, before: &ClusterConfig, after: &ClusterConfig) -> Vec<String> {
    Forecast::new(running, before, after).describe()
}

#[test]
fn names_the_move_and_the_hooks() {
    let (before, after) = (database("db", ""), database("db", "preempt: true"));
    let lines = [
        "clients that move to another host: 100 % of db",
        "service db will move from h2 to h1",
        "role hooks of db will run: `standby` on h2; `active` on h1",
    ];
    assert_eq!(describe(&after_failover(), &before, &after), lines);
}

#[test]
fn reordered_hosts_move_nothing() {
    let (before, after) = (database("db", ""), database("db", "hosts: [h2, h1]"));
    assert_eq!(describe(&after_failover(), &before, &after), [""; 0]);
}

#[test]
fn renamed_service_starts_on_its_first_host() {
    let (before, after) = (database("db", ""), database("sql", ""));
    let lines = [
        "clients that move with their ports: 100 % on the ports that sql gets from db",
        "service db will stop being active on h2",
        "role hooks of db will run: `stopped` on h2",
        "service sql will become active on h1",
        "role hooks of sql will run: `standby` on h2; `active` on h1",
    ];
    assert_eq!(describe(&after_failover(), &before, &after), lines);
}

#[test]
fn added_hook_runs_without_a_move() {
    let before = config(2, "{ name: db, ports: [5432], mode: single }");
    assert_eq!(
        describe(&after_failover(), &before, &database("db", "")),
        ["role hooks of db will run: `standby` on h1; `active` on h2"]
    );
}

#[test]
fn new_check_is_named_as_a_doubt() {
    let (before, after) = (database("db", ""), database("db", "check: { type: tcp }"));
    assert_eq!(
        describe(&after_failover(), &before, &after)[0],
        "service db will stay on h2, unless a check that has not run yet decides otherwise"
    );
}

#[test]
fn changed_check_of_real_servers_is_named_as_a_doubt() {
    let director = |check: &str| {
        let pool =
            format!("{{ method: direct, check: {check}, servers: [{{ address: 192.0.2.21 }}] }}");
        database("db", &format!("preempt: true, backends: {pool}"))
    };
    let running = with_failure_on_h1("no real server is healthy".into());
    let before = director("{ type: http }");

    assert_eq!(describe(&running, &before, &before), [""; 0]);
    let lines = describe(&running, &before, &director("{ type: tcp }"));
    assert!(lines.concat().contains("has not run yet"), "{lines:?}");
}

#[test]
fn removed_preempt_delay_moves_the_service_at_once() {
    let running = with_failure_on_h1(Unhealthy::PreemptDelay);
    let before = database("db", "preempt: true, preempt_delay: 1m");
    assert_eq!(describe(&running, &before, &before), [""; 0]);

    let lines = describe(&running, &before, &database("db", "preempt: true"));
    assert_eq!(lines[1], "service db will move from h2 to h1");
}

#[test]
fn managed_role_ends_the_wait_after_a_boot() {
    let mut running = with_failure_on_h1(Unhealthy::Waiting);
    running.members.remove("h2");
    running.members.get_mut("h1").unwrap().set_barred_from("db");
    let with_role = |role| database("db", &format!("check: {{ type: tcp, role: {role} }}"));

    let before = with_role("true");
    assert_eq!(describe(&running, &before, &before), [""; 0]);

    let lines = describe(&running, &before, &with_role("managed"));
    assert!(lines.concat().contains("become active on h1"), "{lines:?}");
}

#[test]
fn renamed_service_stays_off_a_replica() {
    let running = with_failure_on_h1(Unhealthy::Standby("refused".into()));
    let check = "check: { type: tcp, role: true }";

    let lines = describe(&running, &database("db", check), &database("sql", check));
    assert!(lines.contains(&"service sql will become active on h2".into()));
}

#[test]
fn same_command_for_another_port_has_not_run_yet() {
    let service = |name, port| {
        format!("{{ name: {name}, ports: [{port}], check: {{ type: exec, command: [/check] }} }}")
    };
    let before = config(2, &service("web", 80));

    for (port, is_unchecked) in [(80, false), (81, true)] {
        let after = config(2, &service("www", port));
        let forecast = Forecast::new(&after_failover(), &before, &after);
        assert_eq!(forecast.unchecked.contains("www"), is_unchecked);
    }
}

#[test]
fn added_host_gets_its_share_when_it_joins() {
    let service = "{ name: db, ports: [5432], mode: single }";
    let lines = describe(&after_failover(), &config(2, service), &config(3, service));
    assert_eq!(
        lines.last().unwrap(),
        "with h3 joined and healthy, clients that move to another host: 34 % of default"
    );
}
