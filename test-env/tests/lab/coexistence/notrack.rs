//! Tests the warning about firewall rules that exempt a service's connections from conntrack.

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE};

use super::support::*;

#[test]
#[ignore = "needs root"]
fn status_and_doctor_name_a_notrack_rule_for_tcp() -> Result<()> {
    let service = format!("{{ name: dns, ports: [{PORT}], protocols: [tcp, udp] }}");
    let lab = Lab::build(&two_host_plan(&service))?;
    let host = lab.host(1);
    let _servers = serve(&lab)?;

    let udp_only = format!(
        "table inet raw {{ chain early {{ type filter hook prerouting priority raw; \
         udp dport {PORT} notrack; }}; }}"
    );
    let with_tcp = format!("{udp_only}; add rule inet raw early tcp dport {PORT} notrack");
    host.netns().run("nft", &[&with_tcp])?;

    let rule = "rule 2 of chain `inet raw early`";
    lab.wait_until("the warning", PATIENCE, || {
        Ok(host.status()?["warnings"].to_string().contains(rule))
    })?;
    let doctor = host.onemac(&["doctor", "--json"])?;
    ensure!(
        doctor.code == 1 && doctor.stdout.contains(rule),
        "{doctor:?}"
    );

    // Follow the advice.
    host.netns()
        .run("nft", &[&format!("flush table inet raw; {udp_only}")])?;
    wait_clean(&lab)?;
    ensure_drain_is_harmless(&lab)
}
