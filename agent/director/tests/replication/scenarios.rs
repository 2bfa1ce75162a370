//! Single situations, each with two directors and with four.

use std::time::Duration;

use onemac_director::replication::IDLE_TIMEOUT;
use onemac_director::replication::briefing::MAX_WAIT;

use crate::director::Design::{Current, Unacknowledged};
use crate::director::LIMITS;
use crate::kernel::{CAPACITY, Client, Socket};
use crate::promises::REPORT_TIME;
use crate::world::{CATCHING_UP, STEP, World};

const MINUTE: Duration = Duration::from_mins(1);
/// A client whose server differs after a change of the weights.
const PROXY: Client = Client(2);

fn sockets() -> impl Iterator<Item = Socket> {
    (0..60).map(|client| (Client(client), 1))
}

impl World {
    fn open_all(&mut self) {
        sockets().for_each(|socket| self.open(socket));
        self.wait(REPORT_TIME);
    }

    fn talk_on_all(&mut self) {
        for socket in sockets() {
            self.talk(socket);
        }
    }

    fn visit(&mut self) {
        for socket in sockets() {
            self.open(socket);
            self.close(socket);
        }
        self.wait(REPORT_TIME);
    }

    fn deploy(&mut self) {
        self.change_weights();
        self.wait(REPORT_TIME);
    }

    fn reboot(&mut self, index: usize) {
        self.unplug(index);
        self.wait(REPORT_TIME);
        self.boot(index);
        self.wait(REPORT_TIME);
    }

    fn drain_in_turn(&mut self, clients: impl Fn(&mut World)) {
        for index in 0..self.directors.len() {
            self.directors[index].is_drained = true;
            self.step();
            clients(self);
            self.directors[index].is_drained = false;
        }
    }

    fn assert_unharmed(&self) {
        assert_eq!(self.promises.violations.first(), None);
        assert!(self.promises.checked_moves > 0);
    }
}

/// Runs a scenario, with unacknowledged reports as the control that must fail.
fn assert_cured(persistence: Option<Duration>, scenario: impl Fn(&mut World)) {
    for count in [2, 4] {
        let mut control = World::new(0, &vec![Unacknowledged; count], persistence);
        scenario(&mut control);
        assert!(
            !control.promises.violations.is_empty(),
            "the control has passed"
        );

        let mut world = World::new(0, &vec![Current; count], persistence);
        scenario(&mut world);
        world.assert_unharmed();
        assert!(
            !world
                .directors
                .iter()
                .any(|director| director.is_overflowing())
        );
    }
}

#[test]
fn persistent_client_is_not_sent_back() {
    assert_cured(Some(30 * MINUTE), |world| {
        for failed in [None, Some(0), None] {
            world.set_failed_server(failed);
            world.wait(REPORT_TIME);
            world.visit();
        }
        world.drain_in_turn(World::visit);
    });
}

#[test]
fn short_persistence_is_renewed() {
    assert_cured(Some(3 * REPORT_TIME), |world| {
        world.visit();
        world.change_weights();
        (0..4).for_each(|_| world.visit());
        world.unplug(0);
        world.visit();
    });
}

#[test]
fn idle_connections_survive_rolling_reboots() {
    assert_cured(None, |world| {
        world.open_all();
        world.deploy();
        (0..world.directors.len()).for_each(|index| world.reboot(index));
        world.talk_on_all();
    });
}

#[test]
fn reused_port_gets_its_new_server() {
    assert_cured(None, |world| {
        world.visit();
        world.deploy();
        world.open_all();
        world.drain_in_turn(World::talk_on_all);
    });
}

#[test]
fn former_owner_forgets_a_reused_port() {
    assert_cured(None, |world| {
        world.open_all();
        world.directors[0].is_drained = true;
        world.deploy();
        world.open_all();
        world.directors[0].is_drained = false;
        world.step();
        world.talk_on_all();
    });
}

#[test]
fn closed_connections_make_room_for_open_and_half_closed_ones() {
    assert_cured(None, |world| {
        let download = (PROXY, 2);
        for port in 10..10 + 2 * CAPACITY as u16 {
            world.open((PROXY, port));
            world.close((PROXY, port));
        }
        world.deploy();

        world.open(download);
        world.close(download);
        world.open_all();
        world.deploy();
        world.acknowledge(download);
        world.wait(REPORT_TIME);

        world.drain_in_turn(|world| {
            world.talk_on_all();
            world.acknowledge(download);
        });
    });
}

#[test]
fn ipv6_exceptions_outlast_a_restart() {
    assert_cured(None, |world| {
        world.open_all();
        world.deploy();
        for director in &mut world.directors {
            director.restart(director.design);
        }

        world.unplug(0);
        world.talk_on_all();
        world.reboot(0);
        world.talk_on_all();
    });
}

#[test]
fn ipv6_exceptions_last_for_hours() {
    assert_cured(None, |world| {
        world.open_all();
        world.deploy();
        for _ in 0..8 {
            world.wait(IDLE_TIMEOUT - MINUTE);
            world.talk_on_all();
        }
        world.drain_in_turn(World::talk_on_all);
    });
}

#[test]
fn director_waits_when_its_cable_returns() {
    assert_cured(None, |world| {
        world.unplug(0);
        world.deploy();
        world.open_all();

        world.plug_in(0);
        let deadline = world.now + CATCHING_UP + MAX_WAIT / 2;
        while !world.owners.contains(&0) {
            assert!(world.now < deadline, "the briefing has not ended the wait");
            world.step();
        }
        world.talk_on_all();
    });
}

#[test]
fn half_closed_connections_survive_several_moves() {
    let mut world = World::new(0, &[Current; 2], None);
    world.open_all();
    world.deploy();
    for socket in sockets() {
        world.close(socket);
    }

    world.drain_in_turn(|world| {
        for _ in 0..10 {
            world.wait(REPORT_TIME);
            for socket in sockets() {
                world.acknowledge(socket);
            }
        }
    });
    world.assert_unharmed();
}

#[test]
fn records_of_a_lost_director_outlast_restarts() {
    for (design, restarted) in [(Current, 1), (Current, 2), (Unacknowledged, 2)] {
        let mut world = World::new(0, &[design; 3], Some(30 * MINUTE));
        world.open_all();
        world.deploy();
        world.unplug(2);

        for director in &mut world.directors[..restarted] {
            director.restart(Current);
        }
        world.wait(REPORT_TIME);

        world.drain_in_turn(World::talk_on_all);
        world.assert_unharmed();
    }
}

#[test]
fn peer_gets_all_records_once_it_is_known_to_replicate() {
    let mut world = World::new(0, &[Current, Unacknowledged, Current], Some(30 * MINUTE));
    world.directors[1].is_drained = true;
    world.step();
    world.open_all();
    world.deploy();

    // The incarnation stays the same.
    world.directors[1].restart(Current);
    world.wait(REPORT_TIME);
    world.directors[1].is_drained = false;

    world.drain_in_turn(World::talk_on_all);
    world.drain_in_turn(World::visit);
    world.assert_unharmed();
}

#[test]
fn overflow_is_reported_until_there_is_room() {
    let mut world = World::new(0, &[Current; 2], None);
    let has_warning = |world: &World| {
        world
            .directors
            .iter()
            .any(|director| director.is_overflowing())
    };
    for port in 0..=LIMITS.own as u16 {
        world.open((PROXY, 1 + port));
    }
    world.deploy();
    for _ in 0..5 {
        assert!(has_warning(&world));
        world.wait(MINUTE);
    }

    world.close((PROXY, 1));
    world.wait(2 * MINUTE + STEP);
    assert!(!has_warning(&world));
}

#[test]
fn idle_exceptions_cause_no_messages() {
    let mut world = World::new(0, &[Current; 3], Some(5 * MINUTE));
    world.open_all();
    world.deploy();

    let sent = world.datagrams_sent;
    world.wait(2 * IDLE_TIMEOUT);
    assert_eq!(world.datagrams_sent, sent);
}
