//! Prints how real applications behave behind onemac. Run it with `test-env/bench/applications`.

use anyhow::Result;
use clap::Args;
use clap::builder::PossibleValuesParser;
use onemac_test_env::servers::applications::{Application, CLIENTS, Deployment, catalog};
use onemac_testkit::say;

/// Runs a server from Debian on three hosts and tests it with its own client, through a drain and a
/// power failure.
#[derive(Args)]
pub struct Options {
    /// The applications to test. Without any, they are listed.
    #[arg(value_parser = PossibleValuesParser::new(catalog().into_keys()))]
    names: Vec<String>,
}

pub fn run(options: Options) -> Result<()> {
    let catalog = catalog();
    if options.names.is_empty() {
        say!(
            "Programs: {}",
            Vec::from_iter(catalog.into_keys()).join(", ")
        );
        return Ok(());
    }
    say!(
        "| program | package | service | works | sessions that survive a drain | failover after a \
         power failure |"
    );
    options
        .names
        .iter()
        .try_for_each(|name| measure(name, &catalog[name.as_str()]))
}

fn measure(
    name: &str,
    Application {
        package, services, ..
    }: &Application,
) -> Result<()> {
    let deployment = Deployment::start(name, std::env::var("LEASE").ok())?;
    let (served, status) = (deployment.served_clients()?, deployment.status()?);
    let (survivors, drain_output) = if served > 0 {
        deployment.drain()?
    } else {
        None
    }
    .unzip();
    let survivors = survivors.map_or("-".into(), |count| format!("{count} of {CLIENTS}"));
    let failover = match served {
        CLIENTS => format!("{:.1} s", deployment.fail_over()?.as_secs_f64()),
        _ => "-".into(),
    };
    say!(
        "| {name} | {package} | `{services}` | {served} of {CLIENTS} | {survivors} | {failover} |"
    );
    let notes = status.lines().filter(|line| {
        ["!", "note:", "  ->"]
            .iter()
            .any(|start| line.starts_with(start))
    });
    for line in notes.chain(drain_output.unwrap_or_default().lines()) {
        say!("    {line}");
    }
    Ok(())
}
