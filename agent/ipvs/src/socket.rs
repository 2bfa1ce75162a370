//! The generic netlink socket to the kernel's IPVS.

use std::collections::BTreeSet;
use std::io;

use nix::errno::Errno;
use nix::libc::NETLINK_GENERIC;
use onemac_linux::netlink::attributes::{Reader, Writer};
use onemac_linux::netlink::{self, Expect, Socket};

use crate::codec::{self, Message, command};
use crate::difference::Change;
use crate::table::{Key, ServiceState, SyncDaemon, Timeouts};

/// An error from IPVS or from the netlink socket.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// IPVS is not available in this kernel.
    #[error(
        "this kernel has no IPVS; load the module (`modprobe ip_vs`), or use `engine: nft` if it \
         supports your settings"
    )]
    NoIpvs,
    /// The scheduler's kernel module is not loaded.
    #[error(
        "IPVS scheduler {0} is not available; load the module (`modprobe ip_vs_{0}`), or choose \
         another `scheduler`"
    )]
    NoScheduler(String),
    /// The kernel rejected a change.
    #[error("the kernel rejected `{what}`: {errno}")]
    Refused {
        /// The change, formatted as an ipvsadm command.
        what: String,
        /// The error code returned by the kernel.
        errno: Errno,
    },
    /// A socket operation failed.
    #[error("cannot {0}: {1}")]
    Socket(&'static str, io::Error),
}

/// Constants from include/uapi/linux/genetlink.h.
const CONTROL: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// A connection to IPVS in the network namespace where it was opened.
pub struct Ipvs {
    socket: Socket,
    family: u16,
}

impl Ipvs {
    /// Opens the socket and looks up the IPVS netlink family.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NoIpvs`] if the IPVS module is not loaded.
    pub fn open() -> Result<Self, Error> {
        let socket = Socket::open(NETLINK_GENERIC)
            .map_err(|e| Error::Socket("open a generic netlink socket", e))?;
        let mut ipvs = Ipvs {
            socket,
            family: CONTROL,
        };

        let family_request = Message::new(GET_FAMILY, |w: &mut Writer| w.text(FAMILY_NAME, "IPVS"));
        let replies = match ipvs.request(&family_request, Expect::Object) {
            Err(netlink::Error::Kernel(Errno::ENOENT)) => return Err(Error::NoIpvs),
            Err(failure) => {
                return Err(Error::Socket(
                    "look up the IPVS netlink family",
                    failure.into(),
                ));
            }
            Ok(replies) => replies,
        };

        let family = replies
            .first()
            .and_then(|attributes| Reader(attributes).u16(FAMILY_ID));
        ipvs.family = family.ok_or(Error::NoIpvs)?;
        Ok(ipvs)
    }

    /// Reads the whole table, including traffic counters.
    pub fn table(&mut self) -> Result<Vec<ServiceState>, Error> {
        self.dump_table()
            .map_err(|failure| Error::Socket("list the virtual services", failure.into()))
    }

    fn dump_table(&mut self) -> Result<Vec<ServiceState>, netlink::Error> {
        let services = self.request(&Message::new(command::GET_SERVICE, |_| {}), Expect::Dump)?;

        let mut table = Vec::new();
        for attributes in services {
            let Some((mut service, traffic)) = codec::read_service(&attributes) else {
                continue;
            };

            let key = service.key;
            let servers = self.request(&codec::get_destinations(&key), Expect::Dump)?;
            let servers = servers
                .iter()
                .filter_map(|a| codec::read_destination(a, key.is_ipv6()));
            let (destinations, usage) = servers.unzip();
            service.destinations = destinations;

            table.push(ServiceState {
                service,
                traffic,
                usage,
            });
        }
        Ok(table)
    }

    /// Applies a single change.
    pub fn apply(&mut self, change: &Change) -> Result<(), Error> {
        let outcome = self.execute(&codec::change(change), || change.to_string());
        let Err(Error::Refused { errno, .. }) = outcome else {
            return outcome;
        };

        match change {
            Change::AddService(service) | Change::EditService(service)
                if errno == Errno::ENOENT =>
            {
                Err(Error::NoScheduler(service.scheduler.clone()))
            }
            // Another process has already removed the entry.
            Change::DeleteService(_) | Change::DeleteDestination(..)
                if matches!(errno, Errno::ESRCH | Errno::ENOENT) =>
            {
                Ok(())
            }
            _ => outcome,
        }
    }

    /// Removes services and their destinations, even if they are in use. Returns the keys of those
    /// that existed.
    pub fn remove(&mut self, keys: impl IntoIterator<Item = Key>) -> Result<Vec<Key>, Error> {
        let table = self.table()?;
        let present: BTreeSet<Key> = table.iter().map(|state| state.service.key).collect();

        let mut removed = Vec::new();
        for key in keys.into_iter().filter(|key| present.contains(key)) {
            self.apply(&Change::DeleteService(key))?;
            removed.push(key);
        }
        Ok(removed)
    }

    /// Lists the running synchronisation daemons.
    pub fn sync_daemons(&mut self) -> Result<Vec<SyncDaemon>, Error> {
        let replies = self.request(&Message::new(command::GET_DAEMON, |_| {}), Expect::Dump);
        let replies = replies
            .map_err(|failure| Error::Socket("list the synchronisation daemons", failure.into()))?;
        Ok(replies
            .iter()
            .filter_map(|attributes| codec::read_daemon(attributes))
            .collect())
    }

    /// Starts a synchronisation daemon.
    pub fn start_sync_daemon(&mut self, daemon: &SyncDaemon) -> Result<(), Error> {
        let message = codec::sync_daemon(command::NEW_DAEMON, daemon);
        self.execute(&message, || daemon.to_string())
    }

    /// Stops the daemon with this role.
    pub fn stop_sync_daemon(&mut self, daemon: &SyncDaemon) -> Result<(), Error> {
        let message = codec::sync_daemon(command::DEL_DAEMON, daemon);
        self.execute(&message, || daemon.to_string().replace("start", "stop"))
    }

    /// Reads the connection timeouts.
    pub fn timeouts(&mut self) -> Result<Timeouts, Error> {
        let replies = self.request(&Message::new(command::GET_CONFIG, |_| {}), Expect::Object);
        let replies =
            replies.map_err(|failure| Error::Socket("read the timeouts", failure.into()))?;
        Ok(replies
            .first()
            .map(|attributes| codec::read_timeouts(attributes))
            .unwrap_or_default())
    }

    /// Sets the connection timeouts. A value of 0 leaves that timeout unchanged.
    pub fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), Error> {
        self.execute(&codec::timeouts(timeouts), || timeouts.to_string())
    }

    fn execute(&mut self, message: &Message, what: impl FnOnce() -> String) -> Result<(), Error> {
        match self.request(message, Expect::Acknowledgement) {
            Ok(_) => Ok(()),
            Err(netlink::Error::Kernel(errno)) => Err(Error::Refused {
                what: what(),
                errno,
            }),
            Err(netlink::Error::Socket(e)) => Err(Error::Socket("communicate with IPVS", e)),
        }
    }

    /// Sends a message and returns the attributes of all replies.
    fn request(
        &mut self,
        message: &Message,
        expect: Expect,
    ) -> Result<Vec<Vec<u8>>, netlink::Error> {
        // The generic netlink header: the command, version 1 and two reserved bytes.
        let header = [message.command, 1, 0, 0];
        let payload = [&header[..], &message.attributes].concat();

        let replies = self.socket.request(self.family, expect, &payload)?;
        let attributes = replies
            .iter()
            .map(|reply| reply.get(header.len()..).unwrap_or_default().to_vec());
        Ok(attributes.collect())
    }
}
