//! The daemon: a single event loop that waits for events, feeds them to the agent, and executes its
//! decisions.

mod connections;
mod context;
mod detectors;
mod driver;
mod network;
pub mod process;
mod reporting;
mod services;
mod status;

use std::net::IpAddr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use onemac_config::{ClusterConfig, Host};
use onemac_core::node::{Checkpoint, Input, StartParams};
use onemac_core::report::HostState;
use onemac_decisions::agent::Agent;
use onemac_decisions::configs::{Configs, HashedConfig};
use onemac_decisions::frames::Frames;
use onemac_rules::DesiredState;
use tokio::sync::mpsc;

pub use self::connections::closing::close_remaining_sockets;
use self::connections::connection_lists::Connections;
use self::connections::guest_flows::GuestFlows;
use self::connections::waking::Waking;
use self::context::Context;
use self::detectors::comparison;
use self::driver::{Activation, Driver, ExitState, Inputs, NoticeSources, Requests};
use self::network::announcements::Announcements;
use self::network::probes::Probes;
use self::network::transports::Transports;
use self::network::{relay, slice_states};
use self::process::run_files::{self, RunFiles};
use self::process::signals::{RestartWatch, Signals};
use self::reporting::housekeeping::Housekeeping;
use self::reporting::traffic_meter;
use self::services::checks::Checks;
use self::services::link_watch::LinkWatch;
use self::services::real_servers::RealServers;
use self::services::roles::{RoleRunner, last_roles};
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::{self, server};
use crate::director::forwards::{Hosts, Neighbours};
use crate::director::initial_state;
use crate::director::{ipvs, neighbours, saved::SavedState};
use crate::gossip::anti_entropy::{AntiEntropy, Identity};
use crate::gossip::beacon::Beacon;
use crate::gossip::socket::{Datagram, GossipSocket, Incoming};
use crate::kernel::interfaces::bridge_filter::Obstacle;
pub use crate::kernel::lock::Lock;
use crate::kernel::monitors::frame_watch;
use crate::kernel::monitors::{boot_file, conntrack};
use crate::kernel::netfilter::Committed;
use crate::kernel::service_addresses::AddressKeeper;
use crate::kernel::{Kernel, Leftover, PathState};
use crate::observe::conditions::LocalFault;
use crate::observe::events::Events;
use crate::observe::log::Log;
use crate::observe::warnings::Warnings;
use crate::storage::catalog::{self, Lifetime};
use crate::storage::checkpoint::CheckpointFile;
use crate::storage::crash_marker;
use crate::storage::durable_file::DurableFile;
use crate::storage::findings::{self, FindingsFile};
use crate::storage::generation::Generation;
use crate::storage::last_active::BootWaitsFile;
use crate::storage::recording::{Entry, Recorder, RunHeader};
use crate::storage::short_runs;
use crate::util::clock::{self, Alarm};
use crate::util::container;
use crate::util::container::Environment;
use crate::util::error::{Failure, Result};
use crate::util::random;

/// Maximum time to wait for the last events to be saved. The next agent may need to start before
/// the lease expires.
const EVENTS_FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// Everything that is set up before the packet path: sockets, files, signals and the previous
/// agent's state.
struct Resources {
    socket: Arc<GossipSocket>,
    incoming: mpsc::Receiver<Incoming>,
    configs: Configs,
    /// Whether the config file differs from the active configuration and still has to be reloaded.
    needs_reload: bool,
    control_requests: mpsc::Receiver<server::ControlRequest>,
    signals: Signals,
    connections: Connections,
    files: RunFiles,
    real_servers: RealServers,
    checkpoint: Option<Box<Checkpoint>>,
}

/// Sets up the kernel, runs the agent until it is told to shut down, and removes the kernel state.
/// If no other host can take over, the process may instead exit here and leave the kernel serving.
///
/// Every step that can fail because of an operator error runs before the kernel is modified.
pub async fn run(
    file: &Path,
    host: Option<&str>,
    record: Option<&Path>,
    run_dir: &Path,
    log: Log,
    memory_lock: std::result::Result<(), String>,
) -> Result<()> {
    // After a crash or a restart, the active config stands in for a changed or invalid file.
    let file_config = setup::load_config(file);
    let resumed_config = run_files::previous_agent_config(run_dir, host, &file_config);
    let needs_reload = resumed_config.is_some();
    let config = resumed_config.map_or(file_config, Ok)?;
    let host = setup::pick_host(&config, host)?.clone();
    let secrets = Secrets::load(&setup::secret_path(file, &config))?;
    let recorder = open_recorder(record)?;

    let _lock = Lock::acquire()?;
    control::create_run_dir(run_dir)
        .map_err(cannot!("create the run directory {}", run_dir.display()))?;
    let _run_dir_lock = Lock::acquire_run_dir(run_dir)?;
    let _short_run = short_runs::Guard::begin(run_dir, clock::now());

    onemac_checks::set_host_name(&host.name);
    onemac_checks::reap_inherited_children();

    let events = Events::open(run_dir, &config.cluster, &host.name)?;
    let warnings = Warnings::new(events.clone());
    if let Err(error) = memory_lock {
        let environment = Environment::detect();
        warnings.raise(LocalFault::MemoryNotLocked { error, environment });
    }

    // Use an absolute path, which stays valid if the process is restarted from another directory.
    let file = std::path::absolute(file).unwrap_or_else(|_| file.into());
    let (configs, generation) = restore_configs(&config, &host, &secrets, &file, run_dir);

    let inherited_findings = findings::load(run_dir, &config, &host.name);
    let inherited_roles = last_roles::load(run_dir);
    let run = run_files::next_incarnation(run_dir)?;
    last_roles::store(run_dir, run, inherited_roles);
    let findings = FindingsFile::create(run_dir, run, inherited_findings);

    let context = Context {
        config,
        host,
        secrets,
        run,
        file,
        run_dir: run_dir.into(),
        binary: std::env::current_exe().map_err(Failure::failed)?,
        warnings: warnings.clone(),
        log,
    };

    let config_id = configs.start_params().cluster.config;
    let (socket, incoming) = open_socket(&context, &configs).await?;
    let control_requests = server::open(run_dir, events.clone())?;
    let signals = Signals::open()?;
    let mut restart = RestartWatch::open()?;
    let connections = Connections::new()?;

    let mut checkpoint_file =
        CheckpointFile::new(run_dir, &context.host.name, config_id, warnings.clone());
    let previous_run = checkpoint_file.take_over();
    let is_takeover = previous_run.is_some();

    let neighbours = initial_neighbours(&context, is_takeover).await?;
    let saved = SavedState::load(run_dir);
    let wanted = initial_rules(&context, &saved, neighbours);

    // Set up IPVS before clients arrive, and while a failure still leaves the system unchanged.
    let config = &context.config;
    let virtual_services =
        ipvs::DesiredState::new(saved.virtual_services(config), config.into()).await?;
    let table = ipvs::Table::start(run_dir, &warnings, &virtual_services)?;
    let real_servers = RealServers::new(
        run_dir.to_owned(),
        saved,
        wanted.forwards.clone(),
        table.clone(),
    );

    let hosts: Vec<IpAddr> = config.hosts.iter().map(|host| host.gossip.ip()).collect();
    let obstacle = Obstacle::in_config(config);
    let brought_up = Kernel::bring_up(
        wanted,
        config.xdp,
        run_dir,
        is_takeover,
        &hosts,
        obstacle,
        warnings,
    )
    .await;
    let result = match brought_up {
        Ok((kernel, leftover, commits)) => {
            let kernel = Arc::new(kernel);
            let files = RunFiles {
                checkpoint: checkpoint_file,
                findings,
                generation,
                drain: DurableFile::open(&context.file, run_dir),
                bars: DurableFile::open(&context.file, run_dir),
                last_active: DurableFile::open(&context.file, run_dir),
                boot_waits: BootWaitsFile::open(run_dir),
                recorder,
            };
            let resources = Resources {
                socket,
                incoming,
                configs,
                needs_reload,
                control_requests,
                signals,
                connections,
                files,
                real_servers,
                checkpoint: previous_run.and_then(|run| run.core),
            };

            let served = serve(context, Arc::clone(&kernel), leftover, commits, resources).await;
            events.flush(EVENTS_FLUSH_TIMEOUT);
            if served.is_ok() {
                crash_marker::clear(run_dir);
            }

            if matches!(served, Ok(ExitState::KernelStillServing)) {
                exit_if_state_may_remain(run_dir, &mut restart, &table, &kernel);
            }
            if let Ok(ExitState::HandedOver(shares)) = &served
                && restart.is_restart()
            {
                run_files::save_shares(run_dir, shares.clone());
            }
            if served.is_ok() && !restart.is_restart() {
                close_remaining_sockets(run_dir);
            }
            let torn_down = tear_down(&kernel).await;
            served.and(torn_down)
        }
        Err(error) => Err(error),
    };

    let result = result.and(table.shutdown());
    control::remove_sockets(run_dir);
    catalog::remove_files(run_dir, Lifetime::Teardown);
    result
}

fn open_recorder(path: Option<&Path>) -> Result<Recorder> {
    match path {
        Some(path) => Recorder::open(path).map_err(cannot!("record to {}", path.display())),
        None => Ok(Recorder::disabled()),
    }
}

/// Combines the configuration with what earlier agents have stored about its history.
fn restore_configs(
    config: &ClusterConfig,
    host: &Host,
    secrets: &Secrets,
    file: &Path,
    run_dir: &Path,
) -> (Configs, DurableFile<Generation>) {
    let key = *secrets.hash_key();
    let hashed = HashedConfig::new(config.clone(), &key);

    let mut saved = run_files::load_config_state(run_dir);
    let generation = DurableFile::<Generation>::open(file, run_dir);
    generation.get().restore(file, &hashed, &mut saved);

    let configs = Configs::new(hashed, key, host.clone(), file.display().to_string(), saved);
    (configs, generation)
}

/// Validates the real servers with method `direct`, and returns their known MAC addresses.
async fn initial_neighbours(context: &Context, is_takeover: bool) -> Result<Neighbours> {
    match neighbours::validate_direct_servers(&context.config, &context.host.interface).await {
        // The previous agent was serving despite this error and has live connections, so continue.
        Err(error) if is_takeover => {
            tracing::warn!("{error}");
            Ok(Neighbours::new())
        }
        result => result,
    }
}

/// Returns the initial kernel state, with the real servers as the previous agent left them.
fn initial_rules(context: &Context, saved: &SavedState, neighbours: Neighbours) -> DesiredState {
    let Context { config, host, .. } = context;
    DesiredState {
        forwards: saved.forwards(config, &Hosts::new(config, host), neighbours),
        ..initial_state(config, host, &context.secrets)
    }
}

/// Removes the kernel state. Logs every failure, and returns the first.
async fn tear_down(kernel: &Kernel) -> Result<()> {
    let failures = kernel.tear_down().await;
    for failure in &failures {
        tracing::error!("{failure}");
    }
    failures.into_iter().next().map_or(Ok(()), Err)
}

/// Exits the process, unless the kernel state has to be removed first.
///
/// keepalived adopts the IPVS virtual services and the addresses that already exist. A delayed
/// cleanup would delete them under it, so they outlive this agent only for a restart.
fn exit_if_state_may_remain(
    run_dir: &Path,
    restart: &mut RestartWatch,
    table: &ipvs::Table,
    kernel: &Kernel,
) {
    let is_restart = restart.is_restart();
    if is_restart || !(table.has_entries() || kernel.needs_teardown_on_exit()) {
        exit_without_teardown(run_dir, is_restart);
    }

    tracing::info!(
        "this host has IPVS virtual services or `addresses`, so it removes them and the VIPs now"
    );
}

/// Exits without cleaning up, as a crash would, so that an agent started right away can resume
/// without breaking connections. Unless that agent is certain to start, a child process removes the
/// leftover state after a while.
fn exit_without_teardown(run_dir: &Path, is_restart: bool) -> ! {
    control::remove_sockets(run_dir);
    short_runs::clear(run_dir);
    if is_restart {
        std::process::exit(0);
    }

    let program = std::env::current_exe().unwrap_or_else(|_| "onemac".into());
    let mut remover = Command::new(program);
    remover
        .args(["clean", "--left", "--run-dir"])
        .arg(run_dir)
        .stdin(Stdio::null());

    // A container's other processes are killed when its main process exits, so that process has to
    // clean up itself.
    let started = if container::is_main_process() {
        Err(remover.exec())
    } else {
        remover.process_group(0).spawn()
    };
    if let Err(error) = started {
        tracing::warn!(
            "cannot remove the VIP's macvlan interface and rules (run `onemac clean`): {error}"
        );
    }
    std::process::exit(0)
}

/// Starts gossip, creates the agent and its driver, and runs the event loop until the agent exits.
/// `leftover` is what a previous agent has left in the kernel.
async fn serve(
    context: Context,
    kernel: Arc<Kernel>,
    leftover: Leftover,
    commits: mpsc::UnboundedReceiver<Committed>,
    resources: Resources,
) -> Result<ExitState> {
    let Resources {
        socket,
        incoming,
        configs,
        needs_reload,
        control_requests,
        signals,
        connections,
        mut files,
        real_servers,
        checkpoint,
    } = resources;
    let Context { config, host, .. } = &context;

    let (gossip_in, gossip_queue) = mpsc::channel(256);
    let (body_sender, bodies) = mpsc::unbounded_channel();
    let anti_entropy = start_gossip(&context, &socket, gossip_queue, body_sender)?;

    let path_state = kernel.path_state().await;
    let PathState { up, index, mac, .. } = path_state;
    let beacon = Beacon::open(index).map_err(cannot!(
        "open the layer 2 heartbeat socket on {}",
        host.interface
    ))?;

    let tracked_services = Vec::from_iter(setup::connection_tracking(config).services);
    conntrack::log_tracked_services(&tracked_services);
    tokio::spawn(boot_file::watch(context.warnings.clone()));

    let start = StartParams {
        mac,
        incarnation: context.run,
        leftover: slice_states::for_core(&leftover.services),
        lease_until: leftover.lease_until,
        checkpoint,
        ..configs.start_params()
    };
    let mut agent = create_agent(&context, start, configs, &mut files.recorder)?;

    // An agent that has resumed from the checkpoint does not have to join.
    let continued = agent.state() != HostState::Joining;
    // Another machine was already answering for a VIP during startup.
    if let Some(mac) = kernel.held_by {
        agent.set_vip_holder(clock::now(), mac);
    }

    let inherited = files.take_inheritance(&context, leftover.lease_until);
    kernel
        .return_path
        .inherit_losses(inherited.findings.lost_return_path);
    agent.restore(clock::now(), inherited);

    let path = kernel.spawn_monitor(path_state.clone());
    let (frame_watch, frames) =
        frame_watch::open(path.clone(), config.timing.heartbeat, &context.warnings)?;
    let alarm = Alarm::new().map_err(cannot!("create a timer"))?;
    let sources = NoticeSources {
        bodies,
        frames,
        path,
        commits,
        control_requests,
        signals,
    };
    let inputs = Inputs {
        alarm,
        incoming,
        gossip_in,
        notices: sources.merge(),
    };

    let transports = Transports::new(
        socket,
        anti_entropy,
        beacon,
        frame_watch,
        context.warnings.clone(),
    );
    let housekeeping = Housekeeping::new(clock::now(), &context, &agent);
    let addresses = AddressKeeper::spawn(&kernel, config);
    let roles = RoleRunner::new(&context, addresses, continued)?;
    let mut driver = Driver {
        agent,
        kernel,
        path: path_state,
        transports,
        probes: Probes::new(&context),
        checks: Checks::default(),
        links: LinkWatch::default(),
        real_servers,
        roles,
        announcements: Announcements::default(),
        connections,
        guest_flows: GuestFlows::default(),
        waking: Waking::new(),
        comparer: comparison::Comparer::new(),
        files,
        requests: Requests::default(),
        activation: Activation::default(),
        housekeeping,
        relay: relay::RelayIo::default(),
        misdirected: relay::Misdirected::default(),
        context,
    };

    apply_initial_config(&mut driver, continued, needs_reload)?;
    if !up {
        driver.handle(Input::Link { up });
    }

    driver.drive(inputs).await
}

/// Starts the services. `continued` says whether the agent has resumed without rejoining.
fn apply_initial_config(driver: &mut Driver, continued: bool, needs_reload: bool) -> Result<()> {
    driver.sync_config_files();
    driver.update_network_info();
    driver.reconfigure_services(continued)?;

    // The configuration may have revoked some operator overrides, and a resuming agent may have
    // more state to save.
    driver.persist_state();

    if needs_reload {
        tracing::info!(
            "the config file has changed, so the agent continues with the previously active \
             configuration and reloads the file"
        );
        driver.reload_at_start();
    }
    Ok(())
}

/// Starts chitchat, and the measurement of the packet rates that it publishes.
fn start_gossip(
    context: &Context,
    socket: &Arc<GossipSocket>,
    datagrams: mpsc::Receiver<Datagram>,
    bodies: mpsc::UnboundedSender<Vec<u8>>,
) -> Result<AntiEntropy> {
    let me = Identity {
        cluster: context.config.cluster.clone(),
        host: context.host.name.clone(),
        address: context.host.gossip,
        incarnation: context.run,
    };

    let anti_entropy = AntiEntropy::start(me, Arc::clone(socket), datagrams, bodies);
    anti_entropy.publish_traffic(traffic_meter::start()?);
    Ok(anti_entropy)
}

/// Creates the agent's state machine, and begins the recording with its start parameters.
fn create_agent(
    context: &Context,
    start: StartParams,
    configs: Configs,
    recorder: &mut Recorder,
) -> Result<Agent> {
    let header = RunHeader {
        start,
        at: clock::now(),
    };
    let frames = Frames::new(
        &context.config.cluster,
        &context.secrets.frame_keys(),
        header.start.mac,
    );
    let mut agent = Agent::new(
        clock::now(),
        header.node(),
        configs,
        frames,
        random::bytes()?,
    );

    // This cannot fail because the queue is empty.
    let _ = recorder.record(Entry::Header(Box::new(header)));
    agent.set_recording(recorder.is_active());
    Ok(agent)
}

async fn open_socket(
    context: &Context,
    configs: &Configs,
) -> Result<(Arc<GossipSocket>, mpsc::Receiver<Incoming>)> {
    let me = &context.host;
    let peers = configs.peers().into_iter().collect();
    let socket = GossipSocket::open(me.gossip, context.secrets.keys(), context.run, peers).await;

    let socket = socket.map_err(|error| {
        let advice = match error.kind() {
            std::io::ErrorKind::AddrNotAvailable => {
                "that address is not configured on this host. Hosts need fixed addresses: restore \
                 it, or correct `gossip` in the config file on every host. If this machine is \
                 another of the hosts, name it with --host"
            }
            std::io::ErrorKind::AddrInUse => {
                "another program, possibly another onemac agent, is using this port; choose a \
                 different `gossip` port"
            }
            _ => "check this host's `gossip` setting in the configuration",
        };
        failed!(
            "cannot listen for gossip on {}: {error}; {advice}",
            me.gossip
        )
    })?;

    let incoming = socket.listen();
    Ok((socket, incoming))
}
