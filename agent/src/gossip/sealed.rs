//! Encrypts commands and their replies between hosts, because `onemac apply` sends configs, which
//! may hold credentials.
//!
//! The cipher is AES-256-GCM with a random nonce and a key derived from the cluster's secret.
//! Replays and the sender's identity are checked by the datagram's own authentication
//! ([`super::auth`]).

use openssl::symm::{Cipher, decrypt_aead, encrypt_aead};
use serde::{Deserialize, Serialize};

use super::peer_message::PeerMessage;

/// Encrypts `message` once with each secret, because during a rotation a host may accept only one
/// of them.
pub fn copies(message: &PeerMessage, secrets: &[[u8; 32]]) -> Vec<PeerMessage> {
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
    use onemac_decisions::commands::AdminCommand;

    #[test]
    fn each_secret_gets_an_encrypted_copy() {
        let message = PeerMessage::Reply {
            id: 7,
            result: Ok(String::new()),
        };

        let copies = copies(&message, &[[1; 32], [2; 32]]);

        let [PeerMessage::Sealed(first), PeerMessage::Sealed(second)] = &copies[..] else {
            panic!("{copies:?}");
        };
        assert_eq!(first.open(&[1; 32]).as_ref(), Some(&message));
        assert_eq!(second.open(&[2; 32]).as_ref(), Some(&message));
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
