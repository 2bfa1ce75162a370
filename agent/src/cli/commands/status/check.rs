//! `onemac status --check`: reports whether this host is serving, as one line of output and an exit code.

use std::path::Path;

use crate::cli::commands::inspect;
use crate::control::check::{CheckResults, Errors};
use crate::control::{client, public};
use crate::util::error::{Failure, Result};
use crate::util::runtime::runtime;

/// Prints whether this host is serving `service` (or any service, if `None`), and returns an error if it is not.
pub fn check(run_dir: &Path, service: Option<&str>) -> Result<()> {
    let results = match client::is_forbidden(run_dir) {
        true => runtime()?.block_on(public::read(run_dir)),
        false => inspect::status(run_dir).map(|status| CheckResults::new(&status, Errors::Shown)),
    };
    // Monitoring systems read standard output, so print errors there too.
    let results = results.inspect_err(|why| println!("{why}"))?;
    let result = results.get(service)?;
    println!("{}", result.line);
    if result.is_serving { Ok(()) } else { Err(Failure::AlreadyReported) }
}
