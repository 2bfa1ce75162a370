//! Runs the trackers of several hosts on a virtual clock.

use super::zone::{MAX_FORMER, MAX_HAD, REPORT_LIFETIME};
use super::*;

const LAG_S: u64 = MAX_LAG.as_secs();
/// Interval between gossip rounds.
const ROUND_S: u64 = 5;
/// Time until a host's report has reached a peer, and the peer's answer has come back.
const ROUND_TRIP_S: u64 = 2 * ROUND_S + 2;
const HOUR_S: u64 = 3600;

fn id(service: &str) -> ZoneId {
    ZoneId {
        service: service.into(),
        zone: "example.org".into(),
    }
}

fn version(serial: u32) -> Version {
    signed(serial, 0)
}

fn signed(serial: u32, digest: u32) -> Version {
    let digest = Some(digest);
    Version { serial, digest }
}

struct Host {
    tracker: ZoneTracker,
    /// What its server answers.
    served: Option<Version>,
    check_interval_s: u64,
    /// Whether its peers get its reports.
    is_heard: bool,
    gossiped: Vec<ZoneReport>,
}

struct Cluster {
    now_s: u64,
    id: ZoneId,
    hosts: Vec<Host>,
}

impl Cluster {
    /// Returns hosts that have served these serials for an hour.
    fn new(serials: &[u32]) -> Self {
        let hosts = serials.iter().map(|serial| Host {
            tracker: ZoneTracker::default(),
            served: Some(version(*serial)),
            check_interval_s: 1,
            is_heard: true,
            gossiped: Vec::new(),
        });
        let mut cluster = Cluster {
            now_s: 0,
            id: id("dns"),
            hosts: hosts.collect(),
        };

        cluster.reload("dns");
        cluster.run_without_warning(HOUR_S);
        cluster
    }

    /// Returns a pair whose host 1 is behind.
    fn with_warning() -> Self {
        let mut cluster = Cluster::new(&[1, 1]);
        cluster.serve(0, 2);
        cluster.run(LAG_S + ROUND_TRIP_S);
        assert_eq!(cluster.behind(), [1]);
        cluster
    }

    fn now(&self) -> Time {
        Time::from_millis(self.now_s * 1000)
    }

    fn serve(&mut self, host: usize, serial: u32) {
        self.hosts[host].served = Some(version(serial));
    }

    fn reload(&mut self, service: &str) {
        self.id = id(service);
        for host in &mut self.hosts {
            host.tracker.reconfigure([id(service)]);
        }
    }

    fn reboot(&mut self, host: usize) {
        self.hosts[host].tracker = ZoneTracker::default();
        self.hosts[host].tracker.reconfigure([self.id.clone()]);
        self.hosts[host].gossiped.clear();
    }

    fn step(&mut self) {
        self.now_s += 1;
        let now = self.now();

        for me in 0..self.hosts.len() {
            let peers = self.reports_for(me);
            let host = &mut self.hosts[me];
            if self.now_s.is_multiple_of(host.check_interval_s) {
                host.tracker.record_check(now, &self.id, host.served);
            }
            host.tracker.record_peers(now, &peers);
        }

        if self.now_s.is_multiple_of(ROUND_S) {
            for host in &mut self.hosts {
                host.gossiped = host.tracker.reports(now);
                host.gossiped.retain(|_| host.is_heard);
            }
        }
    }

    fn reports_for(&self, me: usize) -> PeerReports {
        let hosts = self.hosts.iter().enumerate();
        hosts
            .filter(|(number, _)| *number != me)
            .map(|(number, host)| (format!("h{number}"), host.gossiped.clone()))
            .collect()
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.step();
        }
    }

    #[track_caller]
    fn run_with_behind(&mut self, seconds: u64, expected: &[usize]) {
        for second in 0..seconds {
            self.step();
            assert_eq!(self.behind(), expected, "after {second} s");
        }
    }

    #[track_caller]
    fn run_without_warning(&mut self, seconds: u64) {
        self.run_with_behind(seconds, &[]);
    }

    /// Checks that a host gets the full time to catch up, and is then reported.
    #[track_caller]
    fn expect_warning_after_lag(&mut self, host: usize) {
        self.run_without_warning(LAG_S);
        self.run(ROUND_TRIP_S);
        assert_eq!(self.behind(), [host]);
    }

    fn newer_peer_of(&self, host: usize) -> Option<NewerPeer> {
        self.hosts[host].tracker.reports(self.now()).pop()?.behind
    }

    fn behind(&self) -> Vec<usize> {
        let hosts = 0..self.hosts.len();
        hosts
            .filter(|host| self.newer_peer_of(*host).is_some())
            .collect()
    }
}

#[test]
fn serial_arithmetic_wraps() {
    assert!(is_newer(2, 1) && !is_newer(1, 2) && !is_newer(1, 1));
    assert!(is_newer(0, u32::MAX) && !is_newer(u32::MAX, 0));
    assert!(is_newer((1 << 31) - 1, 0));
    assert!(!is_newer(1 << 31, 0) && !is_newer(0, 1 << 31));
}

#[test]
fn missed_update_is_reported_until_the_host_catches_up() {
    let mut cluster = Cluster::new(&[u32::MAX; 3]);
    cluster.serve(0, 3);
    cluster.serve(1, 3);
    cluster.expect_warning_after_lag(2);

    let newer = cluster.newer_peer_of(2).unwrap();
    assert_eq!((newer.host.as_str(), newer.serial), ("h0", 3));

    cluster.serve(2, 3);
    cluster.run_without_warning(HOUR_S);
}

#[test]
fn hosts_that_never_had_the_same_serial_are_not_compared() {
    let mut cluster = Cluster::new(&[100, 200]);
    cluster.serve(0, 300);
    cluster.run_without_warning(HOUR_S);
}

#[test]
fn hosts_that_number_a_common_version_differently_are_not_compared() {
    let mut cluster = Cluster::new(&[1, 1]);
    cluster.serve(0, 1_700_000_005);
    cluster.serve(1, 1_700_000_007);
    cluster.run_without_warning(HOUR_S);
}

#[test]
fn independent_signers_may_pass_through_the_same_serials() {
    let mut cluster = Cluster::new(&[1, 1]);
    cluster.hosts[0].served = Some(signed(2, 10));
    cluster.hosts[1].served = Some(signed(2, 11));
    cluster.run_without_warning(HOUR_S);

    cluster.hosts[0].served = Some(signed(3, 12));
    cluster.run_without_warning(HOUR_S);
}

/// Lets two servers with these serials sign each response anew.
fn run_online_signers(cluster: &mut Cluster, serials: [u32; 2], seconds: u64) {
    for _ in 0..seconds {
        let digest = u32::try_from(2 * cluster.now_s).unwrap();
        cluster.hosts[0].served = Some(signed(serials[0], digest));
        cluster.hosts[1].served = Some(signed(serials[1], digest + 1));
        cluster.step();
    }
}

#[test]
fn online_signers_are_compared_by_serial() {
    let mut cluster = Cluster::new(&[1, 1]);
    run_online_signers(&mut cluster, [2, 2], HOUR_S);
    run_online_signers(&mut cluster, [3, 2], LAG_S);
    assert!(cluster.behind().is_empty());

    run_online_signers(&mut cluster, [3, 2], ROUND_TRIP_S);
    assert_eq!(cluster.behind(), [1]);
}

#[test]
fn online_signer_keeps_its_report() {
    let mut cluster = Cluster::new(&[1, 1]);
    run_online_signers(&mut cluster, [2, 2], 2 * ROUND_TRIP_S);
    let report = cluster.hosts[0].gossiped.clone();

    run_online_signers(&mut cluster, [2, 2], ROUND_TRIP_S);
    assert_eq!(cluster.hosts[0].gossiped, report);
}

#[test]
fn warning_survives_new_signatures_under_the_same_serial() {
    let mut cluster = Cluster::with_warning();
    cluster.hosts[1].served = Some(signed(1, 99));
    cluster.run_with_behind(HOUR_S, &[1]);
}

#[test]
fn host_that_trails_a_busy_zone_is_not_behind() {
    let mut cluster = Cluster::new(&[1, 1]);
    for serial in 2..2000 {
        cluster.serve(0, serial);
        cluster.serve(1, serial.saturating_sub(20).max(1));
        cluster.run_without_warning(3);
    }
}

#[test]
fn host_that_stops_following_a_busy_zone_is_behind() {
    let mut cluster = Cluster::new(&[1, 1]);
    for serial in 2..2000 {
        cluster.serve(0, serial);
        // No gossip round shows both hosts with serial 102.
        cluster.serve(1, (serial - 1).min(102));
        cluster.run(1);
    }
    assert_eq!(cluster.behind(), [1]);
}

#[test]
fn rare_check_does_not_make_a_host_behind() {
    let mut cluster = Cluster::new(&[1, 1]);
    cluster.hosts[1].check_interval_s = HOUR_S;
    cluster.serve(0, 2);
    cluster.serve(1, 2);
    cluster.run_without_warning(2 * HOUR_S);
}

#[test]
fn peer_without_reports_is_not_compared() {
    let mut cluster = Cluster::new(&[1, 1]);
    cluster.hosts[0].is_heard = false;
    cluster.run(ROUND_S);
    cluster.serve(0, 2);
    cluster.run_without_warning(HOUR_S);
}

#[test]
fn warning_ends_when_the_newer_peer_is_gone() {
    let mut cluster = Cluster::with_warning();
    cluster.hosts[0].is_heard = false;
    cluster.run(ROUND_S + REPORT_LIFETIME.as_secs());
    cluster.run_without_warning(HOUR_S);
}

#[test]
fn server_that_returns_from_an_outage_gets_time_to_catch_up() {
    let mut cluster = Cluster::new(&[1, 1]);
    cluster.hosts[1].served = None;
    cluster.serve(0, 2);
    cluster.run_without_warning(HOUR_S);
    assert_eq!(cluster.hosts[1].gossiped, []);

    cluster.serve(1, 1);
    cluster.expect_warning_after_lag(1);
}

#[test]
fn warning_survives_a_failed_check() {
    let mut cluster = Cluster::with_warning();
    cluster.hosts[1].served = None;
    cluster.run_with_behind(1, &[1]);

    cluster.serve(1, 1);
    cluster.run_with_behind(60, &[1]);
}

#[test]
fn warning_survives_a_restart_of_all_agents() {
    let mut cluster = Cluster::with_warning();
    for host in &mut cluster.hosts {
        let saved = serde_json::to_string(&host.tracker).unwrap();
        host.tracker = serde_json::from_str(&saved).unwrap();
        host.gossiped.clear();
    }
    cluster.now_s += 20;
    cluster.run_with_behind(HOUR_S, &[1]);
}

#[test]
fn warning_survives_a_reload_that_renames_the_service() {
    let mut cluster = Cluster::with_warning();
    cluster.reload("dns");
    cluster.run_with_behind(60, &[1]);

    cluster.reload("renamed");
    cluster.run_with_behind(HOUR_S, &[1]);
}

#[test]
fn warning_survives_a_reboot_of_the_newer_peer() {
    let mut cluster = Cluster::with_warning();
    cluster.reboot(0);
    cluster.run_with_behind(HOUR_S, &[1]);
}

#[test]
fn warning_returns_after_a_reboot_however_often_the_zone_has_changed() {
    let mut cluster = Cluster::with_warning();
    cluster.hosts[1].is_heard = false;
    for serial in 3..3 * MAX_FORMER as u32 {
        cluster.serve(0, serial);
        cluster.run(1);
    }

    cluster.reboot(1);
    cluster.hosts[1].is_heard = true;
    cluster.expect_warning_after_lag(1);
}

#[test]
fn history_does_not_grow() {
    let mut cluster = Cluster::new(&[1, 1]);
    let mut size_after = |serials: std::ops::Range<u32>| {
        for serial in serials {
            cluster.serve(0, serial);
            cluster.run(1);
        }
        serde_json::to_vec(&cluster.hosts[0].tracker).unwrap().len()
    };
    assert_eq!(size_after(1000..2000), size_after(2000..4000));
}

#[test]
fn largest_report_has_less_than_32_kib() {
    let largest = signed(u32::MAX, u32::MAX);
    let mut tracker = ZoneTracker::default();
    let ids = (0..2 * MAX_ZONES).map(|number| ZoneId {
        service: format!("{number:032}"),
        zone: "x".repeat(253),
    });
    tracker.reconfigure(ids.clone());
    for id in ids {
        tracker.record_check(Time(0), &id, Some(largest));
    }

    let mut reports = tracker.reports(Time(0));
    for report in &mut reports {
        report.had = vec![largest; MAX_HAD];
        report.behind = Some(NewerPeer {
            host: "x".repeat(63),
            serial: u32::MAX,
        });
    }
    assert_eq!(reports.len(), MAX_ZONES);
    assert!(serde_json::to_vec(&reports).unwrap().len() < 32 << 10);
}

#[test]
fn report_keeps_its_encoding() {
    let mut cluster = Cluster::with_warning();
    cluster.run(ROUND_S);
    let encoded = |host: usize| serde_json::to_string(&cluster.hosts[host].gossiped).unwrap();

    let start = r#"[{"service":"dns","zone":"example.org","version":{"serial":"#;
    let newer = r#"2,"digest":0},"had":[{"serial":1,"digest":0}]}]"#;
    let older = r#"1,"digest":0},"behind":{"host":"h0","serial":2}}]"#;
    assert_eq!(encoded(0), format!("{start}{newer}"));
    assert_eq!(encoded(1), format!("{start}{older}"));
}
