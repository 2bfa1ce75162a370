use onemac_core::node::Input;
use onemac_core::service::Ineligible;
use onemac_decisions::agent::Output;
use onemac_decisions::commands::AdminCommand;
use onemac_decisions::comparison::ports::Port;
use onemac_decisions::exchange::Via;
use onemac_decisions::sensors::NoSockets;

use super::*;
use crate::malformed_input::conversation::{self, config};

const NAMES: [&str; 3] = ["a", "b", "c"];
const STEP: Duration = Duration::from_millis(50);

/// Three agents without a network or a kernel. The first one detects the problems.
struct Cluster {
    hosts: Vec<conversation::Host>,
    path: PathState,
}

impl Cluster {
    fn settled() -> Self {
        let hosts = (1..).zip(NAMES);
        let hosts = hosts.map(|(run, name)| conversation::Host::new(name, run));
        let path = PathState {
            up: true,
            carrier: true,
            index: 2,
            mac: [2; 6],
            name: "eth0".into(),
        };

        let mut cluster = Cluster {
            hosts: hosts.collect(),
            path,
        };
        cluster.run(Duration::from_secs(5));
        cluster
    }

    fn run(&mut self, length: Duration) {
        for _ in 0..length.as_millis() / STEP.as_millis() {
            let hosts = self.hosts.iter_mut().enumerate();
            let mut in_flight: Vec<_> = hosts.map(|(from, host)| (from, host.wait(STEP))).collect();

            while let Some((from, messages)) = in_flight.pop() {
                for (to, host) in self.hosts.iter_mut().enumerate() {
                    for message in messages.iter().filter(|_| to != from) {
                        in_flight.push((to, host.receive(Via::Datagram(NAMES[from]), message)));
                    }
                }
            }
        }
    }

    fn handle(&mut self, host: usize, input: Input) {
        let conversation::Host { agent, now } = &mut self.hosts[host];
        agent.handle(*now, input);
        self.run(Duration::from_secs(2));
    }

    fn fail_check(&mut self, host: usize, service: &str) {
        let input = Input::Health {
            service: service.into(),
            health_failure: Some("refused".into()),
        };
        self.handle(host, input);
    }

    fn message(&self, code: &str) -> String {
        let conditions = self.detect(&[], |_| {}).conditions;
        let found = conditions.iter().find(|it| it.code().id == code);
        found
            .unwrap_or_else(|| panic!("{conditions:?}"))
            .text()
            .what
    }

    fn detect<'a>(
        &'a self,
        findings: &'a [Finding],
        change: impl FnOnce(&mut Detector<'_>),
    ) -> Detected {
        let conversation::Host { agent, now } = &self.hosts[0];
        self.detect_in(&agent.status(*now), findings, change)
    }

    fn detect_in(
        &self,
        core: &CoreStatus,
        findings: &[Finding],
        change: impl FnOnce(&mut Detector<'_>),
    ) -> Detected {
        let conversation::Host { agent, now } = &self.hosts[0];
        let mut detector = Detector {
            now: *now,
            config: config(),
            host: &config().hosts[0],
            agent,
            core,
            lease_ms: 800,
            is_stalled_by_update: false,
            path: &self.path,
            last_frame: Some(*now),
            probe_port: 7946,
            flooding_config: None,
            reachable_without_frames: NAMES.into(),
            rejected_datagrams: [0; 4],
            last_unknown_sender: None,
            secret_file: PathBuf::new(),
            own_secrets: conversation::secrets().ids(),
            peer_secrets: HashMap::new(),
            real_servers: Vec::new(),
            findings,
            stale_zones: Vec::new(),
        };
        change(&mut detector);
        detector.detect()
    }

    fn codes(&self, change: impl FnOnce(&mut Detector<'_>)) -> Vec<&'static str> {
        codes(&self.detect(&[], change))
    }
}

fn codes(detected: &Detected) -> Vec<&'static str> {
    let conditions = detected.conditions.iter();
    conditions.map(|condition| condition.code().id).collect()
}

#[test]
fn healthy_cluster_has_no_problem() {
    let detected = Cluster::settled().detect(&[], |_| {});
    assert_eq!(detected.conditions, []);
    assert!(detected.stopping_hosts.is_empty());
}

#[test]
fn silent_peer_is_down_and_not_stopping() {
    let mut cluster = Cluster::settled();
    cluster.hosts.pop();
    cluster.run(Duration::from_secs(5));

    let detected = cluster.detect(&[], |_| {});
    assert_eq!(codes(&detected), ["host-down"]);
    assert!(detected.stopping_hosts.is_empty());
}

#[test]
fn last_resort_names_the_reason_of_each_other_host() {
    let mut cluster = Cluster::settled();
    cluster.handle(0, Input::Drain { service: None });
    cluster.fail_check(1, "dns");
    cluster.hosts.pop();
    cluster.run(Duration::from_secs(5));

    assert_eq!(
        cluster.message("last-resort"),
        "a is still serving dns although it is drained, because no other host is available; b: \
         unhealthy: refused; c: the host is down"
    );
}

#[test]
fn unserved_service_names_the_reasons_of_its_own_hosts() {
    let mut cluster = Cluster::settled();
    cluster.hosts.pop();
    cluster.hosts.pop();
    cluster.run(Duration::from_secs(5));

    let conversation::Host { agent, now } = &cluster.hosts[0];
    let mut core = agent.status(*now);
    core.hosts[0]
        .ineligible
        .insert("web".into(), Ineligible::NoDelivery);
    let detected = cluster.detect_in(&core, &[], |_| {});

    let mut conditions = detected.conditions.iter();
    let unserved = conditions.find(|it| it.code().id == "service-unserved");
    assert_eq!(
        unserved.unwrap().text().what,
        "no host is serving web, so its clients get no reply; a: the host cannot receive or reply \
         to VIP traffic; b: the host is down"
    );
}

#[test]
fn drain_warns_only_if_no_healthy_host_is_left() {
    for (failing, warns) in [(0..2, false), (0..3, true)] {
        let mut cluster = Cluster::settled();
        for host in failing {
            cluster.fail_check(host, "dns");
        }

        let conversation::Host { agent, now } = &mut cluster.hosts[0];
        agent.submit_command(*now, None, AdminCommand::Drain { service: None });
        let mut outputs = std::iter::from_fn(|| agent.poll(*now, &mut NoSockets::default()));
        let reply = outputs.find_map(|output| match output {
            Output::Reply(_, reply) => reply.ok(),
            _ => None,
        });

        let reply = reply.unwrap();
        assert_eq!(reply.contains("ready to serve dns ("), warns, "{reply}");
    }
}

#[test]
fn peer_that_leaves_counts_as_stopping_for_a_moment() {
    let mut cluster = Cluster::settled();
    let conversation::Host { agent, now } = &mut cluster.hosts[2];
    agent.handle(*now, Input::Leave);

    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.detect(&[], |_| {}).stopping_hosts, ["c"]);

    cluster.hosts.pop();
    cluster.run(Duration::from_secs(10));
    assert!(cluster.detect(&[], |_| {}).stopping_hosts.is_empty());
}

#[test]
fn this_host_counts_as_stopping_too() {
    let mut cluster = Cluster::settled();
    let conversation::Host { agent, now } = &mut cluster.hosts[0];
    agent.handle(*now, Input::Leave);

    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.detect(&[], |_| {}).stopping_hosts, ["a"]);
}

#[test]
fn lapsed_lease_and_rejected_datagrams_are_detected() {
    let cluster = Cluster::settled();
    assert_eq!(cluster.codes(|facts| facts.lease_ms = 0), ["lease-expired"]);

    for (counts, expected) in [
        ([9, 0, 0, 0], None),
        ([0, 1, 0, 0], Some("gossip-rejected")),
        ([0, 0, 0, 1], Some("messages-undecodable")),
    ] {
        let codes = cluster.codes(|facts| facts.rejected_datagrams = counts);
        assert_eq!(codes, Vec::from_iter(expected), "{counts:?}");
    }
}

#[test]
fn peers_without_frames_are_not_on_the_segment() {
    let mut cluster = Cluster::settled();
    cluster.run(Duration::from_secs(10));

    let codes = cluster.codes(|facts| facts.reachable_without_frames.clear());
    assert_eq!(codes, ["host-not-on-segment"]);
}

#[test]
fn findings_give_one_warning_per_host_and_service_after_the_causes() {
    let finding = |host: &str, is_udp| Finding {
        host: host.into(),
        port: Port {
            service: "dns".into(),
            number: 53,
            is_udp,
            is_ipv6: false,
        },
        evidence: Default::default(),
    };
    let findings = [finding("b", false), finding("b", true), finding("c", true)];

    let detected = Cluster::settled().detect(&findings, |facts| facts.lease_ms = 0);
    assert_eq!(
        codes(&detected),
        ["lease-expired", "host-fails-clients", "host-fails-clients"]
    );
    let what = detected.conditions[1].text().what;
    assert!(what.contains("53/tcp") && what.contains("53/udp"), "{what}");
}
