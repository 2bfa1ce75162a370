//! `onemac status --check` and `--nagios`, which give every user one line of output and an exit
//! code.

use std::path::Path;

use crate::cli::commands::inspect;
use crate::control::check::{CheckResults, Errors};
use crate::control::{client, public};
use crate::observe::overview::Level;
use crate::observe::plugin::PluginOutput;
use crate::util::error::{Failure, Result};
use crate::util::runtime::runtime;

/// Prints whether this host is serving `service` (or any service, if `None`), and returns an error
/// if it is not.
pub fn check(run_dir: &Path, service: Option<&str>) -> Result<()> {
    // Monitoring systems read standard output, so print errors there too.
    let results = read(run_dir).inspect_err(|why| println!("{why}"))?;
    let result = results.get(service)?;

    println!("{}", result.line);
    if result.is_serving {
        Ok(())
    } else {
        Err(Failure::AlreadyReported(1))
    }
}

/// Prints the verdict on `service` (or on all services, if `None`) as a monitoring plugin does.
pub fn nagios(run_dir: &Path, service: Option<&str>) -> Result<()> {
    let reported = read(run_dir).and_then(|results| Ok(results.get(service)?.plugin.clone()));
    let output = match reported {
        Ok(output) => output,
        // If every agent is stopped or hung, nothing else reports the outage.
        Err(why @ (Failure::NoAgent(_) | Failure::Unconfirmed(_))) => {
            PluginOutput::error(Level::Critical, why)
        }
        Err(why) => PluginOutput::error(Level::Unknown, why),
    };

    println!("{output}");
    match output.exit_code() {
        0 => Ok(()),
        code => Err(Failure::AlreadyReported(code)),
    }
}

fn read(run_dir: &Path) -> Result<CheckResults> {
    if client::is_forbidden(run_dir) {
        return runtime()?.block_on(public::read(run_dir));
    }
    Ok(CheckResults::new(&inspect::status(run_dir)?, Errors::Shown))
}
