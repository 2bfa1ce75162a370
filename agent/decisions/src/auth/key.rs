//! The keys that are derived from the cluster's secrets.

use std::fmt;

/// Public identifier that operators and agents use to distinguish secrets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SecretId(pub [u8; 4]);

/// A message authentication key and the ID of the secret it was derived from.
#[derive(Clone)]
pub struct Key {
    /// ID of the secret.
    pub id: SecretId,
    /// Key for gossip datagrams. The key for frames is derived from it.
    pub gossip: [u8; 32],
}

impl fmt::Display for SecretId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(out, "{byte:02x}"))
    }
}

impl fmt::Debug for SecretId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}
