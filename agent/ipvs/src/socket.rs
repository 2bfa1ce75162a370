//! The generic netlink socket to the kernel's IPVS.

use std::collections::BTreeSet;
use std::io;

use netlink_sys::protocols::NETLINK_GENERIC;
use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;

use crate::attributes::{Reader, Writer};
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

/// Constants from include/uapi/linux/netlink.h and genetlink.h.
const REQUEST: u16 = 0x01;
const ACK: u16 = 0x04;
const DUMP: u16 = 0x300;
const ERROR: u16 = 2;
const DONE: u16 = 3;
const CONTROL: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
/// Combined length in bytes of the netlink and generic netlink headers that precede the attributes.
const HEADERS: usize = 16 + 4;

/// A connection to IPVS in the network namespace where it was opened.
pub struct Ipvs {
    socket: Socket,
    family: u16,
    sequence: u32,
}

impl Ipvs {
    /// Opens the socket and looks up the IPVS netlink family.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NoIpvs`] if the IPVS module is not loaded.
    pub fn open() -> Result<Self, Error> {
        let socket = connect().map_err(|e| Error::Socket("open a generic netlink socket", e))?;
        let mut ipvs = Ipvs {
            socket,
            family: CONTROL,
            sequence: 0,
        };

        let family_request = Message::new(GET_FAMILY, |w: &mut Writer| w.text(FAMILY_NAME, "IPVS"));
        let replies = match ipvs.request(&family_request, 0) {
            Err(Failure::Kernel(Errno::ENOENT)) => return Err(Error::NoIpvs),
            Err(failure) => return Err(failure.into_error("look up the IPVS netlink family")),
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
            .map_err(|failure| failure.into_error("list the virtual services"))
    }

    fn dump_table(&mut self) -> Result<Vec<ServiceState>, Failure> {
        let services = self.request(&Message::new(command::GET_SERVICE, |_| {}), DUMP)?;

        let mut table = Vec::new();
        for attributes in services {
            let Some((mut service, traffic)) = codec::read_service(&attributes) else {
                continue;
            };

            let key = service.key;
            let servers = self.request(&codec::get_destinations(&key), DUMP)?;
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
        let replies = self.request(&Message::new(command::GET_DAEMON, |_| {}), DUMP);
        let replies =
            replies.map_err(|failure| failure.into_error("list the synchronisation daemons"))?;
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
        let replies = self.request(&Message::new(command::GET_CONFIG, |_| {}), 0);
        let replies = replies.map_err(|failure| failure.into_error("read the timeouts"))?;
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
        match self.request(message, ACK) {
            Ok(_) => Ok(()),
            Err(Failure::Kernel(errno)) => Err(Error::Refused {
                what: what(),
                errno,
            }),
            Err(Failure::Socket(e)) => Err(Error::Socket("communicate with IPVS", e)),
        }
    }

    /// Sends a message and returns the attributes of all replies.
    fn request(&mut self, message: &Message, flags: u16) -> Result<Vec<Vec<u8>>, Failure> {
        self.sequence = self.sequence.wrapping_add(1);
        let bytes = self.encode(message, flags);
        self.socket.send(&bytes, 0).map_err(Failure::Socket)?;

        let mut replies = Vec::new();
        loop {
            let (datagram, _) = self.socket.recv_from_full().map_err(Failure::Socket)?;
            let mut rest = datagram.as_slice();
            while let Some((header, tail)) = split(rest) {
                rest = tail;
                if header.sequence != self.sequence {
                    continue;
                }
                if matches!(header.kind, ERROR | DONE) {
                    check_status(header.body)?;
                    return Ok(replies);
                }

                // The attributes follow the generic netlink header.
                replies.push(header.body.get(4..).unwrap_or_default().to_vec());

                // A request for a single object gets one reply and no terminating message.
                if flags == 0 {
                    return Ok(replies);
                }
            }
        }
    }

    fn encode(&self, message: &Message, flags: u16) -> Vec<u8> {
        let length = HEADERS + message.attributes.len();
        let mut bytes = Vec::with_capacity(length);

        // The netlink header, which ends with a port ID of 0.
        bytes.extend(u32::try_from(length).unwrap_or(u32::MAX).to_ne_bytes());
        bytes.extend(self.family.to_ne_bytes());
        bytes.extend((REQUEST | flags).to_ne_bytes());
        bytes.extend(self.sequence.to_ne_bytes());
        bytes.extend([0; 4]);

        // The generic netlink header: the command, version 1 and two reserved bytes.
        bytes.extend([message.command, 1, 0, 0]);
        bytes.extend(&message.attributes);
        bytes
    }
}

fn connect() -> io::Result<Socket> {
    let mut socket = Socket::new(NETLINK_GENERIC)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Fails if the message that ends a reply has an error code.
fn check_status(body: &[u8]) -> Result<(), Failure> {
    match body.first_chunk().copied().map(i32::from_ne_bytes) {
        Some(code) if code < 0 => Err(Failure::Kernel(Errno::from_raw(-code))),
        _ => Ok(()),
    }
}

enum Failure {
    Kernel(Errno),
    Socket(io::Error),
}

impl Failure {
    fn into_error(self, what: &'static str) -> Error {
        match self {
            Failure::Kernel(errno) => Error::Socket(what, errno.into()),
            Failure::Socket(error) => Error::Socket(what, error),
        }
    }
}

pub(crate) struct Header<'a> {
    kind: u16,
    sequence: u32,
    pub(crate) body: &'a [u8],
}

/// Splits off the first message, and returns it with the rest.
pub(crate) fn split(bytes: &[u8]) -> Option<(Header<'_>, &[u8])> {
    let length = usize::try_from(u32::from_ne_bytes(*bytes.first_chunk()?)).ok()?;
    let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
    let sequence = u32::from_ne_bytes(*bytes.get(8..)?.first_chunk()?);
    let body = bytes.get(16..length)?;
    let header = Header {
        kind,
        sequence,
        body,
    };

    let rest = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((header, rest))
}
