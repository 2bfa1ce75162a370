//! Injects frames at both ends of the service interface's link, and observes which ones pass the
//! rules.

use std::{
    thread,
    time::{Duration, Instant},
};

use nix::{
    libc,
    sched::{CpuSet, sched_getcpu, sched_setaffinity},
    unistd::Pid,
};
use onemac_rules::DesiredState;
use onemac_testkit::Injector;

use super::{frame::*, *};

/// Timeout for any step, generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Both ends of the veth pair, with an observer table that counts the frames that pass the rules.
pub struct Link {
    /// The sender for each direction. All arrays in this struct are indexed by direction.
    senders: [Injector; 2],
    /// Number of sentinel frames sent so far.
    sentinels: [u64; 2],
}

#[derive(Clone, Copy)]
pub enum Direction {
    In,
    Out,
}

impl Link {
    pub fn new(wanted: &DesiredState) -> Self {
        // Pin to one CPU, so that frames are received in the order in which they are sent.
        let mut one = CpuSet::new();
        one.set(sched_getcpu().unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &one).unwrap();
        for device in [INTERFACE, "far"] {
            // The kernel's own IPv6 chatter would be counted.
            std::fs::write(
                format!("/proc/sys/net/ipv6/conf/{device}/disable_ipv6"),
                "1",
            )
            .unwrap();
            run("ip", &["link", "set", device, "up"]);
        }
        // Frames sent before the kernel has detected the carrier are silently dropped.
        let patience = Instant::now() + TIMEOUT;
        while ![INTERFACE, "far"]
            .iter()
            .all(|device| run("ip", &["link", "show", device]).contains("state UP"))
        {
            assert!(Instant::now() < patience, "no carrier");
            thread::sleep(Duration::from_millis(1));
        }
        let cluster = wanted.cluster_mac;
        let own = wanted.interface_mac;
        let probe = onemac_rules::MacAddr(PROBE_MAC);
        let sentinel = onemac_rules::MacAddr(SENTINEL_MAC);
        let observer = format!(
            "table netdev observer {{\n\
             chain in {{\ntype filter hook ingress device \"{INTERFACE}\" priority 100;\n\
             ether saddr {probe} counter comment \"probe\"\n\
             ether saddr {sentinel} counter comment \"sentinel\"\n}}\n\
             chain out {{\ntype filter hook ingress device \"far\" priority 100;\n\
             ether saddr {{ {probe}, {own} }} counter comment \"probe\"\n\
             ether saddr {cluster} counter comment \"unmasked\"\n\
             ether saddr {sentinel} counter comment \"sentinel\"\n}}\n}}\n"
        );
        nft_load(&observer, &[]).unwrap();
        let senders =
            ["far", INTERFACE].map(|device| Injector::open_in_current_netns(device).unwrap());
        Self {
            senders,
            sentinels: [0, 0],
        }
    }

    /// Whether a frame that arrives on the service interface gets past the rules.
    pub fn passes_in(&mut self, frame: &[u8]) -> bool {
        let before = observed_count(Direction::In, "probe");
        self.send_and_wait(Direction::In, frame);
        observed_count(Direction::In, "probe") > before
    }

    /// Whether a frame sent on the service interface reaches the far end. Asserts that its source
    /// is not the cluster MAC.
    pub fn passes_out(&mut self, frame: &[u8]) -> bool {
        let before = observed_count(Direction::Out, "probe");
        self.send_and_wait(Direction::Out, frame);
        assert_eq!(
            observed_count(Direction::Out, "unmasked"),
            0,
            "a frame left with the cluster MAC as its source"
        );
        observed_count(Direction::Out, "probe") > before
    }

    pub fn send_and_wait(&mut self, way: Direction, frame: &[u8]) {
        self.send(way, frame);
        self.send(way, &ethernet(BROADCAST, SENTINEL_MAC, ETH_TEST, &[0; 46]));
        self.sentinels[way as usize] += 1;
        let patience = Instant::now() + TIMEOUT;
        while observed_count(way, "sentinel") < self.sentinels[way as usize] {
            assert!(Instant::now() < patience, "the sentinel did not arrive");
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Sends inbound frames in batches, because the kernel's queue is shared by all tests and holds
    /// only 1,000 frames.
    pub fn send_all(&mut self, frames: &[&[u8]]) {
        for turn in frames.chunks(64) {
            let (last, first) = turn.split_last().unwrap();
            first
                .iter()
                .for_each(|frame| self.send(Direction::In, frame));
            self.send_and_wait(Direction::In, last);
        }
    }

    /// Returns the indexes of the frames that get past the rules. Each frame must have been tagged
    /// with [`tag_frame`].
    pub fn passed(&mut self, frames: &[&[u8]]) -> Vec<usize> {
        let observer = format!(
            "table netdev passed\ndelete table netdev passed\ntable netdev passed {{\n\
             set passed {{ type ether_addr; size 65536; flags dynamic; }}\n\
             chain in {{\ntype filter hook ingress device \"{INTERFACE}\" priority 99;\nadd @passed {{ ether saddr }}\n}}\n}}\n"
        );
        nft_load(&observer, &[]).unwrap();
        self.send_all(frames);
        let listed = run("nft", &["list", "set", "netdev", "passed", "passed"]);
        let number =
            |n: &usize| listed.contains(&format!("02:00:00:01:{:02x}:{:02x}", n >> 8, n & 0xff));
        (0..frames.len()).filter(number).collect()
    }

    pub fn send(&self, way: Direction, frame: &[u8]) {
        let sent = self.senders[way as usize].send(frame);
        // Sending returns ENOBUFS if an egress rule drops the frame.
        let dropped = |error: &std::io::Error| error.raw_os_error() == Some(libc::ENOBUFS);
        sent.or_else(|e| {
            if e.downcast_ref().is_some_and(dropped) {
                Ok(())
            } else {
                Err(e)
            }
        })
        .unwrap();
    }
}

/// Encodes a number in the frame's source MAC address, so that [`Link::passed`] can identify it.
pub fn tag_frame(frame: &mut [u8], number: u16) {
    frame[6..12].copy_from_slice(&[&[2, 0, 0, 1][..], &number.to_be_bytes()].concat());
}

/// Returns the number of frames of one kind that the observer has counted.
pub fn observed_count(way: Direction, kind: &str) -> u64 {
    let chain = match way {
        Direction::In => "in",
        Direction::Out => "out",
    };
    let text = run("nft", &["list", "chain", "netdev", "observer", chain]);
    let line = text
        .lines()
        .find(|l| l.contains(&format!("comment \"{kind}\"")))
        .unwrap();
    line.split_once("packets ")
        .unwrap()
        .1
        .split(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap()
}
