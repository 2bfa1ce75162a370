//! Runs the `services` section of each non-DNS example on lab hosts, using Debian's server
//! packages.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{
    Host, Lab, Netns, PATIENCE, Plan, Process, addr, client_v4, client_v6, command_with_mounts,
    poll_until, run,
};
use serde_json::Value;

/// Builds a lab with the services from an example file, in which the hosts have names such as
/// `web1`.
fn lab(file: &str, hosts: u8, name: &str) -> Result<Lab> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../examples")
        .join(file);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let services = text.split_once("\nservices:\n").context("no services")?.1;
    let mut plan = Plan::hosts(hosts).lease("3s");
    plan.config.more = format!("services:\n{services}");
    for number in 1..=hosts {
        plan.config.more = plan
            .config
            .more
            .replace(&format!("{name}{number}"), &format!("h{number}"));
    }
    Lab::build(&plan)
}

/// Starts a program from a Debian package. See [`command_with_mounts`].
fn start(
    netns: &Netns,
    dir: &Path,
    what: &str,
    places: &[&str],
    files: &[(&str, &str)],
    script: &str,
) -> Result<Process> {
    let dir = dir.join(what);
    let command = command_with_mounts(netns, &dir, places, script)?;
    for (file, text) in files {
        fs::write(dir.join(file.trim_start_matches('/')), text)?;
    }
    Process::start(command, what, &dir.join("log"), false)
}

/// Returns client addresses, each paired with the VIP of its address family.
fn clients(count: u16) -> Vec<(IpAddr, IpAddr)> {
    let four = client_v4(count)
        .into_iter()
        .map(|client| (client, addr::VIP4.into()));
    four.chain(
        client_v6(count)
            .into_iter()
            .map(|client| (client, addr::VIP6.into())),
    )
    .collect()
}

fn owner(lab: &Lab, client: IpAddr, service: &str) -> Result<String> {
    let told =
        lab.host(1)
            .onemac(&["owner", &client.to_string(), "--service", service, "--json"])?;
    let told: Value = serde_json::from_str(&told.stdout).with_context(|| format!("{told:?}"))?;
    told["owner"].as_str().map(str::to_owned).context("nobody")
}

/// Formats an address for use in a URL.
fn quoted(address: IpAddr) -> String {
    if address.is_ipv4() {
        address.to_string()
    } else {
        format!("[{address}]")
    }
}

const NGINX: &str = "pid /run/nginx.pid;
error_log stderr;
events {}
http {
    access_log off;
    server {
        listen 80;
        listen [::]:80;
        listen 443 ssl;
        listen [::]:443 ssl;
        ssl_certificate /etc/nginx/tls.pem;
        ssl_certificate_key /etc/nginx/tls.key;
        return 200 NAME;
    }
}
";

fn start_nginx(host: &Host, certificate: &str, key: &str) -> Result<Process> {
    let text = NGINX.replace("NAME", &host.name());
    let files = [
        ("/etc/nginx/lab.conf", text.as_str()),
        ("/etc/nginx/tls.pem", certificate),
        ("/etc/nginx/tls.key", key),
    ];
    let places = ["/etc/nginx", "/var/lib/nginx", "/var/log/nginx"];
    start(
        host.netns(),
        host.dir(),
        "nginx",
        &places,
        &files,
        "nginx -c /etc/nginx/lab.conf -g 'daemon off;'",
    )
}

/// Postfix configuration that accepts mail for example.org and discards it, without making any DNS
/// queries.
const POSTFIX: &str = "compatibility_level = 3.6
maillog_file = /dev/stdout
myhostname = NAME.example.org
mydestination = example.org
local_recipient_maps =
local_transport = discard
default_transport = discard
smtpd_peername_lookup = no
alias_maps =
alias_database =
";

fn start_postfix(host: &Host) -> Result<Process> {
    let text = POSTFIX.replace("NAME", &host.name());
    let places = ["/etc/postfix", "/var/spool/postfix", "/var/lib/postfix"];
    let script = "chown postfix /var/lib/postfix; postfix start-fg";
    start(
        host.netns(),
        host.dir(),
        "postfix",
        &places,
        &[("/etc/postfix/main.cf", &text)],
        script,
    )
}

#[test]
#[ignore = "needs root"]
fn web_and_mail_example_works() -> Result<()> {
    let lab = lab("web-and-mail.yaml", 3, "web")?;
    let (key, certificate) = (lab.dir().join("tls.key"), lab.dir().join("tls.pem"));
    let (key_file, certificate_file) =
        (key.display().to_string(), certificate.display().to_string());
    let kind = [
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-subj",
        "/CN=www.example.org",
    ];
    run(
        "openssl",
        &[
            &kind[..],
            &["-keyout", &key_file, "-out", &certificate_file],
        ]
        .concat(),
    )?;
    let (key, certificate) = (fs::read_to_string(key)?, fs::read_to_string(certificate)?);
    let mut servers = Vec::new();
    for host in lab.hosts() {
        servers.push(start_nginx(host, &certificate, &key)?);
        servers.push(start_postfix(host)?);
    }
    lab.start_agents()?;
    lab.wait_passing("web")?;
    lab.wait_passing("mail")?;
    let mail = lab.dir().join("mail");
    fs::write(&mail, "Subject: a try\n\nText.\n")?;
    let mail = mail.display().to_string();
    let curl = |client: IpAddr, arguments: &[&str]| {
        let from = client.to_string();
        lab.clients().run(
            "curl",
            &[
                &["-sS", "--interface", &from, "--max-time", "20"],
                arguments,
            ]
            .concat(),
        )
    };
    let mut served: BTreeMap<String, usize> = BTreeMap::new();
    for (client, vip) in clients(8) {
        let (web, at) = (owner(&lab, client, "web")?, quoted(vip));
        lab.wait_until("the web server", PATIENCE, || {
            Ok(curl(client, &[&format!("http://{at}/")])? == web)
        })?;
        ensure!(
            curl(client, &["-k", &format!("https://{at}/")])? == web,
            "{client} is {web}'s"
        );
        let url = format!("smtp://{at}/");
        let send = [
            "--mail-from",
            "a@example.org",
            "--mail-rcpt",
            "b@example.org",
            "-T",
            &mail,
            &url,
        ];
        lab.wait_until("the mail server", PATIENCE, || {
            curl(client, &send).map(|_| true)
        })?;
        *served.entry(web).or_default() += 1;
        *served
            .entry(format!("{} mail", owner(&lab, client, "mail")?))
            .or_default() += 1;
    }
    // Each Postfix instance logs the mail that it has accepted.
    for host in lab.hosts() {
        let sent = served
            .get(&format!("{} mail", host.name()))
            .copied()
            .unwrap_or_default();
        let log = host.dir().join("postfix/log");
        lab.wait_until("its mail to be seen", PATIENCE, || {
            let taken = fs::read_to_string(&log)?
                .matches("from=<a@example.org>, size=")
                .count();
            ensure!(
                taken == sent,
                "{} took {taken} of {sent} mails",
                host.name()
            );
            Ok(true)
        })?;
    }
    ensure!(served.len() == 6, "not every host served both: {served:?}");
    Ok(())
}

const RSYSLOG: &str = "module(load=\"imudp\")
module(load=\"imtcp\")
input(type=\"imudp\" port=\"514\")
input(type=\"imtcp\" port=\"514\")
action(type=\"omfile\" file=\"/var/log/messages/all\")
";

#[test]
#[ignore = "needs root"]
fn udp_syslog_example_works() -> Result<()> {
    let lab = lab("udp.yaml", 3, "log")?;
    let mut servers = Vec::new();
    for host in lab.hosts() {
        // Create the log directory inside /var/log, which may not exist on the test machine.
        let script = "mkdir /var/log/messages; rsyslogd -n -i NONE -f /etc/rsyslog.d/lab.conf";
        let files = [("/etc/rsyslog.d/lab.conf", RSYSLOG)];
        servers.push(start(
            host.netns(),
            host.dir(),
            "rsyslog",
            &["/etc/rsyslog.d", "/var/log"],
            &files,
            script,
        )?);
        poll_until(PATIENCE, || {
            Ok(!host
                .netns()
                .run("ss", &["-Hlnu", "sport", "=", "514"])?
                .is_empty())
        })?;
    }
    lab.start_agents()?;
    lab.wait_passing("syslog")?;
    let mut expected: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (client, vip) in clients(8) {
        let socket = lab.clients().within(|| Ok(UdpSocket::bind((client, 0))?))?;
        for number in 1..=3 {
            let text = format!("[{client}] number {number}");
            socket.send_to(
                format!("<13>Jan  1 00:00:00 sender try: {text}").as_bytes(),
                (vip, 514),
            )?;
            expected
                .entry(owner(&lab, client, "syslog")?)
                .or_default()
                .push(text);
        }
    }
    // There is one socket per address family, so messages may be reordered between the two.
    expected.values_mut().for_each(|texts| texts.sort());
    ensure!(expected.len() == 3, "some host has no client: {expected:?}");
    for host in lab.hosts() {
        let log = host.dir().join("rsyslog/var/log/messages/all");
        lab.wait_until("the messages", PATIENCE, || {
            let text = fs::read_to_string(&log)?;
            let mut got: Vec<&str> = text
                .lines()
                .filter_map(|line| line.split_once(" try: ").map(|(_, rest)| rest))
                .collect();
            got.sort_unstable();
            ensure!(got == expected[&host.name()], "{} has {got:?}", host.name());
            Ok(true)
        })?;
    }
    Ok(())
}

/// Starts a tunnel with userspace WireGuard, which needs no kernel module.
fn start_tunnel(
    netns: &Netns,
    dir: &Path,
    configuration: &str,
    addresses: &[&str],
) -> Result<Process> {
    let addresses: String = addresses
        .iter()
        .map(|address| format!("ip addr add {address} dev wg0\n"))
        .collect();
    let script = format!(
        "wireguard-go -f wg0 &\nuntil wg setconf wg0 /etc/wireguard/lab.conf; do sleep 0.1; done\n{addresses}ip link set wg0 up\nwait"
    );
    start(
        netns,
        dir,
        "wireguard",
        &["/etc/wireguard"],
        &[("/etc/wireguard/lab.conf", configuration)],
        &script,
    )
}

#[test]
#[ignore = "needs root"]
fn wireguard_example_fails_over_to_standby() -> Result<()> {
    let lab = lab("wireguard.yaml", 2, "vpn")?;
    let key = || -> Result<(String, String)> {
        let private = run("wg", &["genkey"])?;
        let public = onemac_testkit::command::run_with_input(
            std::process::Command::new("wg").arg("pubkey"),
            &private,
        )?;
        Ok((private.trim().to_owned(), public.trim().to_owned()))
    };
    let ((server_private, server_public), (client_private, client_public)) = (key()?, key()?);
    let server = format!(
        "[Interface]\nPrivateKey = {server_private}\nListenPort = 51820\n[Peer]\nPublicKey = {client_public}\nAllowedIPs = 10.9.0.2/32\n"
    );
    let vip = addr::VIP4;
    let client = format!(
        "[Interface]\nPrivateKey = {client_private}\n[Peer]\nPublicKey = {server_public}\nEndpoint = {vip}:51820\nAllowedIPs = 10.9.0.0/24\n"
    );
    let mut tunnels = Vec::new();
    for (host, which) in lab.hosts().iter().zip(["10.9.0.11/32", "10.9.0.12/32"]) {
        // Each host gets the shared tunnel address and a second address that identifies it.
        tunnels.push(start_tunnel(
            host.netns(),
            host.dir(),
            &server,
            &["10.9.0.1/24", which],
        )?);
    }
    lab.start_agents()?;
    lab.wait_passing("wireguard")?;
    // The host whose check has passed first is active.
    lab.wait_until("h1 to be active", PATIENCE, || {
        lab.host(1)
            .onemac(&["switchover", "h1", "--service", "wireguard"])?;
        Ok(owner(&lab, addr::NEIGHBOUR4.into(), "wireguard")? == "h1")
    })?;
    lab.wait_settled()?;
    tunnels.push(start_tunnel(
        lab.clients(),
        lab.dir(),
        &client,
        &["10.9.0.2/24"],
    )?);
    let answers = |address: &str| {
        Ok(lab
            .clients()
            .run("ping", &["-c", "1", "-W", "1", address])
            .is_ok())
    };
    let served_by = |this: &str, other: &str| {
        lab.wait_until(&format!("the tunnel to {this}"), PATIENCE, || answers(this))?;
        lab.wait_until("the tunnel's address", PATIENCE, || answers("10.9.0.1"))?;
        ensure!(!answers(other)?, "{other} answers beside {this}");
        Ok(())
    };
    served_by("10.9.0.11", "10.9.0.12")?;
    lab.host(1).stop_agent()?;
    served_by("10.9.0.12", "10.9.0.11")?;
    lab.host(1).start_agent()?;
    lab.wait_passing("wireguard")?;
    ensure!(
        owner(&lab, addr::NEIGHBOUR4.into(), "wireguard")? == "h2",
        "h1 has taken over again"
    );
    served_by("10.9.0.12", "10.9.0.11")
}
