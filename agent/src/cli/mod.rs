//! Command-line interface. The parser, `--help`, shell completions and manual pages are all
//! generated from these types.

use std::net::IpAddr;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use clap::{Args, Parser, Subcommand};

use crate::control::DEFAULT_RUN_DIR;
use crate::control::messages;
use crate::observe::overview::Level;
use crate::observe::plugin::PluginOutput;

pub mod commands;
pub mod complete;
pub mod examples;
mod groups;
mod instance;
mod plan;
mod since;
mod spelling;

/// Highly available, active-active virtual IP for Linux.
///
/// All hosts in a cluster share a virtual IP (VIP). Each client's address is hashed to a slice, and
/// only the host that owns that slice serves it. The switch floods the packets to all hosts, or in
/// relay mode one host passes them on. When a host fails, the others take over its slices.
#[derive(Debug, Parser)]
#[command(name = "onemac", version = VERSION.as_str(), max_term_width = 110)]
#[command(
    after_help = "Exit codes: 0 success, 1 failure, 2 invalid usage or configuration, 3 no agent \
                  running."
)]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
    /// Select one of several agents on this host; changes the default paths to
    /// /etc/onemac/NAME.yaml and /run/onemac@NAME.
    #[arg(long, short, global = true, value_name = "NAME")]
    #[arg(value_parser = crate::config::instance::parse_name)]
    pub instance: Option<String>,
}

/// Parses the command line, and exits the process if it is invalid.
pub fn matches() -> clap::ArgMatches {
    let command = groups::with_grouped_help(examples::command());
    instance::matches(command, [DEFAULT_CONFIG, DEFAULT_RUN_DIR])
        .unwrap_or_else(|error| exit_with(&error))
}

fn exit_with(error: &clap::Error) -> ! {
    // A monitoring system would read the usual exit code as CRITICAL.
    if error.use_stderr() && std::env::args_os().any(|argument| argument == "--nagios") {
        let message = error.to_string();
        let first_line = message.lines().next().unwrap_or_default();
        let output = PluginOutput::error(Level::Unknown, first_line);
        println!("{output}");
        std::process::exit(output.exit_code().into());
    }

    error.exit()
}

/// Path of the config file used by the packaged systemd unit.
const DEFAULT_CONFIG: &str = "/etc/onemac/cluster.yaml";

static VERSION: LazyLock<String> = LazyLock::new(messages::version_text);

/// Parses a client address. The zone of a link-local address such as `fe80::1%eth0` is dropped,
/// because it is only meaningful on this machine.
fn client_address(text: &str) -> Result<IpAddr, String> {
    let address = text.split('%').next().unwrap_or_default();
    address.parse().map_err(|_| {
        "expected an IP address such as 198.51.100.7 or 2001:db8::7, without a port".into()
    })
}

/// Selects the agent.
#[derive(Args, Debug)]
pub struct RunDir {
    /// The agent's run directory.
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
    /// The agent logs to standard error (set ONEMAC_LOG=debug for more detail) and notifies systemd
    /// when it is ready. SIGHUP reloads the configuration.
    ///
    /// On SIGTERM the agent shuts down gracefully: it hands its clients to the other hosts, waits
    /// for its connections to close (at most for `timing.stop_timeout`, 30 seconds by default),
    /// closes the rest, and removes its rules and interfaces. A second SIGTERM ends the wait.
    ///
    /// Under systemd, SIGINT is the first half of `systemctl restart`: the agent normally exits
    /// without handing its clients over, so that the next agent can resume. Elsewhere, SIGINT has
    /// the same effect as SIGTERM.
    ///
    /// If the agent is killed, the kernel keeps accepting traffic until the lease expires. An agent
    /// that starts before then continues without interruption; a later one rejoins the cluster.
    /// `onemac clean` removes anything left behind.
    Run {
        /// The config file.
        #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG)]
        config: PathBuf,
        /// This host's name in the configuration; defaults to the hostname.
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
        /// Record all inputs to the agent's decision logic in this file, for `onemac replay`.
        #[arg(long, value_name = "FILE")]
        record: Option<PathBuf>,
        /// Where the agent listens.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Set up the first host of a new cluster, and print the token that sets up the others.
    ///
    /// This detects the interface, writes a commented config file and a new secret, and runs
    /// `onemac doctor`. It never overwrites a file and does not start the agent. The exit code is 1
    /// if a check fails; the files are then kept.
    Init {
        /// Describes the cluster.
        #[command(flatten)]
        cluster: commands::init::InitArgs,
        /// The config file to create; the secret is written next to it.
        #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG)]
        config: PathBuf,
    },
    /// Set up another host of a new cluster, with the token that `onemac init` printed.
    ///
    /// This writes the same config file and secret as on the first host, and runs `onemac doctor`.
    /// It never overwrites a file, does not contact the other hosts and does not start the agent.
    Join {
        /// The token; omit it to read it from standard input, which keeps the secret out of the
        /// shell history.
        token: Option<String>,
        /// The config file to create; the secret is written next to it.
        #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG)]
        config: PathBuf,
    },
    /// Validate a config file and print all errors.
    Check {
        /// The config file; `--config FILE` works too.
        #[arg(default_value = DEFAULT_CONFIG)]
        file: PathBuf,
    },
    /// Print the JSON Schema of the config file, for completion and validation in editors.
    Schema,
    /// Show the nftables rules, interfaces and sysctls that the agent would set up. Does not need
    /// root.
    Plan {
        /// The config file; `--config FILE` works too.
        #[arg(default_value = DEFAULT_CONFIG)]
        file: PathBuf,
        /// The host to show the plan for.
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
        /// The hosts to treat as up; defaults to all.
        #[arg(long, value_name = "A,B,…", value_delimiter = ',')]
        alive: Option<Vec<String>>,
        /// Print a one-screen summary instead of the full ruleset.
        #[arg(long, conflicts_with = "json")]
        short: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// List the busiest clients, with their packet rate, service and host.
    ///
    /// This samples the headers of the packets that arrive for the VIPs, and needs root. With
    /// flooding, any host sees the clients of the whole cluster. The output says when the view is
    /// partial, as in relay mode or with XDP, and how many packets were missed.
    Clients(commands::clients::ClientsArgs),
    /// Show which host and real server serve a client, and whether anything blocks it.
    ///
    /// Queries the running agent, or computes the result offline with --config. On the host that
    /// serves the client, it also checks whether the firewall would drop the client, and whether
    /// replies would leave by another interface. It cannot check ipset, legacy iptables or forward
    /// chains. These findings do not change the exit code.
    Owner {
        /// The client's IP address; IPv4-mapped addresses such as ::ffff:192.0.2.1 are treated as
        /// IPv4.
        #[arg(value_parser = client_address)]
        client: IpAddr,
        /// The client's source port; required for services with `affinity: client-port`.
        #[arg(long)]
        port: Option<u16>,
        /// The service to look up; defaults to all.
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        /// Compute the result from this config file instead of querying the agent.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// The hosts to treat as up; defaults to all.
        #[arg(long, value_name = "A,B,…", value_delimiter = ',', requires = "config")]
        alive: Option<Vec<String>>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Show whether clients are served, which host serves what, and what to do about any problem.
    Status {
        /// Also show slice counts, heartbeats, the lease, the membership view and conntrack usage,
        /// and shorten no list.
        #[arg(long, short, conflicts_with_all = ["json", "one_line"])]
        verbose: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// Print one line, and exit with 0 only if this host is serving and the hosts agree on the
        /// membership.
        ///
        /// Intended for scripts, or as the health check of a BGP daemon that announces the VIPs.
        /// Disagreements shorter than twice the failure detection time are ignored, so that one
        /// host's failure does not make the others withdraw their routes. This option does not need
        /// root.
        #[arg(long, group = "one_line", conflicts_with = "json")]
        check: bool,
        /// Act as a monitoring plugin: print one line, and exit with 0 (OK), 1 (WARNING), 2
        /// (CRITICAL) or 3 (UNKNOWN).
        ///
        /// Intended for Nagios, Icinga and compatible systems. The verdict covers the whole
        /// cluster, so a healthy standby is OK, and a service that is unhealthy on every host is
        /// CRITICAL, as is an agent that is not running. This option does not need root.
        #[arg(long, group = "one_line", conflicts_with = "json")]
        nagios: bool,
        /// Consider only this service; by default, --check accepts any service and --nagios covers
        /// all.
        #[arg(long, requires = "one_line", value_name = "NAME")]
        service: Option<String>,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Diagnose problems on this host and suggest fixes.
    ///
    /// Without a file, this checks the running agent, its connectivity to the other hosts, and the
    /// kernel, interfaces, firewall and resource limits. With a file, it checks whether an agent
    /// could start and serve with that configuration. It changes nothing. The exit code is 1 if a
    /// check fails, and 3 if no agent is running.
    Doctor {
        /// A config file to check before the agent's first start; `--config FILE` works too.
        file: Option<PathBuf>,
        /// This host's name in the configuration; defaults to the hostname.
        #[arg(long, value_name = "NAME", requires = "file")]
        host: Option<String>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Write a text file to attach to a bug report.
    ///
    /// It has the versions, the configuration, the status, the results of `onemac doctor`, the
    /// events, the recent log and onemac's rules. The agent need not be running.
    ///
    /// Secrets, the hash seed, the config file's comments, commands' output and set elements that
    /// hold clients are left out. Commands' arguments and the `path`, `send`, `reply`, `header` and
    /// `body` of checks are masked. Addresses, host names and servers' replies remain, so read the
    /// file before you share it.
    Report {
        /// The file to create (mode 0600); defaults to onemac-report-TIME.txt in this directory.
        output: Option<PathBuf>,
        /// The config file to include if no agent is running.
        #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG)]
        config: PathBuf,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Explain a warning code from `onemac status`, or list all codes.
    Explain {
        /// The code, such as host-down.
        code: Option<String>,
    },
    /// Show which host owns which slices.
    Slices {
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Show recent events, such as failovers, health changes and operator commands.
    ///
    /// The last 500 events survive a restart or a crash of the agent, but not a reboot. For older
    /// ones, run `journalctl --unit onemac`. If no agent is running, this prints the saved events
    /// and exits with 3. See docs/reference/events.md for the event kinds.
    Events {
        /// Skip earlier events; give an age such as 2h, a time in UTC such as 03:00, "yesterday
        /// 03:00" or "2027-01-31 03:00", or a local time such as "03:00 local".
        #[arg(long, value_name = "TIME", value_parser = since::parse)]
        since: Option<SystemTime>,
        /// Keep printing new events until interrupted.
        #[arg(long, short)]
        follow: bool,
        /// Print JSON, one object per line.
        #[arg(long)]
        json: bool,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Print metrics in the Prometheus text format.
    ///
    /// To serve them over HTTP, set `metrics.listen` in the configuration. See
    /// docs/reference/metrics.md for the list.
    Metrics {
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Monitor the cluster interactively, with keys to drain, resume and reweight hosts.
    ///
    /// Needs a terminal of at least 40 columns and 8 lines, and asks for confirmation before every
    /// change. Set NO_COLOR to disable colours.
    Top {
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Drain a host: send new connections to the other hosts and keep its existing ones.
    ///
    /// The host stays drained until `onemac resume` or a reboot, even if the agent restarts. With
    /// --persist, it also stays drained after a reboot.
    Drain {
        /// Selects the host and the service.
        #[command(flatten)]
        scope: commands::scope::ScopeArgs,
        /// Stay drained after a reboot, until `onemac resume`.
        ///
        /// The drained host records this next to its config file, by default in
        /// /etc/onemac/cluster.yaml.drain.json.
        #[arg(long)]
        persist: bool,
        /// Wait until the host has no connections left, showing progress. At `timing.drain_timeout`
        /// the host closes the rest, and this prints their number.
        #[arg(long)]
        wait: bool,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Put a drained host back in service, or cancel its graceful shutdown.
    #[command(alias = "undrain")]
    Resume {
        /// Selects the host and the service.
        #[command(flatten)]
        scope: commands::scope::ScopeArgs,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Make a host the active one for a service with `mode: single`, and wait until it serves.
    ///
    /// The service is drained on the hosts that are in the way, and resumed there afterwards. With
    /// `preempt`, it stays drained on the more preferred hosts, if they would otherwise take it
    /// back.
    ///
    /// If the chosen host is kept out of the service as a second primary, or is waiting for another
    /// host after a boot, the command ends that. Make sure first that its data is current.
    ///
    /// The command then waits for the role hooks of both hosts, and exits with 1 if one has failed.
    Switchover {
        /// The host that should become active.
        host: String,
        /// The service; needed if there are several with `mode: single`.
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Change a host's weight until it reboots or its weight is changed in the configuration.
    Weight {
        /// The host to change.
        host: String,
        /// The new weight, from 0 to 100; a host's share of the clients is proportional to it.
        #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
        weight: u8,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// List or change a service's real servers in director mode, without editing the configuration.
    ///
    /// Changes apply to all hosts. They last until `onemac backend reset`, or until a new
    /// configuration changes the same server. They survive agent restarts, but not a reboot of all
    /// hosts.
    Backend {
        /// The command to run.
        #[command(subcommand)]
        what: Backend,
    },
    /// Reload the config file on this host.
    ///
    /// The new configuration becomes active once every running host has loaded it. An invalid file
    /// changes nothing, and neither does one that fails a safety check (see --force). Hosts,
    /// VIPs, services, weights, the drain timeout and the secret (see `onemac keygen`) can be
    /// changed this way, but an address cannot move between `addresses` and `vips`. Sending SIGHUP
    /// to the agent has the same effect.
    Reload {
        /// Accept the configuration even if it adds a VIP that is already in use, leaves a service
        /// without a running host, or gives a quorum to hosts that have no majority now.
        #[arg(long)]
        force: bool,
        /// Wait until all running hosts have loaded the configuration and it is active.
        #[arg(long)]
        wait: bool,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Distribute a config file to all running hosts and activate it on all of them or none.
    ///
    /// Each host keeps its previous file as cluster.yaml.former. If any host rejects the new file,
    /// the others roll back. The secret is not distributed. Other hosts reject a file that adds or
    /// changes a command (`on_event`, `role_hooks`, `load_signal` or an `exec` check) or a TLS file
    /// (`ca`, `client_cert` or `client_key`). Copy such a file to every host yourself, and run
    /// `onemac reload` there.
    Apply {
        /// The config file; `--config FILE` works too.
        #[arg(default_value = DEFAULT_CONFIG)]
        file: PathBuf,
        /// Accept the configuration even if it adds a VIP that is already in use, leaves a service
        /// without a running host, or gives a quorum to hosts that have no majority now.
        #[arg(long)]
        force: bool,
        /// Show the changes, notes and refusals, and change nothing.
        ///
        /// The exit code is 1 if the file would be refused. No host receives the file, so this
        /// misses a full disk, or `addresses` that do not fit a host's interfaces.
        #[arg(long)]
        dry_run: bool,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Restart the agent in place, for example after an upgrade, without interrupting traffic.
    Restart {
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Replay a recording and print each decision with the input that caused it.
    ///
    /// Every recording opens and prints its inputs, whichever release made it. The decisions are
    /// computed again, so only the release that made the recording promises the same ones.
    Replay {
        /// A file written by `onemac run --record`.
        file: PathBuf,
        /// Print every input, including routine ones such as heartbeats and lease renewals.
        #[arg(long)]
        all: bool,
    },
    /// Remove the rules, interfaces and addresses left by a crashed agent, and restore the sysctls.
    Clean {
        /// Wait a few seconds, and clean up only if no agent has started.
        #[arg(long, hide = true)]
        left: bool,
        /// The crashed agent's run directory.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Generate a cluster secret (32 random bytes in hex), or rotate an existing one.
    ///
    /// To rotate the secret, run `onemac keygen --add FILE`, copy the file to every host and run
    /// `onemac reload` on each. When `onemac status` shows that all hosts use the new secret, run
    /// `onemac keygen --drop FILE`, then copy and reload again. Clients are not affected. A reload
    /// that would cut off a running host is rejected.
    Keygen {
        /// Write the secret to this new file (mode 0600) instead of printing it.
        file: Option<PathBuf>,
        /// Add a new secret to this file; both the old and the new secret are then accepted.
        #[arg(long, value_name = "FILE", conflicts_with = "file")]
        add: Option<PathBuf>,
        /// Remove the old secret from a file that contains two.
        #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "add"])]
        drop: Option<PathBuf>,
    },
    /// Configure this machine as a real server for a service with `backends`.
    ///
    /// Depending on the forwarding method, this adds the VIPs to the loopback interface and
    /// suppresses ARP for them, creates a tunnel interface, or routes replies back through the
    /// directors. Do not run it on cluster hosts.
    Realserver {
        /// The command to run.
        #[command(subcommand)]
        action: Realserver,
    },
    /// Convert a keepalived or ipvsadm configuration to a onemac config file.
    ///
    /// The result is written to standard output. If the input does not give a host's address, the
    /// result has a placeholder, which you must replace before `onemac check` accepts the file.
    ///
    /// Notes on standard error mark values to check (`review`), behaviour that will change
    /// (`differs`) and settings that were not recognised (`unknown`). The exit code is 1 if any
    /// note is marked `differs` or `unknown`.
    Import {
        /// The format of the input.
        #[command(subcommand)]
        source: Import,
    },
    /// Print a shell completion script.
    Completions {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Print a manual page in roff format; view it with `onemac man | man -l -`.
    Man {
        /// The command to print the page for; defaults to `onemac` itself.
        command: Vec<String>,
        /// Write all pages to this directory instead.
        #[arg(long, value_name = "DIR", conflicts_with = "command")]
        to: Option<PathBuf>,
    },
}

/// Subcommands of `onemac backend`.
#[derive(Debug, Subcommand)]
pub enum Backend {
    /// List the real servers, with their health as seen from this host and their cluster-wide
    /// traffic.
    List {
        /// The service; defaults to all.
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// Selects the agent.
        #[command(flatten)]
        run_dir: RunDir,
    },
    /// Change the weight of a real server.
    Weight {
        /// The server's name, its address (with its port if it has its own), or `local`.
        server: String,
        /// The weight, from 0 to 65535; a server's share of new connections is proportional to it.
        weight: u16,
        /// Selects the service.
        #[command(flatten)]
        of: BackendServiceArgs,
    },
    /// Drain a real server: send it no new connections and keep its existing ones.
    Drain {
        /// The server's name, its address (with its port if it has its own), or `local`.
        server: String,
        /// Also move its UDP and persistent clients to other servers. TCP connections are kept.
        #[arg(long)]
        move_clients: bool,
        /// Wait until the server has no TCP connections left through any director, and no clients
        /// left to move. Counting them takes at least 8 seconds.
        #[arg(long)]
        wait: bool,
        /// Stop waiting after this time, such as 90s or 5m, and exit with status 1.
        #[arg(long, value_name = "TIME", requires = "wait", value_parser = onemac_config::parse_duration)]
        timeout: Option<Duration>,
        /// Selects the service.
        #[command(flatten)]
        of: BackendServiceArgs,
    },
    /// Undo the drain of a real server, restoring the weight that it had.
    #[command(alias = "undrain")]
    Resume {
        /// The server's name, its address (with its port if it has its own), or `local`.
        server: String,
        /// Wait until the server passes a fresh health check on this director, and resume it only
        /// then.
        #[arg(long)]
        wait: bool,
        /// Stop waiting after this time, such as 90s or 5m, and exit with status 1.
        #[arg(long, value_name = "TIME", requires = "wait", value_parser = onemac_config::parse_duration)]
        timeout: Option<Duration>,
        /// Selects the service.
        #[command(flatten)]
        of: BackendServiceArgs,
    },
    /// Add a real server, or restore one that was removed.
    Add {
        /// The server's address, with its port if that differs from the service's, or `local`.
        server: String,
        /// The weight, from 0 to 65535; a server's share of new connections is proportional to it.
        #[arg(long, value_name = "N", default_value_t = 1)]
        weight: u16,
        /// Selects the service.
        #[command(flatten)]
        of: BackendServiceArgs,
    },
    /// Remove a real server; its existing connections are kept until they close.
    Remove {
        /// The server's name, its address (with its port if it has its own), or `local`.
        server: String,
        /// Selects the service.
        #[command(flatten)]
        of: BackendServiceArgs,
    },
    /// Undo all runtime changes and return to the real servers in the configuration.
    Reset {
        /// Selects the service.
        #[command(flatten)]
        of: BackendServiceArgs,
    },
}

/// The service that a real server belongs to.
#[derive(Debug, Args)]
pub struct BackendServiceArgs {
    /// The service; optional if only one has real servers. A server's name selects all by default.
    #[arg(long, value_name = "NAME")]
    pub service: Option<String>,
    /// Selects the agent.
    #[command(flatten)]
    pub run_dir: RunDir,
}

/// Subcommands of `onemac realserver`.
#[derive(Debug, Subcommand)]
pub enum Realserver {
    /// Print the shell commands equivalent to what `apply` would do. Does not need root.
    Plan {
        /// Selects the service.
        #[command(flatten)]
        of: RealserverServiceArgs,
        /// The real server's address; defaults to the one configured on this machine.
        #[arg(long, value_name = "ADDRESS")]
        server: Option<IpAddr>,
    },
    /// Configure this machine and record the changes. Settings that are already correct are left
    /// alone.
    Apply {
        /// Selects the service.
        #[command(flatten)]
        of: RealserverServiceArgs,
    },
    /// Undo what `apply` did for the service.
    Clean {
        /// Selects the service.
        #[command(flatten)]
        of: RealserverServiceArgs,
    },
}

/// A service in a config file.
#[derive(Args, Debug)]
pub struct RealserverServiceArgs {
    /// The config file; `--config FILE` works too.
    #[arg(default_value = DEFAULT_CONFIG)]
    pub file: PathBuf,
    /// The service.
    #[arg(long, value_name = "NAME")]
    pub service: String,
    /// The directory in which `apply` records its changes.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_RUN_DIR)]
    pub run_dir: PathBuf,
}

/// Subcommands of `onemac import`.
#[derive(Debug, Subcommand)]
pub enum Import {
    /// Convert a saved IPVS table: the output of `ipvsadm-save -n`, or /etc/ipvsadm.rules.
    Ipvsadm {
        /// The input file, or `-` for standard input.
        file: PathBuf,
        /// The hosts' own addresses.
        #[command(flatten)]
        hosts: commands::import::HostArgs,
    },
    /// Convert the VRRP instances and virtual servers in a keepalived.conf.
    Keepalived {
        /// The input file, or `-` for standard input.
        file: PathBuf,
        /// The keepalived.conf files of the other nodes. Without them, the other nodes' priorities
        /// are unknown.
        #[arg(value_name = "PEER_FILE")]
        peers: Vec<PathBuf>,
        /// The hosts' own addresses.
        #[command(flatten)]
        hosts: commands::import::HostArgs,
        /// The VIPs are the clients' default gateway: the hosts forward the clients' traffic.
        #[arg(long)]
        router: bool,
        /// The VIPs are not a default gateway, even if the file looks like a router's.
        #[arg(long, conflicts_with = "router")]
        no_router: bool,
        /// How client packets reach the hosts. The default is `relay` where that is safe, and
        /// otherwise `unicast`.
        #[arg(long, value_name = "MODE", value_parser = commands::init::link_parser())]
        link: Option<onemac_config::Link>,
        /// Import only the VIPs on this interface, for an agent of their own.
        #[arg(long, value_name = "DEVICE")]
        interface: Option<String>,
    },
}
