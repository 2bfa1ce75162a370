//! `onemac init --site` keeps clients away from a host without a valid certificate.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use onemac_test_env::servers::web::WebServer;
use onemac_test_env::{AgentOptions, LAB_LEASE, Lab, addr, fetch_tcp};

use super::{FAILED, client_of_each_host, init, wait_for_status, wait_served_by};
use crate::health::certificates::Authority;

const SITE: &str = "www.example.org";

#[test]
#[ignore = "needs root"]
fn clients_leave_a_host_whose_certificate_expires() -> Result<()> {
    expire_certificate_of_h1(&format!("--site {SITE}"), &["h2"], "expired")
}

/// The control, and the reason for the option.
#[test]
#[ignore = "needs root"]
fn check_of_port_80_misses_an_expired_certificate() -> Result<()> {
    expire_certificate_of_h1("--service web", &[FAILED, "h2"], "only port 80 is checked")
}

fn expire_certificate_of_h1(options: &str, replies: &[&str], status: &str) -> Result<()> {
    let lab = init(2, options)?;
    let authority = Authority::new()?;
    let valid = authority.identity(SITE)?;
    let first = WebServer::start(lab.host(1), &valid)?;
    let _second = WebServer::start(lab.host(2), &valid)?;
    start_agents(&lab, &authority)?;
    wait_for_status(&lab, "OK:")?;
    let request = |client| request_site(&lab, client);
    let clients = client_of_each_host(&lab, request)?;

    first.reload(&authority.expired_identity(SITE)?, "")?;
    wait_served_by(&lab, &clients, request, replies)?;
    wait_for_status(&lab, status)?;

    first.reload(&valid, "")?;
    wait_served_by(&lab, &clients, request, &["h1", "h2"])?;
    wait_for_status(&lab, "OK:")
}

/// An ACME challenge needs port 80 while the site's check still fails on every host.
#[test]
#[ignore = "needs root"]
fn port_80_is_served_before_the_first_certificate() -> Result<()> {
    let lab = init(2, &format!("--site {SITE}"))?;
    let authority = Authority::new()?;
    let first = lab.host(1).start_server(80)?;
    let _second = lab.host(2).start_server(80)?;
    start_agents(&lab, &authority)?;
    wait_for_status(&lab, "CRITICAL:")?;
    let challenge =
        |client| fetch_tcp(lab.clients(), client, (addr::VIP4, 80).into(), 1, LAB_LEASE);
    let clients = client_of_each_host(&lab, challenge)?;

    drop(first);
    wait_served_by(&lab, &clients, challenge, &["h2"])?;

    let _with_certificate = WebServer::start(lab.host(1), &authority.identity(SITE)?)?;
    wait_served_by(&lab, &clients, |client| request_site(&lab, client), &["h1"])
}

fn trust_store(lab: &Lab) -> PathBuf {
    lab.dir().join("authority.pem")
}

/// Starts the agents with the authority as their system's trust store.
fn start_agents(lab: &Lab, authority: &Authority) -> Result<()> {
    fs::write(trust_store(lab), &authority.certificate)?;
    for host in lab.hosts() {
        host.start_agent_with(AgentOptions {
            environment: vec![("SSL_CERT_FILE".into(), trust_store(lab).into())],
            ..AgentOptions::default()
        })?;
    }
    lab.wait_settled().map(drop)
}

fn request_site(lab: &Lab, client: IpAddr) -> Result<String> {
    let output = lab
        .clients()
        .command("curl")
        .args(["--silent", "--fail", "--noproxy", "*", "--max-time", "10"])
        .args(["--interface", &client.to_string()])
        .args(["--resolve", &format!("{SITE}:443:{}", addr::VIP4)])
        .arg("--cacert")
        .arg(trust_store(lab))
        .arg(format!("https://{SITE}/"))
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
