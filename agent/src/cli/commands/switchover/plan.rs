//! Works out which hosts a switchover must drain, or why it cannot succeed.

use onemac_config::{ClusterConfig, Mode, Service};
use onemac_decisions::core_config::{check_service, core_service, find_host, unknown_host_message};

use crate::control::messages::{Host, Status};
use crate::util::error::Result;

#[derive(Debug)]
pub struct Plan {
    /// The service to move. Those that follow it move with it.
    pub service: String,
    pub target: String,
    pub is_target_drained: bool,
    /// The hosts to drain. The active one comes last, so that the service moves only once.
    pub drain: Vec<String>,
    /// Those among them that would preempt the target if they were resumed.
    pub stay_drained: Vec<String>,
}

impl Plan {
    pub fn new(
        config: &ClusterConfig,
        status: &Status,
        host: &str,
        service: Option<&str>,
    ) -> Result<Self> {
        let service = choose_service(config, service)?;
        let name = &service.name;
        let unknown = || usage!("{}", unknown_host_message(config, &format!("`{host}`")));
        let target = &find_host(config, host).ok_or_else(unknown)?.name;
        let order: Vec<String> = core_service(config, name)
            .hosts
            .into_iter()
            .map(|(host, _)| host)
            .collect();
        let Some(place) = order.iter().position(|host| host == target) else {
            return Err(usage!(
                "{target} is not among the `hosts` of {name}; choose one of {}",
                order.join(", ")
            ));
        };
        let row = status
            .hosts
            .iter()
            .find(|host| host.name == *target)
            .ok_or_else(unknown)?;
        let is_active = |host: &Host| host.slices.get(name).is_some_and(|slices| *slices > 0);
        let mut linked = config
            .services
            .iter()
            .filter(|it| it.name == *name || it.follows.as_ref() == Some(name));
        if !is_active(row)
            && let Some(why) = linked.find_map(|it| obstacle(row, it))
        {
            return Err(failed!("{target} cannot take over {name}: {why}"));
        }
        let is_preferred = |host: &Host| order[..place].contains(&host.name);
        let in_the_way = |host: &&Host| {
            let could_serve = host.alive && host.name != *target && !host.drained.contains(name);
            could_serve
                && (is_active(host) || is_preferred(host) && (service.preempt || !is_active(row)))
        };
        let mut drain: Vec<&Host> = status.hosts.iter().filter(in_the_way).collect();
        drain.sort_by_key(|host| is_active(host));
        let preempts = drain
            .iter()
            .filter(|host| service.preempt && is_preferred(host));
        Ok(Plan {
            service: name.clone(),
            target: target.clone(),
            is_target_drained: row.drained.contains(name),
            stay_drained: preempts.map(|host| host.name.clone()).collect(),
            drain: drain.iter().map(|host| host.name.clone()).collect(),
        })
    }
}

/// Returns the named service, or the one that it follows. Without a name, returns the only
/// candidate.
fn choose_service<'a>(config: &'a ClusterConfig, name: Option<&str>) -> Result<&'a Service> {
    let mut candidates = config
        .services
        .iter()
        .filter(|it| it.mode == Mode::Single && it.follows.is_none());
    let Some(name) = name else {
        return match candidates.collect::<Vec<_>>()[..] {
            [only] => Ok(only),
            [] => Err(usage!(
                "no service has `mode: single`; to move clients off a host, use `onemac drain`"
            )),
            ref several => {
                let names: Vec<&str> = several.iter().map(|it| it.name.as_str()).collect();
                Err(usage!(
                    "choose a service with --service: {}",
                    names.join(", ")
                ))
            }
        };
    };
    check_service(config, name).map_err(|why| usage!("{why}"))?;
    let leader = config
        .service(name)
        .and_then(|it| it.follows.as_deref())
        .unwrap_or(name);
    candidates.find(|it| it.name == leader).ok_or_else(|| {
        usage!(
            "{name} does not have `mode: single`; to move its clients off a host, use `onemac \
             drain`"
        )
    })
}

/// Returns the reason why a host cannot serve a service, apart from a drain that the switchover
/// would end.
fn obstacle(host: &Host, service: &Service) -> Option<String> {
    let name = &service.name;
    let standing = host.services.get(name)?;
    let is_drained = host.drained.contains(name);
    let is_able = standing.eligible || is_drained && service.follows.is_none() && host.weight > 0;
    if !host.alive {
        Some("it is down".into())
    } else if service.has_role_check() {
        Some(format!(
            "the role check of {name} decides which host is active, so promote the server on {}",
            host.name
        ))
    } else if host.no_delivery {
        Some("it cannot receive or reply to VIP traffic".into())
    } else if is_drained && !standing.healthy {
        Some(format!("{name} is unhealthy there; see `onemac status`"))
    } else if !is_able || !standing.healthy {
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

    /// Plans a switchover of `dns` among the hosts a, b and c, of which b is active.
    fn plan(keys: &str, target: &str, change: impl Fn(&mut Host)) -> Result<Plan> {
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
        change(&mut status.hosts[2]);
        Plan::new(
            &onemac_config::parse("", &text).unwrap(),
            &status,
            target,
            None,
        )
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
                |_| {}
            )
            .contains("promote the server on c")
        );
        let unhealthy =
            |host: &mut Host| host.services.values_mut().for_each(|it| it.healthy = false);
        assert!(error("mode: single", "c", unhealthy).contains("c cannot take over dns"));
    }
}
