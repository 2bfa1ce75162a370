//! Detects a path whose MTU is too small: it loses the full-size probes, and no others.
//!
//! The padding is inside the datagram, because a bridge that filters IP trims each frame to its
//! packet.

/// Every Nth probe is padded to the interface's MTU, since the packets of clients can be that large.
/// Receivers recognise these probes by their sequence numbers, so all releases must agree on this.
const LARGE_EVERY: u32 = 4;
/// Number of full-size probes that must be lost while all the small ones between them arrive.
/// Random loss does that less than once in 500,000 attempts, whatever its rate.
const LOST_IN_A_ROW: u32 = 6;

/// Returns whether the probe with this sequence number has the full size.
pub(super) fn is_large(number: u32) -> bool {
    number.is_multiple_of(LARGE_EVERY)
}

/// The full-size probes of one sender and IP version.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LargeProbes {
    last_number: u32,
    lost_in_a_row: u32,
}

impl LargeProbes {
    /// Records the arrival of a probe of any size.
    pub fn record(&mut self, number: u32) {
        let expected = self.last_number.wrapping_add(1);
        let missed = number.wrapping_sub(expected);
        self.last_number = number;

        if is_large(number) {
            self.lost_in_a_row = 0;
            return;
        }
        if missed == 0 || self.are_lost() {
            return;
        }

        if missed == 1 && is_large(expected) {
            self.lost_in_a_row += 1;
        } else {
            self.lost_in_a_row = 0;
        }
    }

    /// Returns whether the path drops them. This stays true until one arrives.
    pub fn are_lost(&self) -> bool {
        self.lost_in_a_row >= LOST_IN_A_ROW
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_receiving(arrives: impl Fn(u32) -> bool) -> LargeProbes {
        let mut probes = LargeProbes::default();
        for number in (1..100).filter(|number| arrives(*number)) {
            probes.record(number);
        }
        probes
    }

    #[test]
    fn loss_is_reported_until_a_large_probe_arrives() {
        let mut probes = after_receiving(|number| !is_large(number));
        assert!(probes.are_lost());

        probes.record(103);
        assert!(probes.are_lost());

        probes.record(104);
        assert!(!probes.are_lost());
    }

    #[test]
    fn other_loss_is_not_blamed_on_the_mtu() {
        assert!(!after_receiving(|number| number % 2 == 1).are_lost());
        assert!(!after_receiving(|number| number % 4 != 1).are_lost());
        assert!(!after_receiving(|number| !(12..97).contains(&number)).are_lost());
    }
}
