//! Sends datagrams with a VIP as their source to h1. Each may arrive only if it also arrives with
//! one of the host's own addresses as its source.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use onemac_test_env::network::frames::{Injector, mac, udp_datagram};
use onemac_test_env::{PATIENCE, Rng, addr, poll_until};

use super::flow::{Family, service_ports};
use super::site::{Site, own_address, untranslated_address};

/// Datagrams that have been sent from both sources.
pub struct Forged(Vec<Datagram>);

#[derive(Clone, Copy, Debug)]
struct Datagram {
    family: Family,
    source_port: u16,
    port: u16,
}

impl Datagram {
    fn has_arrived_from(self, site: &Site, source: IpAddr) -> bool {
        site.has_heard(SocketAddr::new(source, self.source_port))
    }
}

impl Forged {
    /// Sends a datagram to each port, from the router or from a neighbour.
    pub fn send(site: &Site, rng: &mut Rng) -> Result<Self> {
        let lab = &site.lab;
        let host = lab.host(1);
        let senders = [
            (lab.router(), addr::ROUTER_MAC),
            (lab.neighbour(), addr::NEIGHBOUR_MAC),
        ];
        let (sender, sender_mac) = senders[rng.below(senders.len())];
        let link = Injector::open(sender, "eth0")?;

        let mut datagrams = Vec::new();
        for family in Family::ALL {
            for port in service_ports() {
                let source_port = site.unused_source_port();
                for source in [untranslated_address(family), family.vip()] {
                    link.send(&udp_datagram(
                        mac(sender_mac),
                        mac(&host.mac()),
                        (source, source_port),
                        (own_address(host, family), port),
                        &[],
                    ))?;
                }
                datagrams.push(Datagram {
                    family,
                    source_port,
                    port,
                });
            }
        }
        Ok(Self(datagrams))
    }

    /// Call this once other flows have passed the firewall, so that the datagrams have had their time.
    pub fn ensure_no_bypass(&self, site: &Site) -> Result<()> {
        let has_bypassed = |datagram: &&Datagram| {
            datagram.has_arrived_from(site, datagram.family.vip())
                && !datagram.has_arrived_from(site, untranslated_address(datagram.family))
        };

        poll_until(PATIENCE, || {
            let wrong = self.0.iter().filter(has_bypassed);
            let wrong = Vec::from_iter(wrong.map(|it| (it.family, it.port)));
            ensure!(wrong.is_empty(), "only a forged VIP has reached {wrong:?}");
            Ok(true)
        })?;
        Ok(())
    }
}

/// Shows that a forged datagram can be noticed. Without a firewall, IPv6 accepts a local source.
pub fn wait_until_one_arrives(site: &Site) -> Result<()> {
    let Forged(datagrams) = Forged::send(site, &mut Rng::new(0))?;
    let has_arrived = |datagram: &Datagram| datagram.has_arrived_from(site, Family::V6.vip());

    site.lab.wait_until("a forged datagram", PATIENCE, || {
        Ok(datagrams.iter().any(has_arrived))
    })?;
    Ok(())
}
