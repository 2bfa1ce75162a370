//! Tests which hosts stay in service when their servers are busy, slow or broken.

mod comparison;
mod random;
mod server;
mod site;

use onemac_config::{AllFailed, Balance};
use onemac_core::service::{Mode, Service};
use onemac_decisions::overload::{AFTERMATH, CRITICAL_AFTER, FIRST_TRIAL_WAIT, WARNING_READINGS};

use self::server::{CAPACITY, Excess, State};
use self::site::{FALL, RISE, SERVICE, Site};

/// The time in which every host notices that an overload has begun or ended.
const WARNING_SECONDS: u64 = WARNING_READINGS as u64 + 1;
/// The longest that a trial may take if the peers cannot carry the load.
const TRIAL_SECONDS: u64 = 6;

/// Returns a cluster with room to spare, whose second host has left because of this fault.
fn with_host_on_trial(hosts: usize, fault: State) -> Site {
    let mut site = Site::start(hosts, Excess::Queued);
    site.set_load(45);
    site.servers[1].state = fault;
    site.run(10);
    assert!(!site.serves(1), "{fault:?} on one of {hosts}");
    site
}

#[test]
fn surge_is_reported_and_moves_nothing() {
    for (excess, loss_percent) in [(Excess::Dropped, Some(67)), (Excess::Queued, None)] {
        let mut site = Site::start(2, excess);
        let moves = site.world.counts.moves;

        site.set_load(300);
        site.run(CRITICAL_AFTER.as_secs() - 1);
        let losses = site
            .loads()
            .overloaded()
            .into_iter()
            .map(|host| host.loss_percent);
        assert_eq!(Vec::from_iter(losses), [loss_percent; 2]);
        assert!(site.loads().with_room().is_empty());
        assert!(!site.loads().is_critical());

        site.run(WARNING_SECONDS);
        assert!(site.loads().is_critical());

        site.set_load(60);
        site.run(AFTERMATH.as_secs());
        assert_eq!(site.loads().overloaded(), []);
        assert_eq!(site.loads().with_room().len(), 2);
        assert!(!site.loads().is_critical());
        assert_eq!(site.world.counts.moves, moves);
    }
}

#[test]
fn one_overloaded_host_is_critical_only_with_a_large_measured_loss() {
    for (excess, load, expected) in [
        (Excess::Dropped, 125, true),
        (Excess::Dropped, 105, false),
        (Excess::Queued, 125, false),
    ] {
        let mut site = Site::start(2, excess);
        site.set_load(80);
        site.set_load_of(&site.slices_of(1), load);

        site.run(CRITICAL_AFTER.as_secs() * 3 / 2);
        assert_eq!(
            site.loads().is_critical(),
            expected,
            "{excess:?} at {load} %"
        );
    }
}

#[test]
fn broken_server_behind_a_queue_leaves_and_stays_out() {
    for hosts in [2, 4] {
        for fault in [State::SlowErrors, State::VerySlow] {
            let mut site = with_host_on_trial(hosts, fault);
            assert_eq!(site.run(70).seconds_out, 70);

            site.servers[1].state = State::Running;
            site.run(RISE);
            assert!(site.all_serve());
        }
    }
}

#[test]
fn follower_without_readings_does_not_prevent_a_trial() {
    let mut config = Site::config(2);
    config.services.push(Service {
        mode: Mode::Follows(SERVICE.into()),
        ..Service::shared("follower")
    });

    let mut site = Site::with_config(config, Excess::Queued, |_| {});
    site.set_load(45);
    site.servers[1].state = State::VerySlow;
    site.run(10);
    assert!(!site.serves(1));
}

#[test]
fn balanced_host_sheds_before_it_leaves() {
    let mut site = Site::with_service(3, Excess::Queued, |service| service.balance = Balance::Load);
    let slices = site.slices_of(1).len();
    site.set_load(50);
    site.servers[1].state = State::VerySlow;

    site.run(15);
    assert!((1..slices).contains(&site.slices_of(1).len()));
    site.run(15);
    assert!(!site.serves(1));
}

#[test]
fn server_that_passes_only_without_clients_is_damped() {
    for (excess, fault) in [
        (Excess::Dropped, State::HungThread),
        (Excess::Dropped, State::Slow),
        (Excess::Queued, State::Slow),
    ] {
        let mut site = Site::start(3, excess);
        site.set_load(60);
        site.servers[1].state = fault;
        assert!(site.run(90).failed_percent < 7.0, "{fault:?}");

        let later = site.run(120);
        assert!(
            later.departures.len() <= 2 && later.seconds_out > 100,
            "{fault:?}"
        );
    }
}

#[test]
fn needed_host_returns_and_tries_less_and_less() {
    for (hosts, excess) in [(2, Excess::Dropped), (3, Excess::Queued)] {
        let mut site = Site::start(hosts, excess);
        site.set_load(80);
        site.servers[1].state = State::VerySlow;

        let wait = FIRST_TRIAL_WAIT.as_secs();
        let outcome = site.run(5 * wait);
        let [first, second, third] = outcome.departures[..] else {
            panic!("{outcome:?}");
        };
        assert!(second - first >= wait && third - second >= 2 * wait);
        assert!(outcome.seconds_out <= 3 * (TRIAL_SECONDS + 1));
    }
}

#[test]
fn later_surge_brings_back_only_a_server_that_works() {
    for (state, returns) in [
        (State::VerySlow, true),
        (State::SlowErrors, false),
        (State::Hung, false),
        (State::Stopped, false),
        (State::WrongAnswers, false),
    ] {
        let mut site = with_host_on_trial(2, State::VerySlow);
        site.servers[1].state = state;
        site.run(70);

        site.set_load(200);
        let outcome = site.run(15);
        assert_eq!(site.serves(1), returns, "{state:?}");
        assert!(outcome.departures.is_empty(), "{state:?}");
    }
}

#[test]
fn failure_of_a_peer_ends_only_a_recent_trial() {
    for (seconds, returns) in [(5, true), (70, false)] {
        let mut site = with_host_on_trial(4, State::VerySlow);
        site.run(seconds);

        site.servers[0].state = State::Stopped;
        site.run(FALL + 1);
        assert_eq!(site.serves(1), returns, "after {seconds} s");
    }
}

#[test]
fn staggered_surge_costs_at_most_one_short_trial() {
    for excess in [Excess::Dropped, Excess::Queued] {
        for gap in [2, 4, 6, 8, 10] {
            let mut site = Site::start(3, excess);
            site.set_load(50);

            let mut seconds_out = 0;
            for slices in [0, 1, 2].map(|host| site.slices_of(host)) {
                site.set_load_of(&slices, 300);
                seconds_out += site.run(gap).seconds_out;
            }
            assert!(seconds_out <= TRIAL_SECONDS, "{excess:?}, {gap} s apart");
            assert_eq!(site.run(70).seconds_out, 0);
        }
    }
}

#[test]
fn surge_of_rejections_holds_no_host_down() {
    for hosts in [2, 3, 4] {
        let mut site = Site::start(hosts, Excess::Rejected);
        site.set_load(270);
        site.run(20);

        let surge = site.run(60);
        let departures = surge.departures.len() as u64;
        assert!(departures > 0 && surge.seconds_out < departures * RISE);

        site.set_load(20);
        site.run(RISE + 2);
        assert!(site.all_serve());
    }
}

#[test]
fn failures_on_all_hosts_waive_hold_downs_only_after_timeouts() {
    for (fault, all_failed, is_waived) in [
        (State::Hung, AllFailed::Serve, true),
        (State::Hung, AllFailed::Silent, false),
        (State::Stopped, AllFailed::Serve, false),
        (State::WrongAnswers, AllFailed::Serve, false),
    ] {
        let mut site = Site::with_service(3, Excess::Dropped, |service| {
            service.all_failed = all_failed
        });
        for host in 0..3 {
            site.servers[host].state = fault;
            site.run(FALL);
            site.servers[host].state = State::Running;
            site.run(RISE);
        }
        assert_eq!(site.serves(2), is_waived, "{fault:?}, {all_failed:?}");
    }
}

#[test]
fn hold_down_ends_only_after_timeouts_in_an_overloaded_cluster() {
    for (fault, load, is_waived) in [
        (State::Hung, 300, true),
        (State::Hung, 30, false),
        (State::Stopped, 300, false),
        (State::WrongAnswers, 300, false),
    ] {
        let mut site = Site::start(2, Excess::Dropped);
        site.set_load(load);
        site.run(WARNING_SECONDS);

        site.servers[1].state = fault;
        site.run(FALL);
        assert!(!site.serves(1));

        site.servers[1].state = State::Running;
        site.run(RISE);
        assert_eq!(site.serves(1), is_waived, "{fault:?} at {load} %");
    }
}

#[test]
fn runaway_client_comes_to_rest_and_is_suspected() {
    for balance in [Balance::Fixed, Balance::Load] {
        for (excess, slice) in [
            (Excess::Dropped, 0),
            (Excess::Dropped, 1),
            (Excess::Queued, 2),
            (Excess::Queued, 3),
        ] {
            let mut site = Site::with_service(3, excess, |service| service.balance = balance);
            site.set_load(10);
            site.demand[slice as usize] += CAPACITY * 5 / 2;
            site.run(60);

            let owner = |site: &Site| (0..3).find(|host| site.slices_of(*host).contains(&slice));
            let first_owner = owner(&site);
            for _ in 0..60 {
                site.run(2);
                assert_eq!(owner(&site), first_owner, "{balance:?}, slice {slice}");
            }
            assert!(site.loads().overloaded()[0].has_heavy_client);
        }
    }
}
