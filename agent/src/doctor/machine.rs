//! Checks the machine's kernel, resource limits, clock and conntrack table.

use std::net::IpAddr;

use nix::libc;
use nix::sys::utsname::uname;

use super::Report;
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::messages::Status;
use crate::kernel::conntrack;
use crate::kernel::trial::{self, Trial};
use crate::util::memory;
use crate::util::priority;

/// Oldest kernel version that supports the netdev egress hook.
const MIN_KERNEL_VERSION: (u32, u32) = (5, 16);

/// Checks the machine and, if an agent is running, its process.
pub fn check(report: &mut Report, agent: Option<&Status>) {
    check_version(report);
    check_priority(report, agent);
    if agent.is_none() {
        match memory::check_lock_allowed() {
            Ok(()) => {
                report.good("the agent can lock its memory", "a slow page fault could make the lease expire")
            }
            Err(why) => report.note(
                format!("this process cannot lock its memory: {why}"),
                "the lease may expire when the host is short of memory",
                "start the agent through its systemd unit, or as root with `ulimit -l unlimited`",
            ),
        }
    }
    check_clock(report);
    // A full table is already covered by the agent's own warning earlier in the report.
    if let Some(table) = conntrack::table() {
        report.good(
            format!("the conntrack table has {} of {} entries", table.count, table.max),
            "the kernel drops new connections when the table is full",
        );
    }
}

fn release() -> String {
    uname().map(|name| name.release().to_string_lossy().into_owned()).unwrap_or_default()
}

fn check_version(report: &mut Report) {
    let release = release();
    let mut numbers = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    match (numbers.next(), numbers.next()) {
        (Some(major), Some(minor)) if (major, minor) < MIN_KERNEL_VERSION => report.bad(
            format!("the kernel version is {release}"),
            "onemac needs the nftables egress hook of Linux 5.16 to hide the cluster MAC from the switch",
            "upgrade to Linux 5.16 or later (Debian 12 has 6.1)",
        ),
        _ => report.good(format!("the kernel version is {release}"), "onemac needs Linux 5.16 or later"),
    }
}

/// Uses a sample configuration to test whether the kernel supports everything the agent needs.
pub fn check_kernel_features(report: &mut Report) {
    const TEXT: &str = "cluster: trial\nsecret_file: none\nvips: [192.0.2.53, \"2001:db8::53\"]\n\
                        hosts: [{ name: here, gossip: \"192.0.2.11:7946\", interface: eth0 }]\n";
    let config = onemac_config::parse("trial", TEXT);
    let secrets = Secrets::parse(&"0".repeat(64));
    if let (Ok(config), Ok(secrets)) = (config, secrets) {
        let wanted = setup::initial_state(&config, &config.hosts[0], &secrets);
        report_trial(report, trial::run(wanted, Vec::<IpAddr>::new()));
    }
}

/// Adds the result of a kernel feature test to the report.
pub fn report_trial(report: &mut Report, trial: Trial) {
    match trial {
        Trial::Passed => report.good(
            "the kernel supports onemac's nftables rules, macvlan interface and sysctls",
            "they were created and removed in a temporary network namespace",
        ),
        Trial::Failed(failure) => report.bad(
            "the kernel lacks a feature that the agent needs",
            failure.to_string(),
            "load the missing module (`modprobe -a macvlan nf_tables nft_ct nf_conntrack nft_fwd_netdev \
             nft_numgen`), or use a kernel that has it",
        ),
        Trial::Skipped(why) => {
            report.note("the kernel's features were not tested", why, "run `onemac doctor` as root")
        }
    }
}

fn check_priority(report: &mut Report, agent: Option<&Status>) {
    let real_time = match agent {
        // SAFETY: the call takes no pointers and only reads the scheduling policy of a process.
        Some(status) => match unsafe { libc::sched_getscheduler(status.process.pid as libc::pid_t) } {
            policy if policy < 0 => return,
            policy => matches!(policy & !libc::SCHED_RESET_ON_FORK, libc::SCHED_RR | libc::SCHED_FIFO),
        },
        // Use a temporary thread so that the raised priority does not outlive the check.
        None => std::thread::spawn(|| priority::raise().is_ok()).join().unwrap_or(false),
    };
    let why = "on a busy host, the lease expires if the agent is not scheduled in time";
    match real_time {
        true => report.good("the agent has real-time priority", why),
        false => report.note(
            "the agent has no real-time priority",
            why,
            "start the agent through its systemd unit, or as root; a container needs CAP_SYS_NICE and \
             --ulimit rtprio",
        ),
    }
}

/// Checks that the clock is synchronised. Hosts do not compare clocks, but the kernel uses this clock to expire the
/// lease, so it must not jump.
fn check_clock(report: &mut Report) {
    // SAFETY: `timex` contains only integers, so all zeros is a valid value. It requests no clock adjustment.
    let state = unsafe {
        let mut clock: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&raw mut clock) >= 0).then_some(clock.status & libc::STA_UNSYNC == 0)
    };
    let why = "the hosts' clocks need not agree, but a clock that jumps forward stops this host from serving for \
         a moment";
    match state {
        Some(true) => report.good("the clock is synchronised", why),
        _ => report.note(
            "the kernel reports that the clock is not synchronised",
            why,
            "run chrony or systemd-timesyncd, and let it slew the clock instead of stepping it",
        ),
    }
}
