//! The output of `onemac owner`. JSON keys may be added, but never renamed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Serialize;

use super::real_server::RealServer;
use super::replies::Replies;
use crate::control::messages::Owner;
use crate::doctor::FirewallVerdict;
use crate::util::error::Result;
use crate::util::stdout::print_json;

#[derive(Serialize)]
pub struct Lookup {
    /// The first of `services`.
    #[serde(flatten)]
    pub(super) first: Owner,
    pub(super) services: Vec<ServiceEntry>,
}

#[derive(Default, Serialize)]
pub(super) struct ServiceEntry {
    pub service: String,
    /// `None` if it depends on a client port that was not given.
    pub slice: Option<u32>,
    pub owner: Option<String>,
    pub claimed_by: Option<String>,
    pub not_serving: BTreeMap<String, String>,
    pub real_server: Option<RealServer>,
    pub firewall: Option<FirewallVerdict>,
    pub replies: Option<Replies>,
    /// The other host on which the firewall and the replies can be checked.
    #[serde(skip)]
    pub check_on: Option<String>,
    /// Whether the service has no VIP of the client's IP version.
    #[serde(skip)]
    pub lacks_vip: bool,
}

impl Lookup {
    pub fn print(&self, json: bool) -> Result<()> {
        if json {
            return print_json(self);
        }

        for entry in &self.services {
            println!("{}", entry.headline(self.first.client));
            entry.print_hosts();
            entry.print_findings();
        }
        Ok(())
    }
}

impl From<Owner> for ServiceEntry {
    fn from(owner: Owner) -> Self {
        ServiceEntry {
            service: owner.service,
            slice: Some(owner.slice),
            owner: owner.owner,
            claimed_by: owner.claimed_by,
            not_serving: owner.not_serving,
            ..ServiceEntry::default()
        }
    }
}

impl ServiceEntry {
    pub fn serving_host(&self) -> Option<&String> {
        self.claimed_by.as_ref().or(self.owner.as_ref())
    }

    fn headline(&self, client: IpAddr) -> String {
        let service = &self.service;
        let Some(slice) = self.slice else {
            return format!(
                "{client} can reach any host of service {service}, depending on its port; give \
                 that with --port"
            );
        };

        let place = format!("{client} is in slice {slice} of service {service}");
        match (&self.owner, &self.claimed_by) {
            (Some(name), _) => format!("{place}, owned by {name}"),
            // This host has not joined the cluster yet.
            (None, Some(name)) => format!("{place}, currently served by {name}"),
            (None, None) => format!("{place}, which has no owner"),
        }
    }

    fn print_hosts(&self) {
        // This includes hosts that serve only as a last resort.
        for (host, why) in &self.not_serving {
            println!("  {host}: {why}");
        }

        if let Some(claimant) = &self.claimed_by
            && let Some(new_owner) = &self.owner
            && claimant != new_owner
        {
            println!("  the slice is being handed over and is still served by {claimant}");
        }
    }

    fn print_findings(&self) {
        if self.lacks_vip {
            println!("  the service has no VIP of this client's IP version");
        }
        if let Some(server) = &self.real_server {
            println!("  real server: {server}");
        }

        if let Some(verdict) = &self.firewall {
            let is_dropped = matches!(verdict, FirewallVerdict::Dropped { .. });
            println!("{} firewall: {verdict}", mark(is_dropped));
        }
        if let Some(replies) = &self.replies {
            println!("{} replies: {replies}", mark(replies.needs_attention()));
        }
        if let Some(host) = &self.check_on {
            println!("  firewall and replies: not checked; run this command on {host}");
        }
    }
}

fn mark(needs_attention: bool) -> char {
    if needs_attention { '!' } else { ' ' }
}
