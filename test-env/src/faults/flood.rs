//! Floods an agent with junk, forged and replayed traffic from foreign hosts, both as datagrams to
//! its gossip port and as frames on the service network.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use onemac_testkit::Rng;

use crate::clients::numbered::{AGENT_PRIORITY, set_realtime_priority};
use crate::network::capture::{Capture, Frame, Injector};
use crate::network::frames::{addresses, mac, udp_datagram};
use crate::{AgentOptions, Host, Lab, Netns, addr};

/// The gossip port that all agents in a lab use.
const PORT: u16 = 7946;
/// Interval between two batches of frames.
const STEP: Duration = Duration::from_millis(1);
/// Minimum time for recording the hosts' datagrams for later replay. Heartbeats are sent as frames,
/// so it takes this long to capture a few datagrams between every pair of hosts.
const RECORD: Duration = Duration::from_secs(8);
/// Combined length of the Ethernet, IPv4 and UDP headers.
const HEADERS: usize = 14 + 20 + 8;

/// A named set of frames to send repeatedly.
#[derive(Debug)]
pub struct FloodKind {
    /// Name of this kind of traffic.
    pub name: &'static str,
    /// The frames to send.
    pub frames: Vec<Vec<u8>>,
}

/// Builds every kind of frame that can be sent to `victim` without knowing the secret, spoofed to
/// come from `peer`.
///
/// Heartbeats are sent as frames, but startup produces datagrams. To record some, this restarts the
/// agent on `victim` twice, the second time with the given `surroundings`.
///
/// # Errors
/// Returns an error if the cluster does not converge or nothing was recorded.
pub fn kinds(
    lab: &Lab,
    victim: &Host,
    surroundings: AgentOptions,
    peer: &Host,
) -> Result<Vec<FloodKind>> {
    let started_anew = |surroundings| {
        victim.stop_agent()?;
        let taps = Taps::start(lab)?;
        victim.start_agent_with(surroundings)?;
        lab.wait_settled()?;
        taps.finish()
    };
    let earlier = started_anew(AgentOptions::default())?;
    kinds_from_recordings(victim, peer, &earlier, &started_anew(surroundings)?)
}

/// Like [`kinds`], but uses existing recordings of `victim` from an earlier run and from the
/// current run.
///
/// # Errors
/// Returns an error if too few frames were recorded.
pub fn kinds_from_recordings(
    victim: &Host,
    peer: &Host,
    earlier: &Recording,
    present: &Recording,
) -> Result<Vec<FloodKind>> {
    let at_victim =
        |recording: &Recording| recording.get(&victim.name()).cloned().unwrap_or_default();
    let (earlier, present) = (at_victim(earlier), at_victim(present));
    let (us, them) = (mac(addr::NEIGHBOUR_MAC), mac(&victim.mac()));
    let to = (victim.v4().into(), PORT);
    let datagram =
        |from: Ipv4Addr, payload: &[u8]| udp_datagram(us, them, (from.into(), PORT), to, payload);
    let recorded = |frames: &[Frame]| -> Vec<Vec<u8>> {
        let between = Some((peer.v4().into(), victim.v4().into()));
        let said = frames
            .iter()
            .filter(|frame| addresses(&frame.data) == between);
        said.filter(|frame| frame.data.get(36..38) == Some(&PORT.to_be_bytes()))
            // Rebuild the frame, because its checksum is incomplete if it never went through a
            // physical NIC.
            .filter_map(|frame| Some(datagram(peer.v4(), frame.data.get(HEADERS..)?)))
            .collect()
    };
    let beacons: Vec<Vec<u8>> = present
        .iter()
        .filter(|frame| frame.data.get(12..14) == Some(&[0x88, 0xb5]))
        // Send only to the victim. A broadcast would make all hosts in the lab compete with it for
        // CPU time.
        .map(|frame| [&them[..], &us, &frame.data[12..]].concat())
        .collect();
    let forged_beacons = beacons.iter().map(|frame| {
        let mut frame = frame.clone();
        frame[20] ^= 1;
        frame
    });
    let noise = |from: Ipv4Addr| {
        (0..64u8)
            .map(|i| datagram(from, &[&[i % 4][..], &[i.wrapping_mul(37); 150]].concat()))
            .collect()
    };
    let mut rng = Rng::new(1);
    // The sizes range up to the maximum payload of a frame.
    let sizes = (1..=64).map(|i| {
        let payload: Vec<u8> = (0..i * 23).map(|_| rng.next_u64() as u8).collect();
        datagram(peer.v4(), &payload)
    });
    let sizes = sizes.collect();
    let kinds = vec![
        FloodKind {
            name: "junk from an unknown address",
            frames: noise(addr::NEIGHBOUR4),
        },
        FloodKind {
            name: "forged from a host's address",
            frames: noise(peer.v4()),
        },
        FloodKind {
            name: "forged, of all sizes",
            frames: sizes,
        },
        FloodKind {
            name: "replayed",
            frames: recorded(&present),
        },
        FloodKind {
            name: "recorded from an earlier run (triggers handshakes)",
            frames: recorded(&earlier),
        },
        FloodKind {
            name: "forged frames on the service link",
            frames: forged_beacons.collect(),
        },
        FloodKind {
            name: "replayed frames on the service link",
            frames: beacons,
        },
    ];
    for kind in &kinds {
        // Two hosts exchange only a few datagrams if they receive each other's frames from the
        // start.
        ensure!(
            kind.frames.len() >= 2,
            "only {} frames: {}",
            kind.frames.len(),
            kind.name
        );
    }
    Ok(kinds)
}

/// Recorded frames, keyed by the name of the host on whose switch port they were captured.
pub type Recording = BTreeMap<String, Vec<Frame>>;

/// Packet captures on the switch ports of all hosts. If they are started before the agents, they
/// record the initial messages.
#[derive(Debug)]
pub struct Taps(Vec<(String, Capture)>);

impl Taps {
    /// Starts capturing.
    ///
    /// # Errors
    /// Returns an error if a capture cannot be started on one of the ports.
    pub fn start(lab: &Lab) -> Result<Self> {
        let tap = |host: &Host| {
            Ok((
                host.name(),
                Capture::start(lab.switch().netns(), &host.port())?,
            ))
        };
        Ok(Self(lab.hosts().iter().map(tap).collect::<Result<_>>()?))
    }

    /// Keeps recording for a few more seconds, then stops and returns the recording.
    ///
    /// # Errors
    /// Returns an error if a capture dropped frames.
    pub fn finish(self) -> Result<Recording> {
        thread::sleep(RECORD);
        self.0
            .into_iter()
            .map(|(name, tap)| Ok((name, tap.stop()?)))
            .collect()
    }
}

/// Returns all kinds of frames for all hosts, interleaved. The frames for each host are spoofed to
/// come from the next host.
///
/// # Errors
/// Returns an error if too few frames were recorded.
pub fn junk_frames(lab: &Lab, earlier: &Recording, present: &Recording) -> Result<Vec<Vec<u8>>> {
    let mut lists = Vec::new();
    for (victim, peer) in lab.hosts().iter().zip(lab.hosts().iter().cycle().skip(1)) {
        lists.extend(
            kinds_from_recordings(victim, peer, earlier, present)?
                .into_iter()
                .map(|kind| kind.frames),
        );
    }
    Ok(interleave(&lists))
}

/// Interleaves the lists, repeating the shorter ones until every frame of the longest list is
/// included.
#[must_use]
pub fn interleave(lists: &[Vec<Vec<u8>>]) -> Vec<Vec<u8>> {
    let longest = lists.iter().map(Vec::len).max().unwrap_or_default();
    let of_each = |i| {
        lists
            .iter()
            .filter_map(move |frames| frames.get(i % frames.len().max(1)).cloned())
    };
    (0..longest).flat_map(of_each).collect()
}

/// A running flood, which stops when this value is dropped.
#[derive(Debug)]
pub struct Flood {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<u64>>>,
    started: Instant,
}

impl Flood {
    /// Starts sending the frames in a loop from a namespace's `eth0`, at `each_second` frames per
    /// second or as fast as possible if that rate cannot be reached.
    ///
    /// # Errors
    /// Returns an error if the interface cannot be opened.
    pub fn start(netns: &Netns, frames: Vec<Vec<u8>>, each_second: u32) -> Result<Self> {
        let wire = Injector::open(netns, "eth0")?;
        let stop = Arc::new(AtomicBool::new(false));
        let ended = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            // Without a raised priority, a busy machine would throttle the flood and so shield the
            // agents from it.
            set_realtime_priority(AGENT_PRIORITY);
            let mut frames = frames.iter().cycle();
            let (mut last, mut sent) = (Instant::now(), 0);
            while !ended.load(Ordering::Relaxed) {
                thread::sleep(STEP);
                // Limit how much a delayed sender tries to catch up.
                let span = last.elapsed().min(STEP * 20);
                last = Instant::now();
                for _ in 0..(f64::from(each_second) * span.as_secs_f64()) as u64 {
                    // If a queue on the path is full, the frame is dropped like any other.
                    if frames.next().is_some_and(|frame| wire.send(frame).is_ok()) {
                        sent += 1;
                    }
                }
            }
            Ok(sent)
        });
        Ok(Self {
            stop,
            thread: Some(thread),
            started: Instant::now(),
        })
    }

    /// Stops the flood and returns its rate in frames per second.
    ///
    /// # Errors
    /// Returns an error if the sender thread panicked.
    pub fn stop(mut self) -> Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        let span = self.started.elapsed();
        let thread = self.thread.take().context("stopped twice")?;
        let sent = thread.join().map_err(|_| anyhow!("the flood panicked"))??;
        Ok((sent as f64 / span.as_secs_f64()) as u64)
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
