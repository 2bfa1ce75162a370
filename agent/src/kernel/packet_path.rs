//! The packet path of a host: the service device, the rules, the settings, the shared device and its addresses. One function
//! brings all of it into the wanted state, from any other: at the start, when the definition changes, and whenever another
//! program has changed something.
//!
//! The shared device is created down and comes up last, when the rules stand: the switch must not learn the cluster MAC, and no
//! client of another host may get in.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use onemac_core::node::Sources;
use onemac_rules::sysctl::Sysctl;
use onemac_rules::{
    Gateway, Indexes, MacAddr, RealServer, ServerPlace, Wanted, joined_group, shared_device_mac,
};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::fence::Fence;
use super::host_addresses::{self, HostAddress};
use super::link::{Device, Events, Links, ServiceDevice};
use super::membership::Membership;
use super::open_settings::OpenSettings;
use super::routes::{self, Route};
use super::{Kernel, not_routed, sysctl};
use crate::config::instance::names;
use crate::control::messages::Problem;
use crate::director::neighbours;
use crate::observe::events::{Kind, News};
use crate::util::error::Result;

/// Interval of full checks. They are needed besides the notifications: the kernel sends none for changed settings, and some may
/// be lost.
const INTERVAL: Duration = Duration::from_secs(1);

/// Time limit of a check, after which an answer of the kernel counts as lost.
const ANSWER: Duration = Duration::from_secs(30);

/// Smallest MTU that carries IPv6, in bytes (RFC 8200, 5).
pub const IPV6_MTU: u32 = 1280;

/// Key of the warning that the service device does not take IPv6.
const IPV6: &str = "IPv6";

/// Key of the warning that own programs have no way to other hosts.
const PROGRAMS: &str = "own programs";

/// Key of the warning that the kernel refuses the tc filters.
const FENCE: &str = "fence";

/// Repairs of the rules within the time of [`FIGHT`] that count as a fight. A firewall reload causes one or two, and costs
/// only this host's clients a few milliseconds, so a burst of reloads is no reason to give slices up.
const RULE_REPAIRS: usize = 100;

/// Repairs within this time that show that another program works against the agent; that ends after the same time without a
/// repair.
const FIGHT: (usize, Duration) = (20, Duration::from_secs(10));

/// Wanted state of the packet path, and the devices on which it was last made.
pub(super) struct PacketPath {
    /// Wanted rules, for the service device as the last check found it.
    pub wanted: Wanted,
    /// Name of the service device in the definition.
    pub named: String,
    /// Service device as the last check found it.
    pub service: ServiceDevice,
    /// Devices for which the rules were last made.
    pub based: Option<Base>,
    /// Whether the rules were made anew and the XDP program of the device has not been checked since.
    remade: bool,
    /// Whether the rules were just replaced; the netfilter thread reads them back by itself.
    pub replaced: bool,
    /// Whether everything was removed and nothing may be made any more.
    pub ended: bool,
    /// Repairs of the rules so far, as the last check found them.
    rule_repairs: u64,
    fight: Fight,
    membership: Membership,
    settings: OpenSettings,
    /// The routes that were last installed.
    routes: Option<BTreeSet<Route>>,
    /// Indexes of the interfaces that have this agent's version of the fence.
    fenced: Vec<u32>,
}

/// Facts about devices on which the rules depend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Base {
    /// Index, name and address of the service device.
    pub service: (u32, String, MacAddr),
    /// Index of the shared device.
    pub shared: u32,
    /// Address of the real servers' device, and index of the gateway's device on it.
    pub gateway: Option<(MacAddr, u32)>,
}

/// Device that the agent has made, with its wanted settings.
struct Made {
    name: &'static str,
    device: Device,
    mtu: u32,
    addresses: Vec<IpAddr>,
}

/// State of the packet path, for the daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathState {
    /// Whether clients reach this host and meet the wanted rules: there is a carrier, and everything stands.
    pub up: bool,
    /// Whether the service device has a carrier.
    pub carrier: bool,
    pub index: u32,
    pub mac: [u8; 6],
    /// Present name, which may differ from the definition's.
    pub name: String,
}

impl PacketPath {
    pub fn new(wanted: Wanted, named: String, service: ServiceDevice) -> Self {
        PacketPath {
            wanted,
            named,
            service,
            based: None,
            remade: false,
            replaced: false,
            ended: false,
            rule_repairs: 0,
            fight: Fight::default(),
            membership: Membership::default(),
            settings: OpenSettings::default(),
            routes: None,
            fenced: Vec::new(),
        }
    }

    fn state(&self, up: bool) -> PathState {
        let ServiceDevice { index, mac, name, carrier, .. } = &self.service;
        PathState { up, carrier: *carrier, index: *index, mac: mac.0, name: name.clone() }
    }
}

impl Kernel {
    /// Brings everything into the wanted state; returns a description of each repair.
    pub(super) async fn ensure(&self, path: &mut PacketPath) -> Result<Vec<String>> {
        let mut repairs = Vec::new();
        let service = self.follow(path).await?;
        let takes_v6 = self.judge_ipv6(&path.wanted.vips, &service)?;
        if path.wanted.router {
            sysctl::ensure_forwards(&service.name, &path.wanted.vips)?;
        }
        let shared = self.shared_device(path, &service, &mut repairs).await?;
        let gateway = gateway_device(&self.links, &mut path.wanted).await?;
        let made = indices(&shared, &gateway);
        self.gate.stand_on(made.clone());
        let own = self.links.host_addresses(&made).await?;
        let macs = [shared.mac, gateway.as_ref().and_then(|(_, device)| device.mac)];
        self.ensure_fences(path, made.into_iter().zip(macs.into_iter().flatten()).collect(), &mut repairs)
            .await;
        let base = Base {
            service: (service.index, service.name.clone(), service.mac),
            shared: shared.index,
            gateway: side(&gateway),
        };
        if path.based.as_ref() != Some(&base) {
            self.sysctls.lock().rename(&path.wanted.device, &service.name)?;
            (path.wanted.device, path.wanted.device_mac) = (service.name.clone(), service.mac);
            path.wanted.indexes = indexes(&self.links, &service, &shared).await?;
            // Unknown until the rules stand again.
            path.based = None;
            path.service = service.clone();
            self.outside.send_if_modified(|outside| {
                let before = (outside.service, outside.name.clone());
                (outside.service, outside.name) = (service.index, service.name.clone());
                before != (outside.service, outside.name.clone())
            });
            self.netfilter.rebase(path.wanted.clone(), Sources::new()).await?;
            path.based = Some(base);
            path.remade = true;
        } else if !std::mem::take(&mut path.replaced) {
            let rules = self.netfilter.check().await?;
            path.rule_repairs = rules.repairs;
            not_routed::judge(&rules.not_routed, &own, service.index, &self.warnings);
            if let Some(why) = rules.refused {
                return Err(failed!("the nftables rules are not installed: {why}"));
            }
        }
        path.service = service;
        // Even without a program to attach, the agent looks once for one of an earlier agent.
        if (self.xdp.is_wanted() || path.remade)
            && let Some(device) = self.links.by_index(path.service.index).await?
        {
            self.xdp.ensure(&self.links, &device).await;
            path.remade = false;
        }
        let index = shared.index;
        let (mtu, mut held) = (path.service.mtu, addresses(&path.wanted));
        held.retain(|address| takes_v6 || address.is_ipv4());
        let mut all = vec![Made { name: &names().shared, device: shared, mtu, addresses: held }];
        if let Some(((on, device), wanted)) = gateway.zip(path.wanted.gateway.as_ref()) {
            all.push(Made {
                name: &names().gateway,
                device,
                mtu: on.mtu,
                addresses: wanted.addresses.clone(),
            });
        }
        for Made { name, device, mtu, .. } in &all {
            if !device.arp || device.mtu != *mtu {
                let arp = if device.arp { "on" } else { "off" };
                repairs.push(format!("{name} had MTU {} and ARP {arp}", device.mtu));
                // The MTU comes first: a device too small for IPv6 has no settings of IPv6 either.
                self.links.fit(name, device.index, *mtu).await?;
            }
        }
        let (of_shared, mut of_service) = settings(&path.wanted, takes_v6);
        of_service.extend(forwarding(&path.wanted).await?);
        if !path.settings.are_met(of_shared.iter().chain(&of_service)) {
            let mut sysctls = self.sysctls.lock();
            repairs.extend(sysctls.make_way(&of_shared)?);
            repairs.extend(sysctls.apply(&of_service)?);
            // The settings of the shared device vanish with it, so there is nothing to restore.
            repairs.extend(sysctl::apply_unremembered(&of_shared)?);
        }
        self.protect_other_interfaces(&own, path)?;
        if let Some(made) = all.iter().find(|made| !made.device.up) {
            // The agent itself takes the devices down when the rules are gone.
            if !self.gate.is_shut() {
                repairs.push(format!("{} was down", made.name));
            }
            self.netfilter.open().await?;
        }
        let cluster_mac = path.wanted.cluster_mac;
        if cluster_mac.is_group() && self.links.hear_group(&names().shared, index, cluster_mac).await? {
            repairs.push(format!("{} lacked the multicast address {cluster_mac}", names().shared));
        }
        for Made { name, device, addresses, .. } in &all {
            repairs.extend(self.links.set_addresses(name, device.index, addresses).await?);
        }
        path.membership.report(&path.wanted, &path.service);
        let sources = host_addresses::sources(&own, path.service.index);
        let wanted = routes::wanted(&all[0].addresses, &path.wanted.prefixes, &sources, &path.service, index);
        self.ensure_routes(path, wanted).await;
        Ok(repairs)
    }

    /// Attaches the second fence to these interfaces. A kernel without it can still serve, so a failure is only a warning.
    async fn ensure_fences(
        &self,
        path: &mut PacketPath,
        interfaces: Vec<(u32, MacAddr)>,
        repairs: &mut Vec<String>,
    ) {
        let (before, mut refused) = (std::mem::take(&mut path.fenced), None);
        for (index, mac) in interfaces {
            let is_known = before.contains(&index);
            match self.links.ensure_fence(index, mac, !is_known).await {
                Ok(Fence::Missing) if is_known => repairs.push("a tc filter was missing".into()),
                Ok(_) => {}
                Err(errno) => {
                    refused = Some(errno);
                    continue;
                }
            }
            path.fenced.push(index);
        }
        self.gate.set_fenced(refused.is_none());
        let what = refused.map(|errno| {
            format!(
                "the kernel refuses the tc filters on {} ({}), so `nft flush ruleset` on this host can reset the connections of \
                 other hosts",
                names().shared,
                errno.desc()
            )
        });
        let advice =
            "load the modules sch_ingress and cls_bpf (CONFIG_NET_SCH_INGRESS and CONFIG_NET_CLS_BPF)";
        self.warnings.set(FENCE, what, advice);
    }

    /// Applies the settings that depend on the addresses of other interfaces. Those may change at any time, so this is no repair.
    fn protect_other_interfaces(&self, own: &[HostAddress], path: &PacketPath) -> Result<()> {
        let sources = host_addresses::source_settings(own, &path.wanted.vips);
        let mut sysctls = self.sysctls.lock();
        sysctls.release("use_oif_addrs_only", &sources)?;
        sysctls.apply(&sources)?;
        sysctls.apply(&host_addresses::arp_settings(own, &path.wanted.vips, path.service.index)).map(drop)
    }

    async fn ensure_routes(&self, path: &mut PacketPath, wanted: BTreeSet<Route>) {
        if path.routes.as_ref() == Some(&wanted) && self.links.has_routes(&wanted).await {
            return;
        }
        let failure = self.links.set_routes(&wanted).await.err();
        path.routes = failure.is_none().then_some(wanted);
        let what = failure.map(|error| {
            format!(
                "{error}, so programs on this host or clients in a VIP's subnet may not reach the service"
            )
        });
        self.warnings.set(
            PROGRAMS,
            what,
            "the agent tries again every second; see `ip route show table all proto 147`",
        );
    }

    /// Whether the service device takes IPv6, if a shared address needs it. A host without IPv6 goes on with IPv4, and other
    /// hosts own its slices if IPv6 clients reach them.
    fn judge_ipv6(&self, vips: &[IpAddr], service: &ServiceDevice) -> Result<bool> {
        let refused = refuses_ipv6(service).filter(|_| vips.iter().any(IpAddr::is_ipv6));
        self.lacks_ipv6.store(refused.is_some(), Ordering::Relaxed);
        match refused {
            None => self.warnings.clear(IPV6),
            Some(Problem { what, advice, .. }) if vips.iter().any(IpAddr::is_ipv4) => {
                self.warnings.raise(IPV6, format!("{what}, so this host serves no IPv6 clients"), advice);
                return Ok(false);
            }
            Some(Problem { what, advice, .. }) => return Err(failed!("{what}: {advice}")),
        }
        Ok(true)
    }

    /// Finds the service device, also under a new name; if it is gone, the device that has the definition's name.
    async fn follow(&self, path: &PacketPath) -> Result<ServiceDevice> {
        let before = &path.service;
        let mut device = self.links.by_index(before.index).await?;
        for name in [&path.named, &before.name] {
            if device.is_none() {
                device = self.links.by_name(name).await?;
            }
        }
        let Some(device) = device else {
            return Err(failed!(
                "service interface {} has disappeared; this host rejoins automatically when it is back",
                before.name
            ));
        };
        let (named, name) = (&path.named, &device.name);
        let what = (name != named).then(|| format!("service interface {named} is now called {name}"));
        let advice =
            format!("set `interface: {name}` for this host in the config file, or rename the interface back");
        self.warnings.set("service-device", what, advice);
        device.service()
    }

    async fn shared_device(
        &self,
        path: &PacketPath,
        service: &ServiceDevice,
        repairs: &mut Vec<String>,
    ) -> Result<Device> {
        let mac = shared_device_mac(path.wanted.cluster_mac);
        if let Some(Base { shared, .. }) = path.based
            && let Some(found) = self.links.by_index(shared).await?
            && found.macvlan_on.is_some()
            && found.mac == Some(mac)
        {
            if found.macvlan_on == Some(service.index) && found.name == names().shared {
                return Ok(found);
            }
            self.links.remove(&found.name).await?;
        }
        let (device, new) = self.links.shared_device(&names().shared, service, mac.0).await?;
        if new {
            repairs.push(format!("{} was missing", names().shared));
        }
        Ok(device)
    }

    /// Checks the packet path repeatedly until everything is removed or the receiver is dropped.
    pub fn guard(self: &Arc<Self>, first: PathState) -> watch::Receiver<PathState> {
        let (tell, state) = watch::channel(first);
        let kernel = Arc::clone(self);
        self.links.runtime.spawn(async move {
            let mut events = None;
            let mut tick = tokio::time::interval(INTERVAL);
            tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let interest = {
                    let path = kernel.path.lock().await;
                    let shared = path.based.as_ref().map_or(0, |base| base.shared);
                    (!path.fight.on).then(|| ([path.service.index, shared], path.named.clone()))
                };
                if interest.is_none() {
                    // An unread queue would fill the memory.
                    events = None;
                }
                let (of, named) = interest.clone().unwrap_or_default();
                let watched = [named.as_str(), &names().shared];
                tokio::select! {
                    _ = tick.tick() => {}
                    goes_on = news(&mut events, &of, &watched), if interest.is_some() => {
                        if !goes_on {
                            // The socket is lost, and perhaps notifications with it: the next check opens another.
                            events = None;
                            tick.tick().await;
                        }
                    }
                    () = kernel.netfilter.turned() => {}
                }
                if events.is_none() && interest.is_some() {
                    events = Events::open().inspect_err(|error| tracing::warn!("{error}")).ok();
                }
                let Some(now) = kernel.maintain().await else { return };
                tell.send_if_modified(|before| std::mem::replace(before, now.clone()) != now);
                if tell.is_closed() {
                    return;
                }
            }
        });
        state
    }

    /// Checks everything once and repairs what can be repaired; none if everything is removed.
    async fn maintain(&self) -> Option<PathState> {
        let mut path = self.path.lock().await;
        if path.ended {
            return None;
        }
        let mut outcome = self.ensure_patiently(&mut path).await;
        if outcome.is_err() {
            // Another program may have made a change at this very moment and torn the kernel's answer. Or the connection to the
            // kernel has failed, which is permanent.
            self.reconnect();
            outcome = self.ensure_patiently(&mut path).await;
        }
        self.reverse_path.look(&self.warnings);
        let fought = path.fight.on;
        match &outcome {
            Ok(repairs) => {
                self.warnings.clear("path");
                if !repairs.is_empty() && !fought {
                    let what = format!(
                        "the agent restored what another program had changed: {}",
                        repairs.join(", ")
                    );
                    self.warnings.events().tell(News::warning(Kind::Repaired, what));
                }
                let rules = path.rule_repairs;
                self.note_fight(&mut path.fight, !repairs.is_empty(), rules, repairs.first());
            }
            Err(error) => self.warnings.raise(
                "path",
                format!("this host cannot set up its interfaces and rules: {error}"),
                "the other hosts take over its clients; the agent tries again every second and rejoins \
                 automatically",
            ),
        }
        let up = outcome.is_ok() && path.service.carrier && !path.fight.on;
        Some(path.state(up))
    }

    /// Calls [`Self::ensure`], and again when the kernel does not answer: the answer is lost, or another program holds the
    /// kernel's lock, which costs this host nothing.
    pub(super) async fn ensure_patiently(&self, path: &mut PacketPath) -> Result<Vec<String>> {
        loop {
            if let Ok(outcome) = tokio::time::timeout(ANSWER, self.ensure(path)).await {
                return outcome;
            }
            tracing::warn!(
                "the kernel has not replied to a netlink request for {} s; retrying",
                ANSWER.as_secs()
            );
            self.reconnect();
        }
    }

    /// Opens a new connection to the kernel; if that fails, the old one stays.
    fn reconnect(&self) {
        if let Err(error) = self.links.reconnect() {
            tracing::warn!("{error}");
        }
    }

    fn note_fight(&self, fight: &mut Fight, repaired: bool, rules: u64, what: Option<&String>) {
        let before = fight.on;
        fight.note(Instant::now(), repaired, rules);
        match (before, fight.on) {
            (false, true) => {
                let what = what.map_or("the nftables rules were changed", String::as_str);
                self.warnings.raise(
                    "fight",
                    format!(
                        "another program keeps changing onemac's interfaces or rules on this host (last \
                         change: {what})"
                    ),
                    format!(
                        "find the program with `nft monitor` and `ip monitor`, and stop it; the other hosts \
                         serve this host's clients until there has been no change for {} seconds",
                        FIGHT.1.as_secs()
                    ),
                );
            }
            (true, false) => self.warnings.clear("fight"),
            _ => {}
        }
    }

    /// Returns the state of the path right after its creation.
    pub async fn path_state(&self) -> PathState {
        let path = self.path.lock().await;
        path.state(path.service.carrier)
    }
}

/// Says why the service device cannot take IPv6. Packets for a shared address come in by that device, so its settings count.
fn refuses_ipv6(ServiceDevice { name, mtu, .. }: &ServiceDevice) -> Option<Problem> {
    let setting = format!("net/ipv6/conf/{name}/disable_ipv6");
    let (what, first) = match sysctl::read(&setting) {
        // Below this MTU the kernel disables IPv6 on a device (RFC 8200, 5).
        _ if *mtu < IPV6_MTU => (
            format!("{name} has an MTU of {mtu}, and IPv6 needs {IPV6_MTU}"),
            format!("run `ip link set {name} mtu 1500`"),
        ),
        Ok(1) => (
            format!("IPv6 is disabled on {name}, but the cluster has an IPv6 VIP"),
            format!("run `sysctl -w {setting}=0`"),
        ),
        _ => return None,
    };
    Some(Problem::new(what, format!("{first}, then restore the interface's IPv6 address")))
}

async fn news(events: &mut Option<Events>, of: &[u32], named: &[&str]) -> bool {
    match events {
        Some(events) => events.news(of, named).await,
        None => std::future::pending().await,
    }
}

/// Creates the device of the servers' gateway, down, or takes the one that exists; returns it after the device below it.
pub(super) async fn gateway_device(
    links: &Links,
    wanted: &mut Wanted,
) -> Result<Option<(ServiceDevice, Device)>> {
    let Some(gateway) = &mut wanted.gateway else { return Ok(None) };
    let on = servers_device(links, gateway).await?;
    gateway.device_mac = on.mac;
    let (device, _) = links.shared_device(&names().gateway, &on, gateway.mac.0).await?;
    Ok(Some((on, device)))
}

/// Returns the device on which the real servers of this gateway are.
pub(super) async fn servers_device(links: &Links, gateway: &Gateway) -> Result<ServiceDevice> {
    match links.by_name(&gateway.device).await? {
        Some(device) => device.service(),
        None => Err(failed!(
            "there is no interface {} on this host, but `gateway` in the config file names it as the \
             interface of the real servers",
            gateway.device
        )),
    }
}

/// Returns the indexes of the interfaces to which the rules send frames.
pub(super) async fn indexes(links: &Links, service: &ServiceDevice, shared: &Device) -> Result<Indexes> {
    let macvlan_on_bridge = links.is_bridged(service.index).await?.then_some(shared.index);
    Ok(Indexes { device: service.index, macvlan_on_bridge })
}

/// Returns the facts about the gateway on which the rules depend.
pub(super) fn side(gateway: &Option<(ServiceDevice, Device)>) -> Option<(MacAddr, u32)> {
    gateway.as_ref().map(|(on, device)| (on.mac, device.index))
}

/// Returns the indices of the devices that the agent has made.
pub(super) fn indices(shared: &Device, gateway: &Option<(ServiceDevice, Device)>) -> Vec<u32> {
    [shared].into_iter().chain(gateway.iter().map(|(_, device)| device)).map(|device| device.index).collect()
}

/// Returns the addresses of the shared device: the shared ones, and the group that hosts have joined, if there is one.
pub(super) fn addresses(wanted: &Wanted) -> Vec<IpAddr> {
    wanted.vips.iter().copied().chain(joined_group(wanted.cluster_mac).map(IpAddr::V4)).collect()
}

/// Returns the settings that the host needs to translate destinations for real servers, if it does.
async fn forwarding(wanted: &Wanted) -> Result<Vec<Sysctl>> {
    let servers = wanted.forwards.iter().flat_map(|forward| &forward.servers);
    let address = |server: &RealServer| match server.at {
        ServerPlace::Address { address, .. } => Some(address),
        _ => None,
    };
    let servers: BTreeSet<IpAddr> = servers.filter_map(address).collect();
    if servers.is_empty() {
        return Ok(Vec::new());
    }
    let has = |v4: bool| servers.iter().any(|server| server.is_ipv4() == v4);
    let (has_v4, has_v6) = (has(true), has(false));
    let mut devices = neighbours::devices(servers).await?;
    devices.insert(wanted.device.clone());
    Ok(onemac_rules::sysctl::forwarding(devices.iter().map(String::as_str), has_v4, has_v6))
}

/// Returns the settings of the devices that the agent has made, and those of the devices below them and of the host.
fn settings(wanted: &Wanted, takes_v6: bool) -> (Vec<Sysctl>, Vec<Sysctl>) {
    let of_made = |path: &str| {
        [&names().shared, &names().gateway].iter().any(|device| path.contains(&format!("/{device}/")))
    };
    onemac_rules::sysctl::of(wanted, takes_v6).into_iter().partition(|s| of_made(&s.path))
}

/// Recent repairs, which show whether another program works against the agent.
#[derive(Debug, Default)]
struct Fight {
    repairs: VecDeque<Instant>,
    rule_repairs: VecDeque<Instant>,
    rules: u64,
    on: bool,
}

impl Fight {
    /// Notes a check of the packet path. `rules` counts the repairs of the rules since the start.
    fn note(&mut self, now: Instant, repaired: bool, rules: u64) {
        let (many, span) = FIGHT;
        let rules = rules.saturating_sub(std::mem::replace(&mut self.rules, rules));
        let rules = usize::try_from(rules).unwrap_or(RULE_REPAIRS).min(RULE_REPAIRS);
        let mut is_frequent = false;
        for (times, new, limit) in
            [(&mut self.repairs, usize::from(repaired), many), (&mut self.rule_repairs, rules, RULE_REPAIRS)]
        {
            times.extend(std::iter::repeat_n(now, new));
            while times.len() > limit || times.front().is_some_and(|&at| now.duration_since(at) >= span) {
                times.pop_front();
            }
            is_frequent |= times.len() >= limit;
        }
        self.on = is_frequent || self.on && !(self.repairs.is_empty() && self.rule_repairs.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_repairs_are_a_fight_until_they_stop() {
        let (start, mut fight) = (Instant::now(), Fight::default());
        let at = |ms| start + Duration::from_millis(ms);
        (0..19).for_each(|n| fight.note(at(n * 50), true, 0));
        assert!(!fight.on);
        fight.note(at(1000), false, 0);
        assert!(!fight.on, "nothing was repaired");
        fight.note(at(1100), true, 1);
        assert!(fight.on);
        fight.note(at(9000), true, 1);
        fight.note(at(18_900), false, 1);
        assert!(fight.on, "the last one is less than ten seconds ago");
        fight.note(at(19_000), false, 1);
        assert!(!fight.on);
    }

    #[test]
    fn a_burst_of_firewall_reloads_is_no_fight_but_a_loop_is() {
        let (now, mut fight) = (Instant::now(), Fight::default());
        fight.note(now, false, 40);
        assert!(!fight.on);
        fight.note(now, false, 100);
        assert!(fight.on);
    }
}
