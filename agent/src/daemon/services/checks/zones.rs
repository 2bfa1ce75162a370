//! Connects the [tracker of zone versions](crate::observe::zones) to the checks, the other hosts
//! and the run directory.

use std::path::Path;
use std::time::Duration;

use onemac_checks::{Outcome, checked_zone};
use onemac_core::node::Node;
use onemac_core::time::Time;
use onemac_decisions::health::check_applies_to_host;

use crate::daemon::context::Context;
use crate::gossip::anti_entropy::AntiEntropy;
use crate::observe::conditions::StaleZone;
use crate::observe::status::ZoneSerial;
use crate::observe::zones::{PeerReports, Version, ZoneId, ZoneReport, ZoneTracker};
use crate::storage::boot_file::BootFile;
use crate::storage::catalog::ZONES;
use crate::util::paced::{Pace, PacedJob};

const SAVE_PACE: Pace = Pace {
    min_pause: Duration::from_secs(5),
    cpu_factor: 100,
};

pub struct Zones {
    tracker: ZoneTracker,
    /// The checks that read the zones. Of several for one zone and service, only the first counts.
    checks: Vec<ZoneCheck>,
    /// The latest reports of all hosts, including this one.
    reports: PeerReports,
    published: Vec<ZoneReport>,
    saves: PacedJob<()>,
}

struct ZoneCheck {
    id: ZoneId,
    /// The position among the service's checks.
    index: usize,
}

impl Default for Zones {
    fn default() -> Self {
        Zones {
            tracker: ZoneTracker::default(),
            checks: Vec::new(),
            reports: PeerReports::new(),
            published: Vec::new(),
            saves: PacedJob::new("zones"),
        }
    }
}

impl Zones {
    /// Follows the configured zones, and continues their history if an earlier agent has left one.
    pub fn reconfigure(&mut self, context: &Context) {
        self.checks = zone_checks(context);

        if self.tracker.is_empty() && !self.checks.is_empty() {
            self.tracker = BootFile::open(&context.run_dir, &ZONES).value;
        }
        let ids = self.checks.iter().map(|check| check.id.clone());
        self.tracker.reconfigure(ids);
    }

    pub fn record_check(&mut self, outcome: &Outcome) {
        let mut checks = self.checks.iter();
        let is_source = |check: &&ZoneCheck| {
            check.id.service == outcome.service && check.index == outcome.index
        };
        let Some(check) = checks.find(is_source) else {
            return;
        };

        let version = outcome.zone_version.map(|version| Version {
            serial: version.serial,
            digest: Some(version.digest),
        });
        self.tracker.record_check(outcome.at, &check.id, version);
    }

    /// Exchanges reports with the other hosts. Call this about once per second.
    pub fn tick(&mut self, now: Time, context: &Context, node: &Node, gossip: &AntiEntropy) {
        self.reports = peer_reports(context, node, gossip);
        self.tracker.record_peers(now, &self.reports);

        let own = self.tracker.reports(now);
        if own != self.published {
            gossip.publish_zones(&own);
            self.published.clone_from(&own);
        }
        self.reports.insert(context.host.name.clone(), own);

        self.saves.take_finished();
        if !self.tracker.is_empty() && self.saves.is_due(now, SAVE_PACE) {
            let tracker = self.tracker.clone();
            let run_dir = context.run_dir.clone();
            self.saves.start(move |()| save(&run_dir, tracker));
        }
    }

    pub fn serials_of(&self, host: &str) -> Vec<ZoneSerial> {
        let reports = self.reports.get(host).into_iter().flatten();
        let serials = reports.map(|report| ZoneSerial {
            service: report.id.service.clone(),
            zone: report.id.zone.clone(),
            serial: report.version.serial,
        });
        serials.collect()
    }

    /// Returns the zones on which any host is behind.
    pub fn stale(&self) -> Vec<StaleZone> {
        let mut stale = Vec::new();
        for (host, reports) in &self.reports {
            stale.extend(reports.iter().filter_map(|it| StaleZone::of(host, it)));
        }
        stale
    }
}

fn zone_checks(context: &Context) -> Vec<ZoneCheck> {
    let services = context.config.services.iter();
    let served = services
        .filter(|service| check_applies_to_host(service))
        .filter(|service| service.allows_host(&context.host.name));

    let mut checks: Vec<ZoneCheck> = Vec::new();
    for service in served {
        for (index, check) in service.check.iter().enumerate() {
            let Some(zone) = checked_zone(&check.kind) else {
                continue;
            };
            let id = ZoneId {
                service: service.name.clone(),
                zone,
            };
            // Such a check stops on a standby, whose last serial would then be reported for ever.
            if !check.active_only && checks.iter().all(|other| other.id != id) {
                checks.push(ZoneCheck { id, index });
            }
        }
    }
    checks
}

fn peer_reports(context: &Context, node: &Node, gossip: &AntiEntropy) -> PeerReports {
    let services = context.config.services.iter();
    let mut checks = services.flat_map(|service| &service.check);
    if checks.all(|check| checked_zone(&check.kind).is_none()) {
        return PeerReports::new();
    }

    let hosts = context.config.hosts.iter().map(|host| &host.name);
    let peers = hosts.filter(|host| **host != context.host.name);

    let reports = peers.map(|host| {
        let reports = gossip.zones_of(host).filter(|_| node.is_peer_alive(host));
        (host.clone(), reports.unwrap_or_default())
    });
    reports.collect()
}

fn save(run_dir: &Path, tracker: ZoneTracker) {
    if let Err(error) = BootFile::new(run_dir, &ZONES, tracker).save() {
        tracing::debug!("cannot save the history of the zones: {error}");
    }
}
