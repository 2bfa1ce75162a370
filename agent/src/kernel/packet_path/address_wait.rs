//! Keeps a host out of service if its link returns before its address, as it does with DHCP,
//! NetworkManager or systemd-networkd. It would otherwise take clients that it cannot reply to.
//!
//! The host waits for its IPv4 address even if its peers are down.

use std::time::Duration;

use onemac_core::time::Time;

/// After this time the host rejoins without an address, and reports that it cannot reply.
const MAX_WAIT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default)]
pub(super) enum AddressWait {
    #[default]
    Over,
    LinkDown,
    Until(Time),
}

impl AddressWait {
    /// Returns whether the path counts as up.
    pub fn update(&mut self, now: Time, is_up: bool, lacks_address: impl FnOnce() -> bool) -> bool {
        let deadline = match *self {
            _ if !is_up => {
                *self = Self::LinkDown;
                return false;
            }
            Self::Over => return true,
            Self::LinkDown => now + MAX_WAIT,
            Self::Until(deadline) => deadline,
        };

        let must_wait = now < deadline && lacks_address();
        *self = if must_wait {
            Self::Until(deadline)
        } else {
            Self::Over
        };
        !must_wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_returning_link_waits_for_its_address() {
        let mut wait = AddressWait::default();
        let mut is_up = |link, lacks_address| wait.update(Time::default(), link, || lacks_address);

        assert!(is_up(true, true));
        assert!(!is_up(false, true));
        assert!(!is_up(true, true));
        assert!(is_up(true, false));
        assert!(is_up(true, true));
    }

    #[test]
    fn wait_has_a_limit() {
        let mut wait = AddressWait::LinkDown;
        let start = Time::default();

        assert!(!wait.update(start, true, || true));
        assert!(!wait.update(start + MAX_WAIT / 2, true, || true));
        assert!(wait.update(start + MAX_WAIT, true, || true));
    }
}
