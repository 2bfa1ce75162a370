//! Identifies the warnings that replace each other.

use super::codes::{Code, host, network};

/// A place for one active warning. Raising a condition replaces the previous one in its slot.
///
/// Most codes have a single slot, and convert to it. A code whose conditions can be active at the
/// same time has one slot for each of its kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WarningSlot(&'static str);

impl WarningSlot {
    pub const OVERRIDES: WarningSlot = WarningSlot(host::STATE_NOT_SAVED.kinds[1]);
    pub const RESPONDER: WarningSlot = WarningSlot(network::DATA_PATH_DOWN.kinds[1]);
    pub const HEARTBEAT_SENDING: WarningSlot =
        WarningSlot(network::BACKUP_HEARTBEAT_FAILED.kinds[1]);
    pub(super) const HELD: WarningSlot = WarningSlot(super::codes::HELD_KIND);

    pub fn return_path(is_ipv6: bool) -> Self {
        WarningSlot(network::RETURN_PATH_LOST.kinds[usize::from(is_ipv6)])
    }

    /// Returns the legacy `kind` used in the status and metrics, which predates codes.
    pub fn kind(self) -> &'static str {
        self.0
    }
}

impl From<&Code> for WarningSlot {
    fn from(code: &Code) -> Self {
        WarningSlot(code.kinds.first().copied().unwrap_or_default())
    }
}
