//! Compares what real clients get during an incident with what onemac says about it.
//!
//! Within a minute of a fault, every host that can know about the fault must give the expected
//! verdict, name the cause first, and record a start event. After the repair, every host must
//! return to OK and record the end. Tests that make the agent panic need a debug build.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::clients::dns::Prober;
use crate::host::Host;
use crate::lab::Lab;
use crate::reports::has_warning;
use crate::vocabulary::known_code;

/// The time within which the status must show an incident.
const REPORT_LIMIT: Duration = Duration::from_mins(1);
/// Recovery includes hold-downs, and warnings about the recent past.
const RECOVERY_LIMIT: Duration = Duration::from_secs(150);

const CLIENTS_PER_VERSION: u16 = 20;
const QUERY_INTERVAL: Duration = Duration::from_millis(200);
const QUERIES_PER_CLIENT: usize = 4;

/// The first word of `onemac status` during an incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// `WARNING`
    Warning,
    /// `CRITICAL`
    Critical,
}

/// What clients and the operator must see during a fault, and after its repair.
#[must_use]
pub struct Incident<'a> {
    lab: &'a Lab,
    code: &'a str,
    verdict: Verdict,
    observers: Vec<&'a Host>,
    failing_clients: Box<dyn Fn() -> Result<usize> + 'a>,
    has_failover: bool,
    limit: Duration,
    /// For each host, the ID of its last event before the fault.
    earlier_events: RefCell<BTreeMap<String, u64>>,
}

impl<'a> Incident<'a> {
    /// Expects that some DNS clients keep failing, and that every host gives this verdict and names
    /// the problem with this code first.
    pub fn new(lab: &'a Lab, code: &'a str, verdict: Verdict) -> Self {
        Incident {
            lab,
            code: known_code(code),
            verdict,
            observers: lab.hosts().iter().collect(),
            failing_clients: Box::new(|| failing_dns_clients(lab)),
            has_failover: false,
            limit: REPORT_LIMIT,
            earlier_events: RefCell::default(),
        }
    }

    /// Expects a report only from the hosts with these numbers.
    pub fn seen_by(mut self, hosts: &[usize]) -> Self {
        self.observers = hosts.iter().map(|host| self.lab.host(*host)).collect();
        self
    }

    /// Replaces the DNS clients with a function that returns how many clients fail.
    pub fn with_clients(mut self, failing: impl Fn() -> Result<usize> + 'a) -> Self {
        self.failing_clients = Box::new(failing);
        self
    }

    /// Expects all clients to be served while the fault lasts.
    pub fn with_failover(mut self) -> Self {
        self.has_failover = true;
        self
    }

    /// Allows this long for the report, instead of a minute.
    pub fn within(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    /// Checks the cluster before the fault, during it, and after its repair.
    ///
    /// # Errors
    /// Returns the error of the first step that fails.
    pub fn run<F, R>(
        &self,
        fault: impl FnOnce() -> Result<F>,
        repair: impl FnOnce() -> Result<R>,
    ) -> Result<()> {
        self.ensure_healthy()?;

        fault()?;
        self.ensure_reported()?;

        repair()?;
        self.ensure_resolved()
    }

    /// Waits until all is well. The later steps ignore the events up to this point.
    ///
    /// # Errors
    /// Returns an error if a host does not say OK, or if clients keep failing.
    pub fn ensure_healthy(&self) -> Result<()> {
        self.wait_until_ok()?;

        for host in &self.observers {
            let last_id = host.events()?.last().and_then(|event| event["id"].as_u64());
            let mut earlier_events = self.earlier_events.borrow_mut();
            earlier_events.insert(host.name(), last_id.unwrap_or(0));
        }
        Ok(())
    }

    /// Waits until the status and the events name the cause, and the clients fare as expected.
    ///
    /// # Errors
    /// Returns an error if that takes too long.
    pub fn ensure_reported(&self) -> Result<()> {
        let what = format!("the hosts to report {}", self.code);
        let took = self.lab.wait_until(&what, self.limit, || {
            self.check_reports()?;

            let failing = (self.failing_clients)()?;
            ensure!(
                (failing == 0) == self.has_failover,
                "{failing} clients fail"
            );

            // The report must last as long as the fault.
            self.check_reports()?;
            Ok(true)
        })?;

        eprintln!("{} was confirmed after {took:.1?}", self.code);
        Ok(())
    }

    /// Waits until all is well again, and every start in the events has its end.
    ///
    /// # Errors
    /// Returns an error if that takes too long.
    pub fn ensure_resolved(&self) -> Result<()> {
        self.wait_until_ok()?;

        let what = format!("the events to show the end of {}", self.code);
        self.lab.wait_until(&what, RECOVERY_LIMIT, || {
            for host in &self.observers {
                let open = self.starts_without_end(host)?;
                ensure!(open.is_empty(), "{}: {open:?}", host.name());
            }
            Ok(true)
        })?;
        Ok(())
    }

    fn wait_until_ok(&self) -> Result<()> {
        self.lab
            .wait_until("every host to say OK", RECOVERY_LIMIT, || {
                for host in self.lab.hosts() {
                    let status = host.onemac(&["status"])?.stdout;
                    ensure!(status.starts_with("OK:"), "{}: {status}", host.name());
                }

                let failing = (self.failing_clients)()?;
                ensure!(failing == 0, "all say OK, but {failing} clients fail");
                Ok(true)
            })?;
        Ok(())
    }

    fn check_reports(&self) -> Result<()> {
        for host in &self.observers {
            self.check_report(host).with_context(|| host.name())?;
        }
        Ok(())
    }

    fn check_report(&self, host: &Host) -> Result<()> {
        // Most of the wait passes before this, and the command costs far more than the socket.
        let status = host.status()?;
        ensure!(has_warning(&status, self.code), "{}", status["warnings"]);

        let text = host.onemac(&["status"])?.stdout;
        let verdict = match self.verdict {
            Verdict::Warning => "WARNING:",
            Verdict::Critical => "CRITICAL:",
        };
        ensure!(text.starts_with(verdict), "expected {verdict}\n{text}");

        let first = first_problem(host, &text)?;
        let is_from_peer = first["cause"] == self.code;
        ensure!(
            first["code"] == self.code || is_from_peer,
            "another problem comes first:\n{text}"
        );
        ensure!(first["since"].is_string(), "no start time: {first}");

        // A peer's problem is in the events of that peer.
        let has_started = !self.starts_without_end(host)?.is_empty();
        ensure!(has_started || is_from_peer, "no event shows the start");
        Ok(())
    }

    fn starts_without_end(&self, host: &Host) -> Result<Vec<Value>> {
        let earlier_id = self.earlier_events.borrow().get(&host.name()).copied();

        let mut latest = BTreeMap::new();
        for event in host.events()? {
            if event["id"].as_u64() > earlier_id && event["code"] == self.code {
                let subject = ["host", "service", "subject"].map(|key| event[key].to_string());
                latest.insert(subject, event);
            }
        }

        latest.retain(|_, event| event["level"] == "warning");
        Ok(latest.into_values().collect())
    }
}

/// Returns the JSON of the problem that the text of the status lists first.
fn first_problem(host: &Host, text: &str) -> Result<Value> {
    let line = text.lines().find(|line| line.starts_with("! "));
    let (_, code) = line
        .and_then(|line| line.strip_suffix(']')?.rsplit_once('['))
        .with_context(|| format!("no problem is listed:\n{text}"))?;

    let status = host.status()?;
    let warnings = status["warnings"].as_array().into_iter().flatten();
    let first = warnings
        .filter(|warning| warning["code"] == code)
        .min_by_key(|warning| warning["urgent"] != true);
    first.cloned().context("the problem has disappeared")
}

/// Returns how many clients get no reply to any of several queries.
fn failing_dns_clients(lab: &Lab) -> Result<usize> {
    let [v4, v6] = [IpAddr::is_ipv4, IpAddr::is_ipv6].map(|is_of_version| {
        let has_vip = lab.config().vips.iter().any(is_of_version);
        if has_vip { CLIENTS_PER_VERSION } else { 0 }
    });

    let watch = Prober::new(lab.clients(), v4, v6).watch(QUERY_INTERVAL)?;
    let log = watch.stop_after_rounds(QUERIES_PER_CLIENT)?;
    log.ensure_no_duplicates("around an incident")?;
    Ok(log.unserved().len())
}
