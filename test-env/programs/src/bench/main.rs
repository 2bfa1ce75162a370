//! The benchmarks, as subcommands of one binary.
//!
//! The scripts `test-env/release-tests/upgrade` and `test-env/bench/*` install what a subcommand
//! needs, build it and run it. A benchmark fails only on wrong behaviour, and prints whether it has
//! met its speed targets.

mod applications;
mod baseline;
mod connections;
mod copies;
mod dns_failover;
mod failover;
mod flood;
mod floor;
mod forward;
mod guest_pause;
mod handover;
mod health;
mod hostile;
mod idle;
mod input_rules;
mod listing;
mod load;
mod pair;
mod pause;
mod queries;
mod reject;
mod relay;
mod reload;
mod replication;
mod round_trip;
mod scale;
mod size;
mod slices;
mod soak;
mod takeover;
mod tap;
mod target;
mod upgrade;
mod web;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

/// Runs onemac's benchmarks in network namespaces. Needs root.
#[derive(Parser)]
#[command(name = "onemac-lab")]
enum Command {
    Applications(applications::Options),
    Connections(connections::Options),
    Copies(copies::Options),
    DnsFailover(dns_failover::Options),
    Failover(failover::Options),
    Flood(flood::Options),
    Forward(forward::Options),
    GuestPause(guest_pause::Options),
    Handover(handover::Options),
    Health(health::Options),
    Hostile(hostile::Options),
    Idle(idle::Options),
    InputRules(input_rules::Options),
    Listing(listing::Options),
    Load(load::Options),
    Pair(pair::Options),
    Pause(pause::Options),
    Queries(queries::Options),
    Reject(reject::Options),
    Relay(relay::Options),
    Reload(reload::Options),
    Replication(replication::Options),
    RoundTrip(round_trip::Options),
    Scale(scale::Options),
    Size(size::Options),
    Slices(slices::Options),
    Soak(soak::Options),
    Takeover(takeover::Options),
    Upgrade(upgrade::Options),
    Web(web::Options),
}

fn main() -> ExitCode {
    run(Command::parse()).unwrap_or_else(|error| {
        eprintln!("Error: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(command: Command) -> Result<ExitCode> {
    let success = |()| ExitCode::SUCCESS;
    match command {
        Command::Applications(options) => applications::run(options).map(success),
        Command::Connections(options) => connections::run(options),
        Command::Copies(options) => copies::run(options).map(success),
        Command::DnsFailover(options) => dns_failover::run(&options).map(success),
        Command::Failover(options) => failover::run(options).map(success),
        Command::Flood(options) => flood::run(options).map(success),
        Command::Forward(options) => forward::run(options).map(success),
        Command::GuestPause(options) => guest_pause::run(options),
        Command::Handover(options) => handover::run(options).map(success),
        Command::Health(options) => health::run(options).map(success),
        Command::Hostile(options) => hostile::run(options),
        Command::Idle(options) => idle::run(options).map(success),
        Command::InputRules(options) => input_rules::run(&options).map(success),
        Command::Listing(options) => listing::run(options).map(success),
        Command::Load(options) => load::run(&options).map(success),
        Command::Pair(options) => pair::run(options).map(success),
        Command::Pause(options) => pause::run(options),
        Command::Queries(options) => queries::run(options).map(success),
        Command::Reject(options) => reject::run(options).map(success),
        Command::Relay(options) => relay::run(options).map(success),
        Command::Reload(options) => reload::run(options).map(success),
        Command::Replication(options) => replication::run(&options).map(success),
        Command::RoundTrip(options) => round_trip::run(&options).map(success),
        Command::Scale(options) => scale::run(options).map(success),
        Command::Size(options) => size::run(options).map(success),
        Command::Slices(options) => slices::run(options).map(success),
        Command::Soak(options) => soak::run(options),
        Command::Takeover(options) => takeover::run(options).map(success),
        Command::Upgrade(options) => upgrade::run(options),
        Command::Web(options) => web::run(&options).map(success),
    }
}
