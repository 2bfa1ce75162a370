//! `onemac init` and `onemac join`: write the config file and the secret of a new cluster, and
//! check the host.

mod link;
mod network;
mod nonlocal_bind;
mod preset;
mod settings;
mod token;

use std::fs;
use std::io::{self, IsTerminal, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use onemac_config::{ClusterConfig, GOSSIP_PORT, Keyword, Link};

use self::preset::Preset;
pub(super) use self::settings::Peer;
use self::settings::{Member, Settings, Vip};
use super::doctor;
use crate::config::instance::names;
use crate::config::secret::{Secret, Secrets};
use crate::config::{combinations, setup};
use crate::doctor::platform;
use crate::util::container;
use crate::util::durable;
use crate::util::error::{Failure, Result};
use crate::util::names::wrap_words;

/// Limits how much `join` reads from standard input. A token for the largest cluster is shorter.
const MAX_TOKEN_BYTES: u64 = 1 << 16;
/// Width to which paragraphs are wrapped.
const WIDTH: usize = 100;

const DNS_CHECK_LIMITS: &str = "The DNS check only tests that the server replies. It misses an \
                                expired zone (see --zone) and a resolver that has lost its \
                                upstream (see `random_label`). docs/how-to/nameservers.md has \
                                both checks.";

const SITE_CHECK_START: &str = "The site's check needs a valid certificate on each host. Until one \
                                host has it, the status is CRITICAL, but the hosts keep serving, \
                                so you can get the first one through the VIP. \
                                docs/how-to/web.md shows how.";

const TCP_CHECK_LIMITS: &str = "A `tcp` check only connects, so the status stays OK if the server \
                                hangs or returns errors. docs/reference/health-checks.md has \
                                checks that wait for a reply.";

/// Describes the new cluster.
#[derive(Args, Debug)]
pub struct InitArgs {
    /// The virtual IP: an unused address in the hosts' subnet, with or without a prefix length.
    /// Keep it out of the DHCP pool. Repeat the option for more VIPs.
    #[arg(long, value_name = "ADDRESS", required = true)]
    vip: Vec<Vip>,
    /// Another host, as [NAME=]ADDRESS[%INTERFACE]. Repeat the option for more hosts.
    ///
    /// The interface is needed only if its name is not the same as on this host.
    #[arg(long, value_name = "HOST", required = true)]
    peer: Vec<Peer>,
    /// A service to check on each host: `web`, `dns`, or a TCP port. Repeat the option for more.
    ///
    /// `web` covers ports 80 and 443, and accepts any HTTP status below 500 on port 80. `dns` sends
    /// a query that needs no zone, over UDP and TCP. With exactly one service, all other ports fail
    /// over together with it. Without this option, the hosts share all ports and nothing is checked.
    ///
    /// For FTP (port 21 or 990), one host serves at a time, together with all unlisted ports.
    #[arg(long, value_name = "SERVICE")]
    service: Vec<Preset>,
    /// A zone that the hosts serve as authoritative DNS servers. It implies `--service dns`.
    ///
    /// The check then queries this zone's SOA record. Without it, a host whose zone is missing or
    /// has expired keeps its clients.
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// A site that the hosts serve over HTTPS, such as www.example.org. It implies `--service web`.
    ///
    /// The check then requests this site on port 443 and verifies its certificate, which need not
    /// exist yet. Without it, a host whose certificate is missing or has expired keeps its clients.
    /// If nothing listens on port 80, give `--service 443` instead of `--service web`.
    #[arg(long, value_name = "NAME", value_parser = site_name)]
    site: Option<String>,
    /// How the VIP's traffic reaches the hosts; `relay` is for networks that do not flood.
    ///
    /// The default is `relay` on Wi-Fi, VMware, Hyper-V, VirtualBox, OpenStack and public clouds,
    /// and `unicast` elsewhere.
    #[arg(long, value_name = "MODE", value_parser = link_parser())]
    link: Option<Link>,
    /// The cluster's name.
    #[arg(long, value_name = "NAME", default_value = "main")]
    cluster: String,
    /// This host's name in the configuration; defaults to the hostname.
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// The interface that receives client traffic; defaults to the one in the VIP's subnet.
    #[arg(long, value_name = "NAME")]
    interface: Option<String>,
    /// The UDP port on which the hosts exchange heartbeats.
    #[arg(long, value_name = "PORT", default_value_t = GOSSIP_PORT)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    gossip_port: u16,
}

/// Parses the value of `--link`.
pub fn link_parser() -> impl TypedValueParser<Value = Link> {
    PossibleValuesParser::new(Link::ALL.iter().map(|link| link.as_str())).try_map(|word| {
        Link::ALL
            .iter()
            .copied()
            .find(|link| link.as_str() == word)
            .ok_or("unknown link mode")
    })
}

/// Parses the value of `--site`. The config's parser checks the rest of the name's syntax.
fn site_name(text: &str) -> std::result::Result<String, &'static str> {
    if text.contains(['/', ':', '*']) {
        return Err("expected a name such as www.example.org, without https://, a port or a path");
    }
    Ok(text.into())
}

/// Sets up the first host of a cluster, and prints the command that sets up the others.
pub fn init(args: InitArgs, file: &Path) -> Result<()> {
    let (settings, link_reason) = detect_settings(args)?;
    let secret = Secret::random()?;
    let token = token::encode(&settings, &secret)?;

    let me = &settings.hosts[0];
    let verdict = write_and_check(&settings, secret, me, file, Some(&link_reason))?;

    print_join_instructions(&settings, &token);
    verdict
}

/// Completes the options with what can be detected on this machine, which becomes the first host.
/// Also returns the explanation of the link mode.
fn detect_settings(args: InitArgs) -> Result<(Settings, String)> {
    let peers: Vec<IpAddr> = args.peer.iter().map(|peer| peer.address).collect();
    let vips: Vec<IpAddr> = args.vip.iter().map(|vip| vip.address).collect();
    let (interface, address) = network::detect(&network::local(), &vips, &peers, args.interface)?;
    let (link, link_reason) = link::choose(args.link, platform::detect(&interface));
    let wifi_lease = platform::is_on_wifi(&interface).then_some(platform::WIFI_LEASE);

    let me = Peer {
        name: args.host.or_else(hostname),
        address,
        interface: None,
    };
    let hosts = [me]
        .into_iter()
        .chain(args.peer)
        .map(|peer| peer.into_member(&interface))
        .collect();

    let settings = Settings {
        cluster: args.cluster,
        vips: args.vip,
        gossip_port: args.gossip_port,
        hosts,
        services: Preset::from_options(args.service, args.zone, args.site),
        link: Some(link.to_string()),
        wifi_lease_s: wifi_lease.map(|lease| lease.as_secs()),
    };
    Ok((settings, link_reason))
}

fn print_join_instructions(settings: &Settings, token: &str) {
    let others: Vec<&str> = settings.hosts[1..]
        .iter()
        .map(|host| host.name.as_str())
        .collect();
    let instance = names().suffix.replacen('-', " --instance ", 1);
    let gossip_port = settings.gossip_port;

    // On a command line, the token would end up in the shell's history and in the log of sudo.
    println!(
        "\nThen run these commands on {}:\n\n    onemac join{instance}\n    {}\n\nPaste this token \
         when the first one asks for it. It contains the cluster's secret, so keep it \
         private.\n\n    {token}\n\nIf the hosts have a firewall, allow UDP port {gossip_port} \
         between them.",
        others.join(", "),
        start_command()
    );
}

/// Sets up another host of a cluster from the token that `init` printed.
pub fn join(token: Option<String>, file: &Path) -> Result<()> {
    let token = token.map_or_else(read_token, Ok)?;
    let (settings, secret) = token::decode(&token)?;
    let me = network::find_member(&network::local(), &settings.hosts)?;
    write_and_check(&settings, secret, me, file, None)?
}

fn read_token() -> Result<String> {
    if io::stdin().is_terminal() {
        eprintln!("Paste the token that `onemac init` printed, and press Enter:");
    }

    let mut token = String::new();
    let mut input = io::BufReader::new(io::stdin().take(MAX_TOKEN_BYTES));
    io::BufRead::read_line(&mut input, &mut token).map_err(cannot!("read the token"))?;
    if token.trim().is_empty() {
        return Err(usage!(
            "no token was given; paste it when asked, or pass it on standard input (a container \
             needs `-it` for that)"
        ));
    }
    Ok(token)
}

/// Returns the hostname, unless it is the placeholder that many machines share.
pub(super) fn hostname() -> Option<String> {
    let name = nix::unistd::gethostname().ok()?.into_string().ok()?;
    (name.split('.').next() != Some("localhost")).then_some(name)
}

fn start_command() -> String {
    if container::is_application_container() {
        "onemac run    # or start the agent's container, for example with `docker compose up \
         --detach`"
            .into()
    } else {
        format!("systemctl enable --now {}", names().unit)
    }
}

/// Writes the config file and the secret, runs the doctor, and prints the next steps. `link_reason`
/// tells the operator why the link mode was chosen. The inner result is the doctor's verdict.
fn write_and_check(
    settings: &Settings,
    secret: Secret,
    me: &Member,
    file: &Path,
    link_reason: Option<&str>,
) -> Result<Result<()>> {
    let text = settings.to_yaml(&format!("secret{}.key", names().suffix));
    let config = onemac_config::parse("generated config", &text).map_err(|why| {
        usage!("these options do not make a valid config, so nothing was written:\n{why}")
    })?;
    ensure_agent_picks(&config, me)?;

    let secret_file = setup::secret_path(file, &config);
    let secret_text = Secrets::from_secret(secret).to_text();
    let is_new = write_files(&[
        (secret_file.clone(), secret_text, 0o600),
        (file.into(), text, 0o644),
    ])?;

    let files = format!("{} and {}", file.display(), secret_file.display());
    if is_new {
        println!("Wrote {files}.");
    } else {
        println!("{files} are already set up.");
    }
    println!(
        "This host is {}, with the address {} and the interface {}.\n",
        me.name, me.address, me.interface
    );
    nonlocal_bind::set_up(&config.vips, file);
    if let Some(reason) = link_reason {
        print_paragraph(reason);
    }
    print_service_notes(settings, &config);

    let verdict = doctor::summarise(file, &me.name);
    print_start_instructions(&verdict, file);
    Ok(verdict)
}

fn print_service_notes(settings: &Settings, config: &ClusterConfig) {
    for service in &settings.services {
        match service {
            Preset::Dns => print_paragraph(DNS_CHECK_LIMITS),
            Preset::Site(_) | Preset::HttpsSite(_) => print_paragraph(SITE_CHECK_START),
            _ => {}
        }
    }

    let mut services = settings.services.iter();
    if services.any(|service| matches!(service, Preset::Tcp(_) | Preset::Ftp(_))) {
        print_paragraph(TCP_CHECK_LIMITS);
    }

    for note in combinations::notes(config) {
        print_paragraph(&format!("note: {note}"));
    }
}

fn print_paragraph(text: &str) {
    println!("{}\n", wrap_words(text.split(' '), WIDTH, 0).join("\n"));
}

fn print_start_instructions(verdict: &Result<()>, file: &Path) {
    let action = match verdict {
        Ok(()) => "Start".into(),
        Err(_) => format!(
            "Fix the problems, check again with `onemac doctor {}`, and start",
            file.display()
        ),
    };
    println!(
        "\n{action} the agent on this host:\n\n    {}",
        start_command()
    );
}

/// The agent finds its entry by hostname first, so a cloned machine with a peer's hostname would
/// run as that peer.
fn ensure_agent_picks(config: &ClusterConfig, me: &Member) -> Result<()> {
    match setup::pick_host(config, None) {
        Ok(host) if host.name != me.name => Err(usage!(
            "this machine has the address of {0}, but the hostname of {1}; give it a name of its \
             own with `hostnamectl set-hostname {0}`, and try again",
            me.name,
            host.name
        )),
        _ => Ok(()),
    }
}

/// Creates all of the files, each with its contents and mode, or none of them. A file that already
/// has the right contents is left alone, so that `join` can be repeated. Returns whether any file
/// was created.
fn write_files(files: &[(PathBuf, String, u32)]) -> Result<bool> {
    let mut created = Vec::new();
    for (file, text, mode) in files {
        if fs::read(file).is_ok_and(|existing| existing == text.as_bytes()) {
            continue;
        }

        if let Err(error) = create_with_directory(file, text, *mode) {
            for file in created {
                let _ = fs::remove_file(file);
            }
            return Err(write_failure(&error, file, files));
        }
        created.push(file);
    }
    Ok(!created.is_empty())
}

fn create_with_directory(file: &Path, text: &str, mode: u32) -> io::Result<()> {
    if let Some(directory) = file.parent() {
        durable::create_directory(directory)?;
    }
    durable::create(file, text.as_bytes(), mode)
}

/// Explains why `file`, which is one of `files`, could not be created.
fn write_failure(error: &io::Error, file: &Path, files: &[(PathBuf, String, u32)]) -> Failure {
    let all: Vec<String> = files
        .iter()
        .map(|(file, ..)| file.display().to_string())
        .collect();
    let file = file.display();

    match error.kind() {
        io::ErrorKind::AlreadyExists => failed!(
            "{file} already exists, so nothing was written; to start again, stop the agent and \
             delete {}",
            all.join(" and ")
        ),
        io::ErrorKind::PermissionDenied => {
            failed!("cannot write {file}: {error}; run this command as root")
        }
        _ => failed!("cannot write {file}: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn writes_all_files_or_none_and_never_overwrites() {
        let directory = tempfile::tempdir().unwrap();
        let [secret, config] =
            ["secret.key", "cluster.yaml"].map(|name| directory.path().join("etc").join(name));
        let write = |text: &str| {
            write_files(&[
                (secret.clone(), "s".into(), 0o600),
                (config.clone(), text.into(), 0o644),
            ])
        };
        assert!(write("one").unwrap());
        assert_eq!(fs::metadata(&secret).unwrap().mode() & 0o777, 0o600);
        assert!(!write("one").unwrap());

        fs::remove_file(&secret).unwrap();
        assert!(
            write("two")
                .unwrap_err()
                .to_string()
                .contains("cluster.yaml already exists")
        );
        assert_eq!(fs::read_to_string(&config).unwrap(), "one");
        assert!(!secret.exists());
    }

    #[test]
    fn rejects_hostname_of_another_host() {
        let mut settings = settings::example();
        settings.hosts[0].name = nix::unistd::gethostname().unwrap().into_string().unwrap();
        let mut config =
            onemac_config::parse("example", &settings::example().to_yaml("secret.key")).unwrap();
        config.hosts[0].name.clone_from(&settings.hosts[0].name);
        ensure_agent_picks(&config, &settings.hosts[0]).unwrap();
        let error = ensure_agent_picks(&config, &settings.hosts[1])
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("hostnamectl set-hostname host-192-0-2-12"),
            "{error}"
        );
    }
}
