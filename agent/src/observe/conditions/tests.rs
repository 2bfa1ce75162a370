use std::collections::BTreeSet;

use onemac_decisions::delivery::return_path::Missing;
use serde_json::{Value, json};

use super::*;
use crate::observe::status::Warning;

/// Returns the machine-readable fields of a condition, as `onemac status --json` prints them.
fn fields(condition: Condition) -> Value {
    let mut json = serde_json::to_value(Warning::from(condition)).unwrap();
    json.as_object_mut()
        .unwrap()
        .retain(|key, _| key != "what" && key != "do");
    json
}

#[test]
fn codes_are_unique_and_kebab_case() {
    let mut seen = BTreeSet::new();
    for Code { id, .. } in Code::all() {
        assert!(seen.insert(id), "{id} is listed twice");
        assert!(
            id.chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'),
            "{id}"
        );
    }
}

#[test]
fn kind_and_subject_keep_their_documented_values() {
    let down = Condition::HostDown {
        host: "b".into(),
        silent_s: 3,
        partitioned: false,
        serving: true,
    };
    assert_eq!(
        fields(down),
        json!({ "code": "host-down", "kind": "gone", "about": { "on": "b", "state": "gone" } })
    );
    assert_eq!(
        fields(Condition::ServiceUnserved {
            service: "web".into(),
            unavailable: Vec::new(),
        }),
        json!({
            "code": "service-unserved", "kind": "served by no host", "urgent": true,
            "about": { "service": "web", "state": "served by no host" },
        })
    );
    let (service, server, reason) = ("web".into(), "192.0.2.21".into(), "refused".into());
    assert_eq!(
        fields(Condition::RealServerUnhealthy {
            service,
            server,
            reason
        }),
        json!({
            "code": "real-server-unhealthy", "kind": "ill",
            "about": { "service": "web", "on": "192.0.2.21", "state": "ill", "why": "refused" },
        })
    );
    let reason = HoldReason::Secret {
        hosts: vec!["b".into()],
    };
    assert_eq!(
        fields(Condition::Held {
            reason,
            context: HoldContext::default(),
            outage: true
        }),
        json!({ "code": "secret-mismatch", "kind": "holds back", "urgent": true })
    );
}

#[test]
fn unhealthy_service_is_critical_unless_clients_fail_over() {
    let severity = |failover| {
        let (service, host, reason) = ("web".into(), "b".into(), "refused".into());
        Condition::ServiceUnhealthy {
            service,
            host,
            reason,
            failover,
        }
        .severity()
    };
    assert_eq!(severity(Failover::Moved), Severity::Warning);
    for failover in [
        Failover::HealthyHostDrained,
        Failover::NoHealthyHost,
        Failover::Unserved,
    ] {
        assert_eq!(severity(failover), Severity::Critical);
    }
}

#[test]
fn local_warnings_keep_their_documented_kinds() {
    let (error, interface) = (String::new, || "eth0".to_owned());
    let lost = |is_ipv6| ClientFault::ReturnPathLost {
        is_ipv6,
        interface: interface(),
        missing: Missing::Address,
    };
    let cases: [(Condition, _, _); 6] = [
        (lost(false).into(), "way back of IPv4", true),
        (lost(true).into(), "way back of IPv6", true),
        (
            KernelFault::PacketPathFailed { error: error() }.into(),
            "path",
            false,
        ),
        (
            KernelFault::ResponderFailed { error: error() }.into(),
            "responder",
            false,
        ),
        (
            LocalFault::HeartbeatSocketFailed {
                interface: interface(),
                error: error(),
            }
            .into(),
            "beacon",
            false,
        ),
        (
            LocalFault::HeartbeatNotSent {
                interface: interface(),
                error: error(),
            }
            .into(),
            "beacon sending",
            false,
        ),
    ];
    for (condition, kind, urgent) in cases {
        let warning = Warning::from(condition);
        assert_eq!((warning.kind.as_str(), warning.urgent), (kind, urgent));
    }
}

#[test]
fn peers_show_a_fault_with_the_severity_and_code_of_its_host() {
    let relayed = ClientFault::Misdirected {
        sender: [1; 6],
        cluster_mac: [2; 6],
        is_relayed: true,
    };
    let failed_hook = LocalFault::RoleHookFailed {
        service: "db".into(),
        role: onemac_config::Role::Active,
        program: "/bin/false".into(),
        error: String::new(),
        is_overdue: false,
    };
    let conditions: [Condition; 3] = [
        ClientFault::InboundLoss.into(),
        relayed.into(),
        failed_hook.into(),
    ];

    for own in conditions {
        let warnings = crate::observe::warnings::Warnings::default();
        warnings.raise(own.clone());
        let on_peer = Condition::Peer {
            hosts: vec!["b".into()],
            fault: ReportedFault::Known(warnings.client_affecting().remove(0)),
        };

        assert_eq!(on_peer.severity(), own.severity(), "{own:?}");
        assert_eq!(fields(on_peer)["cause"], own.code().id);
    }
}

#[test]
fn firewall_warning_lists_the_blocked_services() {
    let first = FirewallFault::PublishedPortsUntracked {
        ports: vec!["80/tcp".into()],
    };
    assert_eq!(
        fields(
            ClientFault::Firewall {
                first,
                others: 1,
                blocked_services: vec!["web".into()]
            }
            .into()
        ),
        json!({ "code": "firewall-drops-traffic", "kind": "firewall", "urgent": true, "blocked_services": ["web"] })
    );
}

/// These strings are part of the reports, and the previous release compares them.
#[test]
fn health_reasons_keep_their_wire_format() {
    assert_eq!(
        Unhealthy::decode("its check has no result yet"),
        Unhealthy::Pending
    );
    assert_eq!(
        Unhealthy::decode("it is well, and waits for `preempt_delay`"),
        Unhealthy::PreemptDelay
    );
    let faults = [
        Unhealthy::Pending,
        Unhealthy::PreemptDelay,
        Unhealthy::Flapping,
        "refused".into(),
    ]
    .map(|reason| Unhealthy::decode(&reason.encode()).is_fault());
    assert_eq!(faults, [false, false, true, true]);
}

#[test]
fn event_says_that_a_drained_host_may_still_serve() {
    assert_eq!(
        super::event::admin_change(Some("b"), 1, &["dns".into()], true),
        "b is drained, so it gets new clients only as a last resort"
    );
}
