use std::collections::BTreeMap;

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
        elsewhere: BTreeSet::new(),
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
    assert!(state.change(all, BTreeSet::new()));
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
    assert!(state.change(service(&[1, 2]), BTreeSet::new()));
    // Exceed a kernel limit to provoke a rejection.
    let many: BTreeSet<(IpAddr, u16)> = (0..=MAX_REMOTE_CONNECTIONS as u32)
        .map(|n| (IpAddr::from((0x0a00_0000 + n).to_be_bytes()), 4000))
        .collect();
    assert!(!state.change(service(&[1]), many.clone()));
    let again = state.change(service(&[1]), many);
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

/// Creates the thread's state in a new network namespace.
fn opened(wanted: DesiredState) -> State {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
    for command in ["link add eth0 type veth peer name eth1", "link set eth0 up"] {
        let done = std::process::Command::new("ip")
            .args(command.split(' '))
            .status();
        assert!(done.unwrap().success(), "ip {command}");
    }
    // The requests that the thread sends to itself are not needed here.
    let (requests, _) = mpsc::channel();
    State::open(
        wanted,
        false,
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
