//! Handles Ctrl-C by removing the lab and exiting.

use std::thread;

use anyhow::Result;
use nix::sys::signal::{SigSet, Signal};

/// Makes SIGINT and SIGTERM remove the lab with the given prefix and exit the process. Call this
/// before spawning any other thread, because threads inherit the signal mask.
pub fn clean_up_on_ctrl_c(prefix: &str) -> Result<()> {
    let mut signals = SigSet::empty();
    signals.add(Signal::SIGINT);
    signals.add(Signal::SIGTERM);
    signals.thread_block()?;
    let prefix = prefix.to_owned();
    thread::spawn(move || {
        let Ok(signal) = signals.wait() else { return };
        eprintln!("\ndemo: {signal}: removing the lab");
        if let Err(error) = onemac_test_env::remove(&prefix) {
            eprintln!("demo: {error:#}");
        }
        std::process::exit(128 + signal as i32);
    });
    Ok(())
}
