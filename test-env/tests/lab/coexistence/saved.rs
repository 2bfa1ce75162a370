//! Tests that a ruleset which the operator has saved with onemac's tables loads at boot.

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, Netns, PATIENCE, Plan};

#[test]
#[ignore = "needs root"]
fn ruleset_of_a_host_with_containers_loads_at_boot() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(1).lease("3s"))?;
    let host = lab.host(1).netns();
    host.run("nft", &["table inet firewall"])?;
    host.ip("link add docker0 type bridge\naddr add 172.17.0.1/16 dev docker0")?;
    host.ip("link set docker0 up")?;

    let listing = || host.run("nft", &["list ruleset"]);
    lab.wait_until("the rules to have the bridge", PATIENCE, || {
        Ok(listing()?.contains("docker0"))
    })?;
    let saved = lab.dir().join("nftables.conf");
    std::fs::write(&saved, listing()?)?;

    let booted = Netns::create(&format!("{}booted", lab.prefix()))?;
    booted.ip("link add eth0 type veth peer name far")?;
    let loaded = booted.run("nft", &["-f", &saved.display().to_string()]);
    let tables = booted.run("nft", &["list tables"]);
    booted.delete()?;

    loaded?;
    ensure!(tables?.contains("table inet firewall"));
    Ok(())
}
