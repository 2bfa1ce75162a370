//! Runs the measurement: first verifies that every contender rejects the right clients, then times
//! them over many rounds.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use nix::time::{ClockId, clock_gettime};
use onemac_testkit::progress;
use serde_json::Value;

use super::bpf::Action;
use super::contender::{CLIENTS, Contender, ObserverHook, PROBED_CLIENTS, RejectedClients, client};
use super::frame::{self, Transport};
use super::injector::Injector;
use super::lab::{self, INTERFACE, Lab};

/// Parameters of a measurement.
#[derive(Clone, Copy, Debug)]
pub struct RunParams {
    /// Number of times each contender is measured.
    pub rounds: usize,
    /// Number of timed frames per contender in each round.
    pub frames: u32,
    /// Number of frames passed to the network stack at once.
    pub batch: u32,
    /// Transport protocol of the frames.
    pub transport: Transport,
}

/// The result for one contender.
#[derive(Debug)]
pub struct Measurement {
    /// A copy of [`Contender::name`].
    pub name: String,
    /// A copy of [`Contender::description`].
    pub description: String,
    /// Number of clients that passed, out of [`PROBED_CLIENTS`]. This is zero for onemac, because
    /// its lease is not renewed here.
    pub accepted_clients: usize,
    /// CPU time per frame in nanoseconds, with one value per round.
    pub ns: Vec<f64>,
}

/// A contender with its frames.
struct Turn<'a> {
    contender: &'a Contender,
    injector: Injector<'a>,
    accepted_clients: usize,
}

/// Verifies every contender, then measures them in turn.
///
/// # Errors
/// Returns an error if a contender cannot be loaded or rejects the wrong clients, or if the
/// injector does not work.
pub fn all(lab: &Lab, contenders: &[Contender], effort: RunParams) -> Result<Vec<Measurement>> {
    let mut turns = Vec::new();
    for contender in contenders {
        progress::set_message(format!("trying out {}", contender.name));
        turns.push(prepare(lab, contender, effort)?);
    }
    rounds(&turns, effort)
}

fn rounds(turns: &[Turn<'_>], effort: RunParams) -> Result<Vec<Measurement>> {
    let times = run_interleaved(turns.len(), effort, |turn| time(&turns[turn], effort))?;
    let figure = |(turn, ns): (&Turn<'_>, _)| Measurement {
        name: turn.contender.name.clone(),
        description: turn.contender.description.clone(),
        accepted_clients: turn.accepted_clients,
        ns,
    };
    Ok(turns.iter().zip(times).map(figure).collect())
}

/// Times each of `count` contenders once per round, and returns the times grouped by contender.
///
/// # Errors
/// Propagates errors from `time`.
pub fn run_interleaved(
    count: usize,
    effort: RunParams,
    time: impl Fn(usize) -> Result<f64>,
) -> Result<Vec<Vec<f64>>> {
    let mut times = vec![Vec::new(); count];
    progress::set_message("measuring");
    for round in 0..effort.rounds {
        progress::set_stage("round", round + 1, effort.rounds);
        // Start each round with a different contender, so that the order does not bias the results.
        for turn in (0..count).map(|turn| (turn + round) % count) {
            times[turn].push(time(turn)?);
        }
    }
    Ok(times)
}

/// Like [`all`], but for accepted packets. Verifies that every client's packets arrive, then
/// measures them.
///
/// # Errors
/// Same as [`all`].
pub fn accepted(
    lab: &Lab,
    contenders: &[Contender],
    effort: RunParams,
) -> Result<Vec<Measurement>> {
    let clients: Vec<IpAddr> = (0..CLIENTS as u32)
        .map(|n| client(contenders[0].vip, n))
        .collect();
    if effort.transport == Transport::Ack {
        connect(&clients, contenders[0].vip)?;
    }
    let mut turns = Vec::new();
    for contender in contenders {
        let injector = Injector::new(lab, contender, Action::Pass, &clients, effort.transport)?;
        contender.load()?;
        lab::run_with_input("nft", &["-f", "-"], &observer_rules(contender, 50))?;
        injector.send(PROBED_CLIENTS * 64, effort.batch)?;
        let seen = seen(contender.witness)?;
        contender.unload()?;
        ensure!(
            seen.len() == clients.len(),
            "\"{}\": {} of {} clients arrived",
            contender.name,
            seen.len(),
            clients.len()
        );
        turns.push(Turn {
            contender,
            injector,
            accepted_clients: clients.len(),
        });
    }
    rounds(&turns, effort)
}

/// Creates a conntrack entry for an established connection from each client.
fn connect(clients: &[IpAddr], vip: IpAddr) -> Result<()> {
    let lines: String = clients
        .iter()
        .map(|client| {
            format!(
                "-I -p tcp --state ESTABLISHED --timeout 100000 -u SEEN_REPLY,ASSURED -s {client} \
                 -d {vip} --sport {} --dport 80\n",
                frame::CLIENT_PORT
            )
        })
        .collect();
    lab::run_with_input("conntrack", &["--load-file", "-"], &lines).map(drop)
}

fn time(turn: &Turn, effort: RunParams) -> Result<f64> {
    turn.contender.load()?;
    let ns = turn.injector.time(effort.frames, effort.batch)?;
    turn.contender.unload()?;
    Ok(ns)
}

/// Returns the CPU time of this thread. The kernel processes the frames inside the thread's own
/// system call, so this captures their full cost. It excludes other processes on the core and the
/// grace periods that the kernel waits for at the start and end of each run.
pub fn cpu_ns() -> Result<i64> {
    let now =
        clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).context("reading the thread's CPU time")?;
    Ok(now.tv_sec() * 1_000_000_000 + now.tv_nsec())
}

/// Finds the clients that the contender rejects, and verifies that it drops their packets.
fn prepare<'a>(lab: &'a Lab, contender: &'a Contender, effort: RunParams) -> Result<Turn<'a>> {
    let about = || format!("trying out \"{}\"", contender.name);
    let tried: Vec<IpAddr> = (0..PROBED_CLIENTS)
        .map(|number| client(contender.vip, number))
        .collect();
    if contender.is_xdp() {
        let injector = Injector::new(lab, contender, Action::Drop, &tried, effort.transport)?;
        return Ok(Turn {
            contender,
            injector,
            accepted_clients: 0,
        });
    }
    // With 64 frames per client, the probability that some client is never picked is 1e-25.
    let frames = PROBED_CLIENTS * 64;
    let all = Injector::new(lab, contender, Action::Pass, &tried, effort.transport)?;
    let feed = |injector: &Injector, rules: bool| -> Result<BTreeSet<IpAddr>> {
        contender.unload()?;
        if rules {
            contender.load()?;
        }
        lab::run_with_input("nft", &["-f", "-"], &observer_rules(contender, 1000))?;
        injector.send(frames, effort.batch)?;
        let seen = seen(contender.witness)?;
        contender.unload()?;
        Ok(seen)
    };
    let without = feed(&all, false).with_context(about)?;
    ensure!(
        without.len() == tried.len(),
        "{}: without any rule {} of {} clients arrived; the injector does not do what it should",
        about(),
        without.len(),
        tried.len()
    );
    let accepted = feed(&all, true).with_context(about)?;
    let rejected: Vec<IpAddr> = match &contender.share {
        RejectedClients::Listed(clients) => clients.clone(),
        RejectedClients::All | RejectedClients::Unobserved => tried
            .into_iter()
            .filter(|client| !accepted.contains(client))
            .take(CLIENTS)
            .collect(),
    };
    ensure!(
        !accepted.is_empty() || !matches!(contender.share, RejectedClients::Unobserved),
        "{}: it lets no client pass, so what it drops is not somebody else's share",
        about()
    );
    ensure!(
        rejected.len() == CLIENTS,
        "{}: it rejects only {} clients of {PROBED_CLIENTS}, {CLIENTS} are needed",
        about(),
        rejected.len()
    );
    let injector = Injector::new(lab, contender, Action::Pass, &rejected, effort.transport)?;
    let passed = feed(&injector, true).with_context(about)?;
    ensure!(
        passed.is_empty(),
        "{}: {} rejected clients passed the second time",
        about(),
        passed.len()
    );
    Ok(Turn {
        contender,
        injector,
        accepted_clients: accepted.len(),
    })
}

/// Returns rules that record the clients they see. They run after all chains with a lower priority
/// value.
fn observer_rules(contender: &Contender, priority: i32) -> String {
    let (kind, saddr) = match contender.vip {
        IpAddr::V4(_) => ("ipv4_addr", "ip saddr"),
        IpAddr::V6(_) => ("ipv6_addr", "ip6 saddr"),
    };
    let (family, hook) = observer_family_and_hook(contender.witness);
    format!(
        "table {family} witness {{\n set seen {{ type {kind}; size {PROBED_CLIENTS}; flags dynamic; }}\n chain last \
         {{\n  type filter hook {hook} priority {priority}; policy accept;\n  add @seen {{ {saddr} }} drop\n }}\n}}\n"
    )
}

fn observer_family_and_hook(witness: ObserverHook) -> (&'static str, String) {
    match witness {
        ObserverHook::Ingress => ("netdev", format!("ingress device \"{INTERFACE}\"")),
        ObserverHook::Input => ("ip", "input".into()),
    }
}

fn seen(witness: ObserverHook) -> Result<BTreeSet<IpAddr>> {
    let (family, _) = observer_family_and_hook(witness);
    let text = lab::run("nft", &["-j", "list", "set", family, "witness", "seen"])?;
    let listed: Value = serde_json::from_str(&text).context("nft's JSON of the witness's set")?;
    let sets = listed["nftables"]
        .as_array()
        .context("nft's JSON has no `nftables` list")?;
    let elements = sets
        .iter()
        .filter_map(|item| item["set"]["elem"].as_array())
        .flatten();
    elements
        .map(|element| {
            let text = element
                .as_str()
                .with_context(|| format!("not an address: {element}"))?;
            text.parse()
                .with_context(|| format!("not an address: {text}"))
        })
        .collect()
}
