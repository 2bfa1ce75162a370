//! Tries many random firewalls on each of a few clusters.
//!
//! `ONEMAC_FIREWALL_SEEDS` replaces every test's seeds with one, such as `17`, or with a range, such
//! as `1-500`. A seed gives the same firewall and flows on every machine.

use std::ops::RangeInclusive;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Rng, seeds_from_env};

use super::comparison::{
    ADAPTATION, Pair, compare, compare_within, ensure_both_outcomes, wait_until_all_are_served,
};
use super::draw::Firewall;
use super::forged::{self, Forged};
use super::ruleset::{Script, Tool};
use super::site::{Services, Setup, Site};

const SEEDS: &str = "ONEMAC_FIREWALL_SEEDS";

pub fn run_on_all_hosts(site: &Site, scripts: &[Script]) -> Result<()> {
    for host in site.lab.hosts() {
        scripts.iter().try_for_each(|script| script.run(host))?;
    }
    Ok(())
}

/// Runs `test` behind the firewall, and adds the firewall to its error.
fn behind<T>(site: &Site, firewall: &Firewall, test: impl FnOnce() -> Result<T>) -> Result<T> {
    let scripts = firewall.ruleset.load_scripts(&site.lab);
    let result = run_on_all_hosts(site, &scripts).and_then(|()| test());
    run_on_all_hosts(site, &firewall.ruleset.removal_scripts())?;

    let listing: Vec<String> = scripts.iter().map(Script::to_string).collect();
    result.with_context(|| format!("behind this firewall:\n{}", listing.join("\n")))
}

/// Tries every seed, even after a failure, because the cluster has taken long to start.
fn try_seeds(
    seeds: impl IntoIterator<Item = u64>,
    test: impl Fn(u64) -> Result<Vec<Pair>>,
) -> Result<Vec<Pair>> {
    const MAX_FAILURES: usize = 5;

    let mut pairs = Vec::new();
    let mut failed = Vec::new();
    for seed in seeds {
        match test(seed) {
            Ok(more) => pairs.extend(more),
            Err(error) => {
                eprintln!("{SEEDS}={seed} failed {error:?}\n");
                failed.push(seed);
            }
        }
        if failed.len() == MAX_FAILURES {
            break;
        }
    }

    ensure!(failed.is_empty(), "these seeds failed: {failed:?}");
    Ok(pairs)
}

fn compare_firewalls(setup: Setup, default_seeds: RangeInclusive<u64>) -> Result<()> {
    let seeds = seeds_from_env(SEEDS, default_seeds.clone())?;
    let site = Site::start(setup)?;
    wait_until_all_are_served(&site)?;
    forged::wait_until_one_arrives(&site)?;

    // An agent stays adapted once it has seen a firewall, so the others must apply at once.
    let first = Firewall::banning_new_flows();
    behind(&site, &first, || {
        let flows = site.flows(&mut Rng::new(0));
        compare_within(&site, &flows, &first.causes, ADAPTATION)
    })?;

    let pairs = try_seeds(seeds.clone(), |seed| {
        let firewall = Firewall::complex(seed);
        let mut rng = Rng::new(seed);
        let flows = site.flows(&mut rng);
        behind(&site, &firewall, || {
            let forged = Forged::send(&site, &mut rng)?;
            let pairs = compare(&site, &flows, &firewall.causes)?;
            forged.ensure_no_bypass(&site)?;
            Ok(pairs)
        })
    })?;

    // A leftover of one firewall would have hidden the later ones.
    wait_until_all_are_served(&site)?;

    // A single firewall may well admit everything.
    if seeds == default_seeds {
        ensure_both_outcomes(&pairs)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn few_firewalls_on_one_host() -> Result<()> {
    compare_firewalls(Setup::ONE_HOST, 1..=4)
}

#[test]
#[ignore = "needs root"]
fn flooding() -> Result<()> {
    compare_firewalls(Setup::FLOODING, 101..=132)
}

#[test]
#[ignore = "needs root"]
fn relay_mode() -> Result<()> {
    compare_firewalls(Setup::RELAY, 201..=232)
}

#[test]
#[ignore = "needs root"]
fn nat_with_a_gateway() -> Result<()> {
    let setup = Setup {
        services: Services::WithGateway,
        ..Setup::FLOODING
    };
    compare_firewalls(setup, 301..=316)
}

#[test]
#[ignore = "needs root"]
fn local_servers_with_track_always() -> Result<()> {
    let setup = Setup {
        services: Services::LocalAndTracked,
        ..Setup::RELAY
    };
    compare_firewalls(setup, 401..=408)
}

/// A restarted agent has forgotten the earlier firewalls, so it must recognise each one by itself.
#[test]
#[ignore = "needs root"]
fn each_simple_firewall_is_recognised() -> Result<()> {
    let site = Site::start(Setup::ONE_HOST)?;
    wait_until_all_are_served(&site)?;

    // A legacy table stays loaded, and would make the agent adapt to all later firewalls.
    let mut seeds: Vec<u64> = seeds_from_env(SEEDS, 1..=12)?.collect();
    seeds.sort_by_key(|&seed| Firewall::simple(seed).ruleset.tool == Tool::IptablesLegacy);

    try_seeds(seeds, |seed| {
        let firewall = Firewall::simple(seed);
        let flows = site.flows(&mut Rng::new(seed));
        behind(&site, &firewall, || {
            let restart = site.lab.host(1).onemac(&["restart"])?;
            ensure!(restart.code == 0, "{restart:?}");
            compare_within(&site, &flows, &firewall.causes, ADAPTATION)
        })
    })?;
    Ok(())
}

/// `direct` forwards before prerouting, so the agent must adapt although no input chain exists.
#[test]
#[ignore = "needs root"]
fn ban_in_prerouting_alone_is_recognised() -> Result<()> {
    let site = Site::start(Setup::ONE_HOST)?;
    wait_until_all_are_served(&site)?;

    let firewall = Firewall::banning_in_prerouting();
    let flows = site.flows(&mut Rng::new(1));
    behind(&site, &firewall, || {
        compare_within(&site, &flows, &firewall.causes, ADAPTATION)
    })
    .map(drop)
}
