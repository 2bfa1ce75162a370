//! The demo: four hosts behind one virtual IP, a power failure, the failover and the recovery.
//!
//! The script `test-env/demo` builds what is needed and runs it.

mod output;
mod script;
mod signals;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use onemac_testkit::{progress, say};

/// Label of the demo's lab. Its namespaces are named `om-demo-h1`, `om-demo-client` and so on.
const LABEL: &str = "demo";

/// Runs four DNS servers behind one virtual IP, cuts the power of one, and shows the failover and
/// the recovery.
#[derive(Parser)]
struct Options {
    /// Leave the cluster running at the end, and print commands for exploring it.
    #[arg(long)]
    keep: bool,
    /// Print only the measurements, as one JSON object.
    #[arg(long)]
    json: bool,
    /// Remove the cluster that --keep left running.
    #[arg(long)]
    remove: bool,
}

fn main() -> ExitCode {
    match run_demo(Options::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("demo: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether every check passed.
fn run_demo(options: Options) -> Result<bool> {
    let Options { keep, json, remove } = options;
    if remove {
        onemac_test_env::remove(&format!("om-{LABEL}-"))?;
        return Ok(true);
    }
    signals::clean_up_on_ctrl_c(&format!("om-{LABEL}-"))?;
    let output = output::Output::new(json);
    let _line = progress::show();
    let (figures, lab) = script::run(&output)?;
    if json {
        say!("{}", serde_json::to_string_pretty(&figures)?);
    }
    let kept = output.print_checks(&figures.promises);
    if keep {
        output.print_hints(&lab)?;
        lab.keep()?;
    }
    Ok(kept)
}
