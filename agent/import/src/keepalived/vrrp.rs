//! VRRP instances: the shared addresses, the directors, and the director preferred for each address.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use onemac_definition::{AllFailed, Check, CheckKind, Method};

use super::command::{for_shell, reversed};
use super::keywords::ACCEPTS;
use super::syntax::Statement;
use super::{Reader, behind, is_off, number};
use crate::assemble::{Director, Holding};
use crate::lvs::Target;
use crate::notes::{Faults, Note};

/// Default priority of an instance.
const PRIORITY: u8 = 100;
/// The longest interval of a check, in seconds.
const INTERVAL_MAX: f64 = 3600.0;

/// A VRRP instance.
pub(super) struct Instance {
    interface: Option<String>,
    /// Whether it moves together with others.
    is_grouped: bool,
    holding: Holding,
    /// Shared addresses: line, address and device.
    addresses: Vec<(usize, IpAddr, Option<String>)>,
    /// Further devices that decide about it: line, words and device.
    tracked: Vec<(usize, String, String)>,
    /// The machines that it names, with the addresses at which this one reaches them.
    machines: Vec<Director>,
}

impl Reader<'_> {
    pub(super) fn vrrp_instance(&mut self, instance: &Statement) {
        self.review(&["vrrp_instance"], instance);
        let name = instance.value().unwrap_or_default();
        let groups = groups(name, &self.sync_groups);
        let interface = instance.get("interface").and_then(Statement::value).map(device);
        let interface = interface.or_else(|| self.interface.clone());
        let mut read = Instance {
            interface: interface.clone(),
            is_grouped: !groups.is_empty(),
            holding: self.holding(instance, name, &groups),
            addresses: Vec::new(),
            tracked: std::iter::once(instance)
                .chain(groups.iter().copied())
                .flat_map(|block| block.all("track_interface").flat_map(|tracked| &tracked.block))
                .filter(|entry| interface.as_deref() != entry.word(0))
                .map(|entry| (entry.line, entry.words.join(" "), entry.keyword().to_owned()))
                .collect(),
            machines: Vec::new(),
        };
        for statement in &instance.block {
            match statement.keyword() {
                "virtual_ipaddress" | "virtual_ipaddress_excluded" => {
                    for entry in &statement.block {
                        self.one_address(entry);
                        let text = entry.keyword();
                        let address = text.split('/').next().unwrap_or_default().parse::<IpAddr>();
                        let address =
                            address.map_err(|_| format!("`{text}` is no address: write one of IPv4 or IPv6"));
                        if let Some(address) = self.read(entry, address) {
                            let device = behind(entry, "dev").map(device).filter(|device| is_reached(device));
                            let device = device.or_else(|| interface.clone());
                            read.addresses.push((entry.line, address, device));
                        }
                    }
                }
                "unicast_src_ip" | "mcast_src_ip" => {
                    let name = statement.only_on.clone().filter(|host| !host.starts_with('^'));
                    self.machine(statement, statement.value(), name, &mut read.machines);
                }
                "unicast_peer" => {
                    // If the file names only the peers, this machine is one more.
                    if read.machines.is_empty() && instance.get("unicast_src_ip").is_none() {
                        read.machines.push(Director { name: None, address: None });
                    }
                    for peer in &statement.block {
                        self.one_address(peer);
                        self.machine(peer, peer.word(0), None, &mut read.machines);
                    }
                }
                "lvs_sync_daemon_interface" => {
                    let device = statement.value().unwrap_or_default();
                    let id = instance.get("virtual_router_id").and_then(Statement::value);
                    let done = self.source.general.synchronise(statement.line, device, id);
                    self.read(statement, done);
                }
                _ => {}
            }
        }
        // The machine's own address comes first, wherever it is in the file.
        let own = instance.all("unicast_src_ip").filter_map(|own| own.value()?.parse::<IpAddr>().ok());
        let own: Vec<Option<IpAddr>> = own.map(Some).collect();
        read.machines.sort_by_key(|machine| machine.address.is_some() && !own.contains(&machine.address));
        self.instances.push(read);
    }

    /// Adds a note on each further address in the line of a list's entry.
    fn one_address(&mut self, entry: &Statement) {
        for (before, word) in entry.words.iter().zip(&entry.words[1..]) {
            let is_address = word.split('/').next().is_some_and(|text| text.parse::<IpAddr>().is_ok());
            if is_address && !["brd", "broadcast", "peer"].contains(&before.as_str()) {
                self.lost(
                    entry,
                    format_args!("`{word}`: keepalived reads one address a line: write it on its own"),
                );
            }
        }
    }

    /// Adds a note if the strict mode makes an instance drop the packets to its addresses.
    fn strict(&mut self, instance: &Statement, priority: u8) {
        let is_strict = instance.get("strict_mode").map_or(self.is_strict, |mode| !is_off(mode));
        if is_strict && priority != u8::MAX && instance.get("accept").or(instance.get("no_accept")).is_none()
        {
            let what = format_args!(
                "the strict mode, in which keepalived drops packets to this instance's addresses: {ACCEPTS}"
            );
            self.lost(instance, what);
        }
    }

    /// The preferred machine for the addresses of an instance, and the conditions.
    fn holding(&mut self, instance: &Statement, name: &str, groups: &[&Statement]) -> Holding {
        let is_master = instance.get("state").and_then(Statement::value) == Some("MASTER");
        let priority = instance.get("priority");
        let priority = match priority {
            Some(statement) => {
                self.read(statement, number(statement.value(), "priority")).unwrap_or(PRIORITY)
            }
            None => PRIORITY,
        };
        let preempt = instance.get("nopreempt").is_none();
        let delay = instance.get("preempt_delay").and_then(|delay| {
            let seconds = delay
                .value()
                .and_then(|text| text.parse::<f64>().ok())
                .filter(|s| (0.0..=1000.0).contains(s));
            let seconds =
                self.read(delay, seconds.ok_or_else(|| "`preempt_delay` takes 0 to 1000 seconds".into()))?;
            Some(Duration::from_millis((seconds * 1000.0) as u64))
        });
        self.strict(instance, priority);
        if let Some(statement) = instance.get("nopreempt").filter(|_| is_master) {
            let what = "`preempt`: keepalived ignores `nopreempt` with `state MASTER`, but it holds here; write `preempt: true` \
                        to keep what keepalived did";
            self.source.asked.push(Note::new(statement.line, what));
        }
        // A failure of one instance moves all of its group.
        let members = groups.iter().flat_map(|group| members(group));
        let mut blocks: Vec<&Statement> =
            members.filter_map(|name| self.members.get(name).copied()).collect();
        if blocks.is_empty() {
            blocks.push(instance);
        }
        let mut known = HashSet::new();
        let scripts: Vec<&Statement> = blocks
            .iter()
            .chain(groups)
            .flat_map(|block| tracked(block))
            .filter(|entry| known.insert(&entry.words))
            .collect();
        let delay = delay.filter(|delay| preempt && !delay.is_zero());
        let check = self.scripts(&scripts);
        // Without a weight, a failure takes the addresses from the machine, even from the last one.
        let weighted = scripts.iter().filter(|tracked| self.has_weight(tracked)).count();
        let is_silent = check.is_some() && weighted == 0 && delay.is_none();
        if check.is_some() && weighted < scripts.len() && !is_silent {
            let what = "`track_script`: while a script without `weight` fails on every host, one goes on here: `all_failed: silent` \
                        needs a service without `preempt_delay`, and a `check` without the scripts that have a `weight`";
            self.lost(instance, what);
        }
        self.ask_for_ignored(instance, priority, groups, !preempt && !is_master);
        Holding {
            line: instance.line,
            name: name.to_owned(),
            group: groups.first().map(|group| group.line),
            addresses: Vec::new(),
            priority,
            // Below the priority of a `MASTER` in the same file, an instance is the backup of another machine.
            is_first: is_master || priority > PRIORITY && priority >= self.master_priority,
            preempt,
            delay,
            check,
            all_failed: if is_silent { AllFailed::Silent } else { AllFailed::Serve },
        }
    }

    /// Asks whether scripts are meant that keepalived ignores, since their weights cannot move the addresses.
    fn ask_for_ignored(&mut self, instance: &Statement, priority: u8, groups: &[&Statement], stays: bool) {
        let has_no_weights = |group: &&Statement| {
            group.get("sync_group_tracking_weight").or_else(|| group.get("global_tracking")).is_none()
        };
        let why = if priority == u8::MAX || groups.iter().any(has_no_weights) {
            "the priority is that of a group or 255"
        } else if stays {
            "with `nopreempt` a lower priority moves nothing"
        } else {
            return;
        };
        for tracked in tracked(instance) {
            if self.has_weight(tracked) {
                let what = format_args!(
                    "`check`: keepalived ignores the script {}, since it has a `weight`, and {why}; remove `check` if nothing \
                     depends on it",
                    tracked.keyword()
                );
                self.source.asked.push(Note::new(tracked.line, what));
            }
        }
    }

    /// Whether a failure of a tracked script only changes the priority.
    fn has_weight(&self, tracked: &Statement) -> bool {
        let script = self.scripts.get(tracked.keyword());
        let own = script.and_then(|script| script.get("weight")?.value());
        behind(tracked, "weight").or(own).is_some_and(|weight| weight.parse() != Ok(0))
    }

    /// One check that runs all of these scripts.
    fn scripts(&mut self, tracked: &[&Statement]) -> Option<Check> {
        let mut commands = Vec::new();
        let mut all: Option<(String, Check)> = None;
        for entry in tracked {
            let name = entry.keyword();
            let Some(script) = self.scripts.get(name).copied() else {
                self.lost(entry, format_args!("there is no vrrp_script `{name}` in this file"));
                continue;
            };
            if let Some(more) = entry.value().filter(|word| *word != "weight") {
                self.lost(
                    entry,
                    format_args!("`{more}`: keepalived reads one script a line: write it on its own"),
                );
            }
            let Some((words, user, mut check)) = self.script(script) else { continue };
            let is_reversed = entry.word(3).or_else(|| script.get("weight")?.word(2)) == Some("reverse");
            if is_reversed {
                (check.fall, check.rise) = (check.rise, check.fall);
            }
            commands.push(if is_reversed { reversed(&words) } else { words });
            let Some((first, one)) = &mut all else {
                all = Some((user, check));
                continue;
            };
            if user != *first {
                let what = format_args!(
                    "the user {user} of the script {name}: a service has one `check`, which runs as {first}; let that user run it"
                );
                self.lost(entry, what);
            }
            if (one.interval, one.fall, one.rise) != (check.interval, check.fall, check.rise) {
                let what = format_args!(
                    "`check`: the script {name} shares it with others, so the highest `interval`, `fall` and `rise` hold for all; \
                     lower them to find failures as soon as before"
                );
                self.ask_once(Note::new(entry.line, what));
            }
            // The scripts run one after the other, so their timeouts add up, but a failure is found as soon.
            one.interval = one.interval.max(check.interval);
            one.timeout = (one.timeout + check.timeout).min(one.interval);
            (one.fall, one.rise) = (one.fall.max(check.fall), one.rise.max(check.rise));
        }
        let (user, check) = all?;
        let command = match &commands[..] {
            [only] => only.clone(),
            several => {
                let parts: Vec<String> = several.iter().map(|words| for_shell(words)).collect();
                vec!["/bin/sh".into(), "-c".into(), parts.join(" && ")]
            }
        };
        Some(Check { kind: CheckKind::Exec { command, user: Some(user) }, ..check })
    }

    /// The command of a script, its user, and the check that runs it alone.
    fn script(&mut self, script: &Statement) -> Option<(Vec<String>, String, Check)> {
        self.review(&["vrrp_script"], script);
        let path = script.get("script");
        let owner = format!("the script {}", script.value().unwrap_or_default());
        let text = path.and_then(Statement::value).unwrap_or_default();
        let words = self.command(path.unwrap_or(script), text, &owner)?;
        let mut seconds = |keyword: &str, default: f64| {
            let Some(statement) = script.get(keyword) else { return default };
            let value =
                statement.value().and_then(|text| text.parse::<f64>().ok()).filter(|value| *value > 0.0);
            let wrong = || {
                format!("`{}`: it is no number of seconds, so {default} s hold", statement.words.join(" "))
            };
            self.read(statement, value.ok_or_else(wrong)).unwrap_or(default)
        };
        let interval = seconds("interval", 1.0).clamp(0.1, INTERVAL_MAX);
        let timeout = seconds("timeout", interval).clamp(0.01, INTERVAL_MAX);
        let mut times = |keyword: &str| {
            let statement = script.get(keyword)?;
            self.read(statement, number::<u8>(statement.value(), keyword)).map(|times| times.clamp(1, 100))
        };
        let (fall, rise) = (times("fall").unwrap_or(1), times("rise").unwrap_or(1));
        self.ask_for_interval(script, interval, timeout);
        let user = self.user(script.get("user"));
        let time = |seconds: f64| Duration::from_millis((seconds * 1000.0).round() as u64);
        let kind = CheckKind::Exec { command: words.clone(), user: Some(user.clone()) };
        let (interval, timeout) = (time(interval.max(timeout)), time(timeout));
        Some((words, user, Check { kind, port: None, interval, timeout, fall, rise, feedback: false }))
    }

    fn machine(
        &mut self,
        statement: &Statement,
        address: Option<&str>,
        name: Option<String>,
        machines: &mut Vec<Director>,
    ) {
        let text = address.unwrap_or_default();
        let address =
            text.parse::<IpAddr>().map_err(|_| format!("`{text}` is no address: this host is left out"));
        let Some(address) = self.read(statement, address) else { return };
        match machines.iter_mut().find(|machine| machine.address == Some(address)) {
            Some(known) => known.name = known.name.take().or(name),
            None => machines.push(Director { name, address: Some(address) }),
        }
    }

    /// Finds the clients' device: the one of the virtual servers' addresses. Directors that translate share another address on
    /// the servers' side, through which answers come back: this becomes a `gateway`, not one of the `vips`.
    pub(super) fn finish(&mut self, chosen: Option<&str>) -> Result<(), Faults> {
        let instances = std::mem::take(&mut self.instances);
        let Reader { source, .. } = self;
        let served: HashSet<IpAddr> = source
            .services
            .iter()
            .filter_map(|service| match service.target {
                Target::Address { address, .. } => Some(address),
                Target::Mark { .. } => None,
            })
            .collect();
        let addresses = || instances.iter().flat_map(|instance| &instance.addresses);
        let outside = addresses().filter(|(_, address, _)| served.contains(address));
        let outside: Vec<String> = outside.filter_map(|(.., device)| device.clone()).collect();
        let mut servers = source.services.iter().flat_map(|service| &service.servers);
        let translates = servers.any(|server| server.method == Method::Nat);
        let is_router = source.services.is_empty() && is_router(&instances);
        source.general.router = is_router;
        if is_router {
            source.asked.push(Note::general(
                "`router`: addresses on several devices move together, as those of a router do, whose clients are taken to be on \
                 the device of `hosts`; if the hosts serve clients themselves, remove `router`, and import each with --interface",
            ));
        }
        // A router's clients are on the side of the private addresses.
        let is_private =
            |(_, address, _): &&(usize, IpAddr, _)| matches!(address, IpAddr::V4(v4) if v4.is_private());
        let inside =
            addresses().find(is_private).filter(|_| is_router).and_then(|(.., device)| device.clone());
        let usual = outside
            .first()
            .cloned()
            .or(inside)
            .or_else(|| addresses().find_map(|(.., device)| device.clone()));
        let first = chosen.map(str::to_owned).or(usual.clone());
        if first != usual {
            let on = |device: &Option<String>| *device == first;
            let here: HashSet<IpAddr> =
                addresses().filter(|(.., device)| on(device)).map(|it| it.1).collect();
            let Some(place) = addresses().position(|(.., device)| on(device)) else {
                let what = format!(
                    "no virtual_ipaddress is on {}: leave --interface out",
                    chosen.unwrap_or_default()
                );
                return Err(Faults(vec![Note::general(what)]));
            };
            // The hosts' agents may gossip at one address.
            source.port_offset = 1 + place.min(1000) as u16;
            // All others belong to the usual device.
            source
                .services
                .retain(|it| matches!(it.target, Target::Address { address, .. } if here.contains(&address)));
            source.asked.push(Note::general(
                "a further agent runs this: name the file /etc/onemac/NAME.yaml, then `systemctl enable --now onemac@NAME`",
            ));
        }
        source.interface.clone_from(&first);
        source.directors = machines(&instances, first.as_ref());
        for Instance { mut holding, addresses, tracked, .. } in instances {
            for (line, words, _) in tracked.into_iter().filter(|(.., device)| Some(device) != first.as_ref())
            {
                let what = format_args!(
                    "`track_interface {words}`: a host notices the device on which clients arrive; try others in the service's `check`"
                );
                source.lost.push(Note::new(line, what));
            }
            for (line, address, device) in addresses {
                match device
                    .or(usual.clone())
                    .filter(|device| first.as_ref().is_some_and(|first| first != device))
                {
                    None => {
                        source.vips.push((line, address));
                        holding.addresses.push(address);
                    }
                    Some(device) if translates && !outside.is_empty() && !outside.contains(&device) => {
                        source.gateways.push((line, address, device));
                    }
                    Some(_) if chosen.is_some() => source.services.retain(
                        |it| !matches!(it.target, Target::Address { address: its, .. } if its == address),
                    ),
                    Some(device) if is_router => {
                        let what = format_args!(
                            "{address} on {device}, a router's other side: hosts of the cluster forward in their own names; in NAT rules, write \
                             `masquerade` instead of that address"
                        );
                        source.lost.push(Note::new(line, what));
                    }
                    Some(device) => {
                        let first = first.as_deref().unwrap_or_default();
                        let what = format_args!(
                            "{address} is on the device {device}, and a cluster has one on which clients arrive, here {first}: \
                             `--interface {device}` imports that device, for a further agent"
                        );
                        source.lost.push(Note::new(line, what));
                        source.elsewhere.insert(address);
                    }
                }
            }
            source.holdings.extend(Some(holding).filter(|holding| !holding.addresses.is_empty()));
        }
        Ok(())
    }
}

/// The highest priority of an instance with `state MASTER`; 0 without one.
pub(super) fn master_priority(all: &[Statement]) -> u8 {
    let masters = all.iter().filter(|block| block.get("state").and_then(Statement::value) == Some("MASTER"));
    masters.filter_map(|master| master.get("priority")?.value()?.parse().ok()).max().unwrap_or(0)
}

/// The groups of instances that have the one of this name.
fn groups<'a>(name: &str, all: &[&'a Statement]) -> Vec<&'a Statement> {
    all.iter().copied().filter(|group| members(group).any(|member| member == name)).collect()
}

/// The names of a group's instances.
fn members(group: &Statement) -> impl Iterator<Item = &str> {
    group.all("group").flat_map(|members| &members.block).flat_map(|entry| &entry.words).map(String::as_str)
}

/// The entries of a block's `track_script`.
fn tracked(block: &Statement) -> impl Iterator<Item = &Statement> {
    block.all("track_script").flat_map(|tracked| &tracked.block)
}

/// Whether these are the two sides of a router: addresses on several devices that move together, and nothing is served there.
fn is_router(instances: &[Instance]) -> bool {
    let grouped = instances.iter().filter(|instance| instance.is_grouped);
    let devices: HashSet<&String> = grouped
        .flat_map(|instance| instance.addresses.iter().filter_map(|(.., device)| device.as_ref()))
        .collect();
    devices.len() > 1
}

/// Whether packets can arrive on this device; others only hold an address for the machine itself.
fn is_reached(device: &str) -> bool {
    !["lo", "dummy", "tunl"].contains(&device.trim_end_matches(|c: char| c.is_ascii_digit()))
}

/// `eth0:1` is a label on eth0.
fn device(name: &str) -> String {
    name.split(':').next().unwrap_or_default().to_owned()
}

/// The directors, by their addresses of one family on one device, since instances of other families or devices have the same
/// machines. Prefers the clients' device, then the longest list.
fn machines(instances: &[Instance], device: Option<&String>) -> Vec<Director> {
    let mut lists: Vec<(Option<&String>, bool, Vec<Director>)> = Vec::new();
    for instance in instances.iter().filter(|instance| !instance.machines.is_empty()) {
        let is_ipv6 = instance.machines.iter().any(|machine| machine.address.is_some_and(|a| a.is_ipv6()));
        let key = (instance.interface.as_ref(), is_ipv6);
        match lists.iter_mut().find(|(device, ipv6, _)| (*device, *ipv6) == key) {
            Some((.., list)) => {
                let new = instance.machines.iter().filter(|machine| !list.contains(machine)).cloned();
                let new: Vec<Director> = new.collect();
                list.extend(new);
            }
            None => lists.push((key.0, key.1, instance.machines.clone())),
        }
    }
    let longest = |lists: Vec<Vec<Director>>| lists.into_iter().rev().max_by_key(Vec::len);
    let (here, there): (Vec<_>, Vec<_>) =
        lists.into_iter().partition(|(of, ..)| of.is_none() || *of == device);
    let [here, there] =
        [here, there].map(|lists| longest(lists.into_iter().map(|(.., list)| list).collect()));
    here.or(there).unwrap_or_default()
}
