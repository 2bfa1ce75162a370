//! Reads how many packets each service loses at its full sockets, on a thread with normal priority.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_checks::{OverflowMeter, ServicePorts};
use onemac_config::{Balance, ClusterConfig, Protocol};
use onemac_decisions::overload::{READING_INTERVAL, SignalError, SocketReading};
use onemac_rules::PacketCounts;
use onemac_rules::netlink::Netfilter;
use tokio::sync::mpsc;

use crate::kernel::netfilter::with_kept_socket;
use crate::util::error;
use crate::util::runtime::thread;

/// Counting the accepted packets means listing all rules, so it stops this long after a drop.
const COUNTING_PERIOD: Duration = Duration::from_secs(30);

/// One reading for each service.
pub type Readings = BTreeMap<String, Result<SocketReading, SignalError>>;

/// Starts measuring, unless there is nothing to measure. Dropping the receiver stops the thread.
pub fn start(config: &ClusterConfig) -> error::Result<Option<mpsc::Receiver<Readings>>> {
    let mut services = BTreeMap::new();
    for service in &config.services {
        let ports = ServicePorts::of(config, service);
        if ports.is_some() || service.balance == Balance::Load || service.load_signal.is_some() {
            services.insert(service.name.clone(), ports);
        }
    }
    if services.is_empty() {
        return Ok(None);
    }

    let (sender, readings) = mpsc::channel(1);
    let measure = move || {
        let mut meter = Meter {
            services: services.clone(),
            ..Meter::default()
        };

        while !sender.is_closed() {
            let _ = sender.try_send(meter.read());
            sleep(READING_INTERVAL);
        }
    };
    thread("load", || crate::util::panics::restart_on_panic(measure))?;
    Ok(Some(readings))
}

#[derive(Default)]
struct Meter {
    services: BTreeMap<String, Option<ServicePorts>>,
    sockets: BTreeMap<Protocol, OverflowMeter>,
    last_drop: Option<Instant>,
    /// The packet counters at the previous reading, if they were read.
    packets: BTreeMap<String, PacketCounts>,
}

impl Meter {
    fn read(&mut self) -> Readings {
        let result = self.read_sockets();
        let mut readings = Readings::new();
        for (service, ports) in &self.services {
            let reading = match (ports, &result) {
                (None, _) => Err(SignalError::NoPorts),
                (_, Err(error)) => Err(SignalError::Unreadable(error.to_string())),
                (Some(ports), Ok(())) => self.count_drops(ports),
            };
            readings.insert(service.clone(), reading);
        }

        if readings
            .values()
            .flatten()
            .any(|reading| reading.dropped > 0)
        {
            self.last_drop = Some(Instant::now());
        }
        self.add_accepted_packets(&mut readings);
        readings
    }

    fn read_sockets(&mut self) -> io::Result<()> {
        let services = self.services.values().flatten();
        let protocols: BTreeSet<&Protocol> = services.flat_map(|ports| &ports.protocols).collect();

        for &protocol in protocols {
            let meter = self.sockets.entry(protocol);
            meter
                .or_insert_with(|| OverflowMeter::new(protocol))
                .read()?;
        }
        Ok(())
    }

    fn count_drops(&self, ports: &ServicePorts) -> Result<SocketReading, SignalError> {
        let overflow = |protocol| self.sockets.get(&protocol)?.overflow_of(ports);
        match (overflow(Protocol::Udp), overflow(Protocol::Tcp)) {
            (None, None) => Err(SignalError::NoSockets),
            (udp, tcp) => Ok(SocketReading {
                dropped: udp.map_or(0, |udp| udp.packets),
                accepted: None,
                has_listen_overflow: tcp.is_some_and(|tcp| tcp.has_backlog),
            }),
        }
    }

    fn add_accepted_packets(&mut self, readings: &mut Readings) {
        let packets = self.count_packets().unwrap_or_default();
        for (service, current) in &packets {
            if let Some(Ok(reading)) = readings.get_mut(service)
                && let Some(previous) = self.packets.get(service)
            {
                reading.accepted = current.accepted.checked_sub(previous.accepted);
            }
        }
        self.packets = packets;
    }

    fn count_packets(&self) -> Option<BTreeMap<String, PacketCounts>> {
        if self.last_drop?.elapsed() > COUNTING_PERIOD {
            return None;
        }

        with_kept_socket(Netfilter::packet_counts).ok()
    }
}
