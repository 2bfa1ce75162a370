//! Counts the connections that a director's health checks and forwarding checks open to one real
//! server, which may have the rate limit of `ufw limit`.

use std::collections::BTreeSet;
use std::time::Duration;

use onemac_config::Service;
use onemac_core::health::{Pace, Rules};
use onemac_core::time::Time;
use onemac_director::pool::Key;
use onemac_director::selector::{Machines, PreviousRun, Selector};

/// What the import writes for `delay_loop 15`.
const IMPORTED: &str = "interval: 1s, healthy_interval: 15s, fall: 2, rise: 1";
const SECOND: Duration = Duration::from_secs(1);
const LIMIT_WINDOW: Duration = Duration::from_secs(30);
const LIMIT_HITS: usize = 6;

fn service(check_keys: &str, port: u16) -> Service {
    let text = format!(
        "{{ cluster: a, secret_file: s, vips: [192.0.2.25],
            hosts: [{{ name: d, gossip: '192.0.2.11:7946', interface: eth0 }}],
            services: [{{ name: web, ports: [{port}], backends: {{ method: direct,
                check: {{ type: tcp, {check_keys} }}, servers: [{{ address: 192.0.2.21 }}] }} }}] }}"
    );
    let mut config = onemac_config::parse("", &text).expect("the config is valid");
    config.services.remove(0)
}

struct Site {
    now: Time,
    selector: Selector,
    key: Key,
    pace: Pace,
    check_due: Time,
    checks: u32,
    probes: u32,

    is_listening: bool,
    has_vip: bool,
    has_limit: bool,
    hits: Vec<Time>,
}

impl Site {
    fn new(check_keys: &str) -> Self {
        let now = Time::default() + SECOND;
        let mut selector = Selector::new(PreviousRun::default(), now);
        selector.reconfigure(vec![service(check_keys, 80)], now);

        let (service, server, check) = selector.checks(now).remove(0);
        let key = server.key(service);
        let pace = Pace::remote(Rules {
            interval: check.interval,
            healthy_interval: check.healthy_interval,
            timeout: check.timeout,
            fall: check.fall,
            rise: check.rise,
        });

        Site {
            now,
            selector,
            key,
            pace,
            check_due: now,
            checks: 0,
            probes: 0,
            is_listening: true,
            has_vip: true,
            has_limit: false,
            hits: Vec::new(),
        }
    }

    /// Returns whether the server accepts a connection. The kernel counts a rejected one twice.
    fn connect(&mut self) -> bool {
        self.hits.retain(|at| self.now.since(*at) <= LIMIT_WINDOW);
        self.hits.push(self.now);

        if self.has_limit && self.hits.len() >= LIMIT_HITS {
            self.hits.push(self.now);
            return false;
        }
        self.is_listening
    }

    /// Returns in how many of these seconds the server was unhealthy.
    fn run(&mut self, seconds: u32) -> u32 {
        let mut unhealthy_seconds = 0;
        for _ in 0..seconds {
            self.check_if_due();
            self.probe_if_due();
            unhealthy_seconds += u32::from(!self.is_healthy());
            self.now = self.now + SECOND;
        }
        unhealthy_seconds
    }

    fn check_if_due(&mut self) {
        if self.now < self.check_due {
            return;
        }

        self.checks += 1;
        let has_passed = self.connect();
        self.check_due = self.now + self.pace.record(has_passed);

        let result = has_passed.then_some(()).ok_or_else(|| "refused".into());
        self.selector
            .record_check(&self.key, result, None, self.now);
    }

    fn probe_if_due(&mut self) {
        if self.selector.is_probe_due(&self.key, self.now) {
            self.probes += 1;
            let results = [(self.key.clone(), self.has_vip && self.connect())];
            self.selector.record_probe_results(&results, self.now);
        }
    }

    fn is_healthy(&mut self) -> bool {
        let machines = Machines {
            responding: &BTreeSet::from([[192, 0, 2, 21].into()]),
            silent: &BTreeSet::new(),
        };
        let selection = self.selector.evaluate(machines, self.now);
        selection.unhealthy_servers.is_empty()
    }
}

#[test]
fn healthy_server_is_probed_once_a_minute_only_with_healthy_interval() {
    for (keys, expected) in [(IMPORTED, (40, 10)), ("interval: 15s", (40, 600))] {
        let mut site = Site::new(keys);
        assert_eq!(site.run(600), 0);
        assert_eq!((site.checks, site.probes), expected, "{keys}");
    }
}

#[test]
fn rate_limited_server_returns_after_any_outage() {
    for start in (60..120).step_by(7) {
        for length in [2, 20, 45, 400] {
            let mut site = Site::new(IMPORTED);
            site.has_limit = true;
            assert_eq!(site.run(start), 0);

            site.is_listening = false;
            site.run(length);
            site.is_listening = true;

            site.run(150);
            assert_eq!(site.run(300), 0, "down at {start} s for {length} s");
        }
    }
}

#[test]
fn failed_probe_is_retried_at_once_and_its_hold_down_is_short() {
    let mut site = Site::new(IMPORTED);
    site.run(1);

    site.has_vip = false;
    assert_eq!(site.run(60), 0);
    assert_eq!(site.run(1), 1);

    site.has_vip = true;
    assert_eq!(site.run(60), 1);
}

#[test]
fn server_is_probed_soon_after_a_long_outage() {
    for has_vip in [true, false] {
        let mut site = Site::new(IMPORTED);
        site.run(1);
        site.is_listening = false;
        site.run(600);
        assert_eq!(site.probes, 1);

        site.is_listening = true;
        site.has_vip = has_vip;
        site.run(15);
        assert_eq!(site.run(15) == 0, has_vip);
    }
}

#[test]
fn only_a_reload_that_changes_the_service_brings_the_probe_forward() {
    for (port, is_due) in [(80, false), (81, true)] {
        let mut site = Site::new(IMPORTED);
        site.run(5);

        let services = vec![service(IMPORTED, port)];
        site.selector.reconfigure(services, site.now);
        site.selector.checks(site.now);
        assert_eq!(site.selector.is_probe_due(&site.key, site.now), is_due);
    }
}

#[test]
fn probe_that_could_not_be_sent_stays_due() {
    let mut site = Site::new(IMPORTED);
    site.selector.record_unsent_probe(&site.key, site.now);
    assert!(site.selector.is_probe_due(&site.key, site.now));
}
