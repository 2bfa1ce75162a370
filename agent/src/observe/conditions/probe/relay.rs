//! The messages for a network that drops relayed packets, and the commands that change the link
//! mode.

use std::path::Path;

use onemac_decisions::delivery::relay::Cause;
use onemac_rules::{TEST_CLIENT4, TEST_CLIENT6};

use crate::config::instance::names;
use crate::observe::conditions::Text;

/// Describes what the network does to the packets that are relayed between `hosts`.
fn describe_cause(cause: Cause, hosts: &[String]) -> String {
    let between = match hosts {
        [one, other] => format!("between {one} and {other}"),
        _ => format!("between {}", hosts.join(", ")),
    };

    match cause {
        Cause::Routed => {
            format!("the network is routed and cannot carry relayed packets {between}")
        }
        Cause::SourceFilter => format!("the network filters packets by source address {between}"),
        Cause::TcpBlocked => {
            format!("a firewall outside the hosts blocks relayed TCP connections {between}")
        }
        Cause::StatefulFirewall => format!(
            "a stateful firewall {between} drops relayed TCP connections, because it does not see \
             their replies"
        ),
    }
}

/// Returns the change to the platform that lets relayed packets pass.
fn platform_fix(cause: Cause) -> Option<String> {
    let test_clients = format!("the test addresses {TEST_CLIENT4} and {TEST_CLIENT6}");

    Some(match cause {
        Cause::Routed => return None,
        Cause::SourceFilter => format!(
            "allow any source address on the hosts' ports (OpenStack: `openstack port set \
             --no-security-group --disable-port-security PORT`; Proxmox: turn off the IP filter; \
             switches: turn off IP source guard), and admit {test_clients} if a firewall there \
             admits only known clients"
        ),
        Cause::TcpBlocked => format!(
            "open the services' TCP ports in the hypervisor's firewall or the security group, \
             also for {test_clients}"
        ),
        Cause::StatefulFirewall => "let the hypervisors pass packets that conntrack considers \
                                    invalid (Proxmox: set `nf_conntrack_allow_invalid: 1` under \
                                    [OPTIONS] in /etc/pve/nodes/NODE/host.fw for every node)"
            .into(),
    })
}

/// Describes an outage of the clients whose packets are relayed.
pub fn dropped(cause: Cause, hosts: &[String], services: &[String]) -> Text {
    let standby = "run active/standby with `mode: single`, which relays nothing: put `{ name: \
                   default, mode: single }` in `services`, in place of any `default` there, give \
                   every other service `follows: default`, and run `onemac apply`";
    let advice = match platform_fix(cause) {
        Some(fix) => format!("{fix}; or {standby}"),
        None => standby.into(),
    };

    Text::new(
        format!(
            "{}, so some clients of these services get no reply: {}",
            describe_cause(cause, hosts),
            services.join(", ")
        ),
        advice,
    )
}

/// Describes the same fault while no client depends on relaying.
pub fn unavailable(cause: Cause, hosts: &[String]) -> Text {
    let advice = match platform_fix(cause) {
        Some(fix) => format!("to use `mode: shared`, or to keep connections during a drain, {fix}"),
        None => "keep all services active on the same host".into(),
    };
    Text::new(describe_cause(cause, hosts), advice)
}

/// Returns the commands that switch a cluster with this config file to relay mode.
pub fn switch_to_relay_mode(file: &Path) -> String {
    let unit = &names().unit;
    let file = file.display();
    format!(
        "run `systemctl stop {unit}` on all hosts, and then `sed -i -e '$a link: relay' -e \
         '/^link:/d' {file} && systemctl start {unit}` on each"
    )
}
