//! The command line. One table for the parser, `--help`, the completions and the manual page.

use std::net::IpAddr;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::LazyLock;

use clap::{Args, Parser, Subcommand};

use crate::control::DEFAULT_RUN_DIR;
use crate::messages;

pub mod complete;
pub mod examples;
mod instance;

/// Many Linux servers, one IP address, one MAC address, nobody in charge.
///
/// Every host of the cluster sees every packet for the shared address, hashes the client, and accepts or
/// drops by itself. Hosts find each other by gossip and divide a dead host's share.
#[derive(Debug, Parser)]
#[command(name = "onemac", version = VERSION.as_str(), max_term_width = 110)]
#[command(after_help = "Exit codes: 0 done, 1 failed, 2 wrong usage or configuration, 3 no agent there.")]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
    /// Which of several agents on this host: the defaults become /etc/onemac/NAME.yaml and /run/onemac@NAME.
    #[arg(long, short, global = true, value_name = "NAME", value_parser = crate::instance::name)]
    pub instance: Option<String>,
}

/// Parses the command line; ends the program if it is wrong.
pub fn matches() -> clap::ArgMatches {
    instance::matches(examples::command(), [DEFAULT_DEFINITION, DEFAULT_RUN_DIR])
}

/// Path at which the package's unit expects the definition.
const DEFAULT_DEFINITION: &str = "/etc/onemac/cluster.yaml";

static VERSION: LazyLock<String> = LazyLock::new(messages::version_text);

/// Parses a client's address; drops the zone of a link-local one such as `fe80::1%eth0`, which only means something on this
/// machine.
fn client_address(text: &str) -> Result<IpAddr, String> {
    let address = text.split('%').next().unwrap_or_default();
    address
        .parse()
        .map_err(|_| "expected an IP address such as 198.51.100.7 or 2001:db8::7, without a port".into())
}

/// Which agent to ask.
#[derive(Args, Debug)]
pub struct RunDir {
    /// The run directory of the agent.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_RUN_DIR)]
    pub run_dir: PathBuf,
}

impl Deref for RunDir {
    type Target = PathBuf;

    fn deref(&self) -> &PathBuf {
        &self.run_dir
    }
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the agent in the foreground.
    ///
    /// The agent logs to standard error (ONEMAC_LOG=debug logs more) and tells systemd when it is ready. On SIGTERM
    /// the host leaves in order: it hands its slices over, waits until its connections have ended (at most the drain
    /// timeout), and removes everything that it made; a second SIGTERM ends the agent at once. On SIGHUP the agent
    /// reads the definition again. If the agent is killed, the kernel accepts until the lease expires; an agent that
    /// starts earlier goes on, a later one rejoins the cluster, and `onemac clean` removes what is left.
    Run {
        /// The cluster definition.
        #[arg(long, value_name = "FILE", default_value = DEFAULT_DEFINITION)]
        config: PathBuf,
        /// Which host of the definition this is; else the machine's name decides.
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
        /// Append every input of the agent's core to this file, for `onemac replay`.
        #[arg(long, value_name = "FILE")]
        record: Option<PathBuf>,
        /// Where the agent listens.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Validate a cluster definition and print every error.
    Check {
        /// The cluster definition.
        #[arg(default_value = DEFAULT_DEFINITION)]
        file: PathBuf,
    },
    /// Print what `run` would install: rules, device, settings. Needs no root.
    Plan {
        /// The cluster definition.
        #[arg(default_value = DEFAULT_DEFINITION)]
        file: PathBuf,
        /// Which host of the definition.
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
        /// The hosts assumed to be alive; all if left out.
        #[arg(long, value_name = "A,B,…", value_delimiter = ',')]
        alive: Option<Vec<String>>,
        /// One screen: devices, addresses, settings, and what the rules do.
        #[arg(long, conflicts_with = "json")]
        short: bool,
        /// As JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show which slice a client is in and which host owns it.
    ///
    /// Asks the agent, or computes it with --config.
    Owner {
        /// The client's address; as IPv4 if it is ::ffff:192.0.2.1, as many logs write it.
        #[arg(value_parser = client_address)]
        client: IpAddr,
        /// The client's port, where the service has `affinity: client-port`.
        #[arg(long)]
        port: Option<u16>,
        /// For which service.
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        /// Compute from this cluster definition instead of asking the agent.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// The hosts assumed to be alive; all if left out.
        #[arg(long, value_name = "A,B,…", value_delimiter = ',', requires = "config")]
        alive: Option<Vec<String>>,
        /// As JSON.
        #[arg(long)]
        json: bool,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Show the cluster as this host sees it: who owns what, what is wrong, what to do.
    Status {
        /// As JSON.
        #[arg(long)]
        json: bool,
        /// Print one line; exit with 0 only if this host serves and the hosts agree.
        ///
        /// For monitoring, and for a BGP daemon that announces the shared addresses. A disagreement shorter than two
        /// expiries does not count: one host's death is no reason to withdraw every other.
        #[arg(long, conflicts_with = "json")]
        check: bool,
        /// The service that this host must serve; without it, any one.
        #[arg(long, requires = "check", value_name = "NAME")]
        service: Option<String>,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Look for what is wrong, or would be, and say what to do about it.
    ///
    /// Without a file it asks the agent and looks at what surrounds it: the other hosts, who sees whom, kernel, devices,
    /// firewall, limits. With one it tells, before the first start, what would keep an agent from starting or serving here.
    /// Nothing is changed. Exits with 1 if anything is bad, and with 3 if no agent runs.
    Doctor {
        /// A cluster definition that no agent runs by yet.
        file: Option<PathBuf>,
        /// Which host of the definition this is; else the machine's name decides.
        #[arg(long, value_name = "NAME", requires = "file")]
        host: Option<String>,
        /// As JSON.
        #[arg(long)]
        json: bool,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Show which host owns which slices.
    Slices {
        /// As JSON.
        #[arg(long)]
        json: bool,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Show what has happened: one line for each thing that an operator wants to know.
    ///
    /// This host's agent keeps its last 500 events, also across `restart`, but not when it is stopped or killed. The log has
    /// them too. docs/events.md lists the kinds.
    Events {
        /// Go on with those to come, until interrupted.
        #[arg(long, short)]
        follow: bool,
        /// As JSON, one object a line.
        #[arg(long)]
        json: bool,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Print metrics in the text format of Prometheus.
    ///
    /// `metrics: { listen: … }` in the definition serves them by HTTP. docs/metrics.md lists them.
    Metrics {
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Watch the cluster live, and drain, resume or weigh hosts by a key.
    ///
    /// Needs a terminal of 40 columns and 8 lines or more, and asks before it does anything. Without colours where NO_COLOR is set.
    Top {
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Take a service, or all, from a host: new clients go to the others, its connections stay.
    ///
    /// Lasts until `resume`, also across restarts of the agent, but not across a boot.
    Drain {
        /// Which host; this one if left out.
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
        /// Which service; all if left out.
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        /// Wait until the host has no connections left, and show how many there are.
        #[arg(long)]
        wait: bool,
        /// A name without an option: nobody knows what it names.
        #[arg(hide = true)]
        name: Option<String>,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Give a drained service, or all, back to a host, or cancel the leave of a host.
    Resume {
        /// Which host; this one if left out.
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
        /// Which service; all if left out.
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        /// A name without an option: nobody knows what it names.
        #[arg(hide = true)]
        name: Option<String>,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Change the weight of a host, until a new definition gives it another one or the host boots.
    Weight {
        /// Which host.
        host: String,
        /// Its share in proportion to the others', 0 to 100.
        #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
        weight: u8,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// List and change the real servers of a service, in director mode: on every host, without a new definition.
    ///
    /// Changes last until `backend reset`, or until a definition comes into force that says something else about the server;
    /// also across restarts of agents, but not across a boot of all hosts.
    Backend {
        /// What to do.
        #[command(subcommand)]
        what: Backend,
    },
    /// Read the definition again. It comes into force when every living host has it; a bad one changes nothing.
    ///
    /// Hosts, addresses, services, weights and the drain timeout can change this way, and the secret: see `keygen`.
    /// SIGHUP does the same. A definition by which nobody would serve is refused.
    Reload {
        /// Take a definition by which nobody would serve, too.
        #[arg(long)]
        force: bool,
        /// Wait until every living host has it and it is in force.
        #[arg(long)]
        wait: bool,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Bring a definition to every living host, where it comes into force together, or nowhere.
    ///
    /// The former file stays beside it on each host, as cluster.yaml.former. If a host refuses the definition, the others go back to
    /// theirs. The secret stays where it is. A definition with a new `on_event` or `exec` command is refused by other hosts: copy that
    /// one by hand.
    Apply {
        /// The cluster definition.
        #[arg(default_value = DEFAULT_DEFINITION)]
        file: PathBuf,
        /// Take a definition by which nobody would serve, too.
        #[arg(long)]
        force: bool,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Restart the agent's program, for an upgrade: the kernel serves meanwhile, and no connection breaks.
    Restart {
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Replay a recorded run: what was decided, when, and why.
    Replay {
        /// What `run --record` wrote.
        file: PathBuf,
        /// Also print what led to no decision: every heartbeat, every renewal.
        #[arg(long)]
        all: bool,
    },
    /// Remove what a dead agent left (rules, device, addresses) and restore the settings.
    Clean {
        /// Do so when no agent has come back within some seconds.
        #[arg(long, hide = true)]
        left: bool,
        /// The run directory of the dead agent, where former settings are remembered.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Make a secret for a cluster (32 random bytes in hex), or change the secret of a running one.
    ///
    /// To change it: `keygen --add FILE`, copy the file to every host, `reload` on every host; when `status` says that
    /// all hosts use the new one, `keygen --drop FILE`, copy, `reload`. No client notices. A `reload` that would cut off a
    /// living host is refused.
    Keygen {
        /// Write it to this new file, for its owner only, instead of printing it.
        file: Option<PathBuf>,
        /// Put a new secret before the one in this file; both are accepted then.
        #[arg(long, value_name = "FILE", conflicts_with = "file")]
        add: Option<PathBuf>,
        /// Remove the old secret from this file, which holds two.
        #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "add"])]
        drop: Option<PathBuf>,
    },
    /// Prepare a real server that runs no agent, for a service with `backends`.
    ///
    /// The service's method decides what it needs: the shared addresses on the loopback device and silence about them in ARP,
    /// the end of a tunnel, or the way back to the directors. Not for hosts of the cluster.
    Realserver {
        /// What to do.
        #[command(subcommand)]
        action: Realserver,
    },
    /// Make a cluster definition from the configuration of ipvsadm or keepalived.
    ///
    /// The definition goes to standard output, and passes `onemac check`. What must be filled in, and what could not be
    /// carried over, goes to standard error; the exit code is 1 if anything could not.
    Import {
        /// Whose file it is.
        #[command(subcommand)]
        source: Import,
    },
    /// Print the completions for a shell.
    Completions {
        /// Which shell.
        shell: clap_complete::Shell,
    },
    /// Print a manual page (roff): onemac man backend add | man -l -
    Man {
        /// Of which command; of `onemac` itself if left out.
        command: Vec<String>,
        /// Write all pages to this directory instead.
        #[arg(long, value_name = "DIR", conflicts_with = "command")]
        to: Option<PathBuf>,
    },
}

/// What `onemac backend` does.
#[derive(Debug, Subcommand)]
pub enum Backend {
    /// Show the real servers: their health as this host sees it, and what they have by way of all hosts.
    List {
        /// Which service; all if left out.
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        /// As JSON.
        #[arg(long)]
        json: bool,
        /// Which agent to ask.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Change the weight of a server.
    Weight {
        /// Its address, with its port if the definition gives it one; or `local`.
        server: String,
        /// Its share in proportion to the others', 0 to 65535.
        weight: u16,
        /// Of which service.
        #[command(flatten)]
        of: OfService,
    },
    /// Send a server nothing new: its connections stay until they end.
    Drain {
        /// Its address, with its port if the definition gives it one; or `local`.
        server: String,
        /// Wait until it has no connection left by way of any host.
        #[arg(long)]
        wait: bool,
        /// Of which service.
        #[command(flatten)]
        of: OfService,
    },
    /// Add a server that the definition does not have, or one that was removed.
    Add {
        /// Its address, with its port if that differs from the service's; or `local`.
        server: String,
        /// Its share in proportion to the others', 0 to 65535.
        #[arg(long, value_name = "N", default_value_t = 1)]
        weight: u16,
        /// Of which service.
        #[command(flatten)]
        of: OfService,
    },
    /// Remove a server: it gets nothing new, and its connections stay until they end.
    Remove {
        /// Its address, with its port if the definition gives it one; or `local`.
        server: String,
        /// Of which service.
        #[command(flatten)]
        of: OfService,
    },
    /// End all changes of these commands: the servers are as the definition has them.
    Reset {
        /// Of which service.
        #[command(flatten)]
        of: OfService,
    },
}

/// Whose real server.
#[derive(Debug, Args)]
pub struct OfService {
    /// Which service; may be left out if only one has real servers.
    #[arg(long, value_name = "NAME")]
    pub service: Option<String>,
    /// Which agent to ask.
    #[command(flatten)]
    pub run_dir: RunDir,
}

/// What to do with a real server.
#[derive(Debug, Subcommand)]
pub enum Realserver {
    /// Print what `apply` would do, as commands that can be typed. Needs no root.
    Plan {
        /// Of which service.
        #[command(flatten)]
        of: ServiceOf,
        /// The real server's address; without it, the one that this machine has.
        #[arg(long, value_name = "ADDRESS")]
        server: Option<IpAddr>,
    },
    /// Prepare this machine, and remember what was changed. What is as it should be stays untouched.
    Apply {
        /// Of which service.
        #[command(flatten)]
        of: ServiceOf,
    },
    /// Undo what `apply` did for the service.
    Clean {
        /// Of which service.
        #[command(flatten)]
        of: ServiceOf,
    },
}

/// A service of a definition.
#[derive(Args, Debug)]
pub struct ServiceOf {
    /// The cluster definition.
    #[arg(default_value = DEFAULT_DEFINITION)]
    pub file: PathBuf,
    /// The service.
    #[arg(long, value_name = "NAME")]
    pub service: String,
    /// Where `apply` remembers what it changed.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_RUN_DIR)]
    pub run_dir: PathBuf,
}

/// Files of other programs.
#[derive(Debug, Subcommand)]
pub enum Import {
    /// A saved table: what `ipvsadm -S -n` or `ipvsadm-save -n` prints, or /etc/ipvsadm.rules.
    Ipvsadm {
        /// The file; `-` is standard input.
        file: PathBuf,
    },
    /// /etc/keepalived/keepalived.conf: its virtual servers and the addresses of its VRRP instances.
    Keepalived {
        /// The file; `-` is standard input.
        file: PathBuf,
        /// The keepalived.conf files of the other nodes. Without them, the other nodes' priorities are unknown.
        #[arg(value_name = "PEER_FILE")]
        peers: Vec<PathBuf>,
        /// The VIPs are the clients' default gateway: the hosts forward the clients' traffic.
        #[arg(long)]
        router: bool,
        /// The VIPs are not a default gateway, even if the file looks like a router's.
        #[arg(long, conflicts_with = "router")]
        no_router: bool,
        /// Only the addresses on this device: each device has a definition and an agent of its own.
        #[arg(long, value_name = "DEVICE")]
        interface: Option<String>,
    },
}
