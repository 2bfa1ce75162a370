//! `onemac clients`: samples the packets that arrive for the VIPs, and lists the busiest clients.
//!
//! All of the work happens in this process. The agent only supplies its configuration and slices.

mod capture;
mod classify;
mod listing;
mod tally;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;

use self::capture::Capture;
use self::classify::Classifier;
use self::listing::{Client, Listing};
use self::tally::Tally;
use super::inspect;
use super::running_agent::RunningAgent;
use crate::cli::RunDir;
use crate::config::setup;
use crate::control::messages::Slices;
use crate::util::error::Result;
use crate::util::stdout::print_json;

/// The options of `onemac clients`.
#[derive(Args, Debug)]
pub struct ClientsArgs {
    /// How long to sample, from 1s to 5m.
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = parse_duration)]
    duration: Duration,
    /// The number of clients to list, from 1 to 10000.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=10_000))]
    limit: u16,
    /// Count only the packets that this host serves; defaults to all hosts.
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Count only the packets of this service; defaults to all.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Selects the agent.
    #[command(flatten)]
    run_dir: RunDir,
}

fn parse_duration(text: &str) -> std::result::Result<Duration, &'static str> {
    let allowed = Duration::from_secs(1)..=Duration::from_mins(5);
    match onemac_config::parse_duration(text) {
        Ok(duration) if allowed.contains(&duration) => Ok(duration),
        _ => Err("expected a duration from 1s to 5m"),
    }
}

/// Runs `onemac clients`.
pub fn clients(args: &ClientsArgs) -> Result<()> {
    let agent = RunningAgent::query(&args.run_dir)?;
    let listing = sample(&agent, args)?;

    if args.json {
        return print_json(&listing);
    }
    print!("{listing}");
    Ok(())
}

fn sample(agent: &RunningAgent, args: &ClientsArgs) -> Result<Listing> {
    let only_service = args.service.as_deref();
    inspect::check_service_exists(&agent.status, only_service)?;
    let only_host = match &args.host {
        Some(name) => Some(setup::pick_host(&agent.config, Some(name))?.name.as_str()),
        None => None,
    };

    let slices: Slices = inspect::query(agent.run_dir, "/slices")?;
    let classifier = Classifier::new(&agent.config, &slices, agent.hash_seed()?);
    let capture = Capture::open(&agent.status.interface, &agent.config)?;

    let mut tally = Tally::default();
    let coverage = capture.run(args.duration, |headers| {
        if let Some(packet) = classifier.classify(headers)
            && only_service.is_none_or(|service| packet.service == service)
            && only_host.is_none_or(|host| packet.host == Some(host))
        {
            tally.add(&packet);
        }
    })?;

    let busiest = tally.busiest(args.limit.into());
    let clients = busiest
        .into_iter()
        .map(|((client, service), count)| Client {
            client,
            service: service.into(),
            hosts: count.hosts.iter().map(ToString::to_string).collect(),
            packets: count.packets,
            packets_per_second: coverage.rate(count.packets),
        });
    let mut hosts = BTreeMap::new();
    for (host, packets) in &tally.by_host {
        hosts.insert(host.to_string(), coverage.rate(*packets));
    }

    let partial_reasons = listing::partial_reasons(&agent.status);
    Ok(Listing {
        host: agent.status.host.clone(),
        interface: agent.status.interface.clone(),
        duration_ms: coverage.duration.as_millis() as u64,
        packets: tally.packets,
        missed: coverage.missed,
        max_undercount: tally.max_undercount,
        partial: !partial_reasons.is_empty(),
        partial_reasons,
        hosts,
        clients: clients.collect(),
    })
}
