//! Carries the delivery probes and the packets of the relay test between hosts.

use std::mem::take;
use std::time::Duration;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::node::Input;
use onemac_core::time::Time;
use onemac_decisions::delivery::{
    Content, CounterReading, Evidence, Probe, ProbeHistory, Reception, Recipient, TICK_INTERVAL,
    TestPacket, Transmit, WantedEvidence,
};

use super::router::bystander::NeighbourWatch;
use super::{NETWORK_INTERVAL, World};
use crate::clock::{MS, SimTime, nanos};
use crate::config::on_slowest_clock;
use crate::name::{host_with_mac, mac};
use crate::network::Impairment;

/// Interval between the frames of the spanning tree protocol.
const HELLO_TIME: SimTime = 2000 * MS;
/// Number of probes that an agent's sockets can hold.
const SOCKET_CAPACITY: usize = 128;

/// The I/O of an agent's delivery probes, and of its search for a neighbour.
#[derive(Default)]
pub(super) struct ProbeSockets {
    probes: Vec<Probe>,
    test_packets: Vec<TestPacket>,
    pub(super) collector: EvidenceCollector,
    pub(super) neighbours: NeighbourWatch,
}

impl ProbeSockets {
    /// Returns the packets that have arrived since the last call.
    pub(super) fn read(&mut self, has_gossip_address: bool) -> Reception {
        Reception {
            probes: take(&mut self.probes),
            test_packets: Some(take(&mut self.test_packets)),
            is_path_up: true,
            can_send: true,
            has_address: PerVersion { v4: true, v6: true },
            has_gossip_address,
            listening_ports: Vec::new(),
        }
    }

    fn receive(&mut self, from: usize, packet: &Transmit) {
        match &packet.content {
            Content::Probe(probe) if self.probes.len() < SOCKET_CAPACITY => {
                self.probes.push(probe.clone());
            }
            Content::Test(request, kind) if self.test_packets.len() < SOCKET_CAPACITY * 2 => {
                self.test_packets.push(TestPacket {
                    sender: mac(from),
                    version: packet.version,
                    packet: *kind,
                    client_port: request.client_port,
                });
            }
            _ => {}
        }
    }
}

/// The kernel's counters and the tap for client frames.
#[derive(Default)]
pub(super) struct EvidenceCollector {
    /// The counter reading that the kernel returns by the next tick.
    counters: Option<CounterReading>,
    pub(super) is_tap_open: bool,
}

impl EvidenceCollector {
    /// Returns the evidence that the monitor asked for in its previous tick and still wants, and
    /// starts to collect the next. `tapped` are the IP versions whose client frames the tap has
    /// seen, and `bypassing` those whose frames have bypassed the rules.
    pub(super) fn collect(
        &mut self,
        now: Time,
        wanted: WantedEvidence,
        tapped: PerVersion<bool>,
        bypassing: PerVersion<bool>,
    ) -> Evidence {
        // The simulated faults drop probes before they reach the host, so its counters see none of
        // them.
        let counters = if wanted.counters {
            self.counters.replace(CounterReading {
                at: now,
                ..CounterReading::default()
            })
        } else {
            self.counters = None;
            None
        };

        self.is_tap_open = wanted.client_frames;

        Evidence {
            counters,
            client_frames: wanted.client_frames.then_some(tapped),
            bypassing_frames: Some(bypassing),
            cannot_serve: PerVersion::default(),
        }
    }
}

impl World {
    /// Returns how long a host may take to report a delivery failure. The last probe may be read
    /// one tick after it arrives, and the timeout is only checked once per tick.
    pub fn delivery_timeout(&self) -> SimTime {
        let history = ProbeHistory::new(
            Time::default(),
            self.hosts.len(),
            2,
            self.config.timing.lease,
        );
        on_slowest_clock(history.silence_timeout() + TICK_INTERVAL * 2)
    }

    /// Delivers a spanning tree frame to each running agent, if one is due.
    pub(super) fn send_switch_frames(&mut self) {
        if !self.config.has_spanning_tree() || self.now % HELLO_TIME >= NETWORK_INTERVAL {
            return;
        }

        for host in 0..self.hosts.len() {
            let machine = &self.hosts[host];
            if machine.cannot_receive == 0
                && !machine.unplugged
                && machine.port.inbound == Impairment::default()
            {
                self.feed_if_running(host, Input::SwitchFrame);
            }
        }
    }

    pub(super) fn send_probe_packet(&mut self, from: usize, packet: &Transmit) {
        let sender = &self.hosts[from];
        let is_filtered = matches!(packet.content, Content::Test(..)) && self.has_source_filter();
        if is_filtered || sender.probes_lost > 0 || !sender.can_send_version(packet.version) {
            return;
        }

        let recipients = match packet.to {
            Recipient::Cluster => 0..self.hosts.len(),
            Recipient::Peer(mac) => host_with_mac(mac)..host_with_mac(mac) + 1,
            Recipient::ThisHost => return,
        };
        for to in recipients.filter(|to| *to != from) {
            if self.probe_arrives(from, to, packet.version) {
                self.hosts[to].probes.receive(from, packet);
            }
        }
    }

    fn probe_arrives(&mut self, from: usize, to: usize, version: IpVersion) -> bool {
        let receiver = &self.hosts[to];
        let is_blocked = receiver.is_hypervisor_queue_full()
            || !receiver.receives_version(version)
            || self.network.is_cut(from, to);

        let ports = [self.hosts[from].port.outbound, receiver.port.inbound];
        !is_blocked
            && ports
                .iter()
                .all(|it| it.loss == 0 || !self.rng.chance(it.loss))
    }

    /// Returns whether a host is held down, because it reports a delivery failure, or it or one of
    /// its services has not been free of faults for long enough.
    pub fn is_held_down(&self, host: usize) -> bool {
        let agent = self.hosts[host].node.as_ref();
        agent.is_some_and(|agent| agent.has_delivery_failure() || !agent.is_stable())
            || self.has_damped_service(host)
    }
}

/// Returns the maximum time after recovery for which a host may be held down following repeated
/// delivery failures or other faults.
pub fn max_hold_down() -> SimTime {
    nanos(onemac_core::health::MAX_HOLD_DOWN + Duration::from_secs(10))
}
