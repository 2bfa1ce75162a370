//! Tests the moment at which the agents adapt to a host's first firewall.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use onemac_test_env::{PATIENCE, Rng};

use super::comparison::{
    ADAPTATION, compare, compare_within, ensure_both_outcomes, wait_until_all_are_served,
};
use super::draw::Firewall;
use super::flow::{Client, Flow, Group, Protocol};
use super::seeded::run_on_all_hosts;
use super::site::{Setup, Site};

/// The pause between two requests on an open flow.
const INTERVAL: Duration = Duration::from_millis(50);

/// Flows to the VIPs that stay open.
pub struct OpenFlows(Vec<(Flow, Client)>);

impl OpenFlows {
    pub fn open(site: &Site, flows: &[Flow]) -> Result<Self> {
        let open = |&flow: &Flow| {
            let mut client = flow.bind(PATIENCE)?;
            let opened = client.open(flow.family.vip());
            opened.with_context(|| format!("could not open {flow:?}"))?;
            Ok((flow, client))
        };
        let clients = site.lab.clients();
        clients
            .within(|| flows.iter().map(open).collect())
            .map(Self)
    }

    /// Makes a request on every flow.
    pub fn ensure_unbroken(&mut self) -> Result<()> {
        for (flow, client) in &mut self.0 {
            let reply = client.request();
            reply.with_context(|| format!("an open flow broke: {flow:?}"))?;
        }
        Ok(())
    }
}

#[test]
#[ignore = "needs root"]
fn first_firewall_applies_in_time_and_breaks_no_open_flow() -> Result<()> {
    let site = Site::start(Setup::RELAY)?;
    wait_until_all_are_served(&site)?;

    // A datagram that was not tracked so far is new to the firewall, so the ban applies to it.
    let flows = site.flows(&mut Rng::new(1));
    let mut lasting = flows.clone();
    lasting.retain(|flow| flow.protocol == Protocol::Tcp || flow.group != Group::Banned);
    let mut open = OpenFlows::open(&site, &lasting)?;

    let firewall = Firewall::banning_new_flows();
    let adapt = || {
        run_on_all_hosts(&site, &firewall.ruleset.load_scripts(&site.lab))?;
        compare_within(&site, &flows, &firewall.causes, ADAPTATION)?;
        ensure_both_outcomes(&compare(&site, &flows, &firewall.causes)?)
    };

    thread::scope(|scope| {
        let adaptation = scope.spawn(adapt);
        while !adaptation.is_finished() {
            open.ensure_unbroken()?;
            thread::sleep(INTERVAL);
        }
        open.ensure_unbroken()?;
        adaptation.join().expect("the comparison has panicked")
    })
}
