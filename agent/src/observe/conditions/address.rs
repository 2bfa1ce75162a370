//! Faults of the entries of a service's `addresses`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use onemac_rules::MacAddr;
use serde::{Deserialize, Serialize};

use super::text::Text;

/// Why an entry of a service's `addresses` does not work. It is sent to peers, so only append
/// variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressFault {
    OnThisHost {
        address: IpAddr,
        prefix: u8,
        interface: String,
    },
    OnOtherMachine {
        address: IpAddr,
        mac: [u8; 6],
        interface: String,
    },
    Ipv6Disabled {
        address: IpAddr,
        interface: String,
    },
    NotUpdated {
        error: String,
    },
}

impl AddressFault {
    pub fn address(&self) -> Option<IpAddr> {
        match self {
            Self::OnThisHost { address, .. }
            | Self::OnOtherMachine { address, .. }
            | Self::Ipv6Disabled { address, .. } => Some(*address),
            Self::NotUpdated { .. } => None,
        }
    }

    /// Keeps the first fault of each address, and joins the errors that have no address.
    pub fn one_per_address(faults: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut by_address = BTreeMap::new();
        for fault in faults {
            match (by_address.get_mut(&fault.address()), fault) {
                (Some(Self::NotUpdated { error: all }), Self::NotUpdated { error }) => {
                    *all = format!("{all}; {error}");
                }
                (Some(_), _) => {}
                (None, fault) => {
                    by_address.insert(fault.address(), fault);
                }
            }
        }
        by_address.into_values().collect()
    }

    pub fn text(&self) -> Text {
        match self {
            Self::OnThisHost {
                address,
                prefix,
                interface,
            } => Text::new(
                format!(
                    "{address} is in a service's `addresses`, but something else has already \
                     added it to {interface}"
                ),
                format!(
                    "if it is this host's own address, choose another one; otherwise stop the \
                     program that manages it, such as keepalived, or run `ip address del \
                     {address}/{prefix} dev {interface}`"
                ),
            ),
            Self::OnOtherMachine {
                address,
                mac,
                interface,
            } => Text::new(
                format!(
                    "{address} is in a service's `addresses`, but the machine {} on {interface} \
                     uses it",
                    MacAddr(*mac)
                ),
                "remove the address from that machine, or choose another one",
            ),
            Self::Ipv6Disabled { address, interface } => Text::new(
                format!("{address} cannot be added, because IPv6 is disabled on {interface}"),
                format!("run `sysctl -w net/ipv6/conf/{interface}/disable_ipv6=0`"),
            ),
            Self::NotUpdated { error } => Text::new(
                format!("the services' `addresses` cannot be updated ({error})"),
                "check `ip address`; the agent keeps retrying, and `onemac drain` moves the \
                 addresses to another host",
            ),
        }
    }
}

impl fmt::Display for AddressFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Text { what, advice } = self.text();
        write!(f, "{what}; {advice}")
    }
}

#[cfg(test)]
mod tests {
    use super::AddressFault::{self, *};

    #[test]
    fn address_faults_keep_their_wire_format() {
        let (name, address) = (|| "e".to_owned(), [192, 0, 2, 1].into());
        let cases: [(_, &[u8]); 4] = [
            (
                OnThisHost {
                    address,
                    prefix: 24,
                    interface: name(),
                },
                b"\0\0\xc0\0\x02\x01\x18\x01e",
            ),
            (
                OnOtherMachine {
                    address,
                    mac: *b"sender",
                    interface: name(),
                },
                b"\x01\0\xc0\0\x02\x01sender\x01e",
            ),
            (
                Ipv6Disabled {
                    address,
                    interface: name(),
                },
                b"\x02\0\xc0\0\x02\x01\x01e",
            ),
            (NotUpdated { error: name() }, b"\x03\x01e"),
        ];
        for (fault, bytes) in cases {
            assert_eq!(postcard::to_vec(&fault).unwrap(), bytes);
        }
    }

    #[test]
    fn every_address_and_every_error_is_reported() {
        let error = |text: &str| NotUpdated { error: text.into() };
        let disabled = |address: &str| Ipv6Disabled {
            address: address.parse().unwrap(),
            interface: "e".into(),
        };
        let (first, second) = (disabled("2001:db8::1"), disabled("2001:db8::2"));

        let faults = [
            error("a"),
            first.clone(),
            second.clone(),
            first.clone(),
            error("b"),
        ];
        assert_eq!(
            AddressFault::one_per_address(faults),
            [error("a; b"), first, second]
        );
    }
}
