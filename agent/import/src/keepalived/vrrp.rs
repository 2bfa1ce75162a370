//! Reads the VRRP instances of one node.
//!
//! Defaults and overrides follow `vrrp_complete_instance` in keepalived's vrrp.c.

use std::net::IpAddr;
use std::time::Duration;

use onemac_config::ServiceRoute;

use super::keywords::ACCEPT_MODE_NOTE;
use super::notify::{self, Script};
use super::syntax::Statement;
use super::tracking::Tracker;
use super::{Reader, is_off, word_after};
use crate::scripts::IS_ACTIVE;

pub(super) const DEFAULT_PRIORITY: u8 = 100;
/// Priority of the node that owns the address, which always preempts and ignores weights.
pub(super) const OWNER_PRIORITY: u8 = 255;

const ONE_SECOND: Duration = Duration::from_secs(1);

/// A VRRP instance as configured on one node.
#[derive(Clone)]
pub(super) struct Instance {
    pub(super) line: usize,
    pub(super) name: String,
    /// The interface that carries the advertisements.
    pub(super) interface: Option<String>,
    /// The line number of its sync group, if any.
    pub(super) group: Option<usize>,
    pub(super) vips: Vec<Vip>,
    pub(super) priority: u8,
    pub(super) starts_as_master: bool,
    /// Whether this node seems to be the preferred one, judging from its own file alone.
    pub(super) looks_preferred: bool,
    pub(super) preempt: bool,
    pub(super) preempt_delay: Option<Duration>,
    pub(super) adverts: Adverts,
    pub(super) trackers: Vec<Tracker>,
    /// The notify scripts of the instance or, in a sync group, of all its members and of the group
    /// itself.
    pub(super) scripts: Vec<Script>,
    /// The `virtual_routes` of the instance or, in a sync group, of all its members.
    pub(super) routes: Vec<ServiceRoute>,
    /// The node's own address, from `unicast_src_ip` or `mcast_src_ip`.
    pub(super) source: Option<IpAddr>,
    pub(super) peers: Vec<IpAddr>,
    /// Whether it has `virtual_routes` or runs conntrackd, as routers do.
    pub(super) has_routing_settings: bool,
    pub(super) has_virtual_mac: bool,
}

/// The timing of an instance's advertisements.
#[derive(Clone, Copy)]
pub(super) struct Adverts {
    interval: Duration,
    /// How many of them a backup may miss.
    missed: u32,
    /// The skew time at priority 0.
    max_skew: Duration,
}

impl Adverts {
    /// Returns how long a backup with this priority waits before it takes over
    /// (`Master_Down_Interval` in RFC 5798).
    pub(super) fn master_down(self, priority: u8) -> Duration {
        self.interval * self.missed + self.max_skew * (256 - u32::from(priority)) / 256
    }
}

/// An entry of `virtual_ipaddress`.
#[derive(Clone)]
pub(super) struct Vip {
    pub(super) line: usize,
    pub(super) address: IpAddr,
    /// The prefix length, if keepalived adds a route to the subnet together with the address.
    pub(super) prefix: Option<u8>,
    pub(super) interface: Option<String>,
}

impl Reader<'_> {
    /// Reads a `vrrp_instance` block and adds it to `self.instances`.
    pub(super) fn read_vrrp_instance(&mut self, block: &Statement) {
        self.report_keywords(&["vrrp_instance"], block);
        let name = block.value().unwrap_or_default();
        let group = self
            .sync_groups
            .iter()
            .copied()
            .find(|group| members(group).any(|member| member == name));
        let interface = self.interface_of(block);

        let state = block.value_of("state");
        let priority = self.priority(block, state);
        let is_address_owner = priority == OWNER_PRIORITY;
        let is_strict = self.read_strict_mode(block, is_address_owner);
        let starts_as_master = if is_strict || state.is_none() {
            is_address_owner
        } else {
            state == Some("MASTER")
        };
        let looks_preferred = starts_as_master
            || (priority > DEFAULT_PRIORITY && priority >= self.highest_master_priority());
        let (preempt, preempt_delay) =
            self.preemption(block, starts_as_master || is_address_owner, is_strict);

        let vips: Vec<Vip> = vip_entries(block)
            .filter_map(|entry| self.vip(entry, interface.as_deref()))
            .collect();
        self.report_labels(block);
        let source = self.source_address(block);
        let peers = self.unicast_peers(block);

        if self.has_virtual_servers {
            self.enable_connection_sync(block);
        }

        let routes = self.routes(block, group);
        let adverts = self.adverts(block);
        let trackers = self.trackers(block, group, is_address_owner);
        let scripts = self.instance_scripts(block, group);

        self.instances.push(Instance {
            line: block.line,
            name: name.to_owned(),
            interface,
            group: group.map(|group| group.line),
            vips,
            priority,
            starts_as_master,
            looks_preferred,
            preempt,
            preempt_delay,
            adverts,
            trackers,
            scripts,
            routes,
            source,
            peers,
            has_routing_settings: has_routing_settings(block)
                || group.is_some_and(has_routing_settings),
            has_virtual_mac: has_virtual_mac(block),
        });
    }

    fn priority(&mut self, block: &Statement, state: Option<&str>) -> u8 {
        match self.read_number(block, "priority") {
            Some(priority) if priority > 0 => priority,
            _ if state == Some("MASTER") => OWNER_PRIORITY,
            _ => DEFAULT_PRIORITY,
        }
    }

    fn source_address(&mut self, block: &Statement) -> Option<IpAddr> {
        let statement = block
            .get("unicast_src_ip")
            .or_else(|| block.get("mcast_src_ip"))?;
        self.node_address(statement, statement.value())
    }

    fn unicast_peers(&mut self, block: &Statement) -> Vec<IpAddr> {
        let mut peers = Vec::new();
        for entry in block.all("unicast_peer").flat_map(|list| &list.block) {
            self.report_extra_addresses(entry);
            peers.extend(self.node_address(entry, entry.word(0)));
        }
        peers
    }

    /// Enables IPVS connection synchronisation if the instance has `lvs_sync_daemon_interface`.
    fn enable_connection_sync(&mut self, block: &Statement) {
        let Some(statement) = block.get("lvs_sync_daemon_interface") else {
            return;
        };

        let interface = statement.value().unwrap_or_default();
        let id = block.value_of("virtual_router_id");
        let result = self
            .source
            .globals
            .enable_sync(statement.line, interface, id);
        if let Err(what) = result {
            self.report_unsupported(statement, what);
        }
    }

    /// Reads the notify scripts of all instances that fail together, and of their sync group.
    fn instance_scripts(&mut self, block: &Statement, group: Option<&Statement>) -> Vec<Script> {
        let members = self.failing_together(block, group);
        let mut scripts = Vec::new();
        for owner in members.iter().copied().chain(group) {
            scripts.extend(self.notify_scripts(owner));
        }

        let has_vips = members
            .iter()
            .any(|member| vip_entries(member).next().is_some());
        if !has_vips {
            notify::report_without_vips(&scripts, &mut self.source);
        }
        scripts
    }

    fn report_labels(&mut self, instance: &Statement) {
        let (lines, labels): (Vec<usize>, Vec<&str>) = vip_entries(instance)
            .filter_map(|entry| Some((entry.line, word_after(entry, "label")?)))
            .unzip();
        let Some(line) = lines.first() else { return };

        let what = format!(
            "`label {}` is dropped, because onemac does not label addresses. Anything that finds \
             the master with `ifconfig` or by a label must run `{IS_ACTIVE}` instead",
            labels.join(", ")
        );
        self.add_review_note_once(crate::Note::new(*line, what));
    }

    fn adverts(&mut self, block: &Statement) -> Adverts {
        let interval = self.advert_interval(block).unwrap_or(ONE_SECOND);
        let missed = block
            .value_of("down_timer_adverts")
            .or(self.down_timer_adverts.as_deref());
        let missed = missed
            .and_then(|text| text.parse().ok())
            .filter(|count| (1..=100).contains(count))
            .unwrap_or(3);

        if self.is_version_3(block) {
            Adverts {
                interval,
                missed,
                max_skew: interval,
            }
        } else {
            // Version 2 counts in whole seconds.
            Adverts {
                interval: interval.max(ONE_SECOND),
                missed,
                max_skew: ONE_SECOND,
            }
        }
    }

    fn advert_interval(&mut self, block: &Statement) -> Option<Duration> {
        let statement = block.get("advert_int")?;
        let Some(seconds @ 0.01..=255.0) = statement.seconds() else {
            let what = "`advert_int` must be 0.01 to 255 seconds; 1 s is used instead";
            self.report_unsupported(statement, what);
            return None;
        };
        Some(Duration::from_secs_f64(seconds))
    }

    /// IPv6 instances always use version 3.
    fn is_version_3(&self, block: &Statement) -> bool {
        let version = block.value_of("version").or(self.version.as_deref());
        let mut vips = block.all("virtual_ipaddress").flat_map(|list| &list.block);
        version == Some("3") || vips.any(|entry| entry.keyword().contains(':'))
    }

    pub(super) fn interface_of(&self, instance: &Statement) -> Option<String> {
        instance
            .value_of("interface")
            .map(strip_label)
            .or_else(|| self.interface.clone())
    }

    /// Returns the highest priority of any instance with `state MASTER`. An instance with a lower
    /// priority is probably a backup for another node.
    fn highest_master_priority(&self) -> u8 {
        let masters = self
            .instance_blocks
            .values()
            .filter(|member| member.value_of("state") == Some("MASTER"));
        masters
            .filter_map(|master| master.get("priority")?.value()?.parse().ok())
            .max()
            .unwrap_or(0)
    }

    fn vip(&mut self, entry: &Statement, default_interface: Option<&str>) -> Option<Vip> {
        self.report_extra_addresses(entry);

        let text = entry.keyword();
        let (address, length) = match text.split_once('/') {
            Some((address, length)) => (address, Some(length)),
            None => (text, None),
        };
        let address = address
            .parse::<IpAddr>()
            .map_err(|_| format!("`{text}` is not an IP address and is skipped"));
        let address = self.read(entry, address)?;
        let prefix = length.and_then(|length| self.subnet_prefix(entry, address, length));

        let interface = device(entry);
        let is_virtual = interface.is_none() && word_after(entry, "dev").is_some();
        let has_route = !is_virtual && !entry.has_word("noprefixroute");

        Some(Vip {
            line: entry.line,
            address,
            prefix: if has_route { prefix } else { None },
            interface: interface.or_else(|| default_interface.map(str::to_owned)),
        })
    }

    /// Parses the prefix length of a VIP. Returns `None` if it covers only the VIP or is unusable.
    fn subnet_prefix(&mut self, entry: &Statement, address: IpAddr, length: &str) -> Option<u8> {
        let text = entry.keyword();
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let length = length
            .parse::<u8>()
            .ok()
            .filter(|length| (1..=bits).contains(length))
            .ok_or_else(|| {
                format!("`{text}`: the prefix length must be 1 to {bits}; /{bits} is used instead")
            });
        let length = self.read(entry, length)?;

        if is_broadcast(address, length) {
            self.report_unsupported(
                entry,
                format_args!(
                    "`{text}` is the broadcast address of its subnet, so it is imported without \
                     the prefix length"
                ),
            );
            return None;
        }
        (length < bits).then_some(length)
    }

    /// Whether the node preempts a master with a lower priority, and after what delay.
    fn preemption(
        &mut self,
        block: &Statement,
        is_master: bool,
        is_strict: bool,
    ) -> (bool, Option<Duration>) {
        let delay = self.preempt_delay(block);
        if is_master {
            self.report_ignored_preemption(block);
            return (true, None);
        }

        let last = block
            .block
            .iter()
            .map(Statement::keyword)
            .rfind(|keyword| ["preempt", "nopreempt"].contains(keyword));
        let preempt = last != Some("nopreempt");
        if !preempt || is_strict {
            return (preempt, None);
        }
        (preempt, delay.filter(|delay| !delay.is_zero()))
    }

    fn preempt_delay(&mut self, block: &Statement) -> Option<Duration> {
        let statement = block.get("preempt_delay")?;
        let Some(seconds @ 0.0..=1000.0) = statement.seconds() else {
            let what = "`preempt_delay` must be 0 to 1000 seconds and is skipped";
            self.report_unsupported(statement, what);
            return None;
        };
        Some(Duration::from_millis((seconds * 1000.0) as u64))
    }

    fn report_ignored_preemption(&mut self, block: &Statement) {
        for (keyword, fix) in [
            ("nopreempt", "remove `preempt`"),
            ("preempt_delay", "add `preempt_delay`"),
        ] {
            let Some(statement) = block.get(keyword) else {
                continue;
            };

            let what = format_args!(
                "keepalived ignores `{keyword}` with `state MASTER` or priority 255, so it was \
                 not imported. If you want it to take effect, {fix} in the service"
            );
            self.add_review_note_once(crate::Note::new(statement.line, what));
        }
    }

    /// Whether the instance is in strict mode. Adds a note if keepalived then drops packets to its
    /// VIPs.
    fn read_strict_mode(&mut self, block: &Statement, is_address_owner: bool) -> bool {
        let is_strict = block
            .get("strict_mode")
            .map_or(self.is_strict, |mode| !is_off(mode));

        // VRRP version 2 has no accept mode.
        let accepts =
            is_address_owner || (self.is_version_3(block) && block.get("accept").is_some());
        // `no_accept` has a note of its own.
        if is_strict && self.has_firewall_rules && !accepts && block.get("no_accept").is_none() {
            self.report_unsupported(
                block,
                format_args!(
                    "in strict mode, keepalived drops packets to this instance's VIPs: \
                     {ACCEPT_MODE_NOTE}"
                ),
            );
        }

        is_strict
    }

    fn node_address(&mut self, statement: &Statement, text: Option<&str>) -> Option<IpAddr> {
        // keepalived accepts and ignores a prefix length.
        let text = text
            .and_then(|text| text.split('/').next())
            .unwrap_or_default();
        let address = text
            .parse()
            .map_err(|_| format!("`{text}` is not an IP address; this host is skipped"));
        self.read(statement, address)
    }

    /// Adds a note for each extra address on the line of a list entry.
    fn report_extra_addresses(&mut self, entry: &Statement) {
        for (before, word) in entry.words.iter().zip(&entry.words[1..]) {
            let is_address = word
                .split('/')
                .next()
                .is_some_and(|text| text.parse::<IpAddr>().is_ok());
            if is_address && !["brd", "broadcast", "peer"].contains(&before.as_str()) {
                let what =
                    "keepalived reads only one address per line. Move it to a line of its own";
                self.report_ignored(entry, format_args!("`{word}` is ignored: {what}"));
            }
        }
    }
}

fn has_routing_settings(block: &Statement) -> bool {
    block.block.iter().any(|statement| {
        statement.keyword() == "virtual_routes"
            || statement
                .words
                .iter()
                .any(|word| word.contains("conntrackd"))
    })
}

fn has_virtual_mac(instance: &Statement) -> bool {
    instance.get("use_vmac").is_some()
        || instance.get("use_vmac_addr").is_some()
        || vip_entries(instance).any(|entry| entry.has_word("use_vmac"))
}

fn is_broadcast(address: IpAddr, prefix_length: u8) -> bool {
    let IpAddr::V4(address) = address else {
        return false;
    };
    prefix_length < 31 && address.to_bits().trailing_ones() >= u32::from(32 - prefix_length)
}

/// The entries of an instance's address lists.
pub(super) fn vip_entries(instance: &Statement) -> impl Iterator<Item = &Statement> {
    instance
        .all("virtual_ipaddress")
        .chain(instance.all("virtual_ipaddress_excluded"))
        .flat_map(|list| &list.block)
}

/// Returns the `dev` of an address, if client traffic can arrive there.
pub(super) fn device(entry: &Statement) -> Option<String> {
    word_after(entry, "dev")
        .map(strip_label)
        .filter(|name| receives_traffic(name))
}

/// The names of a sync group's instances.
pub(super) fn members(group: &Statement) -> impl Iterator<Item = &str> {
    group
        .all("group")
        .flat_map(|members| &members.block)
        .flat_map(|entry| &entry.words)
        .map(String::as_str)
}

/// Whether client traffic can arrive on this interface. Loopback, dummy and tunnel interfaces only
/// hold addresses for the host itself.
fn receives_traffic(interface: &str) -> bool {
    !["lo", "dummy", "tunl"].contains(&interface.trim_end_matches(|c: char| c.is_ascii_digit()))
}

/// Strips the label from an interface name, so that `eth0:1` becomes `eth0`.
fn strip_label(name: &str) -> String {
    name.split(':').next().unwrap_or_default().to_owned()
}
