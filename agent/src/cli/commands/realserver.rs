//! `onemac realserver`, for machines that run no agent.

use std::net::IpAddr;

use onemac_config::ClusterConfig;
use tokio::runtime::Runtime;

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
        Realserver::Plan { of, server } => print_plan(&runtime, of, *server),
        Realserver::Apply { of } => apply_plan(&runtime, of),
        Realserver::Clean { of } => undo_changes(&runtime, of),
    }
}

fn print_plan(
    runtime: &Runtime,
    args: &RealserverServiceArgs,
    mut server: Option<IpAddr>,
) -> Result<()> {
    let RealserverServiceArgs { file, service, .. } = args;
    let config = setup::load_config(file)?;
    let own = runtime.block_on(own_addresses())?;

    if server.is_none()
        && let Some(other) = example_server(&config, service, &own)
    {
        eprintln!(
            "note: this machine is not a real server of `{service}`; showing the plan for {other} \
             (use --server to select another)"
        );
        server = Some(other);
    }

    print!("{}", plan(&config, service, &own, server)?);
    Ok(())
}

fn apply_plan(runtime: &Runtime, args: &RealserverServiceArgs) -> Result<()> {
    let RealserverServiceArgs { file, service, .. } = args;
    let config = setup::load_config(file)?;
    let own = runtime.block_on(own_addresses())?;
    let plan = plan(&config, service, &own, None)?;
    println!("{}", plan.about);

    let name = full_name(&config, service);
    let changes = runtime.block_on(apply(&plan, &name, &args.run_dir))?;
    print_changes(changes, "already configured; nothing was changed");
    Ok(())
}

fn undo_changes(runtime: &Runtime, args: &RealserverServiceArgs) -> Result<()> {
    let name = full_name(&setup::load_config(&args.file)?, &args.service);

    let changes = runtime.block_on(clean(&name, &args.run_dir))?;
    print_changes(changes, "nothing to clean up for this service");
    Ok(())
}

/// Qualifies the service name with the cluster name, because a machine may serve several clusters
/// that have services with the same name.
fn full_name(config: &ClusterConfig, service: &str) -> String {
    format!("{}/{service}", config.cluster)
}

fn print_changes(changes: Vec<String>, if_unchanged: &str) {
    if changes.is_empty() {
        println!("{if_unchanged}");
    }
    for change in changes {
        println!("{change}");
    }
}
