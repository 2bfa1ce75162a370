//! Tests DNS NOTIFY messages on bridges with `bridge-nf-call-iptables=1`, where an accepted frame
//! passes the ingress chain twice.

use anyhow::Result;
use onemac_test_env::Plan;

use super::bridge::bridged;
use crate::traffic::dns_notify::{CHECK, SERVICE, every_host_gets_a_notify, with_dns_service};

#[test]
#[ignore = "needs root"]
fn every_host_gets_a_notify_with_flooding() -> Result<()> {
    let plan = with_dns_service(Plan::hosts(3));
    every_host_gets_a_notify(&bridged(plan, "1")?)
}

#[test]
#[ignore = "needs root"]
fn every_host_gets_a_notify_in_relay_mode() -> Result<()> {
    // Relay mode allows such a bridge only in an active/standby cluster.
    let mut plan = Plan::hosts(3).link("relay");
    plan.config.more += &format!(
        "services: [{{ name: default, mode: single }}, {{ {SERVICE}, mode: single, {CHECK} }}]\n"
    );
    every_host_gets_a_notify(&bridged(plan, "1")?)
}
