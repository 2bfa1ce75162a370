//! Relay mode: remembers machines on the service network, which this host can ask if its router
//! falls silent. A standby has no clients, so the kernel's neighbour table may list none.

use std::collections::VecDeque;

use parking_lot::Mutex;

use super::arp_ndp::Endpoint;

const SENDERS_MAX: usize = 64;

/// The machines that have been heard, the latest first, with one address of each IP version.
#[derive(Default)]
pub(super) struct RecentSenders(Mutex<VecDeque<Endpoint>>);

impl RecentSenders {
    pub(super) fn list(&self) -> Vec<Endpoint> {
        self.0.lock().iter().copied().collect()
    }

    pub(super) fn record(&self, (mac, address): Endpoint) {
        if address.is_unspecified() {
            return;
        }

        let mut senders = self.0.lock();
        senders.retain(|(known, it)| *known != mac || it.is_ipv4() != address.is_ipv4());
        senders.push_front((mac, address));
        senders.truncate(SENDERS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use onemac_rules::MacAddr;

    use super::*;

    #[test]
    fn latest_address_of_each_ip_version_is_kept() {
        let endpoint = |address: &str| (MacAddr([2; 6]), address.parse().unwrap());
        let senders = RecentSenders::default();
        for address in ["192.0.2.7", "fe80::7", "2001:db8::7"] {
            senders.record(endpoint(address));
        }
        assert_eq!(senders.list(), ["2001:db8::7", "192.0.2.7"].map(endpoint));
    }
}
