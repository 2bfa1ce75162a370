//! Wraps a message in a broadcast frame with an authentication tag and a cluster mark.
//!
//! The frame layout is `broadcast | own MAC | 0x88b5 | length (2, big endian) | authentication (16)
//! | content | mark`. The EtherType is the first one that IEEE 802 reserves for local experiments.
//! The authentication tag is a keyed BLAKE3 hash of the content, using a dedicated key derived from
//! the secret.
//!
//! A cluster is identified by both its name and its secret, because a test cluster may be created
//! by copying `/etc/onemac`, including the secret and the host names. The mark is therefore
//! `"1mac" | MAC (16)`, where the MAC covers the authentication tag and uses a key derived from
//! both.

/// The key for datagrams, from which the keys for frames are derived.
pub type Key = [u8; 32];

/// A message authentication code for a datagram or frame, made of the first bytes of a keyed BLAKE3
/// hash.
pub type Mac = [u8; 16];

/// Truncates a hash to a MAC.
pub fn mac(hash: &blake3::Hash) -> Mac {
    let mut mac = Mac::default();
    mac.copy_from_slice(&hash.as_bytes()[..16]);
    mac
}

/// Returns whether a MAC has the expected value, using BLAKE3's constant-time hash comparison.
pub fn is_authentic(expected: Mac, found: Mac) -> bool {
    pad_to_hash(expected) == pad_to_hash(found)
}

fn pad_to_hash(mac: Mac) -> blake3::Hash {
    let mut hash = [0; 32];
    hash[..mac.len()].copy_from_slice(&mac);
    blake3::Hash::from_bytes(hash)
}

/// The EtherType of the frames: "Local Experimental Ethertype 1" in IEEE Std 802, 9.2.3.
pub const ETHERTYPE: u16 = 0x88b5;
const HEADER: usize = 14 + 2 + 16;
const MARK: [u8; 4] = *b"1mac";

/// The result of verifying a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verified<'a> {
    /// A frame from this cluster.
    Ours(&'a [u8]),
    /// A frame with our secret but without our mark, as from a cluster with a different name.
    OtherCluster(&'a [u8]),
    /// A frame that was not authenticated with our secret.
    Forged,
}

/// The keys that are derived from one secret.
#[derive(Clone)]
struct FrameKeys {
    tag_key: [u8; 32],
    mark_key: [u8; 32],
}

impl FrameKeys {
    fn derive(key: &Key, cluster: &str) -> Self {
        let named = [&key[..], cluster.as_bytes()].concat();
        FrameKeys {
            tag_key: blake3::derive_key("onemac 2026-11 reports on the service wire", key),
            mark_key: blake3::derive_key("onemac 2026-12 cluster on the service wire", &named),
        }
    }

    fn tag(&self, content: &[u8]) -> Mac {
        mac(&blake3::keyed_hash(&self.tag_key, content))
    }

    fn mark(&self, tag: &Mac) -> Mac {
        mac(&blake3::keyed_hash(&self.mark_key, tag))
    }
}

/// Builds and verifies the frames of one cluster.
#[derive(Clone)]
pub struct FrameAuthenticator {
    cluster: String,
    keys: Vec<FrameKeys>,
    /// This host's MAC address, used as the source of its frames.
    pub mac: [u8; 6],
}

impl FrameAuthenticator {
    pub fn new(cluster: &str, keys: &[Key], mac: [u8; 6]) -> Self {
        let mut authenticator = FrameAuthenticator {
            cluster: cluster.into(),
            keys: Vec::new(),
            mac,
        };
        authenticator.set_keys(keys);
        authenticator
    }

    pub fn set_keys(&mut self, keys: &[Key]) {
        self.keys = keys
            .iter()
            .map(|key| FrameKeys::derive(key, &self.cluster))
            .collect();
    }

    /// Builds one frame for each secret.
    pub fn sign(&self, message: &[u8]) -> Vec<Vec<u8>> {
        self.keys
            .iter()
            .map(|keys| self.frame(keys, message))
            .collect()
    }

    fn frame(&self, keys: &FrameKeys, content: &[u8]) -> Vec<u8> {
        let tag = keys.tag(content);

        let mut frame = Vec::with_capacity(HEADER + content.len() + MARK.len() + size_of::<Mac>());
        frame.extend_from_slice(&[0xff; 6]);
        frame.extend_from_slice(&self.mac);
        frame.extend_from_slice(&ETHERTYPE.to_be_bytes());

        frame.extend_from_slice(&(content.len() as u16).to_be_bytes());
        frame.extend_from_slice(&tag);
        frame.extend_from_slice(content);

        frame.extend_from_slice(&MARK);
        frame.extend_from_slice(&keys.mark(&tag));
        frame
    }

    /// Verifies a frame and returns its content.
    pub fn verify<'a>(&self, frame: &'a [u8]) -> Verified<'a> {
        let Some(content) = content(frame) else {
            return Verified::Forged;
        };
        let Some(&tag) = frame.get(16..HEADER).and_then(<[u8]>::first_chunk) else {
            return Verified::Forged;
        };

        let signed_with = self
            .keys
            .iter()
            .find(|keys| is_authentic(keys.tag(content), tag));
        let Some(keys) = signed_with else {
            return Verified::Forged;
        };

        let trailer = frame.get(HEADER + content.len()..).unwrap_or_default();
        match trailer.strip_prefix(&MARK).and_then(<[u8]>::first_chunk) {
            Some(mark) if is_authentic(keys.mark(&tag), *mark) => Verified::Ours(content),
            _ => Verified::OtherCluster(content),
        }
    }
}

/// Returns the content of an onemac frame without authenticating it. Short frames arrive with
/// padding, which is ignored.
pub fn content(frame: &[u8]) -> Option<&[u8]> {
    if frame.get(12..14)? != ETHERTYPE.to_be_bytes() {
        return None;
    }
    let length = u16::from_be_bytes(*frame.get(14..)?.first_chunk()?);
    frame.get(HEADER..HEADER + usize::from(length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::MAX_PAYLOAD_LEN;

    const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

    fn key(n: u8) -> Key {
        [n; 32]
    }

    fn authenticator(keys: &[u8]) -> FrameAuthenticator {
        let keys: Vec<Key> = keys.iter().map(|n| key(*n)).collect();
        FrameAuthenticator::new("prod", &keys, MAC)
    }

    const OURS: Verified = Verified::Ours(b"message");

    #[test]
    fn accepts_both_secrets_during_rotation() {
        let [mut old, both, new] = [&[1][..], &[2, 1], &[2]].map(authenticator);
        for authenticator in [&old, &new] {
            assert_eq!(both.verify(&authenticator.sign(b"message")[0]), OURS);
        }
        let frames = both.sign(b"message");
        assert_eq!(
            frames
                .iter()
                .filter(|frame| old.verify(frame) == OURS)
                .count(),
            1
        );
        old.set_keys(&[key(2), key(1)]);
        assert_eq!(
            frames
                .iter()
                .filter(|frame| old.verify(frame) == OURS)
                .count(),
            2
        );
    }

    #[test]
    fn accepts_only_our_frames_with_or_without_padding() {
        let ours = authenticator(&[1]);
        let mut frame = ours.sign(b"message").remove(0);
        assert_eq!(
            frame[..14],
            [255, 255, 255, 255, 255, 255, 2, 0, 0, 0, 0, 1, 0x88, 0xb5]
        );
        assert_eq!(ours.verify(&frame), OURS);
        assert_eq!(
            authenticator(&[2]).verify(&frame),
            Verified::Forged,
            "another secret"
        );
        frame.resize(60, 0);
        assert_eq!(ours.verify(&frame), OURS);
        // Like a datagram, a frame with the maximum content fits in an MTU of 1280.
        assert!(ours.sign(&[0; MAX_PAYLOAD_LEN])[0].len() <= 14 + 1280);
    }

    /// `/etc/onemac` was copied, and the copy was given a different cluster name.
    #[test]
    fn detects_other_cluster_with_same_secret() {
        let copy = FrameAuthenticator::new("test", &[key(1)], MAC);
        let frame = copy.sign(b"message").remove(0);
        assert_eq!(
            authenticator(&[1]).verify(&frame),
            Verified::OtherCluster(b"message")
        );
        assert_eq!(copy.verify(&frame), OURS);
    }

    #[test]
    fn detects_every_bit_flip() {
        let ours = authenticator(&[1]);
        let frame = ours.sign(b"message").remove(0);
        // Destination and source are not authenticated.
        for bit in 12 * 8..frame.len() * 8 {
            let mut forged = frame.clone();
            forged[bit / 8] ^= 1 << (bit % 8);
            assert_ne!(ours.verify(&forged), OURS, "bit {bit}");
        }
        for cut in 0..frame.len() {
            assert_ne!(ours.verify(&frame[..cut]), OURS);
        }
    }
}
