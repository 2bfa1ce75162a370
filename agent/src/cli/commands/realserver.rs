//! `onemac realserver`, for machines that run no agent.

use onemac_config::ClusterConfig;

use crate::cli::{Realserver, RealserverServiceArgs};
use crate::config::setup;
use crate::realserver::apply::{apply, clean, own_addresses};
use crate::realserver::{example_server, plan};
use crate::util::error::Result;
use crate::util::runtime::runtime;

/// Executes a subcommand of `onemac realserver`.
pub fn execute(action: &Realserver) -> Result<()> {
    let runtime = runtime()?;
    match action {
        Realserver::Plan {
            of: RealserverServiceArgs { file, service, .. },
            server,
        } => {
            let config = setup::load_config(file)?;
            let own = runtime.block_on(own_addresses())?;
            let other = example_server(&config, service, &own).filter(|_| server.is_none());
            if let Some(other) = other {
                eprintln!(
                    "note: this machine is not a real server of `{service}`; showing the plan for \
                     {other} (use --server to select another)"
                );
            }
            print!("{}", plan(&config, service, &own, server.or(other))?);
        }
        Realserver::Apply {
            of:
                RealserverServiceArgs {
                    file,
                    service,
                    run_dir,
                },
        } => {
            let config = setup::load_config(file)?;
            let own = runtime.block_on(own_addresses())?;
            let plan = plan(&config, service, &own, None)?;
            println!("{}", plan.about);
            let name = full_name(&config, service);
            print_changes(
                runtime.block_on(apply(&plan, &name, run_dir))?,
                "already configured; nothing was changed",
            );
        }
        Realserver::Clean {
            of:
                RealserverServiceArgs {
                    file,
                    service,
                    run_dir,
                },
        } => {
            // Only the cluster name is needed, so accept a configuration that an agent would
            // reject.
            let name = full_name(&setup::read_config(file)?, service);
            print_changes(
                runtime.block_on(clean(&name, run_dir))?,
                "nothing to clean up for this service",
            );
        }
    }
    Ok(())
}

/// Qualifies the service name with the cluster name, because a machine may serve several clusters
/// that have services with the same name.
fn full_name(config: &ClusterConfig, service: &str) -> String {
    format!("{}/{service}", config.cluster)
}

fn print_changes(changes: Vec<String>, nothing: &str) {
    match changes.is_empty() {
        true => println!("{nothing}"),
        false => changes.iter().for_each(|change| println!("{change}")),
    }
}
