//! Hosts that share the VIP through Debian's keepalived and serve the clients themselves, to
//! compare onemac with.

use anyhow::{Result, ensure};

use crate::host::Host;
use crate::network::topology::addr;
use crate::processes::process::Process;
use crate::servers::keepalived::{TIMEOUT, holds_vip, launch};
use crate::wait::poll_until;

/// Settings for keepalived. The first host has the highest priority.
#[derive(Clone, Copy, Debug, Default)]
pub struct Vrrp {
    /// Interval between the active host's advertisements, in milliseconds.
    pub adverts_ms: u32,
    /// If set, the first two hosts run BFD at this interval, in milliseconds, and the second one
    /// raises its priority when the session goes down.
    pub bfd_ms: Option<u32>,
    /// Whether the second host is active for another address, so that both hosts send and receive
    /// advertisements.
    pub both_active: bool,
    /// Whether the active host gets the IPv6 VIP too.
    pub dual_stack: bool,
    /// Whether to set `nopreempt` and `higher_prio_send_advert`, which avoid a failback and stale
    /// ARP entries after a split brain.
    pub nopreempt: bool,
    /// A local TCP port to check every second. Two results in a row change the host's state.
    pub checked_port: Option<u16>,
}

impl Vrrp {
    /// Returns the settings for plain VRRP with this advertisement interval.
    #[must_use]
    pub fn every(adverts_ms: u32) -> Self {
        Self {
            adverts_ms,
            ..Self::default()
        }
    }

    /// Starts keepalived on all hosts, and returns once only the first host holds the VIP.
    ///
    /// # Errors
    /// Returns an error if keepalived cannot be started or elects another host.
    pub fn start(self, hosts: &[Host]) -> Result<Vec<Process>> {
        let started = (0..hosts.len())
            .map(|index| self.start_on(hosts, index))
            .collect::<Result<Vec<_>>>()?;
        let elected = poll_until(TIMEOUT, || {
            let holders = hosts.iter().map(holds_vip).collect::<Result<Vec<_>>>()?;
            Ok(holders[0] && !holders[1..].contains(&true))
        });
        ensure!(
            elected.is_ok(),
            "keepalived does not work; its log ends:\n{}",
            started[0].log_tail(20)
        );
        Ok(started)
    }

    /// Starts keepalived on the host with this index, without waiting for an election.
    ///
    /// # Errors
    /// Returns an error if keepalived cannot be started.
    pub fn start_on(self, hosts: &[Host], index: usize) -> Result<Process> {
        launch(&hosts[index], "--vrrp", &self.config(hosts, index))
    }

    /// Returns the configuration of one host. Only VRRP version 3 supports intervals below one
    /// second.
    fn config(self, hosts: &[Host], index: usize) -> String {
        let instance = |id: u8, preferred: usize, address: &str, more: &str| {
            let priority = if index == preferred { 150 } else { 100 };
            format!(
                "vrrp_instance vip{id} {{\n state BACKUP\n interface eth0\n virtual_router_id {id}\n priority {priority}\n \
                 advert_int {}\n virtual_ipaddress {{\n {address}/32\n }}\n{more}}}\n",
                f64::from(self.adverts_ms) / 1e3
            )
        };
        let (mut text, mut more) = (
            String::from("global_defs {\n vrrp_version 3\n}\n"),
            String::new(),
        );
        if let Some(ms) = self.bfd_ms.filter(|_| index < 2) {
            let peer = hosts[1 - index].v4();
            text += &format!(
                "bfd_instance peer {{\n neighbor_ip {peer}\n min_rx {ms}\n min_tx {ms}\n multiplier 3\n}}\n"
            );
            more += &format!(
                " track_bfd {{\n peer weight {}\n }}\n",
                if index == 0 { "1" } else { "154 reverse" }
            );
        }
        if self.nopreempt {
            more += " nopreempt\n higher_prio_send_advert true\n";
        }
        if let Some(port) = self.checked_port {
            text += &format!(
                "vrrp_script server {{\n script \"/bin/bash -c '</dev/tcp/127.0.0.1/{port}'\"\n user root\n \
                 interval 1\n fall 2\n rise 2\n}}\n"
            );
            more += " track_script {\n server\n }\n";
        }
        if self.dual_stack {
            more += &format!(" virtual_ipaddress_excluded {{\n {}/128\n }}\n", addr::VIP6);
        }
        text += &instance(53, 0, &addr::VIP4.to_string(), &more);
        if self.both_active {
            text += &instance(54, 1, "192.0.2.54", "");
        }
        text
    }
}
