//! `onemac replay`: replays a recording through the core, and prints its decisions and their
//! causes.

use std::path::Path;

use onemac_core::generation::Generation;
use onemac_core::grade::Answered;
use onemac_core::load::ServiceLoad;
use onemac_core::node::{Action, Input, Node, Recipients, StartParams};
use onemac_core::recording::Upgrade;
use onemac_core::report::{Claims, Promised, ReceivedReport, Report, ServingRole, Stamp};
use onemac_core::slice_states::ServiceSlices;
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_rules::MacAddr;

use crate::observe::conditions::event;
use crate::storage::recording::{self, Entry, RunHeader};
use crate::util::error::Result;

/// The agent run that is being replayed. A recording has one for each start of the agent.
struct Run {
    header: RunHeader,
    node: Node,
    upgrade: Upgrade,
}

/// Replays a recording through the core, and prints each decision with the input that caused it. If
/// `all` is set, prints every input.
pub fn replay(path: &Path, all: bool) -> Result<()> {
    let read_error = |e: std::io::Error| failed!("cannot replay {}: {e}", path.display());

    let mut run = None;
    for entry in recording::read(path).map_err(read_error)? {
        match entry.map_err(read_error)? {
            Entry::Header(header) => {
                print_start(&header.start);
                let mut node = header.node();
                print_decisions(&mut node, header.at);
                run = Some(Run {
                    header: *header,
                    node,
                    upgrade: Upgrade::default(),
                });
            }
            Entry::Input(now, input) => {
                let Some(run) = &mut run else {
                    return Err(failed!(
                        "{} is incomplete: it does not begin with an agent start record",
                        path.display()
                    ));
                };

                let input = run.upgrade.convert(&run.header.start.host, input);
                let cause = describe(&input);
                run.node.handle(now, input);
                print_step(&mut run.node, run.header.at, now, &cause, all);
            }
        }
    }

    match run {
        Some(_) => Ok(()),
        None => Err(failed!("{} is empty", path.display())),
    }
}

fn print_step(node: &mut Node, origin: Time, now: Time, why: &str, all: bool) {
    let decisions = decisions(node);
    if all || decisions.iter().any(|decision| decision.matters) {
        println!("{:>10.3} s  {why}", now.since(origin).as_secs_f64());
        for decision in decisions.iter().filter(|decision| all || decision.matters) {
            println!("{:>14}-> {}", "", decision.text);
        }
    }
}

fn print_start(start: &StartParams) {
    let hosts: Vec<String> = start
        .cluster
        .hosts
        .iter()
        .map(|(host, weight)| format!("{host}={weight}"))
        .collect();

    println!(
        "host {} of cluster {}: {}; {} slices, heartbeat {:?}, lease {:?}, partition {:?}",
        start.host,
        start.cluster.name,
        hosts.join(" "),
        start.cluster.slices,
        start.timing.heartbeat,
        start.timing.lease,
        start.partition
    );
}

fn print_decisions(node: &mut Node, at: Time) {
    print_step(node, at, at, "agent started", true);
}

struct Decision {
    text: String,
    /// Whether the decision is significant, unlike a routine heartbeat or renewal.
    matters: bool,
}

impl Decision {
    fn significant(text: impl Into<String>) -> Self {
        Decision {
            text: text.into(),
            matters: true,
        }
    }

    fn routine(text: impl Into<String>) -> Self {
        Decision {
            text: text.into(),
            matters: false,
        }
    }
}

fn decisions(node: &mut Node) -> Vec<Decision> {
    std::iter::from_fn(|| node.poll_action())
        .map(decision)
        .collect()
}

fn decision(action: Action) -> Decision {
    match action {
        Action::EmitEvent(event) => Decision::significant(event::describe(&event).1),
        Action::Apply(change) => {
            let slices = describe_slices(change.slices.values().collect());
            let lease = if change.lease_until.is_some() {
                "under the lease"
            } else {
                "without a lease"
            };
            Decision::significant(format!("kernel, change {}: {slices}, {lease}", change.id))
        }
        Action::Renew { .. } => Decision::routine("kernel: renew the lease"),
        Action::Publish { report, to } => {
            let to = match to {
                Recipients::All => "all hosts".into(),
                Recipients::One(host) => host,
            };
            let summary = summarize_report(&report, report.stamp);
            Decision::routine(format!("send to {to}: {summary}"))
        }
        Action::RequestConnections { host, slices, .. } => Decision::significant(format!(
            "request the connection list for {} slices from {host}",
            total(&slices)
        )),
        Action::SaveCheckpoint(Some(_)) => Decision::routine("write the checkpoint"),
        Action::SaveCheckpoint(None) => Decision::routine("remove the checkpoint"),
        Action::ConfigApplied(_) => Decision::significant("activate the new configuration"),
        Action::Stop => Decision::significant("exit"),
    }
}

/// Says how many slices are in each state, across all services.
fn describe_slices(services: Vec<&ServiceSlices>) -> String {
    let sum = |count: fn(&ServiceSlices) -> u32| services.iter().copied().map(count).sum::<u32>();
    let accepted = sum(|slices| slices.accepted.len());
    let other_states = [
        ("shared", sum(|slices| slices.shared.len())),
        ("inherited", sum(|slices| slices.successor.len())),
        ("taking over", sum(|slices| slices.taking.len())),
        ("relayed", sum(|slices| slices.all_relaying().len())),
        ("incoming", sum(|slices| slices.incoming.len())),
        ("connections only", sum(|slices| slices.moving.len())),
    ];

    let mut text = format!("accept {accepted} slices");
    for (state, count) in other_states {
        if count > 0 {
            text += &format!(", {count} {state}");
        }
    }
    text
}

/// Describes a recorded input in one line. The `Retired` inputs come from older recordings.
fn describe(input: &Input) -> String {
    match input {
        Input::Tick => "timer".into(),
        Input::ReportsReceived(reports) => {
            let reports: Vec<String> = reports.iter().map(describe_report).collect();
            reports.join("; ")
        }
        Input::Sent { .. } => "heartbeat sent".into(),
        Input::Committed { change, ok: true } => format!("the kernel applied change {change}"),
        Input::Committed { change, ok: false } => format!("the kernel rejected change {change}"),
        Input::Unauthenticated { host } => {
            format!("a datagram from the address of {host} failed authentication")
        }
        Input::ServingWithOtherSecret { host } => {
            format!("{host} is serving with a different secret")
        }
        Input::CandidateWithOtherSecret { host } => {
            format!("{host} is about to serve with a different secret")
        }
        Input::LaterIncarnation(stamp) => {
            format!(
                "a peer knows this host as incarnation {}",
                stamp.incarnation
            )
        }
        Input::OtherVersion {
            host, part, newer, ..
        } => {
            let which = if *newer { "a newer" } else { "an older" };
            let what = match part {
                ServingRole::None => "is not serving",
                ServingRole::Candidate => "is about to serve",
                ServingRole::Serving => "is serving",
            };
            format!("{host} uses {which} protocol version and {what}")
        }

        Input::Leave => "shutdown requested".into(),
        Input::Drain { service } => format!("operator command: drain {}", service_label(service)),
        Input::Resume { service } => format!("operator command: resume {}", service_label(service)),
        Input::Health {
            service,
            health_failure: None,
        } => {
            format!("service {service} is healthy on this host")
        }
        Input::Health {
            service,
            health_failure: Some(why),
        } => {
            format!("service {service} is unhealthy on this host: {why}")
        }
        Input::Delivery(sight) if sight.missing.is_empty() => {
            "receiving delivery probes from all hosts".into()
        }
        Input::Delivery(sight) => {
            let hosts: Vec<&str> = sight.missing.keys().map(String::as_str).collect();
            format!(
                "not receiving delivery probes from {} ({:?})",
                hosts.join(", "),
                sight.arrival
            )
        }

        Input::Weight(weight) => format!("operator command: set the weight to {weight}"),
        Input::ConfigInstalled => "the kernel has the new configuration".into(),
        Input::Stage(_) => "new configuration loaded".into(),
        Input::ExpectChecks(services) => {
            format!("{} services will wait for health checks", services.len())
        }
        Input::Checked { service } => format!("{service} has its first health check results"),
        Input::PrimaryServices(_) => {
            "the services with a check for the primary have changed".into()
        }
        Input::Barred(services) => format!("this host is barred in {} services", services.len()),
        Input::DropObsoleteHolds => "a held service has changed its mode".into(),
        Input::StepDown { is_pending: true } => "another host may wait for role hooks".into(),
        Input::StepDown { is_pending: false } => "the awaited role hooks have ended".into(),
        Input::DetailsChanged => "this host has news that cannot wait for a heartbeat".into(),
        Input::FirstHooks { is_pending: true } => "this host waits for its role hooks".into(),
        Input::FirstHooks { is_pending: false } => "the wait for the role hooks has ended".into(),
        Input::Scanned(scan) => {
            format!(
                "{} connections remain on slices that were handed over",
                scan.left.connections
            )
        }
        Input::ConnectionsListed { host, slices, .. } => {
            format!(
                "{host} sent its connection list for {} slices",
                total(slices)
            )
        }

        Input::Link { up: true } => {
            "the VIP interface has carrier and the rules are in place".into()
        }
        Input::Link { up: false } => {
            "the VIP interface has no carrier, or the rules are not in place".into()
        }
        Input::Mac(mac) => format!("the VIP interface has MAC address {}", MacAddr(*mac)),
        Input::Frame => "the VIP interface received frames".into(),
        Input::RetiredReachability(None) => {
            "the state of this host's network path is unknown".into()
        }
        Input::RetiredReachability(Some(true)) => "this host's network path is working".into(),
        Input::RetiredReachability(Some(false)) => "this host's network path is down".into(),
        Input::RetiredInboundLoss(true) => {
            "this host loses most frames from outside the cluster, and a peer may take over".into()
        }
        Input::RetiredInboundLoss(false) => {
            "incoming frames arrive again, or no peer can take over".into()
        }
        Input::Probes(state) => format!(
            "this host's router probes: {}",
            describe_probes(state.answered)
        ),
        Input::OutsideFrame { .. } => "a frame from a client or the router arrived".into(),
        Input::IncompleteReport { host } => {
            format!("a heartbeat from {host} arrived without its report")
        }
        Input::SwitchFrame => "the VIP interface received a control frame from the switch".into(),
        Input::Renewed { .. } => "the kernel applied the lease renewal".into(),
        Input::ProbeResults(_) => "new results from the ARP and NDP probes".into(),
        Input::VipProbeReply { by: None } => "no machine answers ARP or NDP for the VIPs".into(),
        Input::VipProbeReply { by: Some(mac) } => {
            format!("{} answers ARP or NDP for a VIP", MacAddr(*mac))
        }

        Input::Load { service, load } => describe_load(service, *load),
        Input::Generation(generation) => {
            format!("this host runs {}", describe_generation(*generation))
        }
        Input::Details { host, details } => format!(
            "{host} supports protocol {} and runs {}; its router probes: {}",
            details.protocol,
            describe_generation(details.generation),
            describe_probes(details.grade.probes)
        ),
        Input::RetiredV8Fields(host, _)
        | Input::RetiredV9Fields(host, _)
        | Input::RetiredGrade(host, _) => {
            format!("part of a report from {host}")
        }
    }
}

fn describe_load(service: &str, load: ServiceLoad) -> String {
    let percent = load.share.percent();
    let mut text = format!("this host asks for {percent} % of its weight for {service}");
    if load.is_overloaded() {
        text += "; its server is overloaded";
    }
    if load.is_port_closed {
        text += "; its port is closed";
    }
    text
}

fn describe_report(received: &ReceivedReport) -> String {
    let summary = summarize_report(&received.report, received.stamp);
    format!("report from {}: {summary}", received.report.host)
}

fn describe_generation(generation: Option<Generation>) -> String {
    match generation {
        Some(generation) => format!("generation {} of the configuration", generation.number),
        None => "an unknown generation of the configuration".into(),
    }
}

fn describe_probes(answered: Answered) -> String {
    let [v4, v6] = [answered.v4, answered.v6].map(|result| match result {
        Some(true) => "answered",
        Some(false) => "failing",
        None => "unknown",
    });
    format!("IPv4 {v4}, IPv6 {v6}")
}

fn service_label(service: &Option<String>) -> &str {
    service.as_deref().unwrap_or("all services")
}

fn total(slices: &Claims) -> u32 {
    slices.values().map(SliceSet::len).sum()
}

/// Summarises a report in a few words.
fn summarize_report(report: &Report, stamp: Stamp) -> String {
    let view = report
        .view
        .map_or_else(|| "no view".into(), |id| format!("view {id}"));
    let slices = total(&report.claims);
    let promise = match report.has_promised {
        Promised::Nobody => "",
        Promised::Everyone => ", will not take over",
        Promised::RecentPeers => ", will not take over from recently heard hosts",
    };

    format!(
        "{:?}, {view}, {slices} slices{promise} (sequence {})",
        report.state, stamp.seq
    )
    .to_lowercase()
}
