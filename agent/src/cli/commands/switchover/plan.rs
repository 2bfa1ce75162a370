//! Works out which hosts a switchover must drain, or why it cannot succeed.

use onemac_config::{ClusterConfig, Mode, Service};
use onemac_decisions::core_config::{check_service, core_service, find_host, unknown_host_message};

use crate::control::messages::{CheckState, Host, Status};
use crate::util::error::Result;

#[derive(Debug)]
pub struct Plan {
    /// The service to move. Those that follow it move with it.
    pub service: String,
    pub target: String,
    pub is_target_drained: bool,
    /// The services in which the target is barred as a second primary.
    pub bars: Vec<String>,
    /// The services in which the target waits for other hosts after its boot.
    pub boot_waits: Vec<String>,
    /// The hosts to drain. The active one comes last, so that the service moves only once.
    pub drain: Vec<String>,
    /// Those among them that would preempt the target if they were resumed.
    pub stay_drained: Vec<String>,
    /// The active host, if it is drained already. It is drained again to make it give way, and is
    /// not resumed.
    pub drained_before: Option<String>,
    /// The other hosts that are active, or may be.
    pub stepping_down: Vec<String>,
}

impl Plan {
    /// Plans the drains that make `target` the active host of a service. Fails if it could not take
    /// over. Nothing is changed yet.
    pub fn new(
        config: &ClusterConfig,
        status: &Status,
        target: &str,
        service: Option<&str>,
    ) -> Result<Self> {
        let service = choose_service(config, service)?;
        let name = &service.name;
        let unknown = || usage!("{}", unknown_host_message(config, &format!("`{target}`")));
        let target = &find_host(config, target).ok_or_else(unknown)?.name;
        let preferred = hosts_preferred_to(config, name, target)?;

        let target_status = status
            .hosts
            .iter()
            .find(|host| host.name == *target)
            .ok_or_else(unknown)?;
        let is_target_active = is_active(target_status, name);
        if !is_target_active && let Some(why) = first_obstacle(config, target_status, name) {
            return Err(failed!("{target} cannot take over {name}: {why}"));
        }

        // A preferred host would win the service when it moves, or at any time with `preempt`.
        let preempts = preempts(config, service);
        let preferred_would_win = preempts || !is_target_active;
        let is_active_known = status.hosts.iter().any(|host| is_active(host, name));
        let mut in_the_way = Vec::new();
        let mut stepping_down = Vec::new();
        for host in &status.hosts {
            let is_out_of_the_way = host.drained.contains(name) && !is_active(host, name);
            let could_serve = host.alive && host.name != *target && !is_out_of_the_way;
            let would_win = preferred_would_win && preferred.contains(&host.name);
            let may_be_active = is_active(host, name) || (host.unheard && !is_active_known);
            if could_serve && (may_be_active || would_win) {
                in_the_way.push(host);
            }
            if could_serve && may_be_active {
                stepping_down.push(host.name.clone());
            }
        }
        // The active host is drained last, so that the role moves only once.
        in_the_way.sort_by_key(|host| (is_active(host, name), host.unheard));

        let preempting = in_the_way
            .iter()
            .filter(|host| preempts && preferred.contains(&host.name));
        let drained_before = in_the_way.iter().find(|host| host.drained.contains(name));
        let barred = config
            .group_of(name)
            .filter(|linked| check_state(target_status, &linked.name) == Some(CheckState::Barred));
        let waiting = config
            .group_of(name)
            .filter(|linked| waits_after_boot(target_status, &linked.name));
        Ok(Plan {
            service: name.clone(),
            target: target.clone(),
            is_target_drained: target_status.drained.contains(name),
            bars: barred.map(|service| service.name.clone()).collect(),
            boot_waits: waiting.map(|service| service.name.clone()).collect(),
            drained_before: drained_before.map(|host| host.name.clone()),
            stepping_down,
            stay_drained: preempting.map(|host| host.name.clone()).collect(),
            drain: in_the_way.iter().map(|host| host.name.clone()).collect(),
        })
    }
}

/// `preempt` takes no service from a primary.
fn preempts(config: &ClusterConfig, service: &Service) -> bool {
    let has_primary = config
        .group_of(&service.name)
        .any(Service::has_primary_check);
    service.preempt && !has_primary
}

pub fn check_state(host: &Host, service: &str) -> Option<CheckState> {
    Some(host.services.get(service)?.check)
}

fn waits_after_boot(host: &Host, service: &str) -> bool {
    let standing = host.services.get(service);
    standing.is_some_and(|standing| !standing.waits_for.is_empty())
}

pub fn is_active(host: &Host, service: &str) -> bool {
    host.slices.get(service).is_some_and(|slices| *slices > 0)
}

/// Returns the hosts that come before `target` in a service's order of preference.
fn hosts_preferred_to(config: &ClusterConfig, service: &str, target: &str) -> Result<Vec<String>> {
    let hosts = core_service(config, service).hosts;
    let order: Vec<String> = hosts.into_iter().map(|(host, _)| host).collect();

    match order.iter().position(|host| host == target) {
        Some(position) => Ok(order[..position].to_vec()),
        None => Err(usage!(
            "{target} is not among the `hosts` of {service}; choose one of {}",
            order.join(", ")
        )),
    }
}

/// Returns the named service, or the one that it follows. Without a name, returns the only
/// candidate.
fn choose_service<'a>(config: &'a ClusterConfig, name: Option<&str>) -> Result<&'a Service> {
    let mut candidates = config
        .services
        .iter()
        .filter(|service| service.mode == Mode::Single && service.follows.is_none());
    let Some(name) = name else {
        return only_candidate(&Vec::from_iter(candidates));
    };

    check_service(config, name).map_err(|why| usage!("{why}"))?;
    let leader = config
        .service(name)
        .and_then(|service| service.follows.as_deref())
        .unwrap_or(name);
    candidates
        .find(|service| service.name == leader)
        .ok_or_else(|| {
            usage!(
                "{name} does not have `mode: single`; to move its clients off a host, use `onemac \
             drain`"
            )
        })
}

fn only_candidate<'a>(candidates: &[&'a Service]) -> Result<&'a Service> {
    match candidates {
        [only] => Ok(only),
        [] => Err(usage!(
            "no service has `mode: single`; to move clients off a host, use `onemac drain`"
        )),
        several => {
            let names: Vec<&str> = several
                .iter()
                .map(|service| service.name.as_str())
                .collect();
            Err(usage!(
                "choose a service with --service: {}",
                names.join(", ")
            ))
        }
    }
}

/// Returns why a host cannot serve the service `leader`, or one that follows it.
fn first_obstacle(config: &ClusterConfig, host: &Host, leader: &str) -> Option<String> {
    config
        .services
        .iter()
        .filter(|service| service.name == leader || service.follows.as_deref() == Some(leader))
        .find_map(|service| obstacle(host, service))
}

/// Returns the reason why a host cannot serve a service, apart from a drain, a bar or a wait that
/// the switchover would end.
fn obstacle(host: &Host, service: &Service) -> Option<String> {
    let name = &service.name;
    let standing = host.services.get(name)?;
    let is_drained = host.drained.contains(name);
    let is_eligible_once_resumed = is_drained && service.follows.is_none() && host.weight > 0;
    let is_able = standing.eligible || is_eligible_once_resumed;
    let is_healthy = standing.healthy || standing.check == CheckState::Barred;

    if !host.alive {
        Some("it is down".into())
    } else if standing.check == CheckState::NotPrimary {
        let mut why = format!("the role check of {name} does not pass there");
        if service.has_primary_check() {
            why += &format!(", so promote the server on {} first", host.name);
        }
        Some(why)
    } else if host.no_delivery {
        Some("it cannot receive or reply to VIP traffic".into())
    } else if is_drained && !is_healthy {
        Some(format!("{name} is unhealthy there; see `onemac status`"))
    } else if !is_able || !is_healthy {
        Some(format!(
            "{name}: {}",
            standing.why.as_deref().unwrap_or("see `onemac status`")
        ))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::messages::example;

    /// Returns a cluster with the service `dns` and the hosts a, b and c, of which b is active.
    fn cluster(keys: &str) -> (ClusterConfig, Status) {
        let host =
            |(n, name)| format!("{{ name: {name}, gossip: '192.0.2.1{n}:7946', interface: eth0 }}");
        let hosts = [(1, "a"), (2, "b"), (3, "c")].map(host).join(", ");
        let text = format!(
            "{{ cluster: c, secret_file: s, vips: [192.0.2.53], hosts: [{hosts}], services: [{{ \
             name: dns, ports: [53], {keys} }}] }}"
        );
        let mut status = example();
        status.hosts[0].slices.clear();
        status.hosts.push(Host {
            name: "c".into(),
            ..status.hosts[0].clone()
        });
        (onemac_config::parse("", &text).unwrap(), status)
    }

    /// Plans a switchover in that cluster, after a change to c.
    fn plan(keys: &str, target: &str, change: impl Fn(&mut Host)) -> Result<Plan> {
        let (config, mut status) = cluster(keys);
        change(&mut status.hosts[2]);
        Plan::new(&config, &status, target, None)
    }

    #[test]
    fn drains_an_unheard_host_only_if_it_may_be_active() {
        let drain = |is_b_active: bool| {
            let (config, mut status) = cluster("mode: single");
            status.hosts[2].unheard = true;
            if !is_b_active {
                status.hosts[1].slices.clear();
            }
            Plan::new(&config, &status, "a", None).unwrap().drain
        };
        assert_eq!(drain(true), ["b"]);
        assert_eq!(drain(false), ["c"]);
    }

    #[test]
    fn drains_preferred_hosts_before_the_active_one() {
        for (keys, target, drain, stay_drained) in [
            ("mode: single", "c", "a b", ""),
            ("mode: single, hosts: [b, a, c]", "c", "a b", ""),
            ("mode: single", "a", "b", ""),
            ("mode: single", "b", "", ""),
            (
                "mode: single, preempt: true, hosts: [b, c, a]",
                "c",
                "b",
                "b",
            ),
        ] {
            let plan = plan(keys, target, |_| {}).unwrap();
            assert_eq!(
                [plan.drain.join(" "), plan.stay_drained.join(" ")],
                [drain, stay_drained],
                "{keys} {target}"
            );
        }
    }

    fn set_check(host: &mut Host, check: CheckState) {
        for standing in host.services.values_mut() {
            standing.check = check;
            standing.healthy = check != CheckState::Barred;
        }
    }

    #[test]
    fn lifts_the_bar_of_a_second_primary_and_leaves_no_drain() {
        let keys = "mode: single, preempt: true, check: { type: tcp, role: true }";
        let plan = plan(keys, "c", |host| set_check(host, CheckState::Barred)).unwrap();
        assert_eq!(plan.bars, ["dns"]);
        assert_eq!(plan.drain, ["a", "b"]);
        assert!(plan.stay_drained.is_empty());
    }

    #[test]
    fn ends_the_wait_after_a_boot_only_on_a_primary() {
        let waiting = |check| {
            plan(
                "mode: single, check: { type: tcp, role: true }",
                "c",
                |host| {
                    set_check(host, check);
                    for standing in host.services.values_mut() {
                        standing.waits_for = vec!["a".into()];
                    }
                },
            )
        };

        let plan = waiting(CheckState::Waiting).unwrap();
        assert_eq!(plan.boot_waits, ["dns"]);
        assert!(plan.bars.is_empty());
        assert!(waiting(CheckState::NotPrimary).is_err());
    }

    #[test]
    fn drains_a_drained_active_host_again() {
        let (config, mut status) = cluster("mode: single");
        status.hosts[1].drained = ["dns".to_owned()].into();

        let plan = Plan::new(&config, &status, "a", None).unwrap();
        assert_eq!(plan.drain, ["b"]);
        assert_eq!(plan.drained_before.as_deref(), Some("b"));
    }

    #[test]
    fn refuses_a_target_that_cannot_serve() {
        let error = |keys, target, change: fn(&mut Host)| {
            plan(keys, target, change).unwrap_err().to_string()
        };
        assert!(error("mode: shared", "c", |_| {}).contains("no service has `mode: single`"));
        assert!(error("mode: single", "d", |_| {}).contains("its hosts are a, b, c"));
        assert!(error("mode: single, hosts: [b, a]", "c", |_| {}).contains("choose one of b, a"));
        assert!(error("mode: single", "c", |host| host.alive = false).contains("it is down"));
        assert!(
            error(
                "mode: single, check: { type: tcp, role: true }",
                "c",
                |host| set_check(host, CheckState::NotPrimary)
            )
            .contains("promote the server on c")
        );
        let unhealthy =
            |host: &mut Host| host.services.values_mut().for_each(|it| it.healthy = false);
        assert!(error("mode: single", "c", unhealthy).contains("c cannot take over dns"));
    }
}
