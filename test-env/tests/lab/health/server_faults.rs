//! Tests different kinds of server faults. In each case, only the affected service moves off the
//! host.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::servers::web::{HttpClients, WebServer};
use onemac_test_env::{Host, Lab};

use super::certificates::Authority;
use super::cluster::{
    DNS, ECHO, NAME, WEB, block_health_checks, build, start_web_servers, unblock_health_checks,
    wait_owned, wait_service_moved_off,
};

/// A server fault, with functions that inject and repair it.
struct ServerFault {
    /// The reason that every host reports, truncated to fit in a report.
    why: &'static str,
    inject: fn(&FaultTarget<'_>) -> Result<()>,
    repair: fn(&FaultTarget<'_>) -> Result<()>,
}

struct FaultTarget<'a> {
    host: &'a Host,
    web: &'a WebServer,
    authority: &'a Authority,
}

/// Nameserver faults. Each is injected on a different host, because a host that was recently
/// unhealthy is held down for longer.
const DNS_FAULTS: [ServerFault; 4] = [
    ServerFault {
        why: "returned SERVFAIL instead of NOERROR",
        inject: |patient| patient.host.expire_zone(),
        repair: |patient| {
            patient.host.kill_nameserver();
            patient.host.start_nameserver()
        },
    },
    ServerFault {
        why: "/udp: no response within",
        inject: |patient| block_health_checks(patient.host),
        repair: |patient| unblock_health_checks(patient.host),
    },
    ServerFault {
        why: "no response within",
        inject: |patient| patient.host.signal_nameserver(Signal::SIGSTOP),
        repair: |patient| patient.host.signal_nameserver(Signal::SIGCONT),
    },
    ServerFault {
        why: "returned stale instead of served",
        inject: |patient| patient.host.set_nameserver_answer("stale"),
        repair: |patient| patient.host.set_nameserver_answer("served"),
    },
];

/// Web server faults. Each is injected on the host after the one with the nameserver fault.
const WEB_FAULTS: [ServerFault; 4] = [
    ServerFault {
        why: "the certificate is for elsewhere.example",
        inject: |patient| {
            patient
                .web
                .reload(&patient.authority.identity("elsewhere.example")?, "")
        },
        repair: repair_web,
    },
    ServerFault {
        why: "the certificate expired",
        inject: |patient| {
            patient
                .web
                .reload(&patient.authority.expired_identity(NAME)?, "")
        },
        repair: repair_web,
    },
    ServerFault {
        // nginx is limited to one response every two seconds, and queues the other requests.
        why: "no response within",
        inject: |patient| {
            let late =
                "limit_req_zone $host zone=late:1m rate=30r/m;\nlimit_req zone=late burst=10000;\n";
            patient.web.reload(&patient.authority.identity(NAME)?, late)
        },
        repair: repair_web,
    },
    ServerFault {
        why: "returned 403 Forbidden",
        inject: |patient| {
            patient
                .web
                .reload(&patient.authority.identity(NAME)?, "deny all;\n")
        },
        repair: repair_web,
    },
];

fn repair_web(patient: &FaultTarget<'_>) -> Result<()> {
    patient.web.reload(&patient.authority.identity(NAME)?, "")
}

#[test]
#[ignore = "needs root"]
fn each_fault_moves_only_the_affected_service() -> Result<()> {
    let dns = DNS.replace("record: TXT", "record: TXT, answer: served");
    // A host keeps the reason of its first failure, so a busy machine must not make the checks time
    // out.
    let lab = build(4, &format!("{dns}{WEB}{ECHO}").replace("400ms", "1s"))?;
    let (authority, webs) = start_web_servers(&lab)?;
    lab.start_agents()?;
    for service in ["dns", "web", "echo"] {
        wait_owned(&lab, service, &[256; 4])?;
    }
    for (number, (of_dns, of_web)) in DNS_FAULTS.iter().zip(&WEB_FAULTS).enumerate() {
        let patient = |number: usize| {
            let number = number % webs.len();
            FaultTarget {
                host: lab.host(number + 1),
                web: &webs[number],
                authority: &authority,
            }
        };
        let ill = [
            (patient(number), "dns", of_dns),
            (patient(number + 1), "web", of_web),
        ];
        for (patient, _, illness) in &ill {
            (illness.inject)(patient)?;
        }
        for (patient, service, illness) in &ill {
            wait_service_moved_off(&lab, patient.host, service, illness.why)?;
            ensure_served_without(&lab, patient.host, service)?;
        }
        wait_owned(&lab, "echo", &[256; 4])?;
        for (patient, _, illness) in &ill {
            (illness.repair)(patient)?;
        }
        for (_, service, _) in ill {
            wait_owned(&lab, service, &[256; 4])?;
        }
    }
    Ok(())
}

fn ensure_served_without(lab: &Lab, ill: &Host, service: &str) -> Result<()> {
    if service == "web" {
        let visitors = HttpClients::connect(lab.clients(), 10)?;
        ensure!(
            visitors.connections_to(&ill.name()) == 0,
            "{} has visitors",
            ill.name()
        );
        return Ok(());
    }
    let log = Prober::new(lab.clients(), 20, 20).udp()?;
    log.ensure_answered_once(&format!("without {}", ill.name()))?;
    ensure!(
        !log.shares().contains_key(&ill.name()),
        "{} answers: {:?}",
        ill.name(),
        log.shares()
    );
    Ok(())
}
