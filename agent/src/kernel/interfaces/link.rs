//! Reads, creates and changes network interfaces through rtnetlink.

use std::os::fd::RawFd;

use futures_util::StreamExt;
use netlink_packet_route::link::{
    AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InfoKind, LinkAttribute, LinkFlags, LinkInfo,
    LinkMessage, LinkXdp, MacVlanMode, XdpAttached, XdpFlags,
};
use netlink_packet_route::neighbour::NeighbourFlags;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::errno::Errno;
use onemac_rules::MacAddr;
use parking_lot::Mutex;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::{Handle, LinkMacVlan, LinkUnspec, NeighbourMessageBuilder};
use tokio::runtime;

use super::lister::Lister;
use crate::config::instance::{describe_owner, names};
use crate::kernel::rtnl::{self, attribute, errno, netlink_failure};
use crate::util::error::Result;

/// Provides access to this host's network interfaces.
pub struct Links {
    handle: Mutex<Handle>,
    lister: Mutex<Lister>,
    /// Held during a dump on `handle`. The kernel allows one dump at a time per socket and rejects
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

impl Links {
    /// Starts a dedicated thread and runtime for interface requests. The kernel handles each
    /// request synchronously during the send, under a lock that others may hold for seconds, and
    /// the agent's event loop must not block on that.
    pub fn open() -> Result<Self> {
        let own = crate::util::runtime::runtime()?;
        let runtime = own.handle().clone();
        crate::util::runtime::realtime_thread("devices", move || {
            own.block_on(std::future::pending::<()>());
        })?;

        let _runtime = runtime.enter();
        Ok(Links {
            handle: rtnl::connect()?.into(),
            lister: Lister::connect()?.into(),
            dump_lock: Default::default(),
            runtime: runtime.clone(),
        })
    }

    /// Opens new netlink connections. A connection that has failed or lost a reply never recovers.
    pub fn reconnect(&self) -> Result<()> {
        let _runtime = self.runtime.enter();
        *self.handle.lock() = rtnl::connect()?;
        *self.lister.lock() = Lister::connect()?;
        Ok(())
    }

    /// Looks up the service interface and checks that the macvlan can be created on it.
    pub async fn service_interface(&self, name: &str) -> Result<ServiceInterface> {
        let Some(device) = self.by_name(name).await? else {
            let interfaces = self.all().await?;
            let mut available: Vec<_> = interfaces.into_iter().map(|link| link.name).collect();
            available.retain(|name| name != "lo");
            return Err(failed!(
                "there is no interface {name} on this host; set `interface` in the config file to \
                 the one on which client traffic arrives (this host has {})",
                available.join(", ")
            ));
        };
        device.into_service_interface()
    }

    pub async fn by_index(&self, index: u32) -> Result<Option<Interface>> {
        let request = self.handle().link().dump().match_ifindex(index);
        match rtnl::collect(request.execute()).await {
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
        let interfaces = self.all().await?;
        Ok(interfaces.into_iter().find(|device| device.name == name))
    }

    /// Returns the parent interface of the macvlan with this name.
    pub async fn macvlan_parent(&self, name: &str) -> Result<Option<Interface>> {
        let macvlan = self.by_name(name).await?;
        match macvlan.and_then(|device| device.macvlan_on) {
            Some(lower) => self.by_index(lower).await,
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
        parent: &ServiceInterface,
        mac: [u8; 6],
    ) -> Result<(Interface, bool)> {
        if let Some(found) = self.by_name(name).await? {
            if found.macvlan_on == Some(parent.index) && found.mac == Some(MacAddr(mac)) {
                return Ok((found, false));
            }
            self.remove(name).await?;
        }

        self.ensure_no_other_instance(parent).await?;
        self.create_macvlan(name, parent, mac).await?;

        match self.by_name(name).await? {
            Some(created) => Ok((created, true)),
            None => Err(failed!(
                "interface {name} disappeared right after it was created"
            )),
        }
    }

    async fn create_macvlan(
        &self,
        name: &str,
        parent: &ServiceInterface,
        mac: [u8; 6],
    ) -> Result<()> {
        let message = LinkMacVlan::new(name, parent.index, MacVlanMode::Bridge)
            .address(mac.to_vec())
            .alias("onemac")
            .build();
        let Err(error) = self.handle().link().add(message).execute().await else {
            return Ok(());
        };

        let action = format!("create the macvlan interface {name} on {}", parent.name);
        if errno(&error) == Errno::EBUSY {
            let occupant = self.occupant(parent.index).await?;
            let advice = occupant.advice();
            return Err(failed!("cannot {action}: {occupant}; {advice}"));
        }

        let advice = "check that the kernel supports macvlan (`modprobe macvlan`)";
        Err(netlink_failure(&action, &error, advice))
    }

    /// Sets an interface's MTU to match its parent's and enables ARP on it.
    pub async fn set_mtu_and_enable_arp(&self, name: &str, index: u32, mtu: u32) -> Result<()> {
        let message = LinkUnspec::new_with_ifindex(index)
            .mtu(mtu)
            .arp(true)
            .build();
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
        let entry = NeighbourMessageBuilder::new()
            .family(AddressFamily::Bridge)
            .ifindex(index)
            .link_layer_address(&group.0)
            .flags(NeighbourFlags::Own)
            .build();

        match self.handle().neighbour().add(entry).execute().await {
            Err(error) if errno(&error) == Errno::EEXIST => Ok(false),
            Err(error) => Err(netlink_failure(
                &format!("add the multicast address {group} to {name}"),
                &error,
                "check `bridge fdb`",
            )),
            Ok(()) => Ok(true),
        }
    }

    /// Attaches an XDP program to an interface, or detaches it if `program` is -1.
    pub async fn set_xdp(
        &self,
        index: u32,
        program: RawFd,
        flags: XdpFlags,
    ) -> std::result::Result<(), Errno> {
        let xdp = LinkAttribute::Xdp(vec![LinkXdp::Fd(program), LinkXdp::Flags(flags)]);
        let message = LinkUnspec::new_with_ifindex(index)
            .append_attribute(xdp)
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
        let mut interfaces = self.all().await?;
        interfaces.retain(|device| device.xdp.is_some());
        Ok(interfaces)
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
    pub(crate) async fn request(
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
            let reply = reply.map_err(|_| Errno::ENOTCONN)?;
            if let NetlinkPayload::Error(error) = reply.payload {
                return Err(Errno::from_raw(-error.code));
            }
        }
        Ok(())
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
        for link in self.all().await? {
            if link.macvlan_on == Some(index) && names().belongs_to_other_instance(&link.name) {
                return Ok(Some(link.name));
            }
        }
        Ok(None)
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
        let removed = self.handle().link().del_ifindex(index).execute().await;
        removed.map_err(|e| {
            netlink_failure(
                &format!("remove {name}"),
                &e,
                "remove it with `ip link del`",
            )
        })?;
        Ok(true)
    }

    /// Waits until no dump is running on this connection. The caller may start one while it holds
    /// the returned guard.
    pub(crate) async fn lock_for_dump(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.dump_lock.lock().await
    }

    pub async fn all(&self) -> Result<Vec<Interface>> {
        self.lister().interfaces().await
    }

    pub(super) fn lister(&self) -> Lister {
        self.lister.lock().clone()
    }
}

fn parse_mac(link: &LinkMessage) -> Option<MacAddr> {
    let bytes = attribute!(link.attributes, LinkAttribute::Address)?;
    let mac: [u8; 6] = bytes[..].try_into().ok()?;
    if mac == [0; 6] || link.header.flags.contains(LinkFlags::Loopback) {
        return None;
    }
    Some(MacAddr(mac))
}

fn parse_xdp(link: &LinkMessage) -> Option<AttachedXdp> {
    let xdp = attribute!(link.attributes, LinkAttribute::Xdp)?;
    Some(AttachedXdp {
        native: xdp.contains(&LinkXdp::Attached(XdpAttached::Driver)),
        program: *attribute!(xdp, LinkXdp::ProgId)?,
    })
}

fn generates_link_local(link: &LinkMessage) -> bool {
    let families = attribute!(link.attributes, LinkAttribute::AfSpecUnspec);
    let ipv6 = families.and_then(|families| attribute!(families, AfSpecUnspec::Inet6));
    ipv6.is_none_or(|ipv6| !ipv6.contains(&AfSpecInet6::AddrGenMode(In6AddrGenMode::None)))
}

pub(super) fn parse_interface(link: &LinkMessage) -> Interface {
    let attributes = &link.attributes;
    let flags = link.header.flags;
    let kind = attribute!(attributes, LinkAttribute::LinkInfo)
        .and_then(|info| attribute!(info, LinkInfo::Kind));
    let is_macvlan = kind == Some(&InfoKind::MacVlan);
    let lower = attribute!(attributes, LinkAttribute::Link).copied();

    Interface {
        index: link.header.index,
        name: attribute!(attributes, LinkAttribute::IfName)
            .cloned()
            .unwrap_or_default(),
        mac: parse_mac(link),
        up: flags.contains(LinkFlags::Up),
        carrier: flags.contains(LinkFlags::Up | LinkFlags::LowerUp),
        arp: !flags.contains(LinkFlags::NoArp),
        generates_link_local: generates_link_local(link),
        mtu: attribute!(attributes, LinkAttribute::Mtu)
            .copied()
            .unwrap_or(0),
        kind: kind.cloned(),
        master: attribute!(attributes, LinkAttribute::Controller).copied(),
        lower,
        macvlan_on: if is_macvlan { lower } else { None },
        xdp: parse_xdp(link),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reconnect_replaces_failed_connection() {
        const LOOPBACK: u32 = 1;

        let links = Links::open().unwrap();
        let (connection, handle, _) = rtnetlink::new_connection().unwrap();
        drop(connection);
        *links.handle.lock() = handle;
        assert!(links.by_index(LOOPBACK).await.is_err());
        links.reconnect().unwrap();
        assert!(links.by_index(LOOPBACK).await.unwrap().is_some());
    }

    #[tokio::test]
    async fn reconnect_replaces_failed_lister() {
        let links = Links::open().unwrap();
        let doomed = crate::util::runtime::runtime().unwrap();
        {
            let _runtime = doomed.enter();
            *links.lister.lock() = Lister::connect().unwrap();
        }
        doomed.shutdown_background();
        assert!(links.by_name("lo").await.is_err());

        links.reconnect().unwrap();
        assert!(links.by_name("lo").await.unwrap().is_some());
    }
}
