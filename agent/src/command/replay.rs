//! `onemac replay`: prints the decisions of a recorded core, and their reasons.

use std::path::Path;

use onemac_core::node::{Action, Input, Node, Recipients, Start};
use onemac_core::report::{Claims, Heard, Part, Report, Stamp};
use onemac_core::slice_states::ServiceSlices;
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_rules::MacAddr;

use crate::daemon::event_log;
use crate::failure::Result;
use crate::record::{self, Entry, RunHeader};

/// Feeds a recording to the core again and prints every input that led to a decision, and the decision;
/// with `all`, every input.
pub fn replay(path: &Path, all: bool) -> Result<()> {
    let cannot = |e: std::io::Error| failed!("cannot replay {}: {e}", path.display());
    let mut run: Option<(RunHeader, Node)> = None;
    for entry in record::read(path).map_err(cannot)? {
        match entry.map_err(cannot)? {
            Entry::Header(header) => {
                print_start(&header.start);
                let mut node = header.node();
                print_decisions(&mut node, header.at);
                run = Some((*header, node));
            }
            Entry::Told(now, input) => {
                let Some((header, node)) = &mut run else {
                    return Err(failed!("{} does not begin with the start of an agent", path.display()));
                };
                let why = describe(&input);
                node.handle(now, input);
                tell(node, header.at, now, &why, all);
            }
        }
    }
    match run {
        Some(_) => Ok(()),
        None => Err(failed!("{} is empty", path.display())),
    }
}

fn tell(node: &mut Node, origin: Time, now: Time, why: &str, all: bool) {
    let decisions = decisions(node);
    if all || decisions.iter().any(|d| d.matters) {
        println!("{:>10.3} s  {why}", now.since(origin).as_secs_f64());
        for decision in decisions.iter().filter(|d| all || d.matters) {
            println!("{:>14}-> {}", "", decision.text);
        }
    }
}

fn print_start(start: &Start) {
    let hosts: Vec<String> = start.cluster.hosts.iter().map(|(h, w)| format!("{h}={w}")).collect();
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
    tell(node, at, at, "the agent starts", true);
}

struct Decision {
    text: String,
    /// Whether it is more than a heartbeat or a renewal.
    matters: bool,
}

fn decisions(node: &mut Node) -> Vec<Decision> {
    std::iter::from_fn(|| node.poll_action()).map(decision).collect()
}

fn decision(action: Action) -> Decision {
    let (text, matters) = match action {
        Action::Note(event) => (event_log::describe(&event).1, true),
        Action::Apply(change) => {
            let count = |set: fn(&ServiceSlices) -> u32| change.slices.values().map(set).sum::<u32>();
            let lease = if change.lease_until.is_some() { "under the lease" } else { "without a lease" };
            let mut text =
                format!("kernel, change {}: accept {} slices", change.id, count(|h| h.accepted.len()));
            for (what, slices) in [
                ("shared", count(|h| h.shared.len())),
                ("heir", count(|h| h.heir.len())),
                ("taking over", count(|h| h.taking.len())),
                ("relayed", count(|h| h.all_relaying().len())),
                ("incoming", count(|h| h.incoming.len())),
                ("connections only", count(|h| h.moving.len())),
            ] {
                if slices > 0 {
                    text += &format!(", {slices} {what}");
                }
            }
            (format!("{text}, {lease}"), true)
        }
        Action::Renew { .. } => ("kernel: renew the lease".into(), false),
        Action::Publish { report, to } => {
            let to = match to {
                Recipients::All => "everybody".into(),
                Recipients::One(host) => host,
            };
            (format!("send to {to}: {}", word(&report, report.stamp)), false)
        }
        Action::AskForConnections { host, slices, .. } => {
            (format!("ask {host} for its connections of {} slices", total(&slices)), true)
        }
        Action::SaveCheckpoint(Some(_)) => ("write the checkpoint for a later agent".into(), false),
        Action::SaveCheckpoint(None) => ("remove the checkpoint".into(), false),
        Action::DefinitionInForce(_) => ("use the new definition".into(), true),
        Action::Stop => ("end".into(), true),
    };
    Decision { text, matters }
}

fn describe(input: &Input) -> String {
    match input {
        Input::Tick => "time passes".into(),
        Input::Heard(reports) => {
            let says =
                |heard: &Heard| format!("{} says: {}", heard.report.host, word(&heard.report, heard.stamp));
            reports.iter().map(says).collect::<Vec<_>>().join("; ")
        }
        Input::Sent { .. } => "a heartbeat has left".into(),
        Input::Committed { change, ok: true } => format!("the kernel has made change {change}"),
        Input::Committed { change, ok: false } => format!("the kernel has refused change {change}"),
        Input::Unauthenticated { host } => {
            format!("a datagram from the address of {host} fails authentication")
        }
        Input::ServesApart { host } => format!("{host} serves by another secret"),
        Input::OtherVersion { host, part, newer, .. } => {
            let which = if *newer { "a newer" } else { "an older" };
            let what = match part {
                Part::None => "takes no part",
                Part::Candidate => "is about to serve",
                Part::Serves => "serves",
            };
            format!("{host} uses {which} version of the protocol and {what}")
        }
        Input::Leave => "the operator wants this host to leave".into(),
        Input::Drain { service } => format!("the operator drains {}", which(service)),
        Input::Resume { service } => format!("the operator resumes {}", which(service)),
        Input::Health { service, ill: None } => format!("{service} is well here"),
        Input::Health { service, ill: Some(why) } => format!("{service} is ill here: {why}"),
        Input::Sight(sight) if sight.unseen.is_empty() => "delivery probes of all hosts arrive".into(),
        Input::Sight(sight) => {
            let hosts: Vec<&str> = sight.unseen.keys().map(String::as_str).collect();
            format!("no delivery probes of {} arrive ({:?})", hosts.join(", "), sight.arrival)
        }
        Input::Weight(weight) => format!("the operator gives this host the weight {weight}"),
        Input::Stage(_) => "the operator has a new definition".into(),
        Input::Scanned(scan) => {
            format!("{} connections of slices that have moved on are left", scan.left.connections)
        }
        Input::Listed { host, slices, .. } => {
            format!("{host} has listed its connections of {} slices", total(slices))
        }
        Input::Link { up: true } => "the service device has a carrier, and the packet path stands".into(),
        Input::Link { up: false } => "no carrier on the service device, or the packet path is broken".into(),
        Input::Mac(mac) => format!("the service device has the address {}", MacAddr(*mac)),
        Input::Frame => "the service device has received frames".into(),
        Input::Reached(None) => "there is no machine outside the cluster that could be asked".into(),
        Input::Reached(Some(true)) => "machines outside the cluster answer this host".into(),
        Input::Reached(Some(false)) => "machines outside the cluster do not answer this host".into(),
        Input::Renewed { .. } => "the kernel has taken the renewal of its lease".into(),
        Input::Findings(_) => "this host has asked on the service wire, as clients do".into(),
        Input::Answered { by: None } => "nobody answers for the shared addresses".into(),
        Input::Answered { by: Some(mac) } => format!("{} answers for a shared address", MacAddr(*mac)),
        Input::More { host, more } => format!("{host} speaks protocol {}", more.speaks),
    }
}

fn which(service: &Option<String>) -> &str {
    service.as_deref().unwrap_or("everything")
}

fn total(slices: &Claims) -> u32 {
    slices.values().map(SliceSet::len).sum()
}

/// A report in a few words.
fn word(report: &Report, stamp: Stamp) -> String {
    let view = report.view.map_or_else(|| "no view".into(), |id| format!("view {id}"));
    let slices = total(&report.claims);
    format!("{:?}, {view}, {slices} slices (number {})", report.state, stamp.seq).to_lowercase()
}
