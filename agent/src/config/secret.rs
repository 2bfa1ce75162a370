//! The cluster's secret file: the secret that this host sends with, perhaps a second one that it accepts, and the seed of the
//! client hash.
//!
//! A line is a secret (64 hex digits), `seed` and 64 hex digits, a `#` comment, or empty. The seed is derived from a secret that
//! stands alone. While a second secret is accepted, during a change, the seed has a line of its own, and it outlives the old
//! secret: hosts of different seeds would disagree about slices.

use std::fmt;
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use crate::util::error::Result;
use crate::util::random;

const ADD: &str = "onemac keygen --add";
const DROP: &str = "onemac keygen --drop";

/// One shared secret: 32 bytes. Never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 32]);

/// Public name of a secret, by which operators and agents distinguish secrets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SecretId(pub [u8; 4]);

/// Contents of the secret file: one secret, or two. This host sends with the first to every host that accepts it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets {
    first: Secret,
    second: Option<Secret>,
    /// Key whose beginning is the seed of the client hash.
    hash_key: [u8; 32],
}

/// Key by which agents authenticate messages, and its name.
#[derive(Clone)]
pub struct Key {
    /// Name of the secret.
    pub id: SecretId,
    /// Key for datagrams, from which that for frames is derived.
    pub gossip: [u8; 32],
}

impl Secret {
    pub fn random() -> Result<Self> {
        Ok(Secret(random::bytes()?))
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
        Key { id: self.id(), gossip: blake3::derive_key("onemac 2026-11 gossip authentication", &self.0) }
    }

    fn hash_key(&self) -> [u8; 32] {
        blake3::derive_key("onemac 2026-11 client hash seed", &self.0)
    }
}

impl Secrets {
    /// Returns the contents of a file with this secret alone and no `seed` line.
    pub fn of(secret: Secret) -> Self {
        Secrets { hash_key: secret.hash_key(), first: secret, second: None }
    }

    /// Parses the text of a secret file; the error names the line.
    pub fn parse(text: &str) -> std::result::Result<Self, String> {
        let mut secrets: Vec<(usize, Secret)> = Vec::new();
        let mut seed: Option<(usize, [u8; 32])> = None;
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if let Some(digits) = line.strip_prefix("seed") {
                let bytes = bytes(digits.trim())
                    .ok_or_else(|| format!("line {number} must be `seed` followed by 64 hex digits"))?;
                if let Some((first, _)) = seed.replace((number, bytes)) {
                    return Err(format!("lines {first} and {number} both set the seed; remove one"));
                }
                continue;
            }
            let secret = bytes(line)
                .map(Secret)
                .ok_or_else(|| format!("line {number} is not 64 hex digits (32 bytes)"))?;
            if let Some((first, _)) = secrets.iter().find(|(_, other)| *other == secret) {
                return Err(format!("lines {first} and {number} contain the same secret; remove one"));
            }
            secrets.push((number, secret));
        }
        let mut secrets = secrets.into_iter();
        let (_, first) = secrets
            .next()
            .ok_or("the file contains no secret; expected 64 hex digits (32 bytes), see `onemac keygen`")?;
        let second = secrets.next();
        if let Some((third, _)) = secrets.next() {
            return Err(format!(
                "line {third} is a third secret, but at most two are allowed; finish the current rotation first"
            ));
        }
        if let (Some((number, _)), None) = (&second, &seed) {
            return Err(format!(
                "line {number} is a second secret, but the `seed` line is missing; restore the file with one secret and \
                 run `{ADD}`"
            ));
        }
        let hash_key = seed.map_or_else(|| first.hash_key(), |(_, bytes)| bytes);
        Ok(Secrets { first, second: second.map(|(_, secret)| secret), hash_key })
    }

    /// Reads the file. Refuses one that other users than its owner can read.
    pub fn load(path: &Path) -> Result<Self> {
        let shown = path.display();
        let opened = File::open(path).and_then(|file| file.metadata().map(|metadata| (file, metadata)));
        let (mut file, metadata) = opened.map_err(|e| {
            let advice = match e.kind() {
                ErrorKind::PermissionDenied => {
                    "run this command as root, and make root the file's owner (`chown root:root FILE`)"
                }
                _ => "create it with `onemac keygen` and copy the same file to every host",
            };
            usage!("cannot read the secret file {shown}: {e}; {advice}")
        })?;
        if metadata.is_dir() {
            return Err(usage!(
                "the secret file {shown} is a directory; set `secret_file` to the file created by `onemac keygen`"
            ));
        }
        if metadata.mode() & 0o077 != 0 {
            let mode = metadata.mode() & 0o7777;
            return Err(usage!(
                "the secret file {shown} is accessible to other users (mode {mode:04o}); run `chmod 600 {shown}`, and \
                 consider rotating the secret"
            ));
        }
        let mut text = String::new();
        file.read_to_string(&mut text).map_err(|e| usage!("cannot read the secret file {shown}: {e}"))?;
        Self::parse(&text).map_err(|why| usage!("invalid secret file {shown}: {why}"))
    }

    /// Returns the seed of the client hash. It is secret, so that no outsider can choose clients that all fall on one host.
    pub fn hash_seed(&self) -> u32 {
        let [a, b, c, d, ..] = self.hash_key;
        u32::from_le_bytes([a, b, c, d])
    }

    /// Returns the key that begins with the seed, and is too long to be guessed.
    pub fn hash_key(&self) -> &[u8; 32] {
        &self.hash_key
    }

    /// Returns the keys of the accepted secrets; this host sends with the first.
    pub fn keys(&self) -> Vec<Key> {
        [Some(&self.first), self.second.as_ref()].into_iter().flatten().map(Secret::key).collect()
    }

    /// Returns the same keys without their names, for frames.
    pub fn frame_keys(&self) -> Vec<[u8; 32]> {
        self.keys().into_iter().map(|key| key.gossip).collect()
    }

    /// Returns the names of the accepted secrets; this host sends with the first.
    pub fn ids(&self) -> Vec<SecretId> {
        self.keys().iter().map(|key| key.id).collect()
    }

    /// Adds a new first secret; none if there are two already.
    #[must_use]
    pub fn with(&self, new: Secret) -> Option<Self> {
        let second = self.second.is_none().then(|| self.first.clone())?;
        Some(Secrets { first: new, second: Some(second), hash_key: self.hash_key })
    }

    /// Removes the second secret; none if there is no second one.
    #[must_use]
    pub fn without_second(&self) -> Option<Self> {
        self.second.as_ref().map(|_| Secrets { second: None, ..self.clone() })
    }

    pub fn to_text(&self) -> String {
        let mut text = String::new();
        if self.second.is_some() || self.hash_key != self.first.hash_key() {
            text += "# The seed determines how clients are divided among the hosts. It stays the same when the secret is \
                 rotated.\n";
            text += &format!("seed {}\n", hex(&self.hash_key));
        }
        if let Some(second) = &self.second {
            text += &format!(
                "# {} is used with every host that accepts it. {} is still accepted until you run `{DROP}`.\n",
                self.first.id(),
                second.id()
            );
        }
        for secret in [Some(&self.first), self.second.as_ref()].into_iter().flatten() {
            text += &format!("{}\n", secret.to_hex());
        }
        text
    }

    /// Replaces the file, or the target of a link, whole or not at all. The owner stays, and only the owner may read the file.
    pub fn replace(&self, path: &Path) -> Result<()> {
        let cannot = |e| failed!("cannot write {}: {e}", path.display());
        let path = &path.canonicalize().map_err(cannot)?;
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(".new");
        let new = path.with_file_name(name);
        let owner = fs::metadata(path).map_err(cannot)?;
        // A file left by a failed attempt may have another mode.
        let _ = fs::remove_file(&new);
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&new)?;
            fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
            file.write_all(self.to_text().as_bytes())?;
            file.sync_all()?;
            fs::rename(&new, path)
        };
        write().map_err(|error| {
            let _ = fs::remove_file(&new);
            cannot(error)
        })?;
        // The new name must outlive a power cut too. A failure is ignored: the file is already in place.
        let _ = path.parent().map(|directory| File::open(directory)?.sync_all());
        Ok(())
    }
}

impl fmt::Display for SecretId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&hex(&self.0))
    }
}

impl fmt::Debug for SecretId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// Parses 64 hex digits, as many as a BLAKE3 hash has.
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
    fn a_secret_is_sixty_four_hex_digits() {
        let hex = "00ff".repeat(16);
        assert_eq!(Secrets::parse(&format!(" {hex}\n")).unwrap().first.0[..2], [0, 255]);
        for wrong in ["00", &hex[1..], &format!("{hex}00"), &hex.replace('f', "g")] {
            assert_eq!(why(&format!("# mine\n\n{wrong}")), "line 3 is not 64 hex digits (32 bytes)");
        }
        assert!(why("# nothing\n").contains("no secret"));
    }

    #[test]
    fn what_is_wrong_with_two_secrets_is_said_with_its_line() {
        let [a, b, c] = [1, 2, 3].map(|n| secret(n).to_hex());
        let seed = format!("seed {c}");
        assert!(
            why(&format!("{a}\n{b}")).contains("line 2 is a second secret, but the `seed` line is missing")
        );
        assert!(why(&format!("{seed}\n{a}\n{b}\n{c}")).contains("line 4 is a third secret"));
        assert!(why(&format!("{seed}\n{a}\n\n{a}")).contains("lines 2 and 4 contain the same secret"));
        assert!(why(&format!("{seed}\n{seed}\n{a}")).contains("lines 1 and 2 both set the seed"));
        assert!(
            why(&format!("seed {}\n{a}", &c[1..]))
                .contains("line 1 must be `seed` followed by 64 hex digits")
        );
    }

    #[test]
    fn seed_key_and_name_are_derived_apart() {
        let [one, other] = [1, 2].map(|n| Secrets::of(secret(n)));
        assert_ne!(one.hash_seed(), other.hash_seed());
        assert_ne!(one.keys()[0].gossip[..4], one.hash_seed().to_le_bytes());
        assert_ne!(one.ids()[0].0, one.hash_seed().to_le_bytes());
        assert_ne!(one.ids(), other.ids());
    }

    #[test]
    fn the_seed_stays_through_every_change() {
        let mut now = Secrets::of(secret(1));
        let seed = now.hash_seed();
        assert_eq!(now.to_text(), format!("{}\n", secret(1).to_hex()), "a plain file stays plain");
        for n in 2..5 {
            let two = now.with(secret(n)).unwrap();
            assert_eq!(two.ids(), [secret(n).id(), now.ids()[0]]);
            assert!(two.with(secret(9)).is_none());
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
    fn a_file_is_replaced_whole_and_stays_its_owners() {
        let path = tempfile::tempdir().unwrap();
        let path = path.path().join("file");
        fs::write(&path, "old").unwrap();
        Secrets::of(secret(1)).replace(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(Secrets::load(&path).unwrap() == Secrets::of(secret(1)));
    }

    #[test]
    fn a_link_stays_a_link_and_a_failure_leaves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let [file, link, kept] = ["file", "link", "kept"].map(|name| directory.join(name));
        fs::create_dir_all(&kept).unwrap();
        fs::write(&file, "old").unwrap();
        std::os::unix::fs::symlink("file", &link).unwrap();
        Secrets::of(secret(1)).replace(&link).unwrap();
        assert!(link.is_symlink() && Secrets::load(&file).unwrap() == Secrets::of(secret(1)));
        assert!(Secrets::of(secret(1)).replace(&kept).is_err(), "a directory");
        assert_eq!(fs::read_dir(directory).unwrap().count(), 3);
    }
}
