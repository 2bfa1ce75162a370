//! Checks the machine's kernel, resource limits and clock.

use std::net::IpAddr;

use onemac_linux::release::Release;
use onemac_linux::sys;

use super::Report;
use crate::config::secret::Secrets;
use crate::control::messages::Status;
use crate::director::initial_state;
use crate::kernel::connection_reset;
use crate::kernel::trial::{self, Trial};
use crate::util::container::{self, Environment};
use crate::util::memory;
use crate::util::priority;

/// Checks the machine and, if an agent is running, its process.
pub fn check(report: &mut Report, agent: Option<&Status>) {
    check_priority(report, agent);
    if agent.is_none() {
        check_sysctls(report);
        check_memory_lock(report);
    }
    check_clock(report);
}

fn check_memory_lock(report: &mut Report) {
    match memory::check_lock_allowed() {
        Ok(()) => report.good(
            "the agent can lock its memory",
            "a slow page fault could make the lease expire",
        ),
        Err(why) => report.note(
            format!("this process cannot lock its memory: {why}"),
            "the lease may expire when the host is short of memory",
            Environment::detect().memory_lock_advice(),
        ),
    }
}

/// Checks that the agent could change its sysctls.
fn check_sysctls(report: &mut Report) {
    if container::sysctls_are_read_only() {
        report.bad(
            "/proc/sys/net is read-only",
            "the agent has to change the ARP settings of the service interface and of its own",
            container::WRITABLE_SYSCTLS,
        );
    }
}

/// Checks that the kernel can close the connections of a service with `cut_connections`.
pub fn check_socket_destruction(report: &mut Report) {
    let why = "`cut_connections` closes a service's connections when it moves to another host";
    match connection_reset::is_supported() {
        Ok(true) => report.good("the kernel can close other programs' connections", why),
        Ok(false) => report.note(
            "the kernel cannot close other programs' connections, so they stay open until the \
             server times them out",
            why,
            "use a kernel with CONFIG_INET_DIAG_DESTROY, or enable TCP keepalives in the server",
        ),
        Err(error) => report.note(
            "the kernel's support for `cut_connections` was not tested",
            error.to_string(),
            "run `onemac doctor` as root",
        ),
    }
}

/// Uses a sample configuration to test whether the kernel supports everything the agent needs.
pub fn check_kernel_features(report: &mut Report) {
    const TEXT: &str = "cluster: trial\nsecret_file: none\nvips: [192.0.2.53, \"2001:db8::53\"]\n\
                        hosts: [{ name: here, gossip: \"192.0.2.11:7946\", interface: eth0 }]\n";
    let config = onemac_config::parse("trial", TEXT);
    let secrets = Secrets::parse(&"0".repeat(64));

    if let (Ok(config), Ok(secrets)) = (config, secrets) {
        let wanted = initial_state(&config, &config.hosts[0], &secrets);
        report_trial(report, trial::run(wanted, Vec::<IpAddr>::new()));
    }
}

/// Adds the result of a kernel feature test to the report. The kernel's version only selects the
/// advice, because distributions backport features.
pub fn report_trial(report: &mut Report, trial: Trial) {
    match trial {
        Trial::Passed => report.good(
            "the kernel supports onemac's nftables rules, macvlan interface and sysctls",
            "they were created and removed in a temporary network namespace",
        ),
        Trial::Failed(failure) => {
            let is_unprivileged = Environment::detect() == Environment::Unprivileged;
            let (finding, advice) = explain_failed_trial(Release::running(), is_unprivileged);
            report.bad(finding, failure.to_string(), advice);
        }
        Trial::Skipped(why) => {
            let advice = if nix::unistd::geteuid().is_root() {
                "start the agent, which names any feature that the kernel lacks"
            } else {
                "run `onemac doctor` as root"
            };
            report.note("the kernel's features were not tested", why, advice);
        }
    }
}

/// Returns the finding and the advice for a kernel that has failed the feature test.
///
/// Linux 6.12 allows the agent's rules in an unprivileged container, but 7.3 does not. The change
/// appears to date from 7.1.
fn explain_failed_trial(release: Release, is_unprivileged: bool) -> (&'static str, String) {
    const LACKS_FEATURE: &str = "the kernel lacks a feature that the agent needs";

    match release.upgrade_advice() {
        Some(advice) => (LACKS_FEATURE, advice),
        None if is_unprivileged => (
            "the kernel refuses something that the agent needs in this unprivileged container",
            "if it is not permitted, use a virtual machine, or a privileged container with nesting \
             or the drop-in scripts.conf (see docs/getting-started/install.md); otherwise load \
             the missing module on the container's host"
                .into(),
        ),
        None => (
            LACKS_FEATURE,
            "load the missing module (`modprobe -a macvlan nf_tables nft_ct nf_conntrack \
             nft_fwd_netdev nft_numgen`), or install the distribution's standard kernel"
                .into(),
        ),
    }
}

fn check_priority(report: &mut Report, agent: Option<&Status>) {
    let is_real_time = match agent {
        Some(status) => sys::has_realtime_priority(status.process.pid).ok(),
        None => Some(can_raise_priority()),
    };

    let why = "on a busy host, the lease expires if the agent is not scheduled in time";
    match is_real_time {
        Some(true) => report.good("the agent has real-time priority", why),
        Some(false) => report.note(
            "the agent has no real-time priority",
            why,
            Environment::detect().priority_advice(),
        ),
        None => {}
    }
}

fn can_raise_priority() -> bool {
    // Use a temporary thread so that the raised priority does not outlive the check.
    let thread = std::thread::spawn(|| priority::raise().is_ok());
    thread.join().unwrap_or(false)
}

/// Checks that the clock is synchronised. Hosts do not compare clocks, but the kernel uses this
/// clock to expire the lease, so it must not jump.
fn check_clock(report: &mut Report) {
    let why = "the hosts' clocks need not agree, but a clock that jumps forward stops this host \
               from serving for a moment";
    if sys::is_clock_synchronised() {
        report.good("the clock is synchronised", why);
    } else {
        report.note(
            "the kernel reports that the clock is not synchronised",
            why,
            "run chrony or systemd-timesyncd, and let it slew the clock instead of stepping it",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_kernel_needs_an_upgrade_rather_than_a_module() {
        let rhel8 = Release::parse("4.18.0-553.el8_10.x86_64", "");
        for is_unprivileged in [false, true] {
            let (_, advice) = explain_failed_trial(rhel8, is_unprivileged);
            assert!(advice.contains("RHEL 9.3"), "{advice}");
            assert!(!advice.contains("module"), "{advice}");
        }
    }

    #[test]
    fn kernel_with_backports_needs_a_module() {
        let rhel9 = Release::parse("5.14.0-570.32.1.el9_6.x86_64", "");
        let (_, advice) = explain_failed_trial(rhel9, false);
        assert!(advice.contains("modprobe"), "{advice}");
        assert!(!advice.contains("5.17"), "{advice}");
    }
}
