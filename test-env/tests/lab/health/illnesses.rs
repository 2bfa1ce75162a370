//! Tests different kinds of server faults. In each case, only the affected service moves off the host.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::dns::Prober;
use onemac_test_env::web::{Visitors, Web};
use onemac_test_env::{Host, Lab};

use super::certificates::Authority;
use super::cluster::{
    DNS, ECHO, NAME, WEB, build, close_to_checks, open_to_checks, start_webs, wait_left, wait_owned,
};

/// A server fault, with functions that inject and repair it.
struct Illness {
    /// The reason that every host reports, truncated to fit in a report.
    why: &'static str,
    begin: fn(&Patient<'_>) -> Result<()>,
    cure: fn(&Patient<'_>) -> Result<()>,
}

struct Patient<'a> {
    host: &'a Host,
    web: &'a Web,
    authority: &'a Authority,
}

/// Nameserver faults. Each is injected on a different host, because a host that was recently unhealthy is held down for
/// longer.
const OF_DNS: [Illness; 4] = [
    Illness {
        why: "returned SERVFAIL instead of NOERROR",
        begin: |patient| patient.host.expire_zone(),
        cure: |patient| {
            patient.host.kill_nameserver();
            patient.host.start_nameserver()
        },
    },
    Illness {
        why: "/udp: no response within 400 ms",
        begin: |patient| close_to_checks(patient.host),
        cure: |patient| open_to_checks(patient.host),
    },
    Illness {
        why: "no response within 400 ms",
        begin: |patient| patient.host.signal_nameserver(Signal::SIGSTOP),
        cure: |patient| patient.host.signal_nameserver(Signal::SIGCONT),
    },
    Illness {
        why: "returned stale instead of served",
        begin: |patient| patient.host.set_nameserver_answer("stale"),
        cure: |patient| patient.host.set_nameserver_answer("served"),
    },
];

/// Web server faults. Each is injected on the host after the one with the nameserver fault.
const OF_WEB: [Illness; 4] = [
    Illness {
        why: "the certificate is for elsewhere.example",
        begin: |patient| patient.web.reload(&patient.authority.identity("elsewhere.example")?, ""),
        cure: cure_web,
    },
    Illness {
        why: "the certificate expired",
        begin: |patient| patient.web.reload(&patient.authority.expired_identity(NAME)?, ""),
        cure: cure_web,
    },
    Illness {
        // nginx is limited to one response every two seconds, and queues the other requests.
        why: "no response within 400 ms",
        begin: |patient| {
            let late = "limit_req_zone $host zone=late:1m rate=30r/m;\nlimit_req zone=late burst=10000;\n";
            patient.web.reload(&patient.authority.identity(NAME)?, late)
        },
        cure: cure_web,
    },
    Illness {
        why: "returned 403 Forbidden",
        begin: |patient| patient.web.reload(&patient.authority.identity(NAME)?, "deny all;\n"),
        cure: cure_web,
    },
];

fn cure_web(patient: &Patient<'_>) -> Result<()> {
    patient.web.reload(&patient.authority.identity(NAME)?, "")
}

#[test]
#[ignore = "needs root"]
fn each_fault_moves_only_the_affected_service() -> Result<()> {
    let dns = DNS.replace("record: TXT", "record: TXT, answer: served");
    let lab = build(4, &format!("{dns}{WEB}{ECHO}"))?;
    let (authority, webs) = start_webs(&lab)?;
    lab.start_agents()?;
    for service in ["dns", "web", "echo"] {
        wait_owned(&lab, service, &[256; 4])?;
    }
    for (number, (of_dns, of_web)) in OF_DNS.iter().zip(&OF_WEB).enumerate() {
        let patient = |number: usize| {
            let number = number % webs.len();
            Patient { host: lab.host(number + 1), web: &webs[number], authority: &authority }
        };
        let ill = [(patient(number), "dns", of_dns), (patient(number + 1), "web", of_web)];
        for (patient, _, illness) in &ill {
            (illness.begin)(patient)?;
        }
        for (patient, service, illness) in &ill {
            wait_left(&lab, patient.host, service, illness.why)?;
            ensure_served_without(&lab, patient.host, service)?;
        }
        wait_owned(&lab, "echo", &[256; 4])?;
        for (patient, _, illness) in &ill {
            (illness.cure)(patient)?;
        }
        for (_, service, _) in ill {
            wait_owned(&lab, service, &[256; 4])?;
        }
    }
    Ok(())
}

fn ensure_served_without(lab: &Lab, ill: &Host, service: &str) -> Result<()> {
    if service == "web" {
        let visitors = Visitors::come(lab.clients(), 10)?;
        ensure!(visitors.on(&ill.name()) == 0, "{} has visitors", ill.name());
        return Ok(());
    }
    let log = Prober::new(lab.clients(), 20, 20).udp()?;
    log.ensure_once(&format!("without {}", ill.name()))?;
    ensure!(!log.shares().contains_key(&ill.name()), "{} answers: {:?}", ill.name(), log.shares());
    Ok(())
}
