//! Tests of the rendered status in the situations that an operator is likely to see.

use onemac_core::node::HoldReason;
use onemac_core::unhealthy::Unhealthy;

use super::*;
use crate::control::messages::{CheckState, Exclusion, Host, Service, ServiceMode, State, example};
use crate::observe::conditions::{ClientFault, Condition, Failover, HoldContext, ProbeFault};
use crate::observe::plugin::PluginOutput;

/// Returns the status of hosts a and b, which share `dns` and an incidental `default`.
fn healthy() -> Status {
    let mut status = example();
    let rest = Service {
        name: "default".into(),
        ports: Vec::new(),
        incidental: true,
        ..status.services[0].clone()
    };
    status.services.push(rest);
    for host in &mut status.hosts {
        host.slices.insert("default".into(), 512);
    }
    status
}

/// Moves all clients of `dns` off a host.
fn exclude(status: &mut Status, host: usize, why: Exclusion, check: CheckState) {
    status.hosts[host].slices.insert("dns".into(), 0);
    status.hosts[1 - host].slices.insert("dns".into(), 1024);
    let standing = status.hosts[host].services.get_mut("dns").unwrap();
    (standing.excluded, standing.check) = (Some(why), check);
}

fn lose_b(status: &mut Status, state: State) {
    exclude(status, 1, Exclusion::Absent, CheckState::Passing);
    let heard_ms = (state != State::Unknown).then_some(9000);
    status.hosts[1] = Host {
        state,
        alive: false,
        heard_ms,
        slices: [].into(),
        ..status.hosts[1].clone()
    };
}

fn unhealthy(service: &str, host: &str, reason: &str, failover: Failover) -> Warning {
    Condition::ServiceUnhealthy {
        service: service.into(),
        host: host.into(),
        reason: reason.into(),
        failover,
    }
    .into()
}

fn set_checks(status: &mut Status, check: CheckState) {
    status
        .hosts
        .iter_mut()
        .flat_map(|host| host.services.values_mut())
        .for_each(|it| it.check = check);
}

fn verdict(change: impl FnOnce(&mut Status)) -> String {
    let mut status = healthy();
    change(&mut status);
    text(&status, None, false).lines().next().unwrap().into()
}

#[test]
fn other_ports_fail_over_with_a_linked_service() {
    for (follower, leader) in [(1, "dns"), (0, "default")] {
        let mut status = healthy();
        status.services[follower].follows = Some(leader.into());
        let text = text(&status, None, false);
        assert!(
            text.contains("a and b, and fail over together with dns."),
            "{text}"
        );
    }
}

#[test]
fn ping_goes_to_the_service_that_has_all_traffic_of_a_vip() {
    let mut status = healthy();
    status.services[0].all_traffic = true;
    status.services[0].vips = status.vips.clone();
    exclude(&mut status, 0, Exclusion::Check, CheckState::Failing);
    let ping_lines = |status: &Status| -> Vec<String> {
        let text = text(status, None, false);
        let lines = text.lines().filter(|line| line.starts_with("Ping"));
        lines.map(String::from).collect()
    };
    assert_eq!(ping_lines(&status), ["Ping for 192.0.2.53 goes to b."]);

    status.vips.push([192, 0, 2, 54].into());
    assert_eq!(
        ping_lines(&status),
        [
            "Ping for 192.0.2.53 goes to b.",
            "Ping and all other ports of 192.0.2.54 go to a and b, without a health check."
        ]
    );
}

#[test]
fn healthy_cluster_shows_no_internals() {
    let expected = "\
OK: clients are served by a and b

cluster c  VIP 192.0.2.53
host    a  serving 50 % of the clients of dns

service dns (53/udp): active/active
  HOST           ROLE    CLIENTS  PACKETS/S  HEALTH
  a (this host)  active     50 %    unknown  healthy
  b              active     50 %    unknown  healthy

Ping and all other ports go to a and b, without a health check.

No action is needed.
";
    assert_eq!(text(&healthy(), None, false), expected);
    let verbose = text(&healthy(), None, true);
    assert!(
        ["view 1234", "700 ms", "dns 512"]
            .iter()
            .all(|detail| verbose.contains(detail)),
        "{verbose}"
    );
}

#[test]
fn verdict_names_the_hosts_and_the_cause() {
    let failed_check = |status: &mut Status| {
        exclude(status, 1, Exclusion::Check, CheckState::Failing);
        status
            .warnings
            .push(unhealthy("dns", "b", "refused", Failover::Moved));
    };
    assert_eq!(
        verdict(failed_check),
        "WARNING: clients are served by a; dns is unhealthy on b"
    );
    assert_eq!(
        verdict(|status| lose_b(status, State::Left)),
        "OK: clients are served by a; b is stopped"
    );
    let drain = |status: &mut Status| {
        exclude(status, 1, Exclusion::Drained, CheckState::Passing);
        status.hosts[1].drained = vec!["dns".into()];
    };
    assert_eq!(verdict(drain), "OK: clients are served by a; b is drained");
}

#[test]
fn verdict_claims_service_only_with_evidence() {
    type Change = fn(&mut Status);
    let unproven: [(Change, &str); 8] = [
        (
            |s| set_checks(s, CheckState::Unchecked),
            "OK: clients go to a and b (no health check)",
        ),
        (
            |s| lose_b(s, State::Unknown),
            "clients should reach a, but that is untested until a second host runs; b was never \
             seen",
        ),
        (
            |s| set_checks(s, CheckState::Failing),
            "CRITICAL: no healthy host is serving dns",
        ),
        (
            |s| s.hosts[1].slices.clear(),
            "CRITICAL: some clients of dns have no host",
        ),
        (
            |s| s.hosts.iter_mut().for_each(|host| host.slices.clear()),
            "CRITICAL: no host is serving dns",
        ),
        (
            |s| s.warnings.push(Condition::LeaseExpired.into()),
            "CRITICAL: clients may be failing",
        ),
        (
            |s| {
                s.warnings
                    .push(Condition::from(ClientFault::InboundLoss).into())
            },
            "CRITICAL: clients may be failing",
        ),
        (
            |s| {
                s.warnings
                    .push(Warning::example("a fault of a later release", ""))
            },
            "but some may be failing",
        ),
    ];
    for (change, expected) in unproven {
        let verdict = verdict(change);
        assert!(
            verdict.contains(expected) && !verdict.contains("are served"),
            "{verdict}"
        );
    }
}

/// Makes b a host that has not been heard since a restart, and gives a this many slices of `dns`.
fn restart_without_hearing_b(status: &mut Status, own_slices: u32) {
    status.hosts[0].slices.insert("dns".into(), own_slices);
    status.hosts[1].slices.clear();
    status.hosts[1].unheard = true;
}

#[test]
fn slices_of_an_unheard_host_are_not_an_outage() {
    for own_slices in [0, 512] {
        assert_eq!(
            verdict(|status| restart_without_hearing_b(status, own_slices)),
            "WARNING: a has not heard from b since its agent restarted, so it cannot tell yet \
             whether all clients of dns are served"
        );
    }
    assert_eq!(
        verdict(|status| restart_without_hearing_b(status, 1024)),
        "OK: clients are served by a; b is not heard yet"
    );
}

#[test]
fn unheard_host_hides_no_known_outage() {
    let not_listed = verdict(|status| {
        exclude(status, 1, Exclusion::NotListed, CheckState::Passing);
        restart_without_hearing_b(status, 0);
    });
    assert_eq!(not_listed, "CRITICAL: no host is serving dns");

    let without_lease = verdict(|status| {
        restart_without_hearing_b(status, 512);
        status.warnings.push(Condition::LeaseExpired.into());
    });
    assert!(without_lease.starts_with("CRITICAL"), "{without_lease}");
}

#[test]
fn isolated_host_does_not_claim_an_outage() {
    let isolate = |status: &mut Status| {
        lose_b(status, State::Down);
        status.state = State::Joining;
        status.hosts[0].slices.clear();
    };
    assert!(
        verdict(isolate).starts_with("UNKNOWN: a is not serving"),
        "{}",
        verdict(isolate)
    );
}

#[test]
fn host_without_carrier_says_so_and_does_not_call_its_peer_down() {
    let mut status = healthy();
    lose_b(&mut status, State::Down);
    assert!(text(&status, None, false).contains("  b              down "));

    (status.state, status.hosts[0].state) = (State::Joining, State::Joining);
    status.hosts[0].slices.clear();
    let context = HoldContext {
        no_carrier: true,
        ..HoldContext::default()
    };
    status.warnings.push(
        Condition::Held {
            reason: HoldReason::NoLink,
            context,
            outage: true,
        }
        .into(),
    );
    let text = text(&status, None, false);
    for words in [
        "host    a  not serving clients (no carrier)",
        "(this host)  no carrier ",
        " unreachable ",
    ] {
        assert!(text.contains(words), "{words} is missing in\n{text}");
    }
    assert!(
        !text.contains("joining") && !text.contains("down"),
        "{text}"
    );
}

#[test]
fn held_down_host_is_not_called_active() {
    let mut status = healthy();
    exclude(&mut status, 0, Exclusion::HeldDown, CheckState::Passing);
    status.hosts[0].services.get_mut("dns").unwrap().why = Some("repeated pauses".into());
    let text = text(&status, None, false);
    for words in [
        "by b; a is held down",
        "serving no clients (held down)",
        "held down        -    unknown  healthy; repeated pauses",
    ] {
        assert!(text.contains(words), "{words} is missing in\n{text}");
    }
}

#[test]
fn silent_router_leaves_the_outcome_open() {
    let (router, unanswered) = ("192.0.2.1".into(), vec!["a".into(), "b".into()]);
    let fault = ProbeFault::GatewayUnreachable {
        router,
        unanswered,
        answered: Vec::new(),
    };
    let verdict = verdict(|status| status.warnings.push(Condition::Probe(fault).into()));
    assert!(
        verdict.contains("it is unknown whether the clients behind it are served"),
        "{verdict}"
    );
}

#[test]
fn heading_says_which_ports_are_checked() {
    let mut status = healthy();
    (status.services[0].ports, status.services[0].checked_ports) =
        (vec!["53-54/udp".into()], vec![53]);
    assert!(
        text(&status, None, false).contains("service dns (53-54/udp; only port 53 is checked): ")
    );
}

#[test]
fn stale_zone_names_both_serials() {
    use crate::observe::conditions::StaleZone;
    use crate::observe::zones::{NewerPeer, ZoneId};

    let stale = StaleZone {
        host: "b".into(),
        id: ZoneId {
            service: "dns".into(),
            zone: "example.org".into(),
        },
        serial: 7,
        newer: NewerPeer {
            host: "a".into(),
            serial: 9,
        },
    };
    let mut status = healthy();
    status.warnings.push(Condition::ZoneBehind(stale).into());

    let text = text(&status, None, false);
    assert!(text.starts_with("WARNING: "), "{text}");
    assert!(text.contains("it has serial 7, and a has 9"), "{text}");
}

#[test]
fn unusable_config_file_gets_no_all_clear() {
    let note = Condition::ConfigFileChanged {
        file: "cluster.yaml".into(),
        change: crate::observe::conditions::FileChange::Unusable,
    };
    let mut status = healthy();
    status.notes.push(note.into());

    let text = text(&status, None, false);
    assert!(text.contains("would not start after a reboot"), "{text}");
    assert!(!text.contains("No action is needed"), "{text}");
}

#[test]
fn standby_is_called_a_standby() {
    let mut status = healthy();
    status.services[0].mode = ServiceMode::Single;
    exclude(&mut status, 0, Exclusion::Standby, CheckState::Passing);
    let text = text(&status, None, false);
    for line in [
        "host    a  serving no clients (standby for dns)",
        "  a (this host)  standby        -    unknown  healthy",
        "No action is needed.",
    ] {
        assert!(
            text.lines().any(|it| it == line),
            "{line} is missing in\n{text}"
        );
    }
    assert!(text.starts_with("OK: clients are served by b\n"), "{text}");
}

/// The guide to ECMP announces a route while a line matches `^host +[^ ]+ +serving `.
#[test]
fn exactly_one_line_starts_with_host() {
    for state in State::LOCAL {
        let mut status = healthy();
        exclude(&mut status, 0, Exclusion::Check, CheckState::Failing);
        (status.state, status.hosts[0].state) = (state, state);
        (status.hosts[1].name, status.hosts[1].drained) = ("host".into(), vec!["dns".into()]);
        status
            .warnings
            .push(Warning::example("a\nhost b serving x", "host ".repeat(40)));
        for (screen, verbose) in [
            (None, false),
            (None, true),
            (Screen::new(40, 8), false),
            (Screen::new(40, 99), true),
        ] {
            let text = text(&status, screen, verbose);
            let lines: Vec<&str> = text
                .lines()
                .filter(|line| line.starts_with("host "))
                .collect();
            assert!(
                lines.len() == 1 && lines[0].starts_with("host    a  "),
                "{text}"
            );
            assert_eq!(
                lines[0].starts_with("host    a  serving "),
                state == State::Serving,
                "{text}"
            );
        }
    }
}

#[test]
fn share_leaves_out_the_incidental_service() {
    let mut status = healthy();
    exclude(&mut status, 1, Exclusion::Check, CheckState::Failing);
    assert_eq!(
        [0, 1].map(|host| status.share(&status.hosts[host])),
        [1.0, 0.0]
    );
}

#[test]
fn serial_console_gets_the_whole_status() {
    assert_eq!(
        text(&healthy(), Screen::new(0, 0), false),
        text(&healthy(), None, false)
    );
}

#[test]
fn local_hold_down_is_shown() {
    let mut status = healthy();
    exclude(&mut status, 0, Exclusion::Check, CheckState::Failing);
    status.services[0].held_down_s = Some(2);
    status.services[0].why = Some(Unhealthy::Flapping.encode());
    assert!(text(&status, None, false).contains("unhealthy; held down for another 2 s"));
}

#[test]
fn failing_check_is_not_shown_as_merely_held_down() {
    let mut status = healthy();
    exclude(&mut status, 0, Exclusion::Check, CheckState::Failing);
    status.services[0].held_down_s = Some(2);
    status.services[0].why = Some("connection refused".into());

    let text = text(&status, None, false);
    assert!(text.contains("unhealthy; the last check failed"), "{text}");
    assert!(!text.contains("held down"), "{text}");
}

/// Returns a status with 64 services that are unhealthy on every host, with errors that differ only
/// in the port.
fn all_unhealthy() -> Status {
    let mut status = example();
    set_checks(&mut status, CheckState::Failing);
    let service = status.services.remove(0);
    for number in 0..64 {
        let name = format!("service-{number:02}");
        status.services.push(Service {
            name: name.clone(),
            ..service.clone()
        });
        for host in &mut status.hosts {
            host.slices.insert(name.clone(), 512);
            host.services
                .insert(name.clone(), host.services["dns"].clone());
            let reason = format!("192.0.2.53:{}/tcp: connection refused", 8000 + number);
            status.warnings.push(unhealthy(
                &name,
                &host.name,
                &reason,
                Failover::NoHealthyHost,
            ));
        }
    }
    status
}

#[test]
fn many_services_in_the_same_state_are_summarised() {
    let text = text(&all_unhealthy(), Screen::new(80, 24), false);
    assert!(
        text.lines().count() < 20 && !text.contains("more lines"),
        "{text}"
    );
    assert!(
        text.contains(
            "! services service-00, service-01, service-02 and 61 others are unhealthy on a,"
        ),
        "{text}"
    );
    assert_eq!(
        text.matches("refused").count(),
        1,
        "each fact once:\n{text}"
    );
}

#[test]
fn truncated_output_keeps_the_failed_host_and_the_most_severe_fault() {
    let mut status = all_unhealthy();
    let host = status.hosts[0].clone();
    status.hosts = (0..60)
        .map(|n| Host {
            name: format!("h{n}"),
            ..host.clone()
        })
        .collect();
    (status.hosts[50].state, status.hosts[50].slices) = (State::Down, [].into());
    for n in 0..40 {
        status.warnings.insert(
            0,
            Warning::example(format!("fault {n}"), format!("remedy {n}")),
        );
    }
    let short = text(&status, Screen::new(80, 24), false);
    let rows: usize = short
        .lines()
        .map(|line| line.len().div_ceil(80).max(1))
        .sum();
    assert!(rows < 24, "{rows} rows:\n{short}");
    for words in [
        "  h50 ",
        " down ",
        "h0, h1, h2 and 56 others",
        "-> no host is healthy",
        "more lines; ",
    ] {
        assert!(short.contains(words), "{words} is missing in\n{short}");
    }
    let whole = text(&status, Screen::new(80, 24), true);
    assert!(
        ["fault 39", "h59", "service service-63"]
            .iter()
            .all(|words| whole.contains(words)),
        "{whole}"
    );
}

#[test]
fn plugin_follows_the_verdict_of_each_service() {
    // The whole cluster, dns and default.
    let codes = |status: &Status| -> Vec<u8> {
        [PluginOutput::of(status)]
            .into_iter()
            .chain(PluginOutput::by_service(status))
            .map(|it| it.exit_code())
            .collect()
    };
    let mut status = healthy();
    status.services[0].mode = ServiceMode::Single;
    exclude(&mut status, 0, Exclusion::Standby, CheckState::Passing);
    assert_eq!(codes(&status), [0, 0, 0]);

    exclude(&mut status, 0, Exclusion::Check, CheckState::Failing);
    status
        .warnings
        .push(unhealthy("dns", "a", "hunter2", Failover::Moved));
    assert_eq!(codes(&status), [1, 1, 0]);

    set_checks(&mut status, CheckState::Failing);
    status
        .warnings
        .push(unhealthy("dns", "b", "hunter2", Failover::NoHealthyHost));
    assert_eq!(codes(&status), [2, 2, 0]);
    assert_eq!(
        PluginOutput::of(&status).to_string(),
        "ONEMAC CRITICAL: no healthy host is serving dns, so clients probably fail \
         [service-unhealthy] | hosts_up=2;;;0;2 warnings=2;;;0"
    );
}

#[test]
fn misdirected_traffic_is_critical_only_if_it_is_lost() {
    for (is_relayed, level) in [(true, "WARNING"), (false, "CRITICAL")] {
        let fault = ClientFault::Misdirected {
            sender: [2; 6],
            cluster_mac: [4; 6],
            is_relayed,
        };
        assert!(
            verdict(|status| status.warnings.push(Condition::from(fault).into()))
                .starts_with(level)
        );
    }
}

#[test]
fn uneven_traffic_is_shown_without_a_warning() {
    let mut status = healthy();
    for (host, rate) in status.hosts.iter_mut().zip([1234.4, 0.3]) {
        host.packets_per_second = Some([("dns".into(), rate), ("default".into(), 7.0)].into());
    }
    let text = text(&status, None, false);
    for words in [
        "50 %       1234  healthy",
        "50 %        0.3  healthy",
        "No action is needed.",
    ] {
        assert!(text.contains(words), "{words} is missing in\n{text}");
    }
}
