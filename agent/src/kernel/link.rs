//! Manages network interfaces and addresses through rtnetlink.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::RawFd;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope, CacheInfo,
};
use netlink_packet_route::link::{
    AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InfoKind, LinkAttribute, LinkFlags, LinkInfo,
    LinkMessage, LinkXdp, MacVlanMode, XdpAttached,
};
use netlink_packet_route::neighbour::NeighbourFlags;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::errno::Errno;
use onemac_rules::MacAddr;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::{Handle, LinkMacVlan, LinkUnspec, MulticastGroup, new_multicast_connection};

use parking_lot::Mutex;
use tokio::runtime;

use super::host_addresses::HostAddress;
use super::rtnl::{self, attribute, errno, host_prefix, netlink_failure};
use crate::config::instance::{describe_owner, names};
use crate::observe::conditions::LocalConflict;
use crate::util::error::{Failure, Result};

/// The infinite address lifetime (RFC 4861, 4.6.2).
pub(super) const FOREVER: u32 = u32::MAX;

/// Delay between leaving a multicast group and removing the interface.
const GROUP_LEAVE_DELAY: Duration = Duration::from_millis(50);

/// Provides access to this host's network interfaces.
pub struct Links {
    handle: Mutex<Handle>,
    /// Held during a netlink dump. The kernel allows one dump at a time per socket and rejects
    /// others with EBUSY.
    dump_lock: tokio::sync::Mutex<()>,
    /// The runtime that runs all interface requests.
    pub runtime: runtime::Handle,
}

/// The state of a network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    /// Interface index, which does not change when the interface is renamed.
    pub index: u32,
    pub name: String,
    /// MAC address, or `None` if the interface has none.
    pub mac: Option<MacAddr>,
    /// Whether the interface is administratively up (`ip link set up`).
    pub up: bool,
    pub carrier: bool,
    /// Whether ARP is enabled on the interface.
    pub arp: bool,
    /// Whether the kernel generates an IPv6 link-local address for it, or would once it has IPv6.
    pub generates_link_local: bool,
    /// MTU in bytes.
    pub mtu: u32,
    /// Link type, for virtual interfaces.
    pub kind: Option<InfoKind>,
    /// Index of the bridge, bond or VRF that the interface belongs to.
    pub master: Option<u32>,
    /// Index of the parent interface.
    pub lower: Option<u32>,
    /// Index of the parent interface, if this one is a macvlan.
    pub macvlan_on: Option<u32>,
    /// The XDP program attached to the interface, if any.
    pub xdp: Option<AttachedXdp>,
}

/// An XDP program attached to an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttachedXdp {
    /// Whether the program runs in the driver, before a socket buffer is allocated.
    pub native: bool,
    /// The kernel's ID for the program.
    pub program: u32,
}

impl Interface {
    /// Converts this into a service interface. Fails unless it is up, has a MAC address and is not
    /// a macvlan.
    pub fn into_service_interface(self) -> Result<ServiceInterface> {
        let Interface {
            index,
            name,
            mac,
            carrier,
            mtu,
            macvlan_on,
            ..
        } = self;
        if !self.up {
            return Err(failed!(
                "interface {name} is down; run `ip link set {name} up`"
            ));
        }
        if macvlan_on.is_some() {
            return Err(failed!(
                "interface {name} is a macvlan, which onemac cannot use because VIP traffic would \
                 bypass its rules; connect this container through a veth and a bridge, or run the \
                 agent on the host itself"
            ));
        }
        let mac = mac.ok_or_else(|| {
            failed!("interface {name} has no MAC address; onemac needs an Ethernet interface")
        })?;
        Ok(ServiceInterface {
            index,
            name,
            mac,
            carrier,
            mtu,
        })
    }
}

/// The interface on which client traffic arrives.
#[derive(Clone, Debug)]
pub struct ServiceInterface {
    pub index: u32,
    /// Interface name, which may change at runtime.
    pub name: String,
    pub mac: MacAddr,
    pub carrier: bool,
    /// MTU in bytes.
    pub mtu: u32,
}

/// A stream of kernel notifications about interfaces and addresses. Notifications can be lost, so
/// the reader must also poll periodically.
pub struct Events(BoxStream<'static, NetlinkMessage<RouteNetlinkMessage>>);

impl Events {
    /// Subscribes to the notifications.
    pub fn open() -> Result<Self> {
        let groups = [
            MulticastGroup::Link,
            MulticastGroup::Ipv4Ifaddr,
            MulticastGroup::Ipv6Ifaddr,
        ];
        let (connection, _, messages) =
            new_multicast_connection(&groups).map_err(cannot!("subscribe to interface changes"))?;
        tokio::spawn(connection);
        Ok(Events(messages.map(|(message, _)| message).boxed()))
    }

    /// Waits for a notification about an interface with one of these indices or names. Returns
    /// `false` if the stream has ended.
    pub async fn wait_for_change(&mut self, of: &[u32], named: &[&str]) -> bool {
        loop {
            let Some(message) = self.0.next().await else {
                return false;
            };
            if !concerns(&message, of, named) {
                continue;
            }
            // Discard any other queued notifications, since one check covers them all.
            while let Some(Some(_)) = self.0.next().now_or_never() {}
            return true;
        }
    }
}

fn concerns(message: &NetlinkMessage<RouteNetlinkMessage>, of: &[u32], named: &[&str]) -> bool {
    use RouteNetlinkMessage::{DelAddress, DelLink, NewAddress, NewLink};
    match &message.payload {
        NetlinkPayload::InnerMessage(NewLink(link) | DelLink(link)) => {
            of.contains(&link.header.index) || named.contains(&parse_interface(link).name.as_str())
        }
        NetlinkPayload::InnerMessage(NewAddress(it) | DelAddress(it)) => {
            of.contains(&it.header.index)
        }
        other => matches!(other, NetlinkPayload::Overrun(_)),
    }
}

impl Links {
    /// Starts a dedicated thread and runtime for interface requests. The kernel handles each
    /// request synchronously during the send, under a lock that others may hold for seconds, and
    /// the agent's event loop must not block on that.
    pub fn open() -> Result<Self> {
        let own = crate::util::runtime::runtime()?;
        let runtime = own.handle().clone();
        crate::util::runtime::thread("devices", move || own.block_on(std::future::pending()))?;
        let _inside = runtime.enter();
        Ok(Links {
            handle: rtnl::connect()?.into(),
            dump_lock: Default::default(),
            runtime: runtime.clone(),
        })
    }

    /// Opens a new netlink connection. A connection that has failed or lost a reply never recovers.
    pub fn reconnect(&self) -> Result<()> {
        let _inside = self.runtime.enter();
        *self.handle.lock() = rtnl::connect()?;
        Ok(())
    }

    /// Looks up the service interface and checks that the macvlan can be created on it.
    pub async fn service_interface(&self, name: &str) -> Result<ServiceInterface> {
        let Some(device) = self.by_name(name).await? else {
            let all: Vec<_> = self
                .all()
                .await?
                .into_iter()
                .map(|d| d.name)
                .filter(|n| n != "lo")
                .collect();
            return Err(failed!(
                "there is no interface {name} on this host; set `interface` in the config file to \
                 the one on which client traffic arrives (this host has {})",
                all.join(", ")
            ));
        };
        device.into_service_interface()
    }

    pub async fn by_index(&self, index: u32) -> Result<Option<Interface>> {
        let links: std::result::Result<Vec<LinkMessage>, _> = self
            .handle()
            .link()
            .get()
            .match_index(index)
            .execute()
            .try_collect()
            .await;
        match links {
            Ok(links) => Ok(links.first().map(parse_interface)),
            Err(error) if errno(&error) == Errno::ENODEV => Ok(None),
            Err(error) => Err(netlink_failure(
                &format!("read the state of interface {index}"),
                &error,
                "check `ip link`",
            )),
        }
    }

    pub async fn by_name(&self, name: &str) -> Result<Option<Interface>> {
        // List all interfaces, because a lookup by name returns an error if there is no match.
        Ok(self
            .all()
            .await?
            .into_iter()
            .find(|device| device.name == name))
    }

    /// Returns the parent interface of the macvlan with this name.
    pub async fn macvlan_parent(&self, name: &str) -> Result<Option<Interface>> {
        match self
            .by_name(name)
            .await?
            .and_then(|device| device.macvlan_on)
        {
            Some(lower) => self.by_index(lower).await,
            None => Ok(None),
        }
    }

    /// Fails if a VIP is configured on another interface of this host.
    pub async fn ensure_no_local_conflict(&self, vips: &[IpAddr]) -> Result<()> {
        self.find_local_conflict(vips)
            .await?
            .map_or(Ok(()), |what| Err(Failure::failed(what)))
    }

    /// Returns the conflict if a VIP is configured on another interface of this host.
    pub async fn find_local_conflict(&self, vips: &[IpAddr]) -> Result<Option<LocalConflict>> {
        let ours = self
            .by_name(&names().vip_interface)
            .await?
            .map(|device| device.index);
        for message in self.addresses(None).await? {
            let Some(address) = address_of(&message).filter(|a| vips.contains(a)) else {
                continue;
            };
            if Some(message.header.index) != ours {
                let device = self
                    .by_index(message.header.index)
                    .await?
                    .map(|device| device.name);
                let device = device.unwrap_or_else(|| format!("number {}", message.header.index));
                if names().belongs_to_other_instance(&device) {
                    return Ok(Some(LocalConflict::OtherInstance {
                        vip: address,
                        interface: device,
                    }));
                }
                let prefix = message.header.prefix_len;
                return Ok(Some(LocalConflict::OtherInterface {
                    vip: address,
                    prefix,
                    interface: device,
                }));
            }
        }
        Ok(None)
    }

    /// Returns the interface that has this address.
    pub async fn by_address(&self, address: IpAddr) -> Result<Option<Interface>> {
        let found = self.addresses(None).await?;
        match found
            .iter()
            .find(|message| address_of(message) == Some(address))
        {
            Some(message) => self.by_index(message.header.index).await,
            None => Ok(None),
        }
    }

    /// Returns whether an interface with this name exists.
    pub async fn exists(&self, name: &str) -> Result<bool> {
        Ok(self.by_name(name).await?.is_some())
    }

    /// Creates the macvlan on top of the service interface in the down state, or reuses the
    /// existing one. The returned flag is `true` if it was newly created.
    pub async fn ensure_macvlan(
        &self,
        name: &str,
        on: &ServiceInterface,
        mac: [u8; 6],
    ) -> Result<(Interface, bool)> {
        if let Some(found) = self.by_name(name).await? {
            if found.macvlan_on == Some(on.index) && found.mac == Some(MacAddr(mac)) {
                return Ok((found, false));
            }
            self.remove(name).await?;
        }
        self.ensure_no_other_instance(on).await?;
        let message = LinkMacVlan::new(name, on.index, MacVlanMode::Bridge)
            .address(mac.to_vec())
            .alias("onemac")
            .build();
        let service = &on.name;
        self.handle()
            .link()
            .add(message)
            .execute()
            .await
            .map_err(|e| {
                let advice = format!(
                    "if {service} is a port of a bridge or bond, set `interface` to that bridge \
                     or bond; otherwise check that the kernel supports macvlan (`modprobe \
                     macvlan`)"
                );
                netlink_failure(
                    &format!("create the macvlan interface {name} on {service}"),
                    &e,
                    &advice,
                )
            })?;
        let made = self.by_name(name).await?;
        let made =
            made.ok_or_else(|| failed!("interface {name} disappeared right after it was created"))?;
        Ok((made, true))
    }

    /// Sets an interface's MTU to match its parent's and enables ARP on it.
    pub async fn set_mtu_and_enable_arp(&self, name: &str, index: u32, mtu: u32) -> Result<()> {
        let message = LinkUnspec::new_with_index(index).mtu(mtu).arp(true).build();
        let set = self.handle().link().set(message).execute().await;
        set.map_err(|e| {
            netlink_failure(
                &format!("set the MTU of {name} to {mtu}"),
                &e,
                "check `ip link`",
            )
        })
    }

    /// Adds a multicast MAC address to this interface and its lower interfaces, because a NIC only
    /// accepts groups that are in its filter. Returns whether the address was missing.
    pub async fn add_multicast_mac(&self, name: &str, index: u32, group: MacAddr) -> Result<bool> {
        let request = self
            .handle()
            .neighbours()
            .add_bridge(index, &group.0)
            .flags(NeighbourFlags::Own);
        match request.execute().await {
            // This request reports success as an error message with code 0.
            Err(rtnetlink::Error::NetlinkError(done)) if done.raw_code() == 0 => Ok(true),
            Err(error) if errno(&error) == Errno::EEXIST => Ok(false),
            other => other.map(|()| true).map_err(|e| {
                netlink_failure(
                    &format!("add the multicast address {group} to {name}"),
                    &e,
                    "check `bridge fdb`",
                )
            }),
        }
    }

    /// Attaches an XDP program to an interface, or detaches it if `program` is -1. `flags` are
    /// defined in linux/if_link.h.
    pub async fn set_xdp(
        &self,
        index: u32,
        program: RawFd,
        flags: u32,
    ) -> std::result::Result<(), Errno> {
        let xdp = LinkAttribute::Xdp(vec![LinkXdp::Fd(program), LinkXdp::Flags(flags)]);
        let message = LinkUnspec::new_with_index(index)
            .append_extra_attribute(xdp)
            .build();
        self.handle()
            .link()
            .set(message)
            .execute()
            .await
            .map_err(|error| errno(&error))
    }

    /// Returns the interfaces that have an XDP program attached.
    pub async fn with_xdp(&self) -> Result<Vec<Interface>> {
        Ok(self
            .all()
            .await?
            .into_iter()
            .filter(|device| device.xdp.is_some())
            .collect())
    }

    /// Sets the interface's addresses to exactly `vips` and returns a description of each change.
    /// If one is an IPv4 multicast address, the kernel stays in that group for as long as the
    /// interface has the address.
    pub async fn set_addresses(
        &self,
        name: &str,
        index: u32,
        vips: &[IpAddr],
    ) -> Result<Vec<String>> {
        let wanted: BTreeSet<IpAddr> = vips.iter().copied().collect();
        let mut there = BTreeSet::new();
        let mut changed = Vec::new();
        for message in self.addresses(Some(index)).await? {
            let Some(address) = address_of(&message) else {
                continue;
            };
            let whole = message.header.prefix_len == host_prefix(&address);
            // The kernel disables an address for which duplicate address detection has failed.
            let is_refused = message.header.flags.contains(AddressHeaderFlags::Dadfailed);
            if wanted.contains(&address) && whole && !is_refused {
                there.insert(address);
                continue;
            }
            self.delete(name, address, message).await?;
            changed.push(format!("{name} had the unexpected address {address}"));
        }
        for address in wanted.difference(&there) {
            self.add_address(name, index, *address).await?;
            changed.push(format!("{address} was missing on {name}"));
        }
        Ok(changed)
    }

    /// Adds an address with no broadcast address. Duplicate address detection is disabled because
    /// all hosts have the same VIPs. IPv6 addresses are marked deprecated so that the host never
    /// chooses them as a source.
    pub async fn add_address(&self, name: &str, index: u32, address: IpAddr) -> Result<()> {
        let mut request = self
            .handle()
            .address()
            .add(index, address, host_prefix(&address));
        let message = request.message_mut();
        message
            .attributes
            .retain(|a| !matches!(a, AddressAttribute::Broadcast(_)));
        if address.is_multicast() {
            // A multicast address must never be used as a source.
            message.header.scope = AddressScope::Host;
            // The request builder omits these attributes for multicast addresses.
            message.attributes.push(AddressAttribute::Address(address));
            message.attributes.push(AddressAttribute::Local(address));
            message
                .attributes
                .push(AddressAttribute::Flags(AddressFlags::Mcautojoin));
        }
        if address.is_ipv6() {
            message.header.flags = AddressHeaderFlags::Nodad;
            let flags = AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute);
            let mut lifetime = CacheInfo::default();
            (lifetime.ifa_preferred, lifetime.ifa_valid) = (0, FOREVER);
            message
                .attributes
                .extend([flags, AddressAttribute::CacheInfo(lifetime)]);
        }
        let advice = match address {
            IpAddr::V6(_) => "check whether IPv6 is disabled (net.ipv6.conf.all.disable_ipv6)",
            _ if address.is_multicast() => {
                "check whether the limit net.ipv4.igmp_max_memberships has been reached"
            }
            _ => "check `ip address`",
        };
        match request.execute().await {
            Err(error) if errno(&error) == Errno::EEXIST => Ok(()),
            added => {
                added.map_err(|e| netlink_failure(&format!("add {address} to {name}"), &e, advice))
            }
        }
    }

    /// Removes an address. Returns whether the interface had it.
    pub async fn remove_address(&self, name: &str, address: IpAddr) -> Result<bool> {
        let Some(device) = self.by_name(name).await? else {
            return Ok(false);
        };
        let held = self.addresses(Some(device.index)).await?;
        let Some(message) = held.into_iter().find(|m| address_of(m) == Some(address)) else {
            return Ok(false);
        };
        self.delete(name, address, message).await.map(|()| true)
    }

    /// Deletes a previously listed address. Succeeds if it has been removed in the meantime.
    async fn delete(&self, name: &str, address: IpAddr, message: AddressMessage) -> Result<()> {
        match self.handle().address().del(message).execute().await {
            Err(e) if errno(&e) != Errno::EADDRNOTAVAIL => Err(netlink_failure(
                &format!("remove {address} from {name}"),
                &e,
                "remove it with `ip addr del`",
            )),
            _ => Ok(()),
        }
    }

    /// Lists the global addresses of this host that have passed duplicate address detection, except
    /// those on these interfaces.
    pub(super) async fn host_addresses(&self, except: &[u32]) -> Result<Vec<HostAddress>> {
        let parse = |message: &AddressMessage| {
            let header = &message.header;
            let is_usable = header.scope == AddressScope::Universe
                && !header.flags.contains(AddressHeaderFlags::Tentative)
                && !except.contains(&header.index);
            let address = ipnet::IpNet::new(address_of(message)?, header.prefix_len).ok()?;
            let is_deprecated = header.flags.contains(AddressHeaderFlags::Deprecated);
            is_usable.then_some(HostAddress {
                interface: header.index,
                address,
                is_deprecated,
            })
        };
        Ok(self
            .addresses(None)
            .await?
            .iter()
            .filter_map(parse)
            .collect())
    }

    /// Whether the interface is a bridge, or a VLAN on one.
    pub async fn is_bridged(&self, index: u32) -> Result<bool> {
        let device = match self.by_index(index).await? {
            Some(Interface {
                kind: Some(InfoKind::Vlan),
                lower: Some(lower),
                ..
            }) => self.by_index(lower).await?,
            device => device,
        };
        Ok(device.is_some_and(|device| device.kind == Some(InfoKind::Bridge)))
    }

    /// Sends a request with custom flags, which the `rtnetlink` builders do not support, and waits
    /// for the result.
    pub(super) async fn request(
        &self,
        request: RouteNetlinkMessage,
        flags: u16,
    ) -> std::result::Result<(), Errno> {
        let mut message = NetlinkMessage::from(request);
        message.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
        let mut replies = self
            .handle()
            .request(message)
            .map_err(|_| Errno::ENOTCONN)?;
        while let Some(reply) = replies.next().await {
            if let NetlinkPayload::Error(error) = reply.payload
                && error.code.is_some()
            {
                return Err(Errno::from_raw(-error.raw_code()));
            }
        }
        Ok(())
    }

    /// Lists every address of this host with the name of its interface.
    pub async fn all_addresses(&self) -> Result<Vec<(IpAddr, String)>> {
        let links = self.all().await?;
        let name = |index| {
            links
                .iter()
                .find(|device| device.index == index)
                .map(|device| device.name.clone())
        };
        let held = self.addresses(None).await?;
        let held = held
            .iter()
            .filter_map(|m| Some((address_of(m)?, name(m.header.index)?)));
        Ok(held.collect())
    }

    /// Returns the current netlink connection, which [`Self::reconnect`] may later replace.
    pub fn handle(&self) -> Handle {
        self.handle.lock().clone()
    }

    /// Fails if an interface with this name exists and was not created by onemac.
    pub async fn ensure_no_name_conflict(&self, name: &str) -> Result<()> {
        match self.by_name(name).await? {
            Some(device) if device.kind != Some(InfoKind::MacVlan) => Err(failed!(
                "an interface named {name} already exists and is not onemac's macvlan; rename or \
                 remove it"
            )),
            _ => Ok(()),
        }
    }

    /// Returns the name of the macvlan that another instance has created on this interface, if any.
    pub async fn other_instance(&self, index: u32) -> Result<Option<String>> {
        let is_it = |made: &Interface| {
            made.macvlan_on == Some(index) && names().belongs_to_other_instance(&made.name)
        };
        Ok(self
            .all()
            .await?
            .into_iter()
            .find(is_it)
            .map(|made| made.name))
    }

    /// Fails if another instance uses this interface.
    pub async fn ensure_no_other_instance(&self, on: &ServiceInterface) -> Result<()> {
        let Some(other) = self.other_instance(on.index).await? else {
            return Ok(());
        };
        Err(failed!(
            "another agent already uses interface {}; put all VIPs of one interface into one \
             config file, or choose another `interface`; {}",
            on.name,
            describe_owner(&other)
        ))
    }

    /// Removes the macvlan if onemac created it. Returns whether it was removed.
    pub async fn remove(&self, name: &str) -> Result<bool> {
        let found = self
            .by_name(name)
            .await?
            .filter(|device| device.kind == Some(InfoKind::MacVlan));
        let Some(Interface { index, .. }) = found else {
            return Ok(false);
        };
        self.leave_groups(index).await?;
        let removed = self.handle().link().del(index).execute().await;
        removed.map_err(|e| {
            netlink_failure(
                &format!("remove {name}"),
                &e,
                "remove it with `ip link del`",
            )
        })?;
        Ok(true)
    }

    /// Removes the multicast addresses that made the kernel join a group. The kernel does not leave
    /// these groups when the interface is removed, and the number of memberships is limited.
    async fn leave_groups(&self, index: u32) -> Result<()> {
        let mut left = false;
        for message in self.addresses(Some(index)).await? {
            if address_of(&message)
                .is_some_and(|address| address.is_ipv4() && address.is_multicast())
            {
                left |= self.handle().address().del(message).execute().await.is_ok();
            }
        }
        if left {
            // The kernel sends the leave message to the switches after a short delay.
            tokio::time::sleep(GROUP_LEAVE_DELAY).await;
        }
        Ok(())
    }

    /// Waits until no dump is running on this connection. The caller may start one while it holds
    /// the returned guard.
    pub(super) async fn lock_for_dump(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.dump_lock.lock().await
    }

    pub async fn all(&self) -> Result<Vec<Interface>> {
        let _alone = self.lock_for_dump().await;
        list_interfaces(&self.handle()).await
    }

    async fn addresses(&self, index: Option<u32>) -> Result<Vec<AddressMessage>> {
        let mut request = self.handle().address().get();
        if let Some(index) = index {
            request = request.set_link_index_filter(index);
        }
        let _alone = self.lock_for_dump().await;
        let addresses = request.execute().try_collect().await;
        addresses.map_err(|e| netlink_failure("list the addresses", &e, "check `ip address`"))
    }
}

/// Lists all interfaces.
pub(super) async fn list_interfaces(handle: &Handle) -> Result<Vec<Interface>> {
    let links = handle
        .link()
        .get()
        .execute()
        .map_ok(|link| parse_interface(&link))
        .try_collect()
        .await;
    links.map_err(|e| netlink_failure("list the interfaces", &e, "check `ip link`"))
}

pub(super) fn address_of(message: &AddressMessage) -> Option<IpAddr> {
    let known = matches!(
        message.header.family,
        AddressFamily::Inet | AddressFamily::Inet6
    );
    let local = attribute!(message.attributes, AddressAttribute::Local);
    local
        .or(attribute!(message.attributes, AddressAttribute::Address))
        .filter(|_| known)
        .copied()
}

fn parse_interface(
    LinkMessage {
        header, attributes, ..
    }: &LinkMessage,
) -> Interface {
    let flags = header.flags;
    let mac =
        attribute!(attributes, LinkAttribute::Address).and_then(|bytes| bytes[..].try_into().ok());
    let kind = attribute!(attributes, LinkAttribute::LinkInfo)
        .and_then(|it| attribute!(it, LinkInfo::Kind));
    let lower = attribute!(attributes, LinkAttribute::Link).copied();
    let xdp = attribute!(attributes, LinkAttribute::Xdp).map_or(&[][..], Vec::as_slice);
    let native = xdp.contains(&LinkXdp::Attached(XdpAttached::Driver));
    let ipv6 = attribute!(attributes, LinkAttribute::AfSpecUnspec)
        .and_then(|it| attribute!(it, AfSpecUnspec::Inet6));
    Interface {
        index: header.index,
        name: attribute!(attributes, LinkAttribute::IfName)
            .cloned()
            .unwrap_or_default(),
        mac: mac
            .filter(|mac| *mac != [0; 6] && !flags.contains(LinkFlags::Loopback))
            .map(MacAddr),
        up: flags.contains(LinkFlags::Up),
        carrier: flags.contains(LinkFlags::Up | LinkFlags::LowerUp),
        arp: !flags.contains(LinkFlags::Noarp),
        generates_link_local: ipv6
            .is_none_or(|it| !it.contains(&AfSpecInet6::AddrGenMode(In6AddrGenMode::None))),
        mtu: attribute!(attributes, LinkAttribute::Mtu)
            .copied()
            .unwrap_or(0),
        kind: kind.cloned(),
        master: attribute!(attributes, LinkAttribute::Controller).copied(),
        lower,
        macvlan_on: lower.filter(|_| kind == Some(&InfoKind::MacVlan)),
        xdp: attribute!(xdp, LinkXdp::ProgId).map(|&program| AttachedXdp { native, program }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reconnect_replaces_failed_connection() {
        let links = Links::open().unwrap();
        let (connection, handle, _) = rtnetlink::new_connection().unwrap();
        drop(connection);
        *links.handle.lock() = handle;
        assert!(links.by_name("lo").await.is_err());
        links.reconnect().unwrap();
        assert!(links.by_name("lo").await.unwrap().is_some());
    }
}
