//! Settings that apply to the whole cluster: timing, routing, and the synchronisation and timeouts
//! of LVS.

use std::time::Duration;

use onemac_config::{ConnectionSync, Engine, IpvsTimeouts, Link, Service, Timing};

use crate::notes::Note;

/// The sync ID to use if the source does not specify one.
const ID: u8 = 1;
/// The longest timeout that a config allows, in seconds.
const TIMEOUT_MAX: u64 = 480 * 3600;

/// The longest lease that a config allows.
const LEASE_MAX: Duration = Duration::from_mins(1);

/// Global settings, each with the line where it was found.
#[derive(Clone, Default)]
pub(crate) struct GlobalSettings {
    sync: Option<(usize, ConnectionSync)>,
    timeouts: Option<(usize, IpvsTimeouts)>,
    /// Whether the source omits the sync ID.
    without_id: bool,
    /// Whether the VIPs are the clients' default gateway.
    pub(crate) router: bool,
    /// The link mode, if one was chosen.
    pub(crate) link: Option<Link>,
    /// Whether forwarded sessions must leave a failed router at once. `cut_connections` does not
    /// apply to them.
    pub(crate) cuts_sessions: bool,
    /// The longest pause of the master that VRRP rides out.
    pause: Duration,
}

impl GlobalSettings {
    /// Makes the lease long enough for the master to pause for this long without a failover.
    pub(crate) fn tolerate_pause(&mut self, pause: Duration, line: usize, lost: &mut Vec<Note>) {
        if pause > LEASE_MAX {
            let what = format_args!(
                "keepalived waits {} s for a silent master, but `timing.lease` is limited to {} \
                 s, so onemac fails over sooner",
                pause.as_secs(),
                LEASE_MAX.as_secs()
            );
            lost.push(Note::new(line, what));
        }

        self.pause = self.pause.max(pause);
    }

    /// Removes the settings for IPVS.
    pub(crate) fn drop_ipvs_settings(&mut self) {
        self.sync = None;
        self.timeouts = None;
    }

    /// Enables connection synchronisation on this interface. A director runs both a sending and a
    /// receiving daemon, so the file may have a line for each.
    pub(crate) fn enable_sync(
        &mut self,
        line: usize,
        interface: &str,
        id: Option<&str>,
    ) -> Result<(), String> {
        let id = match id {
            None | Some("0") => None,
            Some(text) => Some(
                text.parse::<u8>()
                    .map_err(|_| format!("the sync ID `{text}` must be a number from 0 to 255"))?,
            ),
        };
        let sync = ConnectionSync {
            interface: interface.to_owned(),
            id: id.unwrap_or(ID),
        };

        if let Some((first, existing)) = &self.sync
            && *existing != sync
        {
            return Err(format!(
                "the sync interface or ID differs from the one on line {first}, which is used \
                 instead"
            ));
        }

        self.without_id = id.is_none();
        self.sync.get_or_insert((line, sync));
        Ok(())
    }

    pub(crate) fn disable_sync(&mut self) {
        self.sync = None;
    }

    /// Sets the timeouts, in seconds. A value of 0 or `None` leaves that timeout unchanged.
    pub(crate) fn set_timeouts(
        &mut self,
        line: usize,
        [tcp, tcpfin, udp]: [Option<u64>; 3],
        lost: &mut Vec<Note>,
    ) {
        let (_, timeouts) = self.timeouts.get_or_insert((line, IpvsTimeouts::default()));
        let places = [
            (&mut timeouts.tcp, tcp),
            (&mut timeouts.tcpfin, tcpfin),
            (&mut timeouts.udp, udp),
        ];
        for (timeout, seconds) in places {
            let Some(seconds) = seconds.filter(|seconds| *seconds > 0) else {
                continue;
            };
            if seconds > TIMEOUT_MAX {
                lost.push(Note::new(
                    line,
                    format_args!(
                        "the timeout of {seconds} s is reduced to the maximum of {TIMEOUT_MAX} s"
                    ),
                ));
            }
            *timeout = Some(Duration::from_secs(seconds.min(TIMEOUT_MAX)));
        }

        if *timeouts == IpvsTimeouts::default() {
            self.timeouts = None;
        }
    }

    /// Drops the IPVS-only settings if no service uses IPVS. With nftables, every director picks
    /// the same server without synchronisation, and different timeouts apply.
    pub(crate) fn finalize(
        &mut self,
        services: &[&Service],
        to_review: &mut Vec<Note>,
        lost: &mut Vec<Note>,
    ) {
        let mut backends = services
            .iter()
            .filter_map(|service| service.backends.as_ref());
        if !backends.any(|backends| backends.effective_engine() == Engine::Ipvs) {
            self.sync = None;
            if let Some((line, _)) = self.timeouts.take() {
                let what = "the timeouts for IPVS do not apply, because nftables forwards these \
                            services. Set `net.netfilter.nf_conntrack_tcp_timeout_*` instead";
                lost.push(Note::new(line, what));
            }
        }

        if self.without_id
            && let Some((line, ConnectionSync { interface, id })) = &self.sync
        {
            let what = format_args!(
                "`sync`: replace the ID {id} with one that no other cluster on {interface} uses"
            );
            to_review.push(Note::new(*line, what));
        }
    }

    fn timing_to_yaml(&self) -> String {
        let default = Timing::default();
        let mut comments = String::new();
        let mut keys = Vec::new();

        // A pause may begin just before a heartbeat is due.
        let heartbeat_ms = default.heartbeat.as_millis();
        let lease_ms = (self.pause.as_millis().next_multiple_of(heartbeat_ms) + heartbeat_ms)
            .min(LEASE_MAX.as_millis());
        if lease_ms > default.lease.as_millis() {
            comments += &format!(
                "# keepalived waits {:.1} s for a silent master, and this lease rides out the \
                 same pauses. To fail over in under a\n\
                 # second, remove `lease`; a longer pause then moves the VIPs and runs the role \
                 hooks.\n",
                self.pause.as_secs_f64()
            );
            keys.push(format!("lease: {lease_ms}ms"));
        }

        if self.cuts_sessions {
            comments += "# `drain_timeout` moves forwarded sessions as soon as the check fails, \
                         as keepalived does.\n";
            keys.push("drain_timeout: 0s".into());
        }

        if keys.is_empty() {
            String::new()
        } else {
            format!("{comments}timing: {{ {} }}\n", keys.join(", "))
        }
    }

    /// Formats the settings as lines of the config file.
    pub(crate) fn to_yaml(&self) -> String {
        let mut yaml = String::from(if self.router { "router: true\n" } else { "" });
        if let Some(link) = self.link {
            if link == Link::Relay {
                yaml += "# As with keepalived, one host answers ARP with its own MAC address, so \
                         the switch need not flood.\n";
            }
            yaml += &format!("link: {link}\n");
        }

        yaml += &self.timing_to_yaml();
        if let Some((_, ConnectionSync { interface, id })) = &self.sync {
            yaml += &format!("sync: {{ interface: \"{interface}\", id: {id} }}\n");
        }

        if let Some((_, IpvsTimeouts { tcp, tcpfin, udp })) = &self.timeouts {
            let mut entries = Vec::new();
            for (key, timeout) in [("tcp", tcp), ("tcpfin", tcpfin), ("udp", udp)] {
                if let Some(timeout) = timeout {
                    entries.push(format!("{key}: {}s", timeout.as_secs()));
                }
            }
            yaml += &format!("ipvs_timeouts: {{ {} }}\n", entries.join(", "));
        }
        yaml
    }
}
