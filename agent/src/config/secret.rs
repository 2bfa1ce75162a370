//! The cluster's secret file. It holds the secret that this host sends with, an optional second
//! secret that it also accepts, and the seed of the client hash.
//!
//! Each line is a secret (64 hex digits), `seed` followed by 64 hex digits, a `#` comment, or
//! empty. If the file contains only a secret, the seed is derived from it. During a rotation, when
//! two secrets are accepted, the seed is written on its own line. That line is kept after the old
//! secret is removed, because hosts with different seeds would map clients to different slices.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub use onemac_decisions::auth::{Key, SecretId};

use super::secret_mode;
use crate::util::durable::{self, OwnerNotKept};
use crate::util::error::{Failure, Result};
use crate::util::random;

const ADD: &str = "onemac keygen --add";
const DROP: &str = "onemac keygen --drop";
/// Maximum size of a secret file, which has three lines plus comments.
const MAX_FILE_KIB: u64 = 64;

/// A 32-byte shared secret. It is never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 32]);

/// Contents of the secret file: one or two secrets. This host uses the first one with every host
/// that accepts it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets {
    first: Secret,
    second: Option<Secret>,
    /// Key whose leading bytes are the seed of the client hash.
    hash_key: [u8; 32],
}

impl Secret {
    pub fn random() -> Result<Self> {
        Ok(Secret(random::bytes()?))
    }

    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Secret(bytes)
    }

    pub fn to_bytes(&self) -> [u8; 32] {
        self.0
    }

    /// Returns the secret as written to a file.
    pub fn to_hex(&self) -> String {
        hex(&self.0)
    }

    pub fn id(&self) -> SecretId {
        let [a, b, c, d, ..] = blake3::derive_key("onemac 2026-11 name of a secret", &self.0);
        SecretId([a, b, c, d])
    }

    fn key(&self) -> Key {
        Key {
            id: self.id(),
            gossip: blake3::derive_key("onemac 2026-11 gossip authentication", &self.0),
        }
    }

    fn hash_key(&self) -> [u8; 32] {
        blake3::derive_key("onemac 2026-11 client hash seed", &self.0)
    }
}

impl Secrets {
    /// Creates the contents of a file that has only this secret and no `seed` line.
    pub fn from_secret(secret: Secret) -> Self {
        Secrets {
            hash_key: secret.hash_key(),
            first: secret,
            second: None,
        }
    }

    /// Parses the text of a secret file. Errors include the line number.
    pub fn parse(text: &str) -> std::result::Result<Self, String> {
        let Entries { secrets, seed } = Entries::parse(text)?;

        let mut secrets = secrets.into_iter();
        let (_, first) = secrets.next().ok_or(
            "the file contains no secret; expected 64 hex digits (32 bytes), see `onemac keygen`",
        )?;
        let second = secrets.next();

        if let Some((third, _)) = secrets.next() {
            return Err(format!(
                "line {third} is a third secret, but at most two are allowed; finish the current \
                 rotation first"
            ));
        }
        if let (Some((number, _)), None) = (&second, &seed) {
            return Err(format!(
                "line {number} is a second secret, but the `seed` line is missing; restore the \
                 file with one secret and run `{ADD}`"
            ));
        }

        let hash_key = seed.map_or_else(|| first.hash_key(), |(_, bytes)| bytes);
        Ok(Secrets {
            first,
            second: second.map(|(_, secret)| secret),
            hash_key,
        })
    }

    /// Reads the secret file, and rejects it if other users of the host can read it.
    pub fn load(path: &Path) -> Result<Self> {
        let shown = path.display();
        let file = File::open(path).map_err(|error| open_failure(path, &error))?;
        let metadata = file
            .metadata()
            .map_err(|error| open_failure(path, &error))?;

        if metadata.is_dir() {
            return Err(usage!(
                "the secret file {shown} is a directory; set `secret_file` to the file created by \
                 `onemac keygen`"
            ));
        }
        if !secret_mode::is_acceptable(path, metadata.mode()) {
            let mode = metadata.mode() & 0o7777;
            return Err(usage!(
                "the secret file {shown} is accessible to other users (mode {mode:04o}); run \
                 `chmod 600 {shown}`, and consider rotating the secret"
            ));
        }

        let limit = MAX_FILE_KIB << 10;
        let mut bytes = Vec::new();
        file.take(limit + 1)
            .read_to_end(&mut bytes)
            .map_err(|e| usage!("cannot read the secret file {shown}: {e}"))?;
        if bytes.len() as u64 > limit {
            return Err(usage!(
                "the secret file {shown} is larger than {MAX_FILE_KIB} KiB; set `secret_file` to \
                 the file created by `onemac keygen`"
            ));
        }

        let text = String::from_utf8_lossy(&bytes);
        Self::parse(&text).map_err(|why| usage!("invalid secret file {shown}: {why}"))
    }

    /// Returns the seed of the client hash. It is secret so that an attacker cannot pick client
    /// addresses that all map to one host.
    pub fn hash_seed(&self) -> u32 {
        let [a, b, c, d, ..] = self.hash_key;
        u32::from_le_bytes([a, b, c, d])
    }

    /// Returns the full key that the seed is taken from, which is too long to guess.
    pub fn hash_key(&self) -> &[u8; 32] {
        &self.hash_key
    }

    /// Returns the keys of the accepted secrets. This host sends with the first one.
    pub fn keys(&self) -> Vec<Key> {
        self.accepted().map(Secret::key).collect()
    }

    fn accepted(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.first).chain(&self.second)
    }

    /// Returns the same keys without their IDs, for authenticating frames.
    pub fn frame_keys(&self) -> Vec<[u8; 32]> {
        self.keys().into_iter().map(|key| key.gossip).collect()
    }

    /// Returns the IDs of the accepted secrets. This host sends with the first one.
    pub fn ids(&self) -> Vec<SecretId> {
        self.keys().iter().map(|key| key.id).collect()
    }

    /// Adds `new` as the first secret. Returns `None` if there are already two secrets.
    #[must_use]
    pub fn with_new_secret(&self, new: Secret) -> Option<Self> {
        if self.second.is_some() {
            return None;
        }
        Some(Secrets {
            first: new,
            second: Some(self.first.clone()),
            hash_key: self.hash_key,
        })
    }

    /// Removes the second secret. Returns `None` if there is only one.
    #[must_use]
    pub fn without_second(&self) -> Option<Self> {
        self.second.is_some().then(|| Secrets {
            second: None,
            ..self.clone()
        })
    }

    pub fn to_text(&self) -> String {
        let mut text = String::new();
        if self.second.is_some() || self.hash_key != self.first.hash_key() {
            text += "# The seed determines how clients are divided among the hosts. It stays the \
                     same when the secret is rotated.\n";
            text += &format!("seed {}\n", hex(&self.hash_key));
        }

        if let Some(second) = &self.second {
            text += &format!(
                "# {} is used with every host that accepts it. {} is still accepted until you run \
                 `{DROP}`.\n",
                self.first.id(),
                second.id()
            );
        }
        for secret in self.accepted() {
            text += &format!("{}\n", secret.to_hex());
        }
        text
    }

    /// Replaces the file, or its target if it is a symlink, and keeps its mode and owner.
    pub fn replace(&self, path: &Path) -> Result<Option<OwnerNotKept>> {
        durable::replace(path, self.to_text().as_bytes())
            .map_err(cannot!("write {}", path.display()))
    }
}

/// The values in a secret file, each with its line number.
#[derive(Default)]
struct Entries {
    secrets: Vec<(usize, Secret)>,
    seed: Option<(usize, [u8; 32])>,
}

impl Entries {
    fn parse(text: &str) -> std::result::Result<Self, String> {
        let mut entries = Entries::default();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            match line.strip_prefix("seed") {
                Some(digits) => entries.add_seed(number, digits.trim())?,
                None => entries.add_secret(number, line)?,
            }
        }
        Ok(entries)
    }

    fn add_seed(&mut self, number: usize, digits: &str) -> std::result::Result<(), String> {
        let seed = bytes(digits)
            .ok_or_else(|| format!("line {number} must be `seed` followed by 64 hex digits"))?;
        if let Some((first, _)) = self.seed {
            return Err(format!(
                "lines {first} and {number} both set the seed; remove one"
            ));
        }

        self.seed = Some((number, seed));
        Ok(())
    }

    fn add_secret(&mut self, number: usize, digits: &str) -> std::result::Result<(), String> {
        let secret = bytes(digits)
            .map(Secret)
            .ok_or_else(|| format!("line {number} is not 64 hex digits (32 bytes)"))?;
        if let Some((first, _)) = self.secrets.iter().find(|(_, other)| *other == secret) {
            return Err(format!(
                "lines {first} and {number} contain the same secret; remove one"
            ));
        }

        self.secrets.push((number, secret));
        Ok(())
    }
}

fn open_failure(path: &Path, error: &io::Error) -> Failure {
    let advice = match error.kind() {
        ErrorKind::PermissionDenied => {
            "run this command as root, and make root the file's owner (`chown root:root FILE`)"
        }
        _ => "create it with `onemac keygen` and copy the same file to every host",
    };
    let shown = path.display();
    usage!("cannot read the secret file {shown}: {error}; {advice}")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// Parses 64 hex digits, which is the length of a BLAKE3 hash.
fn bytes(text: &str) -> Option<[u8; 32]> {
    blake3::Hash::from_hex(text).ok().map(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(n: u8) -> Secret {
        Secret([n; 32])
    }

    fn why(text: &str) -> String {
        Secrets::parse(text).err().expect("it is wrong")
    }

    #[test]
    fn secret_must_be_64_hex_digits() {
        let hex = "00ff".repeat(16);
        assert_eq!(
            Secrets::parse(&format!(" {hex}\n")).unwrap().first.0[..2],
            [0, 255]
        );
        for wrong in ["00", &hex[1..], &format!("{hex}00"), &hex.replace('f', "g")] {
            assert_eq!(
                why(&format!("# mine\n\n{wrong}")),
                "line 3 is not 64 hex digits (32 bytes)"
            );
        }
        assert!(why("# nothing\n").contains("no secret"));
    }

    #[test]
    fn parse_errors_include_line_numbers() {
        let [a, b, c] = [1, 2, 3].map(|n| secret(n).to_hex());
        let seed = format!("seed {c}");
        assert!(
            why(&format!("{a}\n{b}"))
                .contains("line 2 is a second secret, but the `seed` line is missing")
        );
        assert!(why(&format!("{seed}\n{a}\n{b}\n{c}")).contains("line 4 is a third secret"));
        assert!(
            why(&format!("{seed}\n{a}\n\n{a}")).contains("lines 2 and 4 contain the same secret")
        );
        assert!(why(&format!("{seed}\n{seed}\n{a}")).contains("lines 1 and 2 both set the seed"));
        assert!(
            why(&format!("seed {}\n{a}", &c[1..]))
                .contains("line 1 must be `seed` followed by 64 hex digits")
        );
    }

    #[test]
    fn seed_key_and_id_are_derived_independently() {
        let [one, other] = [1, 2].map(|n| Secrets::from_secret(secret(n)));
        assert_ne!(one.hash_seed(), other.hash_seed());
        assert_ne!(one.keys()[0].gossip[..4], one.hash_seed().to_le_bytes());
        assert_ne!(one.ids()[0].0, one.hash_seed().to_le_bytes());
        assert_ne!(one.ids(), other.ids());
    }

    #[test]
    fn seed_survives_rotation() {
        let mut now = Secrets::from_secret(secret(1));
        let seed = now.hash_seed();
        assert_eq!(
            now.to_text(),
            format!("{}\n", secret(1).to_hex()),
            "a plain file stays plain"
        );
        for n in 2..5 {
            let two = now.with_new_secret(secret(n)).unwrap();
            assert_eq!(two.ids(), [secret(n).id(), now.ids()[0]]);
            assert!(two.with_new_secret(secret(9)).is_none());
            let one = two.without_second().unwrap();
            assert!(one.without_second().is_none());
            for secrets in [&two, &one] {
                assert_eq!(secrets.hash_seed(), seed);
                assert!(Secrets::parse(&secrets.to_text()).unwrap() == *secrets);
            }
            now = one;
        }
    }

    #[test]
    fn rejects_oversized_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let secrets = Secrets::from_secret(secret(1));
        secrets.replace(file.path()).unwrap();
        assert!(Secrets::load(file.path()).unwrap() == secrets);
        File::options()
            .write(true)
            .open(file.path())
            .unwrap()
            .set_len(1 << 30)
            .unwrap();
        assert!(
            Secrets::load(file.path())
                .err()
                .unwrap()
                .to_string()
                .contains("larger than 64 KiB")
        );
    }
}
