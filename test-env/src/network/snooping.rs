//! Emulates a switch that does IGMP snooping and forwards multicast frames by MAC address, as many
//! hardware switches do.
//!
//! A Linux bridge looks up groups by IP address instead. Frames for a cluster are addressed to the
//! VIP, which is not a group address, so a bridge that has seen a querier would send them only to
//! its router ports. We therefore let the bridge flood, and track group membership with nftables.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use onemac_testkit::command;
use serde_json::Value;

use crate::network::bridge::Switch;

impl Switch {
    /// Starts forwarding frames for `mac` only to ports with a member of `group`. A member is a
    /// host that has sent a report in the last minute and has not left the group since.
    ///
    /// # Errors
    /// Returns an error if the rules cannot be installed.
    pub fn snoop(&self, mac: &str, group: Ipv4Addr) -> Result<()> {
        self.netns()
            .ip("link set br0 type bridge mcast_snooping 0")?;
        let group = u32::from(group);
        // In RFC 2236, type 0x16 is a report and 0x17 is a leave. In RFC 3376, type 0x22 is a
        // report, and record type 3 in its first record means leave.
        let rules = format!(
            "table bridge snooping {{
                set members {{ type ifname; size 64; flags dynamic,timeout; timeout 1m; }}
                chain reports {{
                    type filter hook prerouting priority -300;
                    ip protocol igmp @th,0,8 0x16 @th,32,32 {group:#x} update @members {{ iifname }}
                    ip protocol igmp @th,0,8 0x17 @th,32,32 {group:#x} delete @members {{ iifname }}
                    ip protocol igmp @th,0,8 0x22 @th,96,32 {group:#x} @th,64,8 != 3 update @members {{ iifname }}
                    ip protocol igmp @th,0,8 0x22 @th,96,32 {group:#x} @th,64,8 3 delete @members {{ iifname }}
                }}
                chain forward {{
                    type filter hook forward priority 0;
                    ether daddr {mac} oifname != @members drop
                }}
            }}"
        );
        command::run_with_input(self.netns().command("nft").args(["-f", "-"]), &rules).map(drop)
    }

    /// Returns the ports that receive the group's frames.
    ///
    /// # Errors
    /// Returns an error if snooping is not enabled.
    pub fn members(&self) -> Result<BTreeSet<String>> {
        let listing = self.netns().run(
            "nft",
            &["-j", "list", "set", "bridge", "snooping", "members"],
        )?;
        let listing: Value = serde_json::from_str(&listing)?;
        let all = listing["nftables"].as_array().context("no list")?;
        let elements = all
            .iter()
            .find_map(|object| object["set"]["elem"].as_array());
        let name = |element: &Value| {
            let value = element["elem"]["val"].as_str().or(element.as_str());
            value
                .map(str::to_owned)
                .with_context(|| format!("no name in {element}"))
        };
        elements.into_iter().flatten().map(name).collect()
    }

    /// Removes all group members, as if their reports had expired.
    ///
    /// # Errors
    /// Returns an error if snooping is not enabled.
    pub fn forget_members(&self) -> Result<()> {
        self.netns()
            .run("nft", &["flush", "set", "bridge", "snooping", "members"])
            .map(drop)
    }
}
