//! The CLI commands, one function each. Longer commands have their own modules.

mod admin;
mod apply;
mod backend;
mod backend_table;
pub mod clients;
mod doctor;
mod events;
mod explain;
pub mod import;
pub mod init;
mod inspect;
mod keygen;
mod man;
mod owner;
mod progress;
mod realserver;
mod replay;
mod report;
mod run;
mod running_agent;
pub mod scope;
mod scripts;
mod slices;
mod status;
mod switchover;
mod top;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use onemac_config::ClusterConfig;
use tokio::signal::unix::{SignalKind, signal};

pub use self::run::wait_before_retry;
use self::scope::Scope;
use crate::cli::plan;
use crate::cli::{Command, complete};
use crate::config::instance::{names, other_instances_exist};
use crate::config::keepalived::running as keepalived;
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::messages::AdminCommand;
use crate::daemon::{self, Lock};
use crate::director::initial_state;
use crate::kernel;
use crate::observe::metrics;
use crate::observe::warnings::Warnings;
use crate::storage::catalog::{self, Lifetime};
use crate::util::addresses;
use crate::util::error::{Failure, Result};
use crate::util::names::pluralize;
use crate::util::runtime::runtime;
use crate::util::stdout::print_json;

/// How long to wait for a restarted agent to come back.
const RESTART_GRACE: Duration = Duration::from_secs(3);

/// Executes a command.
pub fn execute(command: Command) -> Result<()> {
    match command {
        Command::Run {
            config,
            host,
            record,
            run_dir,
        } => run::run(&config, host.as_deref(), record.as_deref(), &run_dir),

        Command::Init { cluster, config } => init::init(cluster, &config),
        Command::Join { token, config } => init::join(token, &config),
        Command::Check { file } => check(&file),
        Command::Schema => {
            print!("{}", onemac_config::json_schema());
            Ok(())
        }
        Command::Plan {
            file,
            host,
            alive,
            short,
            json,
        } => {
            let plan = plan_of(&file, host.as_deref(), alive.as_deref())?;
            if json {
                print_json(&plan)?;
            } else if short {
                print!("{}", plan.to_short_text());
            } else {
                print!("{}", plan.to_text());
            }
            Ok(())
        }

        Command::Clients(args) => clients::clients(&args),
        Command::Owner {
            client,
            port,
            service,
            config,
            alive,
            json,
            run_dir,
        } => {
            let query = owner::Query {
                client: client.to_canonical(),
                port,
                service,
            };
            let lookup = match config {
                Some(file) => owner::from_file(&query, &file, alive.as_deref())?,
                None => owner::from_agent(&query, &run_dir)?,
            };
            lookup.print(json)
        }
        Command::Status {
            check: true,
            service,
            run_dir,
            ..
        } => status::check(&run_dir, service.as_deref()),
        Command::Status {
            nagios: true,
            service,
            run_dir,
            ..
        } => status::nagios(&run_dir, service.as_deref()),
        Command::Status {
            json,
            verbose,
            run_dir,
            ..
        } => status::status(&run_dir, json, verbose),
        Command::Doctor {
            file,
            host,
            json,
            run_dir,
        } => doctor::doctor(file.as_deref(), host.as_deref(), &run_dir, json),
        Command::Report {
            output,
            config,
            run_dir,
        } => report::report(output, &config, &run_dir),
        Command::Explain { code } => explain::explain(code.as_deref()),
        Command::Slices { json, run_dir } => slices::slices(&run_dir, json),
        Command::Top { run_dir } => top::top(&run_dir),
        Command::Events {
            since,
            follow,
            json,
            run_dir,
        } => events::events(&run_dir, since, follow, json),
        Command::Metrics { run_dir } => print_metrics(&run_dir),

        Command::Drain {
            scope,
            wait,
            persist,
            run_dir,
        } => {
            let Scope { host, service } = scope.resolve(&run_dir)?;
            admin::drain(&run_dir, host, service, wait, persist)
        }
        Command::Resume { scope, run_dir } => {
            let Scope { host, service } = scope.resolve(&run_dir)?;
            admin::send_admin_command(&run_dir, host, AdminCommand::Resume { service })
        }
        Command::Switchover {
            host,
            service,
            run_dir,
        } => switchover::switchover(&run_dir, &host, service.as_deref()),
        Command::Weight {
            host,
            weight,
            run_dir,
        } => admin::send_admin_command(&run_dir, Some(host), AdminCommand::Weight { weight }),
        Command::Backend { what } => backend::execute(what),

        Command::Reload {
            force,
            wait,
            run_dir,
        } => {
            scripts::ensure_none_refused_in_file(&run_dir)?;
            admin::reload(&run_dir, force, wait)
        }
        Command::Apply {
            file,
            force,
            dry_run: true,
            run_dir,
        } => apply::dry_run(&run_dir, &file, force),
        Command::Apply {
            file,
            force,
            run_dir,
            ..
        } => apply::apply(&run_dir, &file, force),
        Command::Restart { run_dir } => {
            scripts::ensure_none_refused_in_file(&run_dir)?;
            admin::restart(&run_dir)
        }

        Command::Replay { file, all } => replay::replay(&file, all),
        Command::Clean {
            left: true,
            run_dir,
        } => clean_leftovers(&run_dir),
        Command::Clean { run_dir, .. } => clean(&run_dir),
        Command::Keygen {
            add: Some(file), ..
        } => keygen::add(&file),
        Command::Keygen {
            drop: Some(file), ..
        } => keygen::drop(&file),
        Command::Keygen { file, .. } => keygen::create(file.as_deref()),
        Command::Realserver { action } => realserver::execute(&action),
        Command::Import { source } => import::import(&source),

        Command::Completions { shell } => {
            print!("{}", complete::script(shell).map_err(Failure::failed)?);
            Ok(())
        }
        Command::Man { command, to } => man::man(&command, to.as_deref()),
    }
}

fn print_metrics(run_dir: &Path) -> Result<()> {
    let status = inspect::full_status(run_dir)?;
    let text = metrics::text(Arc::new(status)).map_err(Failure::failed)?;
    print!("{text}");
    Ok(())
}

fn check(file: &Path) -> Result<()> {
    let config = setup::load_config(file)?;

    let cluster = &config.cluster;
    let hosts = pluralize(config.hosts.len() as u64, "host");
    let vips = pluralize(config.client_addresses().len() as u64, "VIP");
    let slices = config.slices;
    println!(
        "{} is valid: cluster {cluster}, {hosts}, {vips}, {slices} slices",
        file.display()
    );

    print_config_notes(&config);
    print_secret_note(&setup::secret_path(file, &config));
    Ok(())
}

fn print_config_notes(config: &ClusterConfig) {
    for note in config.missing_return_paths() {
        eprintln!("note: {note}");
    }

    for note in crate::config::combinations::notes(config) {
        eprintln!("note: {note}");
    }
    for note in config.notes() {
        eprintln!("note: {note}");
    }
}

/// An unusable secret is not an error, because a configuration may be checked on a machine that
/// does not have the secret.
fn print_secret_note(secret: &Path) {
    if !secret.exists() {
        let secret = secret.display();
        eprintln!(
            "note: the secret file {secret} does not exist; create it with `onemac keygen \
             {secret}` and copy it to every host"
        );
    } else if let Err(why) = Secrets::load(secret) {
        eprintln!("note: {why}");
    }
}

fn plan_of(file: &Path, host: Option<&str>, alive: Option<&[String]>) -> Result<plan::Plan> {
    let config = setup::load_config(file)?;
    let host = setup::pick_host(&config, host)?;
    let alive = setup::alive_hosts(&config, alive)?;

    let secrets = match Secrets::load(&setup::secret_path(file, &config)) {
        Ok(secrets) => secrets,
        // A plan is only informational, so it must work without the secret. Only its hash seed
        // depends on the secret.
        Err(why) => {
            eprintln!("note: {why}; the plan shows a placeholder hash seed");
            Secrets::parse(&"0".repeat(64)).map_err(Failure::failed)?
        }
    };

    let wanted = initial_state(&config, host, &secrets);
    Ok(plan::plan(&config, host, alive, wanted))
}

/// Removes the rules and interfaces that the last host of a cluster left in the kernel when it was
/// stopped, unless a new agent has started in the meantime. Changes made by the operator are kept.
///
/// The last host's idle connections are closed only now, unless keepalived has started. With
/// `addresses`, `routes` or IPVS, the agent has closed them as it stopped.
fn clean_leftovers(run_dir: &Path) -> Result<()> {
    let has_grace_passed = runtime()?.block_on(wait_for_restart_grace())?;

    let Ok(_lock) = Lock::acquire() else {
        return Ok(());
    };
    let Ok(_run_dir_lock) = Lock::acquire_run_dir(run_dir) else {
        return Ok(());
    };

    // After a rollback, keepalived needs longer than the grace period to add the VIPs. Their
    // connections then carry on.
    let vips: Vec<IpAddr> = addresses::list(Some(&names().vip_interface)).collect();
    if has_grace_passed && !keepalived::manages(&vips) {
        daemon::close_remaining_sockets(run_dir);
    }
    runtime()?.block_on(kernel::clean(run_dir, &Warnings::default()))?;
    crate::director::ipvs::clean(run_dir)?;
    catalog::remove_files(run_dir, Lifetime::Teardown);
    Ok(())
}

/// Returns `false` if the wait was cut short, in which case a new agent may still start.
async fn wait_for_restart_grace() -> Result<bool> {
    let mut terminate = signal(SignalKind::terminate()).map_err(Failure::failed)?;
    tokio::select! {
        () = tokio::time::sleep(RESTART_GRACE) => Ok(true),
        // systemd terminates any processes left behind by a stopped unit.
        _ = terminate.recv() => Ok(false),
    }
}

fn clean(run_dir: &Path) -> Result<()> {
    let _lock = Lock::acquire()?;
    let _run_dir_lock = if run_dir.exists() {
        Some(Lock::acquire_run_dir(run_dir)?)
    } else {
        None
    };

    let warnings = Warnings::default();
    let cleaned = runtime()?.block_on(kernel::clean(run_dir, &warnings))?;
    for warning in warnings.list() {
        eprintln!("onemac: {}; {}", warning.what, warning.advice);
    }

    let virtual_services = crate::director::ipvs::clean(run_dir)?;
    crate::control::remove_sockets(run_dir);
    catalog::remove_files(run_dir, Lifetime::Clean);

    print_cleanup_notes(&cleaned, run_dir);

    let mut removed = describe_removed(cleaned);
    removed.extend(virtual_services);
    if !removed.is_empty() {
        println!("removed {}", removed.join(", "));
    } else if other_instances_exist() {
        println!("nothing to clean up for this instance; use --instance to select another one");
    } else {
        println!("nothing to clean up");
    }
    Ok(())
}

fn describe_removed(cleaned: kernel::Cleaned) -> Vec<String> {
    let mut removed = cleaned.addresses;
    if cleaned.device {
        removed.push(format!(
            "interface {} and its addresses",
            names().vip_interface
        ));
    }
    if cleaned.rules {
        removed.push(format!("nftables table {}", names().table));
    }
    for path in &cleaned.settings {
        removed.push(format!("the change to {}", path.replace('/', ".")));
    }
    removed
}

/// Points out what the cleanup may not have undone.
fn print_cleanup_notes(cleaned: &kernel::Cleaned, run_dir: &Path) {
    let found_leftovers = cleaned.device || cleaned.rules;
    if found_leftovers && cleaned.settings.is_empty() && !other_instances_exist() {
        eprintln!(
            "note: {} has no record of changed sysctls; if the agent used a different --run-dir, \
             run `onemac clean` with that directory too",
            run_dir.display()
        );
    }
}
