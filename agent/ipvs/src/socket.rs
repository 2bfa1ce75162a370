//! The generic netlink socket to the kernel's IPVS.

use std::collections::BTreeMap;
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
        let failed = |e| Error::Socket("open a generic netlink socket", e);
        let mut socket = Socket::new(NETLINK_GENERIC).map_err(failed)?;
        socket.bind_auto().map_err(failed)?;
        socket.connect(&SocketAddr::new(0, 0)).map_err(failed)?;
        let mut ipvs = Ipvs {
            socket,
            family: CONTROL,
            sequence: 0,
        };
        let family_request = Message::new(GET_FAMILY, |w: &mut Writer| w.text(FAMILY_NAME, "IPVS"));
        let answers = match ipvs.request(&family_request, 0) {
            Err(Failure::Kernel(Errno::ENOENT)) => return Err(Error::NoIpvs),
            other => {
                other.map_err(|failure| failure.into_error("look up the IPVS netlink family"))?
            }
        };
        let family = answers
            .first()
            .and_then(|attributes| Reader(attributes).u16(FAMILY_ID));
        ipvs.family = family.ok_or(Error::NoIpvs)?;
        Ok(ipvs)
    }

    /// Reads the whole table, including traffic counters.
    pub fn table(&mut self) -> Result<Vec<ServiceState>, Error> {
        let failed = |failure: Failure| failure.into_error("list the virtual services");
        let all = self
            .request(&Message::new(command::GET_SERVICE, |_| {}), DUMP)
            .map_err(failed)?;
        let mut table = Vec::new();
        for (mut service, traffic) in all
            .iter()
            .filter_map(|attributes| codec::read_service(attributes))
        {
            let key = service.key;
            let servers = self
                .request(&codec::get_destinations(&key), DUMP)
                .map_err(failed)?;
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
        match (self.request(&codec::change(change), ACK), change) {
            (Ok(_), _) => Ok(()),
            (
                Err(Failure::Kernel(Errno::ENOENT)),
                Change::AddService(s) | Change::EditService(s),
            ) => Err(Error::NoScheduler(s.scheduler.clone())),
            // Another process has already removed the entry.
            (
                Err(Failure::Kernel(Errno::ESRCH | Errno::ENOENT)),
                Change::DeleteService(_) | Change::DeleteDestination(..),
            ) => Ok(()),
            (Err(Failure::Kernel(errno)), _) => Err(Error::Refused {
                what: change.to_string(),
                errno,
            }),
            (Err(Failure::Socket(e)), _) => Err(Error::Socket("communicate with IPVS", e)),
        }
    }

    /// Removes services and their destinations, even if they are in use. Returns the keys of those
    /// that existed.
    pub fn remove(&mut self, keys: impl IntoIterator<Item = Key>) -> Result<Vec<Key>, Error> {
        let there: BTreeMap<Key, ()> = self.table()?.iter().map(|p| (p.service.key, ())).collect();
        let mut removed = Vec::new();
        for key in keys.into_iter().filter(|key| there.contains_key(key)) {
            self.apply(&Change::DeleteService(key))?;
            removed.push(key);
        }
        Ok(removed)
    }

    /// Lists the running synchronisation daemons.
    pub fn sync_daemons(&mut self) -> Result<Vec<SyncDaemon>, Error> {
        let all = self.request(&Message::new(command::GET_DAEMON, |_| {}), DUMP);
        let all = all.map_err(|failure| failure.into_error("list the synchronisation daemons"))?;
        Ok(all
            .iter()
            .filter_map(|attributes| codec::read_daemon(attributes))
            .collect())
    }

    /// Starts a synchronisation daemon.
    pub fn start_sync_daemon(&mut self, daemon: &SyncDaemon) -> Result<(), Error> {
        self.execute(&codec::sync_daemon(command::NEW_DAEMON, daemon), || {
            daemon.to_string()
        })
    }

    /// Stops the daemon with this role.
    pub fn stop_sync_daemon(&mut self, daemon: &SyncDaemon) -> Result<(), Error> {
        let what = || daemon.to_string().replace("start", "stop");
        self.execute(&codec::sync_daemon(command::DEL_DAEMON, daemon), what)
    }

    /// Reads the connection timeouts.
    pub fn timeouts(&mut self) -> Result<Timeouts, Error> {
        let answers = self.request(&Message::new(command::GET_CONFIG, |_| {}), 0);
        let answers = answers.map_err(|failure| failure.into_error("read the timeouts"))?;
        Ok(answers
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
        let length = u32::try_from(HEADERS + message.attributes.len()).unwrap_or(u32::MAX);
        let mut bytes = Vec::with_capacity(HEADERS + message.attributes.len());
        bytes.extend(length.to_ne_bytes());
        bytes.extend(self.family.to_ne_bytes());
        bytes.extend((REQUEST | flags).to_ne_bytes());
        bytes.extend(self.sequence.to_ne_bytes());
        bytes.extend([0; 4]);
        bytes.extend([message.command, 1, 0, 0]);
        bytes.extend(&message.attributes);
        self.socket.send(&bytes, 0).map_err(Failure::Socket)?;
        let mut answers = Vec::new();
        loop {
            let (datagram, _) = self.socket.recv_from_full().map_err(Failure::Socket)?;
            let mut rest = datagram.as_slice();
            while let Some((header, tail)) = split(rest) {
                rest = tail;
                if header.sequence != self.sequence {
                    continue;
                }
                match header.kind {
                    ERROR | DONE => {
                        let code = header
                            .body
                            .first_chunk()
                            .map_or(0, |code| i32::from_ne_bytes(*code));
                        return if code < 0 {
                            Err(Failure::Kernel(Errno::from_raw(-code)))
                        } else {
                            Ok(answers)
                        };
                    }
                    _ => answers.push(header.body.get(4..).unwrap_or_default().to_vec()),
                }
                // A request for a single object gets one reply and no terminating message.
                if flags == 0 {
                    return Ok(answers);
                }
            }
        }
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
    Some((
        Header {
            kind,
            sequence,
            body,
        },
        bytes.get(length.next_multiple_of(4)..).unwrap_or_default(),
    ))
}
