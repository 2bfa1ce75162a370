//! The client-affecting faults that hosts report to each other.
//!
//! They are only shown to operators, so no decision depends on them and this crate does not decode them.

use std::collections::BTreeMap;

use onemac_core::report::ReportExtension;

/// The first protocol version in which hosts read encoded faults.
const MIN_PROTOCOL: u8 = 9;

/// One fault. Each is encoded separately, so that one from a later release does not hide the others.
pub type EncodedFault = Vec<u8>;

/// The faults of this host, and those last reported by its peers.
#[derive(Debug, Default)]
pub struct Faults {
    /// This host's faults, which are sent with its next report.
    pub own: Vec<EncodedFault>,
    peers: BTreeMap<String, Vec<EncodedFault>>,
}

impl Faults {
    /// Returns the faults in a peer's last report.
    pub fn of_peer(&self, host: &str) -> &[EncodedFault] {
        self.peers.get(host).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn record(&mut self, host: &str, faults: Vec<EncodedFault>) {
        if faults.is_empty() {
            self.peers.remove(host);
        } else {
            self.peers.insert(host.into(), faults);
        }
    }

    /// Removes the text of this host's faults from its report, unless a live peer needs it.
    pub(crate) fn omit_text(
        &self,
        extension: &mut ReportExtension,
        oldest_protocol: impl FnOnce() -> Option<u8>,
    ) {
        if !self.own.is_empty() && oldest_protocol().is_none_or(|version| version >= MIN_PROTOCOL) {
            extension.probe_results.faults.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use onemac_core::probe_results::Fault;

    use super::*;

    #[test]
    fn text_is_sent_only_while_a_peer_needs_it() {
        let faults = Faults { own: vec![vec![5]], ..Faults::default() };
        let sends_text = |oldest| {
            let mut extension = ReportExtension::default();
            extension.probe_results.faults.push(Fault::default());
            faults.omit_text(&mut extension, || oldest);
            !extension.probe_results.faults.is_empty()
        };
        assert_eq!([Some(8), Some(9), Some(10), None].map(sends_text), [true, false, false, false]);
    }

    #[test]
    fn report_without_faults_clears_earlier_ones() {
        let mut faults = Faults::default();
        faults.record("b", vec![vec![5]]);
        assert_eq!(faults.of_peer("b"), [vec![5]]);
        faults.record("b", Vec::new());
        assert!(faults.of_peer("b").is_empty());
    }
}
