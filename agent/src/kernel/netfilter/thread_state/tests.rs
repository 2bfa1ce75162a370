use std::collections::BTreeMap;

use super::list_reader::read_entries;
use super::list_steps::tests::{entries, lists, services};
use super::list_steps::{Entries, STEP_LEN};
use super::*;
use onemac_rules::MacAddr;

/// Only the last of several real server updates is applied, unless a slice change comes between
/// them.
#[test]
fn later_real_server_update_supersedes_earlier_one() {
    let forward = || Request::Forward(Vec::new());
    let renewed = || Request::Renewed;
    let change = || Request::Change {
        change: 1,
        services: Vec::new(),
        lists: SuccessorLists::new(),
    };
    assert!(is_forward_superseded(&[renewed(), forward()].into()));
    assert!(!is_forward_superseded(&[renewed()].into()));
    assert!(!is_forward_superseded(&[change(), forward()].into()));
}

/// Simulates a host that has just become the last survivor and takes over all slices of all
/// services.
#[test]
#[ignore = "needs root"]
fn lease_is_renewed_during_large_change() {
    let slices = || (0..4096).map(|slice| (slice, SliceState::Own)).collect();
    let service = |n: u16, slices| Service {
        ports: Some(vec![(onemac_rules::Protocol::Tcp, (1000 + n).into())]),
        slices,
        ..Service::catch_all(&format!("s{n}"), true)
    };
    let rest = || Service::catch_all("default", true);
    let services: Vec<Service> = (0..8)
        .map(|n| service(n, BTreeMap::new()))
        .chain([rest()])
        .collect();
    let mut state = opened(DesiredState {
        slices: 4096,
        services,
        ..wanted()
    });
    let (keeper, renewed) = (state.lease.clone(), state.shared.renewed.clone());
    let (done, ended) = mpsc::channel::<()>();
    let renewing = std::thread::spawn(move || {
        let mut renewals = 0;
        while ended.try_recv() == Err(mpsc::TryRecvError::Empty) {
            keeper.set_deadline(Some(clock::now() + Duration::from_mins(1)));
            keeper.flush().unwrap();
            renewals += u32::from(renewed.swap(0, Ordering::AcqRel) > 0);
            // Sleep so that the higher-priority lease thread does not starve the thread that
            // changes the slices.
            std::thread::sleep(Duration::from_millis(10));
        }
        renewals
    });
    let all = (0..8)
        .map(|n| service(n, slices()))
        .chain([rest()])
        .collect();
    assert!(state.change(all, SuccessorLists::new()));
    drop(done);
    let renewals = renewing.join().unwrap();
    assert!(renewals > 3, "{renewals} renewals");
}

/// Retrying a change that the kernel rejected must not falsely report success, even after a
/// reinstallation.
#[test]
#[ignore = "needs root"]
fn retrying_rejected_change_does_not_report_false_success() {
    let service = |own: &[u32]| {
        let mut service = Service::catch_all("default", true);
        service.slices = own.iter().map(|&slice| (slice, SliceState::Own)).collect();
        vec![service]
    };
    let mut state = opened(DesiredState {
        services: service(&[]),
        ..wanted()
    });
    state
        .lease
        .set_deadline(Some(clock::now() + Duration::from_mins(1)));
    assert!(state.change(service(&[1, 2]), SuccessorLists::new()));
    // Another kind of service needs an installation, which fails without the interface.
    let mut untracked = service(&[1]);
    untracked[0].tracked = false;
    state.wanted.interface = "missing0".into();
    assert!(!state.change(untracked.clone(), SuccessorLists::new()));
    let again = state.change(untracked, SuccessorLists::new());
    let held = state.rules.read_back().unwrap().unwrap().services["default"].clone();
    assert!(
        !again || held.len() == 1,
        "said to be done, and the kernel has {held:?}"
    );
}

/// The installation commits the lease that it has read before the revocation.
#[test]
#[ignore = "needs root"]
fn lease_that_is_revoked_during_an_installation_stays_revoked() {
    let mut state = opened(wanted());
    let lease = state.lease.clone();
    lease.set_deadline(Some(clock::now() + Duration::from_mins(1)));
    lease.flush().unwrap();

    let is_installed = state.install_with(|rules, ruleset| {
        lease.set_deadline(None);
        lease.flush().unwrap();
        rules.install_in_batches(ruleset)
    });
    assert!(is_installed);

    lease.flush().unwrap();
    assert_eq!(state.rules.lease_left().unwrap(), None);
}

/// The lease thread begins by ending a lease that does not exist.
#[test]
#[ignore = "needs root"]
fn cold_start_does_not_compare_the_rules_again() {
    let mut state = opened(wanted());
    state.lease.flush().unwrap();

    state.check();
    assert_eq!(state.comparison_due, Time::default(), "they were compared");
    assert!(!state.shared.has_foreign_commit.load(Ordering::Acquire));
}

/// Each commit queues another check, so the thread would never rest.
#[test]
#[ignore = "needs root"]
fn retry_of_a_refused_installation_commits_nothing() {
    let mut state = opened(wanted());
    state.wanted.interface = "missing0".into();
    assert!(!state.install());
    state.lease.flush().unwrap();

    let generation = state.rules.generation().unwrap();
    state.check();
    assert_eq!(state.rules.generation().unwrap(), generation);
}

/// The number of entries in the first slice's list.
const LONG_LIST: u32 = 3 * STEP_LEN as u32 + 1;

#[test]
#[ignore = "needs root"]
fn long_list_enters_and_leaves_the_kernel_in_steps() {
    let mut state = opened_with_lease();
    assert!(state.change(services(), lists([0..LONG_LIST, 0..0])));
    for step in 1..=3 {
        assert_eq!(kernel_entries(&mut state).len(), step * STEP_LEN);
        assert_eq!(first_slice(&mut state), SliceState::Shared);
        state.take_step();
    }
    assert_eq!(kernel_entries(&mut state), entries(0..LONG_LIST));
    assert_eq!(first_slice(&mut state), SliceState::Successor);

    assert!(state.change(services(), SuccessorLists::new()));
    assert_eq!(first_slice(&mut state), SliceState::Shared);
    state.handle_renewal();
    for step in 0..=3 {
        let left = LONG_LIST as usize - step * STEP_LEN;
        assert_eq!(kernel_entries(&mut state).len(), left);
        state.take_step();
    }
    assert_eq!(kernel_entries(&mut state), entries(0..0));
}

#[test]
#[ignore = "needs root"]
fn start_leaves_the_previous_lists_until_after_a_renewal() {
    let previous = opened_with_long_list();
    let mut state = started(previous.wanted.clone(), Start::TakeOver);
    assert_eq!(first_slice(&mut state), SliceState::Shared);
    assert_eq!(state.lists.installed(), None);
    assert_eq!(kernel_entries(&mut state), entries(0..LONG_LIST));

    // The first renewal leads to the reading, and the second to the removal.
    state.handle_renewal();
    finish_reading(&mut state);
    state.handle_renewal();
    assert_eq!(finish_steps(&mut state), 4);
    assert_eq!(kernel_entries(&mut state), entries(0..0));
}

#[test]
#[ignore = "needs root"]
fn list_is_restored_before_its_slice_resets_again() {
    for command in ["flush ruleset", "flush set netdev onemac elsewhere4"] {
        let mut state = opened_with_long_list();
        let status = std::process::Command::new("nft").arg(command).status();
        assert!(status.unwrap().success());

        state.check();
        finish_reading(&mut state);
        assert_eq!(state.repairs, 1, "{command}");
        assert_eq!(first_slice(&mut state), SliceState::Shared);

        state.handle_renewal();
        finish_reading(&mut state);
        assert_eq!(finish_steps(&mut state), 3);
        assert_eq!(kernel_entries(&mut state), entries(0..LONG_LIST));
        assert_eq!(first_slice(&mut state), SliceState::Successor);
    }
}

#[test]
#[ignore = "needs root"]
fn intact_list_needs_no_repair() {
    let mut state = opened_with_long_list();
    let status = std::process::Command::new("nft")
        .arg("add table other")
        .status();
    assert!(status.unwrap().success());

    state.check();
    assert_ne!(
        state.comparison_due,
        Time::default(),
        "nothing was compared"
    );
    finish_reading(&mut state);
    assert_eq!(state.repairs, 0);
}

#[test]
#[ignore = "needs root"]
fn reload_in_place_keeps_successors() {
    let mut state = opened_with_long_list();
    let mut wanted = state.wanted.clone();
    wanted.vips.push("192.0.2.54".parse().unwrap());

    assert!(state.rebase(wanted, &Sources::default()));
    assert_eq!(first_slice(&mut state), SliceState::Successor);
    assert_eq!(kernel_entries(&mut state), entries(0..LONG_LIST));

    state.handle_renewal();
    assert!(!state.list_reader.is_busy());
}

#[test]
#[ignore = "needs root"]
fn reload_that_removes_a_set_forgets_its_entries() {
    let mut state = opened_with_long_list();
    for vip in ["2001:db8::53", "192.0.2.53"] {
        let mut wanted = state.wanted.clone();
        wanted.vips = vec![vip.parse().unwrap()];
        assert!(state.rebase(wanted, &Sources::default()));
    }
    assert_eq!(first_slice(&mut state), SliceState::Shared);

    state.handle_renewal();
    finish_reading(&mut state);
    finish_steps(&mut state);
    assert_eq!(kernel_entries(&mut state), entries(0..LONG_LIST));
    assert_eq!(first_slice(&mut state), SliceState::Successor);
}

/// The entries that the read has found differ from those that are expected when it ends.
#[test]
#[ignore = "needs root"]
fn change_during_a_read_needs_no_repair() {
    let mut state = opened_with_long_list();
    state.list_reader.request();
    state.continue_lists();

    // Give the read time to end before the change. Its outcome is not taken until the next poll.
    std::thread::sleep(Duration::from_millis(500));
    assert!(state.change(services(), lists([0..LONG_LIST + 1, 0..0])));
    assert_eq!(first_slice(&mut state), SliceState::Successor);

    finish_reading(&mut state);
    assert_eq!(state.repairs, 0);
}

fn opened_with_lease() -> State {
    let mut state = opened(DesiredState {
        services: vec![Service::catch_all("default", true)],
        ..wanted()
    });
    let until = clock::now() + Duration::from_mins(1);
    state.lease.set_deadline(Some(until));
    state.lease.flush().unwrap();
    state.handle_renewal();
    finish_reading(&mut state);
    state
}

fn opened_with_long_list() -> State {
    let mut state = opened_with_lease();
    assert!(state.change(services(), lists([0..LONG_LIST, 0..0])));
    finish_steps(&mut state);
    state
}

#[test]
#[ignore = "needs root"]
fn early_takeover_outlasts_changes_and_reloads_but_not_its_agent() {
    let services = |own: u32| {
        vec![Service {
            early: Some(EarlyTakeover::default()),
            ..Service::catch_all("default", false).owning([own])
        }]
    };
    let configured = || DesiredState {
        services: services(0),
        nameservers: ["192.0.2.53:53".parse().unwrap()].into(),
        ..wanted()
    };
    let has_in_kernel = |state: &mut State, early: &EarlyTakeover| {
        let mut expected = state.wanted.clone();
        expected.services[0].early = Some(early.clone());
        state.rules.verify(&ruleset(&expected)).unwrap().is_empty()
    };
    let early = EarlyTakeover {
        slices: [5].into(),
        closed_ports: [53].into(),
        ..EarlyTakeover::default()
    };

    let mut state = opened(configured());
    let lease_until = clock::now() + Duration::from_secs(50);
    state.lease.set_deadline(Some(lease_until));
    state.lease.flush().unwrap();

    state.set_early_takeovers([("default".into(), early.clone())].into());
    assert!(state.change(services(1), SuccessorLists::new()));
    assert!(state.rebase(configured(), &Sources::new()));
    assert!(has_in_kernel(&mut state, &early));

    drop(state);
    let mut next = started(configured(), Start::TakeOver);
    assert_eq!(next.wanted.services[0].slices, services(1)[0].slices);
    assert!(has_in_kernel(&mut next, &EarlyTakeover::default()));
}

/// Waits until the reads that are due have ended, and their outcome has been handled.
fn finish_reading(state: &mut State) {
    while state.list_reader.is_busy() {
        state.continue_lists();
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn kernel_entries(state: &mut State) -> Entries {
    read_entries(&mut state.rules).unwrap()
}

/// Takes the remaining steps, and returns their number.
fn finish_steps(state: &mut State) -> u32 {
    let mut count = 0;
    while state.lists.has_step() {
        state.take_step();
        count += 1;
    }
    count
}

/// Reads the state of the first slice from the kernel.
fn first_slice(state: &mut State) -> SliceState {
    state.rules.read_back().unwrap().unwrap().services["default"][&0]
}

/// Creates the thread's state in a new network namespace.
fn opened(wanted: DesiredState) -> State {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
    for command in ["link add eth0 type veth peer name eth1", "link set eth0 up"] {
        let done = std::process::Command::new("ip")
            .args(command.split(' '))
            .status();
        assert!(done.unwrap().success(), "ip {command}");
    }
    started(wanted, Start::Cold)
}

#[derive(Clone, Copy, PartialEq)]
enum Start {
    Cold,
    TakeOver,
}

fn started(wanted: DesiredState, start: Start) -> State {
    // The requests that the thread sends to itself are not needed here.
    let (requests, _) = mpsc::channel();
    State::open(
        wanted,
        start == Start::TakeOver,
        Shared::default(),
        XdpFilter::default(),
        requests,
    )
    .unwrap()
    .0
}

fn wanted() -> DesiredState {
    DesiredState {
        interface: "eth0".into(),
        interface_mac: MacAddr([2, 0, 0, 0, 0, 1]),
        table: onemac_rules::TABLE,
        indexes: Default::default(),
        prefixes: Default::default(),
        macvlan: "onemac0".into(),
        second_mask: false,
        has_former_maps: false,
        forwarding_guard: Default::default(),
        cluster_mac: MacAddr([2, 0xbf, 192, 0, 2, 53]),
        vips: vec!["192.0.2.53".parse().unwrap()],
        router: false,
        slices: 16,
        seed: 1,
        services: Vec::new(),
        addresses: Vec::new(),
        forwards: Vec::new(),
        connections: 0,
        gateway: None,
        serves_directors: false,
        test_clients: Default::default(),
        remote_connections: BTreeSet::new(),
        just_moved: false,
        nameservers: Default::default(),
        compared: Vec::new(),
        watched: Default::default(),
        has_local_dnat: false,
        host_firewall: Default::default(),
        is_network_routed: false,
        counts_reverse_path_failures: false,
        internal_interfaces: Default::default(),
        gossip: None,
        probes: None,
        lease: None,
        longest_lease: Duration::from_mins(1),
        token: Token::default(),
    }
}
