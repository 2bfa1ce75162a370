//! Does this kernel do everything that an agent needs? Tried in a network namespace that exists only for this.

use std::net::IpAddr;
use std::thread;

use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use onemac_config::Xdp;
use onemac_rules::Wanted;
use rtnetlink::{LinkUnspec, LinkVeth};

use super::{Kernel, sysctl};
use crate::observe::warnings::Warnings;
use crate::util::error::Failure;

/// Result of a trial.
pub enum Trial {
    /// Everything was created and removed again.
    Passed,
    /// The kernel refused something that an agent needs.
    Failed(Failure),
    /// The trial could not run, for this reason.
    NotTried(String),
}

/// Creates everything that `wanted` needs, as an agent does at its start, and removes it. This machine's own network stays
/// untouched; the kernel may load modules that an agent would load.
pub fn run(wanted: Wanted, hosts: Vec<IpAddr>) -> Trial {
    // The thread never leaves the new namespace, so it must be one of its own.
    let tried = thread::spawn(move || match unshare(CloneFlags::CLONE_NEWNET) {
        Ok(()) => within(wanted, &hosts),
        Err(Errno::EPERM) => Trial::NotTried("this needs root".into()),
        Err(error) => Trial::NotTried(format!("cannot create a network namespace: {error}")),
    });
    tried.join().unwrap_or_else(|_| Trial::NotTried("the test itself failed".into()))
}

fn within(wanted: Wanted, hosts: &[IpAddr]) -> Trial {
    let runtime = match crate::util::runtime::runtime() {
        Ok(runtime) => runtime,
        Err(error) => return Trial::NotTried(error.to_string()),
    };
    let run_dir = std::env::temp_dir().join(format!("onemac-trial-{}", std::process::id()));
    if let Err(error) = std::fs::create_dir(&run_dir) {
        return Trial::NotTried(format!("cannot create {}: {error}", run_dir.display()));
    }
    if let Some(error) = wanted.router.then(sysctl::forward_all).and_then(Result::err) {
        return Trial::NotTried(error.to_string());
    }
    let tried = runtime.block_on(async {
        let below = wanted.gateway.as_ref().map(|gateway| gateway.device.as_str());
        for (n, device) in [wanted.device.as_str()].into_iter().chain(below).enumerate() {
            if let Err(error) = make_device(device, &format!("far-end{n}")).await {
                return Trial::NotTried(format!("cannot create a veth interface for the test: {error}"));
            }
        }
        match Kernel::bring_up(wanted, Xdp::Off, &run_dir, false, hosts, Warnings::default()).await {
            Ok((kernel, ..)) => match kernel.tear_down().await.into_iter().next() {
                None => Trial::Passed,
                Some(failure) => Trial::Failed(failure),
            },
            Err(failure) => Trial::Failed(failure),
        }
    });
    let _ = std::fs::remove_dir_all(&run_dir);
    tried
}

/// Creates a device like the service device, whose other end leads nowhere.
async fn make_device(name: &str, far: &str) -> std::result::Result<(), String> {
    let handle = super::rtnl::connect().map_err(|e| e.to_string())?;
    let made = handle.link().add(LinkVeth::new(name, far).build()).execute().await;
    made.map_err(|e| e.to_string())?;
    for end in [name, far] {
        let up = LinkUnspec::new_with_name(end).up().build();
        handle.link().set(up).execute().await.map_err(|e| e.to_string())?;
    }
    Ok(())
}
