//! Tests real servers that hang, or that pass a check on their own address although clients get no
//! reply. They must get no new clients, and clients of other servers must be unaffected. These
//! tests use nftables; the IPVS equivalents are in `ipvs::servers`.

use std::net::{IpAddr, TcpListener};

use anyhow::{Context, Result, ensure};
use onemac_test_env::network::frames;
use onemac_test_env::servers::web::HttpClients;
use onemac_test_env::{
    Capture, FatalError, Lab, PATIENCE, Plan, RealServer, client_v4, known_phrase,
};

const GATEWAY: &str = include_str!("../../../../examples/all-active-nat.yaml");
/// An address that is not assigned to any machine.
const TEST_CLIENT: &str = "192.0.0.8";

/// Waits until each host reports exactly the given servers as unhealthy in every service that has
/// real servers. Returns the reported reason.
fn wait_unhealthy(
    lab: &Lab,
    ill: &[&RealServer],
    mut meanwhile: impl FnMut() -> Result<()>,
) -> Result<String> {
    let mut wanted: Vec<IpAddr> = ill.iter().map(|server| server.v4()).collect();
    wanted.sort();
    let mut why = String::new();
    lab.wait_until(
        &format!("{wanted:?} to be ill, and no others"),
        PATIENCE,
        || {
            meanwhile().map_err(|error| FatalError(format!("the others notice it: {error:#}")))?;
            for host in lab.hosts() {
                let status = host.status()?;
                let services = status["services"].as_array().context("no services")?;
                let backends = services
                    .iter()
                    .filter_map(|service| service["backends"].as_array());
                let forwarded: Vec<_> = backends.filter(|backends| !backends.is_empty()).collect();
                ensure!(
                    !forwarded.is_empty(),
                    "{} knows no real servers yet",
                    host.name()
                );
                for backends in forwarded {
                    let ill = backends.iter().filter(|backend| backend["healthy"] != true);
                    let mut found = Vec::new();
                    for backend in ill {
                        found.push(
                            backend["address"]
                                .as_str()
                                .context("no address")?
                                .parse::<IpAddr>()?,
                        );
                        why = backend["why"].to_string();
                    }
                    found.sort();
                    ensure!(found == wanted, "{}: {backends:?}", host.name());
                }
            }
            Ok(true)
        },
    )?;
    Ok(why)
}

/// Waits until new clients reach exactly the given servers. Polling is needed because a director
/// learns of a change before its kernel is updated.
fn wait_served_by(lab: &Lab, port: u16, servers: &[&str]) -> Result<()> {
    lab.wait_until(
        &format!("new clients to come to {servers:?} alone"),
        PATIENCE,
        || {
            let visitors = HttpClients::connect_from_addresses(lab.clients(), client_v4(40), port)?;
            let served: Vec<&str> = ["s1", "s2", "s3"]
                .into_iter()
                .filter(|name| visitors.connections_to(name) > 0)
                .collect();
            ensure!(served == servers, "{served:?} answer");
            Ok(true)
        },
    )
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn hung_server_gets_no_new_clients() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("2s");
    let servers: String = (151..=153)
        .map(|last| format!("{{ address: 192.0.2.{last} }}, "))
        .collect();
    let service = |name: &str, port: u16, method: &str| {
        format!(
            "  - {{ name: {name}, ports: [{port}], backends: {{ engine: nft, {method}, check: {{ \
             type: http, interval: 500ms, timeout: 500ms }}, servers: [{servers}] }} }}\n"
        )
    };
    let (direct, nat) = (
        service("direct", 80, "method: direct"),
        service("nat", 8080, "method: nat, snat: true"),
    );
    plan.config.more = format!("services:\n{direct}{nat}");
    let lab = Lab::build(&plan)?;
    let mut servers = (1..=3)
        .map(|n| RealServer::start(&lab, n))
        .collect::<Result<Vec<_>>>()?;
    servers.iter().try_for_each(RealServer::assign_vips)?;
    lab.start_agents()?;
    lab.wait_passing("direct")?;
    lab.wait_passing("nat")?;
    wait_unhealthy(&lab, &[], || Ok(()))?;
    let come = |port| HttpClients::connect_from_addresses(lab.clients(), client_v4(40), port);
    let mut visitors = [come(80)?, come(8080)?];
    ensure!(
        visitors
            .iter()
            .all(|visitors| visitors.connections_to("s2") > 0),
        "nobody is on s2"
    );

    // The server's kernel still accepts connections.
    servers[1].set_web_suspended(true)?;
    let why = wait_unhealthy(&lab, &[&servers[1]], || {
        visitors.iter_mut().try_for_each(|v| v.request_except("s2"))
    })?;
    let from_client_probe = known_phrase("connections to the VIP");
    ensure!(
        !why.contains(from_client_probe),
        "the check has to tell: {why}"
    );
    wait_served_by(&lab, 80, &["s1", "s3"])?;
    wait_served_by(&lab, 8080, &["s1", "s3"])?;
    servers[1].set_web_suspended(false)?;
    wait_unhealthy(&lab, &[], || {
        visitors.iter_mut().try_for_each(|v| v.request_except("s2"))
    })?;
    // The clients of the hung server have kept their connections.
    visitors.iter_mut().try_for_each(HttpClients::request)?;
    wait_served_by(&lab, 80, &["s1", "s2", "s3"])?;

    // Replace the web server with a listener that accepts connections but never responds.
    servers[2].stop_web()?;
    let listen = |port: u16| TcpListener::bind(("0.0.0.0", port));
    let mut mute = None;
    // The killed server's workers may take a moment longer to exit.
    lab.wait_until("the ports to be free", PATIENCE, || {
        mute = Some(
            servers[2]
                .netns()
                .within(|| Ok([listen(80)?, listen(8080)?]))?,
        );
        Ok(true)
    })?;
    wait_unhealthy(&lab, &[&servers[2]], || {
        visitors.iter_mut().try_for_each(|v| v.request_except("s3"))
    })?;
    wait_served_by(&lab, 80, &["s1", "s2"])?;
    wait_served_by(&lab, 8080, &["s1", "s2"])?;
    drop(mute);
    servers[2].start_web()?;
    wait_unhealthy(&lab, &[], || {
        visitors.iter_mut().try_for_each(|v| v.request_except("s3"))
    })?;
    wait_served_by(&lab, 8080, &["s1", "s2", "s3"])
}

/// The server can still reply to machines on its own subnet, so it passes the health checks.
#[test]
#[ignore = "needs root"]
fn server_with_broken_return_path_gets_no_clients() -> Result<()> {
    let mut plan = Plan {
        gossip_network: true,
        ..Plan::hosts(2).lease("2s")
    };
    let (_, web) = GATEWAY.split_once("\nservices:\n").context("no services")?;
    plan.config.more = format!("services:\n{web}");
    let lab = Lab::build(&plan)?;
    let servers = (1..=2)
        .map(|n| RealServer::start_behind_directors(&lab, n))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let outside = Capture::start(lab.router(), "eth0")?;
    wait_unhealthy(&lab, &[], || Ok(()))?;
    wait_served_by(&lab, 80, &["s1", "s2"])?;

    servers[0]
        .netns()
        .ip("route replace default via 10.77.0.99")?;
    let why = wait_unhealthy(&lab, &[&servers[0]], || Ok(()))?;
    ensure!(why.contains("do not return through this director"), "{why}");
    let own = format!("http://{}/", servers[0].v4());
    ensure!(
        lab.host(1)
            .netns()
            .run("curl", &["-sSf", "--max-time", "20", &own])?
            == "s1"
    );
    wait_served_by(&lab, 80, &["s2"])?;
    servers[0]
        .netns()
        .ip("route replace default via 10.77.0.254")?;
    wait_unhealthy(&lab, &[], || Ok(()))?;
    wait_served_by(&lab, 80, &["s1", "s2"])?;

    let client: IpAddr = TEST_CLIENT.parse()?;
    let left = outside
        .stop()?
        .iter()
        .filter_map(|frame| frames::addresses(&frame.data))
        .find(|ends| ends.1 == client);
    ensure!(
        left.is_none(),
        "an answer to a client that there is not has left: {left:?}"
    );
    Ok(())
}

/// A single director is on the same subnet as its real servers, which must use it as their gateway.
#[test]
#[ignore = "needs root"]
fn server_with_wrong_gateway_gets_no_clients() -> Result<()> {
    let mut plan = Plan::hosts(1).lease("2s");
    plan.config.more =
        "services:\n  - name: web\n    ports: [80]\n    backends:\n      method: nat\n      \
                            check: { type: http, interval: 500ms, timeout: 500ms }\n      \
                            servers: [{ address: 192.0.2.151 }, { address: 192.0.2.152 }]\n"
            .to_owned();
    let lab = Lab::build(&plan)?;
    let servers = (1..=2)
        .map(|n| RealServer::start(&lab, n))
        .collect::<Result<Vec<_>>>()?;
    let by_director = format!("route replace default via {}", lab.host(1).v4());
    servers[0].netns().ip(&by_director)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_unhealthy(&lab, &[&servers[1]], || Ok(()))?;
    wait_served_by(&lab, 80, &["s1"])?;
    servers[1].netns().ip(&by_director)?;
    wait_unhealthy(&lab, &[], || Ok(()))?;
    wait_served_by(&lab, 80, &["s1", "s2"])
}

/// The failing forwarding checks of s2 keep their pace, so they measure the time.
#[test]
#[ignore = "needs root"]
fn healthy_interval_spares_a_healthy_server() -> Result<()> {
    const FALL: usize = 5;

    let mut plan = Plan::hosts(2).lease("2s");
    plan.config.more = format!(
        "services:\n  - {{ name: web, ports: [80], backends: {{ engine: nft, method: direct, \
         check: {{ type: tcp, healthy_interval: 1h, timeout: 1s, fall: {FALL}, rise: 1 }}, \
         servers: [{{ address: 192.0.2.151 }}, {{ address: 192.0.2.152 }}] }} }}\n"
    );
    let lab = Lab::build(&plan)?;
    let healthy = RealServer::start(&lab, 1)?;
    let without_vip = RealServer::start(&lab, 2)?;
    healthy.assign_vips()?;

    let count_syns = "add table inet test; add counter inet test syns; \
                      add chain inet test input { type filter hook input priority 0; }; \
                      add rule inet test input tcp dport 80 tcp flags == syn counter name syns";
    healthy.netns().run("nft", &[count_syns])?;

    lab.start_agents()?;
    lab.wait_settled()?;
    lab.wait_until("the forwarding checks of s2 to fail", PATIENCE, || {
        for host in lab.hosts() {
            let status = host.status()?.to_string();
            ensure!(status.contains(known_phrase("connections to the VIP")));
        }
        Ok(true)
    })?;
    wait_unhealthy(&lab, &[&without_vip], || Ok(()))?;

    // Each director needs one check of each kind, and may have had to retry.
    let listing = healthy.netns().run("nft", &["-j", "list counters"])?;
    let listing: serde_json::Value = serde_json::from_str(&listing)?;
    let syns = listing["nftables"][1]["counter"]["packets"].as_u64();
    let syns = usize::try_from(syns.context("no counter")?)?;
    ensure!((4..2 * FALL).contains(&syns), "s1 has got {syns} SYNs");

    wait_served_by(&lab, 80, &["s1"])
}

/// Starts two directors and two real servers. `of_service` holds extra keys for the `web` service,
/// and `of_backends` holds extra keys for its `backends`.
fn with_keys(of_service: &str, of_backends: &str) -> Result<(Lab, Vec<RealServer>)> {
    let mut plan = Plan::hosts(2).lease("2s");
    plan.config.more = format!(
        "services:\n  - {{ name: web, ports: [80], {of_service} backends: {{ method: nat, snat: \
         true, {of_backends} check: {{ type: http, interval: 500ms, timeout: 500ms }}, servers: \
         [{{ address: 192.0.2.151 }}, {{ address: 192.0.2.152 }}] }} }}\n"
    );
    let lab = Lab::build(&plan)?;
    let servers = (1..=3)
        .map(|n| RealServer::start(&lab, n))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_unhealthy(&lab, &[], || Ok(()))?;
    Ok((lab, servers))
}

#[test]
#[ignore = "needs root"]
fn reports_when_all_servers_have_failed() -> Result<()> {
    for (sorry, who) in [
        (
            "sorry: { address: 192.0.2.153 },",
            "the sorry server 192.0.2.153",
        ),
        ("", "all servers"),
    ] {
        let (lab, mut servers) = with_keys("", sorry)?;
        servers[..2].iter_mut().try_for_each(RealServer::stop_web)?;
        let told = format!("new connections go to {who}");
        for (command, code, words) in [
            (&["status", "--check"][..], Some(1), told.as_str()),
            (&["status"], None, &told),
            (&["backend", "list"], None, &told),
            (&["events"], None, &told),
            (
                &["metrics"],
                None,
                "onemac_backends_failed{cluster=\"lab\",service=\"web\"} 1",
            ),
        ] {
            lab.wait_until(&format!("{command:?} to say so"), PATIENCE, || {
                let ended = lab.host(1).onemac(command)?;
                let says = ended.stdout.contains(words) || ended.stderr.contains(words);
                ensure!(
                    says && code.is_none_or(|code| code == ended.code),
                    "{ended:?}"
                );
                Ok(true)
            })?;
        }
    }
    Ok(())
}

/// This is the equivalent of keepalived's `track_script`. The script runs in each director's
/// namespace, and fails if an interface named `unfit` exists there.
#[test]
#[ignore = "needs root"]
fn director_with_failing_check_owns_no_slices() -> Result<()> {
    let check = "check: { type: exec, command: [/bin/sh, -c, \"! grep -q unfit /proc/net/dev\"], \
                 interval: 1s },";
    let (lab, mut servers) = with_keys(check, "")?;
    let wait_owned = |wanted: u64| {
        lab.wait_until(&format!("h1 to have {wanted} slices"), PATIENCE, || {
            let status = lab.host(1).status()?;
            let mut services = status["services"].as_array().context("no services")?.iter();
            Ok(services.any(|service| service["name"] == "web" && service["owned"] == wanted))
        })
    };
    wait_owned(512)?;
    lab.host(1).netns().ip("link add unfit type bridge")?;
    wait_owned(0)?;
    // A change in real server health does not make the director healthy again.
    servers[1].stop_web()?;
    wait_unhealthy(&lab, &[&servers[1]], || Ok(()))?;
    wait_served_by(&lab, 80, &["s1"])?;
    wait_owned(0)?;
    lab.host(1).netns().ip("link del unfit")?;
    wait_owned(512).map(drop)
}

/// `ipvs::import` runs the same checks against keepalived, with the file that is imported here.
#[test]
#[ignore = "needs root"]
fn imported_config_forwards_like_keepalived() -> Result<()> {
    crate::ipvs::import::check_imported_config("nft")
}
