//! Advice for keys of other software, mostly keepalived, that cannot simply be renamed. The key with
//! the most similar name would do something else, or even the opposite.

use crate::nearest::find_normalized;
use crate::schema::{self, Section};

const ADVICE: &[(&[&str], &str)] = &[
    (
        &[
            "priority", "state", "master", "backup", "primary", "standby",
        ],
        "all hosts serve by default; for active/standby, give the service `mode: single`, and \
         list its `hosts` with the preferred one first",
    ),
    (
        &["nopreempt"],
        "remove it: with `mode: single`, the active host keeps its role unless the service has \
         `preempt: true`",
    ),
    (
        &["retry", "retries", "nb_get_retry", "max_fails"],
        "set `fall` under `check`, which is the number of failures in a row that make a server \
         unhealthy",
    ),
    (
        &["advert_int"],
        "set `heartbeat` and `lease` under `timing`; the lease determines the failover time",
    ),
    (
        &["virtual_router_id", "vrid", "router_id"],
        "remove it: a cluster is identified by `cluster` and its secret",
    ),
    (
        &["authentication", "auth_type", "auth_pass"],
        "remove it: the hosts authenticate each other with `secret_file`",
    ),
    (
        &["unicast_peer", "unicast_src_ip"],
        "list every host in the top-level `hosts`, with its address in `gossip`",
    ),
    (
        &["virtual_ipaddress"],
        "list the VIPs in the top-level `vips`; a service's `addresses` are for other interfaces",
    ),
    (
        &["track_script", "vrrp_script", "track_process"],
        "give the service a check such as `check: { type: exec, command: [/usr/bin/pgrep, nginx] }`",
    ),
    (
        &[
            "notify",
            "notify_master",
            "notify_backup",
            "notify_fault",
            "notify_stop",
        ],
        "use `role_hooks` in a service with `mode: single` to act on a change of role, or the \
         top-level `on_event` to send alerts",
    ),
];

const REAL_SERVER_ADVICE: &[(&[&str], &str)] = &[(
    &["priority", "state", "backup", "primary", "standby"],
    "every real server with a `weight` above 0 gets clients; for a backup server, use `sorry` \
     under `backends`",
)];

const CHECK_ADVICE: &[(&[&str], &str)] = &[
    (
        &["weight"],
        "remove it: a host whose check fails loses all of the service's clients",
    ),
    (
        &["headers", "request_headers", "auth", "authentication"],
        "a check cannot send credentials or extra headers, and `header` tests the response; use a \
         `path` that needs none, or an `exec` check with curl",
    ),
    (
        &["primary", "master"],
        "add `role: true` to a check that passes only on the primary",
    ),
];

const ROUTE_ADVICE: &[(&[&str], &str)] = &[(&["priority"], "did you mean `metric`?")];
const HOOK_ADVICE: &[(&[&str], &str)] = &[(&["state"], "list the roles in `when`")];

/// Returns what to write instead of `key`, which is unknown in `section`.
pub(crate) fn advice(key: &str, section: &Section) -> Option<&'static str> {
    let by_section = [
        (&schema::BACKENDS, REAL_SERVER_ADVICE),
        (&schema::SERVER, REAL_SERVER_ADVICE),
        (&schema::CHECK, CHECK_ADVICE),
        (&schema::SERVICE_ROUTE, ROUTE_ADVICE),
        (&schema::ROLE_HOOK, HOOK_ADVICE),
    ];
    let specific = by_section
        .into_iter()
        .filter(|(other, _)| other.place == section.place)
        .flat_map(|(_, table)| table);

    specific
        .chain(ADVICE)
        .find(|(keys, _)| find_normalized(key, keys.iter().copied()).is_some())
        .map(|(_, advice)| *advice)
}
