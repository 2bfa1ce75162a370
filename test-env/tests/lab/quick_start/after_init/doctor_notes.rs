//! Tests that `onemac doctor` notes common traps, and that its advice removes each note.

use anyhow::{Result, ensure};
use onemac_test_env::Host;

use super::{build, edit_config, listen};

#[test]
#[ignore = "needs root"]
fn notes_https_without_a_check() -> Result<()> {
    const NOTE: &str = "port 443 is served, but service web does not check it";
    let lab = build(2)?;
    let host = lab.host(1);
    ensure!(!doctor_says(host, NOTE)?);

    let _server = listen(host, 443)?;
    ensure!(doctor_says(host, NOTE)?);

    edit_config(
        host,
        "type: http,",
        "type: https, port: 443, host: example.org,",
    )?;
    ensure!(!doctor_says(host, NOTE)?);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn notes_a_redirect_that_the_check_bypasses() -> Result<()> {
    const NOTE: &str = "redirects the clients of port 80";
    let lab = build(2)?;
    let host = lab.host(1);
    let _server = listen(host, 8080)?;
    ensure!(!doctor_says(host, NOTE)?);

    iptables(
        host,
        "-t nat -A PREROUTING -p tcp --dport 80 -j REDIRECT --to-ports 8080",
    )?;
    ensure!(doctor_says(host, NOTE)?);

    iptables(
        host,
        "-t nat -A OUTPUT -p tcp --dport 80 -j REDIRECT --to-ports 8080",
    )?;
    ensure!(!doctor_says(host, NOTE)?);

    iptables(host, "-t nat -F OUTPUT")?;
    edit_config(host, "type: http,", "type: http, port: 8080,")?;
    ensure!(!doctor_says(host, NOTE)?);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn notes_a_syn_proxy_on_a_tracked_port() -> Result<()> {
    const PROXY: &str = "-m conntrack --ctstate INVALID,UNTRACKED -j SYNPROXY";
    let lab = build(2)?;
    let host = lab.host(1);
    let _server = listen(host, 443)?;

    iptables(host, &format!("-A INPUT -p tcp --dport 22 {PROXY}"))?;
    ensure!(!doctor_says(host, "SYNPROXY")?);

    iptables(host, &format!("-A INPUT -p tcp --dport 443 {PROXY}"))?;
    ensure!(doctor_says(
        host,
        "SYNPROXY rule in chain `ip filter INPUT`"
    )?);

    let native = "flush ruleset; table inet test { chain input { type filter hook input priority 0; \
                  tcp dport 443 ct state invalid,untracked synproxy mss 1460 wscale 7; }; }";
    host.netns().run("nft", &[native])?;
    ensure!(doctor_says(
        host,
        "SYNPROXY rule in chain `inet test input`"
    )?);

    edit_config(host, "\n    check:", "\n    track: never\n    check:")?;
    edit_config(host, "follows: web", "follows: web, track: never")?;
    ensure!(!doctor_says(host, "SYNPROXY")?);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn notes_a_low_connection_rate() -> Result<()> {
    const ADVICE: &str = "explain conntrack-full";
    let lab = build(2)?;
    let host = lab.host(1);
    let sysctl = |setting: &str| {
        let argument = format!("net.netfilter.nf_conntrack_{setting}");
        host.netns().run("sysctl", &["-n", &argument])
    };
    let limit: u64 = sysctl("max")?.trim().parse()?;

    sysctl(&format!("tcp_timeout_time_wait={}", limit / 50))?;
    ensure!(doctor_says(
        host,
        "about 50 new TCP connections per second"
    )?);
    ensure!(doctor_says(host, ADVICE)?);

    sysctl("tcp_timeout_time_wait=1")?;
    ensure!(!doctor_says(host, ADVICE)?);
    Ok(())
}

fn doctor_says(host: &Host, text: &str) -> Result<bool> {
    let file = host.config_path().display().to_string();
    let output = host.onemac(&["doctor", "--json", &file, "--host", &host.name()])?;
    ensure!(
        output.stdout.contains("is a valid config file"),
        "{output:?}"
    );
    Ok(output.stdout.contains(text))
}

fn iptables(host: &Host, arguments: &str) -> Result<String> {
    host.netns()
        .run("iptables-nft", &Vec::from_iter(arguments.split(' ')))
}
