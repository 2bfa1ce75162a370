//! Finds out whether machines outside the cluster answer this host. A host that gets answers neither from enough other hosts nor
//! from such machines is itself in trouble, and must not take the others for dead.
//!
//! A separate thread sends the requests, since the loop may be busy. At the start and then once a minute it surveys the machines:
//! some answer an echo request, some only ARP and neighbour discovery. Only these machines can be missed later. When the core
//! wants to know, the thread queries them several times within a part of the lease.

mod machines;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};
use std::{fs, io};

use nix::libc;
use nix::sys::socket::{SockaddrStorage, recvfrom};
use onemac_core::time::Timing;
use onemac_decisions::reach::{AGAIN, Answers, LONGEST, QUESTIONS, verdict, window};
use onemac_rules::MacAddr;
use parking_lot::Mutex;
use pnet::packet::util::checksum;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::{mpsc, watch};

pub use self::machines::Members;
use self::machines::{Tables, candidates};
use crate::failure::Result;
use crate::kernel::addresses::ip;
use crate::kernel::packet::PacketSocket;
use crate::kernel::packet_filter::{ADVERTISEMENT, REPLY, arp_or_icmpv6};
use crate::kernel::{PathState, discovery};

/// Time between the first two surveys; it doubles up to [`SURVEY_EVERY`], since not all hosts are known at first.
const SURVEY_AGAIN: Duration = Duration::from_secs(2);
const SURVEY_EVERY: Duration = Duration::from_secs(60);
/// Time between two reads of the sockets during a round for the core.
const TURN: Duration = Duration::from_millis(10);
/// Number of surveys without an answer after which a machine is not queried any more.
const SILENT_MAX: u8 = 2;

/// Kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Question {
    /// For the machine's MAC address: ARP or neighbour discovery.
    Mac,
    /// ICMP echo.
    Echo,
}

/// Handle of the thread that queries the machines.
pub struct Reach {
    wanted: Arc<AtomicBool>,
    members: Arc<Mutex<Members>>,
    thread: Thread,
}

impl Reach {
    /// Sets whether the core wants to know.
    pub fn want(&self, wanted: bool) {
        if self.wanted.swap(wanted, Ordering::Relaxed) != wanted {
            self.thread.unpark();
        }
    }

    /// Sets the machines that belong to the cluster.
    pub fn set_members(&self, members: Members) {
        *self.members.lock() = members;
    }
}

/// Starts the thread. The queue receives the result of each round that the core wanted.
pub fn open(
    path: watch::Receiver<PathState>,
    timing: &Timing,
    members: Members,
) -> Result<(Reach, mpsc::Receiver<Option<bool>>)> {
    let (tell, answers) = mpsc::channel(1);
    let (wanted, members) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(members)));
    let asker = Asker {
        path,
        window: window(timing),
        wanted: Arc::clone(&wanted),
        members: Arc::clone(&members),
        machines: BTreeMap::new(),
        tell,
    };
    let thread = crate::runtime::thread("reach", move || asker.run())?;
    Ok((Reach { wanted, members, thread }, answers))
}

struct Asker {
    path: watch::Receiver<PathState>,
    window: Duration,
    wanted: Arc<AtomicBool>,
    members: Arc<Mutex<Members>>,
    /// The machines that have answered, each with the kind of request and the number of surveys without an answer since.
    machines: BTreeMap<IpAddr, (Question, u8)>,
    tell: mpsc::Sender<Option<bool>>,
}

impl Asker {
    fn run(mut self) {
        let (mut survey_due, mut pause) = (Instant::now(), SURVEY_AGAIN);
        while !self.tell.is_closed() {
            let wait = if self.wanted.load(Ordering::Relaxed) {
                // Unknown where this host cannot send.
                let answered = self.is_answered().unwrap_or_default();
                let _ = self.tell.try_send(answered);
                AGAIN
            } else {
                if Instant::now() >= survey_due {
                    let _ = self.survey();
                    survey_due = Instant::now() + pause;
                    pause = (pause * 2).min(SURVEY_EVERY);
                }
                survey_due.saturating_duration_since(Instant::now()).max(TURN)
            };
            thread::park_timeout(wait);
        }
    }

    /// Whether machines answer. Known machines are missed if they do not; new ones can only prove that this host is reached.
    fn is_answered(&mut self) -> io::Result<Option<bool>> {
        let found = self.look_around();
        let known = self.machines.iter().map(|(machine, (question, _))| (*machine, *question));
        let mut asked: Vec<_> = known.collect();
        let new = found.into_iter().filter(|machine| !self.machines.contains_key(machine));
        asked.extend(new.map(|machine| (machine, Question::Echo)));
        let answers = self.ask(&mut asked, self.window, false)?;
        for ((machine, question), answers) in asked.into_iter().zip(&answers) {
            if verdict([*answers]) == Some(true) {
                self.machines.insert(machine, (question, 0));
            }
        }
        Ok(verdict(answers).filter(|answered| *answered || !self.machines.is_empty()))
    }

    /// Returns the machines that can be queried. Forgets those that have turned out to be members: their answers prove nothing.
    fn look_around(&mut self) -> Vec<IpAddr> {
        let read = |file| fs::read_to_string(file).unwrap_or_default();
        let tables = Tables {
            routes4: read("/proc/net/route"),
            routes6: read("/proc/net/ipv6_route"),
            neighbours4: read("/proc/net/arp"),
        };
        let members = self.members.lock();
        self.machines.retain(|machine, _| !members.has(*machine, &tables));
        candidates(&tables, &self.path.borrow().name, &members)
    }

    /// Records the machines that answer, and forgets those that have stopped.
    fn survey(&mut self) -> io::Result<()> {
        let found = self.look_around();
        let both = [Question::Mac, Question::Echo];
        let asked = found.iter().flat_map(|machine| both.map(|question| (*machine, question)));
        // The question for a MAC address is a broadcast, which every host has to read.
        let echoes = |machine: &IpAddr| self.machines.get(machine) == Some(&(Question::Echo, 0));
        let mut asked: Vec<_> =
            asked.filter(|(machine, question)| *question == Question::Echo || !echoes(machine)).collect();
        let answers = self.ask(&mut asked, LONGEST, true)?;
        // A machine that falls silent now may be the first sign of this host's trouble, so keep it for another survey.
        self.machines.values_mut().for_each(|(_, silent)| *silent += 1);
        self.machines.retain(|_, (_, silent)| *silent < SILENT_MAX);
        for ((machine, question), _) in
            asked.into_iter().zip(answers).filter(|(_, a)| verdict([*a]) == Some(true))
        {
            let known = self.machines.get(&machine);
            if question == Question::Echo || known.is_none_or(|(known, _)| *known == Question::Mac) {
                self.machines.insert(machine, (question, 0));
            }
        }
        Ok(())
    }

    /// Sends each machine several requests, and returns the answers that arrive `within` this time. A survey ends early when the
    /// core wants to know. Where this host's own kernel refuses an echo request, `asked` changes to the other question.
    fn ask(
        &self,
        asked: &mut [(IpAddr, Question)],
        within: Duration,
        survey: bool,
    ) -> io::Result<Vec<Answers>> {
        let mut answers = vec![0; asked.len()];
        if asked.is_empty() {
            return Ok(answers);
        }
        let PathState { index, mac, name, .. } = self.path.borrow().clone();
        let mut wire = Wire::open(index, mac, &name)?;
        let began = Instant::now();
        for number in 0..QUESTIONS as u8 {
            for (machine, question) in &mut *asked {
                if *question == Question::Echo && wire.send_echo(*machine, number) == Err(Refused) {
                    *question = Question::Mac;
                }
                if *question == Question::Mac {
                    wire.ask_for_mac(*machine)?;
                }
            }
            let end = began + within * (u32::from(number) + 1) / QUESTIONS as u32;
            loop {
                if survey && self.wanted.load(Ordering::Relaxed) {
                    // The core's round takes precedence, and is short.
                    return Err(io::ErrorKind::Interrupted.into());
                }
                // Answers that wait in the sockets were in time, however late this thread runs.
                let left = end.saturating_duration_since(Instant::now());
                while let Some((machine, question, of)) = wire.receive(number) {
                    let place = asked.iter().position(|asked| *asked == (machine, question));
                    place.into_iter().for_each(|place| answers[place] |= 1 << of);
                }
                if left.is_zero() {
                    break;
                }
                // A survey is woken when the core wants to know.
                thread::park_timeout(if survey { left } else { left.min(TURN) });
            }
        }
        Ok(answers)
    }
}

/// The sockets of a round.
struct Wire {
    index: u32,
    mac: [u8; 6],
    /// Only for questions for MAC addresses: it costs time for each incoming frame.
    frames: Option<PacketSocket>,
    echoes: [Option<Socket>; 2],
    /// Identifier of this round's echo requests.
    round: u16,
}

/// Netfilter has dropped a request, as it does while conntrack's table is full. That says nothing about the network.
#[derive(PartialEq, Eq)]
struct Refused;

/// ICMP's types of an echo request and its reply.
const ECHO4: (u8, u8) = (8, 0);
const ECHO6: (u8, u8) = (128, 129);

impl Wire {
    fn open(index: u32, mac: [u8; 6], device: &str) -> io::Result<Self> {
        let echoes = |domain, protocol| {
            let socket = Socket::new(domain, Type::RAW, Some(protocol)).ok()?;
            socket.set_nonblocking(true).ok()?;
            socket.bind_device(Some(device.as_bytes())).ok()?;
            Some(socket)
        };
        let echoes = [echoes(Domain::IPV4, Protocol::ICMPV4), echoes(Domain::IPV6, Protocol::ICMPV6)];
        // A host that cannot open sockets has not asked, and must not miss any answer.
        if echoes.iter().all(Option::is_none) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        Ok(Wire {
            index,
            mac,
            frames: None,
            echoes,
            round: u16::from_le_bytes(crate::random::bytes().unwrap_or_default()),
        })
    }

    /// Asks for a machine's MAC address. A failure to send is ignored: that request gets no answer.
    fn ask_for_mac(&mut self, machine: IpAddr) -> io::Result<()> {
        let answers = arp_or_icmpv6(Some(REPLY), ADVERTISEMENT, 256);
        // A packet socket receives frames before this host's own rules.
        let open = || PacketSocket::open_for(self.index, libc::ETH_P_ALL as u16, &answers);
        let frames = self.frames.take().map_or_else(open, Ok)?;
        let _ = discovery::question(MacAddr(self.mac), machine).map(|frame| frames.send(&frame));
        self.frames = Some(frames);
        Ok(())
    }

    /// Sends an echo request. Failures other than a refusal are ignored: that request gets no answer.
    fn send_echo(&self, machine: IpAddr, number: u8) -> std::result::Result<(), Refused> {
        let (socket, (request, _), to) = match machine {
            IpAddr::V4(_) => (&self.echoes[0], ECHO4, SocketAddr::new(machine, 0)),
            IpAddr::V6(ip) => (&self.echoes[1], ECHO6, SocketAddrV6::new(ip, 0, 0, self.index).into()),
        };
        let mut echo = [&[request, 0, 0, 0][..], &self.round.to_be_bytes(), &[0, number]].concat();
        // For IPv6 the kernel computes the checksum.
        let sum = checksum(&echo, 1);
        echo[2..4].copy_from_slice(&sum.to_be_bytes());
        match socket.as_ref().map(|socket| socket.send_to(&echo, &to.into())) {
            Some(Err(error)) if error.raw_os_error() == Some(libc::EPERM) => Err(Refused),
            _ => Ok(()),
        }
    }

    /// The next answer: machine, kind and number of the request. A neighbour's answer counts for the last request.
    fn receive(&self, last: u8) -> Option<(IpAddr, Question, u8)> {
        let mut buffer = [0; 256];
        while let Some(frames) = &self.frames
            && let Ok(Some(length)) = frames.receive_now(&mut buffer)
        {
            let frame = &buffer[..length.min(buffer.len())];
            if let Some((machine, _)) = discovery::answer(frame).filter(|_| self.is_for_us(frame)) {
                return Some((machine, Question::Mac, last));
            }
        }
        for (socket, (_, reply)) in self.echoes.iter().zip([ECHO4, ECHO6]) {
            let Some(socket) = socket else { continue };
            while let Ok((length, Some(from))) = recvfrom::<SockaddrStorage>(socket.as_raw_fd(), &mut buffer)
            {
                // Raw IPv4 sockets return the IP header too.
                let header = if reply == ECHO4.1 { usize::from(buffer[0] & 15) * 4 } else { 0 };
                let echo = buffer.get(header..length).unwrap_or_default();
                if let [kind, 0, _, _, a, b, 0, number @ 0..8, ..] = *echo
                    && (kind, [a, b]) == (reply, self.round.to_be_bytes())
                {
                    return Some((ip(&from)?, Question::Echo, number));
                }
            }
        }
        None
    }

    /// ARP answers go to the sender of the request; those of neighbour discovery go to all, since the request has no source
    /// address.
    fn is_for_us(&self, frame: &[u8]) -> bool {
        frame.starts_with(&self.mac) || frame.first().is_some_and(|first| *first == 0x33)
    }
}
