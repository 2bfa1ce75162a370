//! Tests that a host whose link has flapped takes over as soon as its peer cannot serve.

use std::time::Duration;

use anyhow::Result;
use onemac_test_env::dns::Prober;
use onemac_test_env::pair::drop_at_switch;
use onemac_test_env::{Lab, Plan, addr};

use super::{PATIENCE, owned, wait_served_by};

fn vip_traffic_to(host: &str) -> String {
    format!("oifname {host} ether daddr {}", addr::CLUSTER_MAC)
}

/// Drops `frames` four times, which keeps h1 out of service for more than 30 s, and then cuts h2 off from VIP traffic.
fn h1_takes_over_after_flapping(frames: &str) -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    let clients = Prober::new(lab.clients(), 20, 20);
    let _traffic = clients.watch(Duration::from_millis(100))?;
    for _ in 0..4 {
        lab.wait_until("h1 has its share", PATIENCE * 2, || Ok(owned(lab.host(1)) > 0))?;
        drop_at_switch(&lab, frames)?;
        lab.wait_until("h2 takes over", PATIENCE, || Ok([1, 2].map(|it| owned(lab.host(it))) == [0, 1024]))?;
        lab.switch().netns().run("nft", &["delete table bridge fault"])?;
    }
    drop_at_switch(&lab, &vip_traffic_to("h2"))?;
    lab.wait_until("h1 takes over", Duration::from_secs(25), || Ok(owned(lab.host(1)) == 1024))?;
    wait_served_by(&lab, &[1], &clients)
}

#[test]
#[ignore = "needs root"]
fn hold_down_ends_when_the_peer_receives_no_vip_traffic() -> Result<()> {
    h1_takes_over_after_flapping("oifname h1")
}

#[test]
#[ignore = "needs root"]
fn delivery_damping_ends_when_the_peer_receives_no_vip_traffic() -> Result<()> {
    h1_takes_over_after_flapping(&vip_traffic_to("h1"))
}
