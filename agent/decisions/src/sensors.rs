//! What an [agent](crate::agent::Agent) reads from its host while it is polled.

use std::ops::DerefMut;

use onemac_core::time::Time;

use crate::arp_budget::ArpBudget;
use crate::delivery::{Evidence, Reception, WantedEvidence};
use crate::reachability::Routers;
use crate::reachability::neighbours::Neighbourhood;
use crate::relay::ResponderState;
use crate::resolution::{Interface, Reply};

/// The sockets and counters of the probes and of relay mode. The agent reads each of them only when
/// it needs it, and no method may block.
pub trait Sensors {
    /// Returns the state of the service interface, after opening its sockets for ARP and neighbour
    /// discovery if necessary.
    fn interface(&mut self) -> Interface;

    /// Returns the ARP replies and neighbour advertisements that have arrived since the last call.
    /// A request whose reply is not among them may count as lost.
    fn neighbour_replies(&mut self) -> Vec<Reply>;

    /// Returns the host's ARP budget, which the driver's own frames may use too.
    fn arp_budget(&mut self) -> impl DerefMut<Target = ArpBudget>;

    /// Returns the delivery probes and relay test packets that have arrived since the last call.
    fn reception(&mut self, now: Time) -> Reception;

    /// Starts or stops collecting evidence about missing delivery probes, and returns what there is
    /// so far.
    fn evidence(&mut self, now: Time, wanted: WantedEvidence) -> Evidence;

    /// Returns what the routing table says about this host's routers.
    fn routers(&mut self) -> Routers;

    /// Starts or continues to watch for the frames of other machines, and returns what is new.
    /// `peers` has the MAC addresses of the other hosts. It is only called in relay mode.
    fn watch_neighbours(&mut self, now: Time, peers: &[[u8; 6]]) -> Neighbourhood;

    /// Ends what [`Self::watch_neighbours`] has started, which costs CPU time for every frame.
    fn stop_watching_neighbours(&mut self);

    /// Returns whether the driver can answer for VIPs. It is only called in relay mode.
    fn responder(&mut self) -> ResponderState;
}

/// The sensors of a host that cannot open any of those sockets, for tests of the rest of an agent.
#[derive(Debug, Default)]
pub struct NoSockets(ArpBudget);

impl Sensors for NoSockets {
    fn interface(&mut self) -> Interface {
        Interface::closed()
    }

    fn neighbour_replies(&mut self) -> Vec<Reply> {
        Vec::new()
    }

    fn arp_budget(&mut self) -> impl DerefMut<Target = ArpBudget> {
        &mut self.0
    }

    fn reception(&mut self, _: Time) -> Reception {
        Reception::default()
    }

    fn evidence(&mut self, _: Time, _: WantedEvidence) -> Evidence {
        Evidence::default()
    }

    fn routers(&mut self) -> Routers {
        Routers::default()
    }

    fn watch_neighbours(&mut self, _: Time, _: &[[u8; 6]]) -> Neighbourhood {
        Neighbourhood::default()
    }

    fn stop_watching_neighbours(&mut self) {}

    fn responder(&mut self) -> ResponderState {
        ResponderState::Missing
    }
}
