//! Tests the migration guide's rollback, in which keepalived starts as soon as the last agent has
//! stopped, with the same virtual service.

use anyhow::{Result, ensure};
use onemac_test_env::PATIENCE;
use onemac_test_env::servers::keepalived;

use super::examples::example;
use super::site::{self, vip};
use super::{clients, table};

const KEEPALIVED: &str = "vrrp_instance one {
    state MASTER
    interface eth0
    virtual_router_id 51
    virtual_ipaddress { 192.0.2.53 }
}
virtual_server 192.0.2.53 23 {
    lb_algo wlc
    lb_kind DR
    protocol TCP
    real_server 192.0.2.151 23 {
        weight 1
    }
}
";

#[test]
#[ignore = "needs root and IPVS"]
fn keepalived_takes_over_the_virtual_service() -> Result<()> {
    let lab = site::build(&example(
        "telnet-direct",
        1,
        &[("172.26.20.112", "192.0.2.151")],
    )?)?;
    let host = lab.host(1);
    let _servers = site::start_prepared_servers(&lab, "telnet", &[1], &[23])?;
    site::start_directors(&lab)?;
    clients::ensure_served_by(&lab, vip(23), &["s1"])?;

    ensure!(host.stop_agent()?.success());
    table::ensure_empty(host.netns())?;
    let _keepalived = keepalived::launch(host, "", KEEPALIVED)?;

    // A delayed cleanup must not remove what keepalived has created by then.
    let cleanup = format!("clean --left --run-dir {}", host.run_dir().display());
    lab.wait_until("no cleanup to be pending", PATIENCE, || {
        let search = host
            .netns()
            .command("pgrep")
            .args(["--full", &cleanup])
            .output()?;
        Ok(search.status.code() == Some(1))
    })?;

    clients::wait_served_by(&lab, vip(23), &["s1"])?;
    let table = table::read(host.netns())?;
    ensure!(
        table.iter().any(|line| line.contains("-r 192.0.2.151:23")),
        "{table:?}"
    );
    Ok(())
}
