//! `onemac apply --dry-run`: shows what a configuration would change, and why it would be refused.

use std::path::Path;

use super::{concurrent, ensure_distributable, load, preview, print_changes, recipients};
use crate::cli::commands::{admin, inspect, scripts};
use crate::util::error::Result;
use crate::util::names::join_with_and;

/// Prints the changes, the notes and every refusal, and fails if there is a refusal.
pub fn dry_run(run_dir: &Path, file: &Path, force: bool) -> Result<()> {
    let (text, config) = load(file)?;
    let status = inspect::status(run_dir)?;
    let active = concurrent::active(run_dir)?;

    if active.to_yaml() == config.to_yaml() {
        println!("the file has the same settings as the active configuration");
    }
    let hosts = recipients(&status);
    let preview = preview(&status, &hosts, &active, &config);
    print_changes(run_dir, &preview);

    let mut refusals = preview.firm_refusals();
    if let Err(too_large) = ensure_distributable(file, &text) {
        refusals.push(too_large.to_string());
    }
    if let Err(refused) = scripts::ensure_none_refused(run_dir, &config) {
        refusals.push(refused.to_string());
    }
    if !force {
        refusals.extend(preview.safety_refusals());
        if let Err(conflict) = admin::ensure_added_vips_unused(&status, &config) {
            refusals.push(conflict.to_string());
        }
    }

    for refusal in &refusals {
        println!("refused: {refusal}");
    }
    if !refusals.is_empty() {
        return Err(failed!("dry run: {} would be refused", file.display()));
    }

    let hosts = join_with_and(&hosts);
    println!("dry run: nothing was changed; the file would be sent to {hosts}");
    Ok(())
}
