//! Encrypts commands and their replies between hosts, because `onemac apply` sends configs, which
//! may hold credentials.
//!
//! The cipher is AES-256-GCM with a random nonce and a key derived from the cluster's secret.
//! Replays and the sender's identity are checked by the datagram's own authentication
//! ([`super::auth`]).

use onemac_core::compat::Capability;
use onemac_core::node::Node;
use openssl::symm::{Cipher, decrypt_aead, encrypt_aead};
use serde::{Deserialize, Serialize};

use super::peer_message::PeerMessage;

/// Returns what to send to a host for `message`. It is encrypted unless the host has reported a
/// release that cannot decrypt it. During a secret rotation the host may accept only one of our
/// secrets, so there is one copy per secret.
pub fn copies_for(
    node: &Node,
    host: &str,
    message: &PeerMessage,
    secrets: &[[u8; 32]],
) -> Vec<PeerMessage> {
    if node.is_known_to_lack(host, Capability::SealedMessages) {
        return vec![message.clone()];
    }

    secrets
        .iter()
        .filter_map(|secret| Sealed::new(message, secret))
        .map(PeerMessage::Sealed)
        .collect()
}

/// An encrypted [`PeerMessage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    nonce: [u8; 12],
    tag: [u8; 16],
    ciphertext: Vec<u8>,
}

impl Sealed {
    /// Encrypts a message. Returns `None` if OpenSSL or the system random number generator fails.
    pub fn new(message: &PeerMessage, secret: &[u8; 32]) -> Option<Self> {
        let nonce: [u8; 12] = crate::util::random::bytes().ok()?;
        let mut tag = [0; 16];
        let ciphertext = encrypt_aead(
            Cipher::aes_256_gcm(),
            &key(secret),
            Some(&nonce),
            &[],
            &message.encode(),
            &mut tag,
        )
        .ok()?;

        Some(Sealed {
            nonce,
            tag,
            ciphertext,
        })
    }

    /// Decrypts the message. Returns `None` if it was encrypted with a different secret.
    pub fn open(&self, secret: &[u8; 32]) -> Option<PeerMessage> {
        let plain = decrypt_aead(
            Cipher::aes_256_gcm(),
            &key(secret),
            Some(&self.nonce),
            &[],
            &self.ciphertext,
            &self.tag,
        )
        .ok()?;

        PeerMessage::decode(&plain).filter(|message| !matches!(message, PeerMessage::Sealed(_)))
    }
}

fn key(secret: &[u8; 32]) -> [u8; 32] {
    blake3::derive_key("onemac 2026-12 encryption of commands", secret)
}

#[cfg(test)]
mod tests {
    use super::*;
    use onemac_core::node::{Input, StartParams};
    use onemac_core::report::Details;
    use onemac_core::time::Time;
    use onemac_decisions::commands::AdminCommand;

    fn is_encrypted_for(protocol: Option<u8>) -> bool {
        let now = Time::from_millis(1000);
        let mut node = Node::start(StartParams::default(), now);
        if let Some(protocol) = protocol {
            let details = Box::new(Details {
                protocol,
                ..Details::UNKNOWN
            });
            node.handle(
                now,
                Input::Details {
                    host: "b".into(),
                    details,
                },
            );
        }

        let message = PeerMessage::Reply {
            id: 7,
            result: Ok(String::new()),
        };
        matches!(
            copies_for(&node, "b", &message, &[[1; 32]])[..],
            [PeerMessage::Sealed(_)]
        )
    }

    #[test]
    fn message_to_a_host_of_unknown_version_is_encrypted() {
        assert!(is_encrypted_for(None));
    }

    #[test]
    fn only_releases_that_cannot_decrypt_get_plain_text() {
        assert_eq!(
            [7, 8, 9].map(Some).map(is_encrypted_for),
            [false, false, true]
        );
    }

    #[test]
    fn only_the_same_secret_decrypts_an_unmodified_message() {
        let command = AdminCommand::Apply {
            config: "password: hunter2".into(),
            force: false,
        };
        let message = PeerMessage::Command { id: 7, command };
        let mut sealed = Sealed::new(&message, &[1; 32]).unwrap();
        assert!(
            !PeerMessage::Sealed(sealed.clone())
                .encode()
                .windows(7)
                .any(|bytes| bytes == b"hunter2")
        );
        assert_ne!(
            sealed,
            Sealed::new(&message, &[1; 32]).unwrap(),
            "nonces must differ"
        );
        assert_eq!(
            (sealed.open(&[1; 32]), sealed.open(&[2; 32])),
            (Some(message), None)
        );
        sealed.ciphertext[0] ^= 1;
        assert_eq!(sealed.open(&[1; 32]), None);
    }
}
