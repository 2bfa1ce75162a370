//! The join token: a new cluster's settings and secret as one word that can be pasted into a terminal.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;

use super::preset::Preset;
use super::settings::Settings;
use crate::config::secret::Secret;
use crate::util::error::{Failure, Result};

/// Identifies the token's format.
const PREFIX: &str = "onemac2_";
/// The same format followed by a lease.
const LEASE_PREFIX: &str = "onemac3_";
/// A format that is refused.
const RETIRED_PREFIX: &str = "onemac1_";
/// The checksum detects copying mistakes, which would otherwise give the host a different secret.
const CHECKSUM_BYTES: usize = 4;

pub fn encode(settings: &Settings, secret: &Secret) -> Result<String> {
    let secret = secret.to_bytes();
    let (prefix, bytes) = match settings.wifi_lease_s {
        None => (PREFIX, postcard::to_vec(&(settings, secret))),
        Some(lease_s) => (LEASE_PREFIX, postcard::to_vec(&(settings, secret, lease_s))),
    };

    let mut bytes = bytes.map_err(Failure::failed)?;
    bytes.extend(checksum(&bytes));
    Ok(format!("{prefix}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes)))
}

pub fn decode(token: &str) -> Result<(Settings, Secret)> {
    let token = token.trim();
    let decoded = if let Some(encoded) = token.strip_prefix(PREFIX) {
        unpack(encoded)
    } else if let Some(encoded) = token.strip_prefix(LEASE_PREFIX) {
        unpack(encoded).map(|(settings, secret, lease_s)| (with_lease(settings, lease_s), secret))
    } else if token.starts_with(RETIRED_PREFIX) {
        return Err(unsupported());
    } else {
        return Err(usage!(
            "a join token starts with `{PREFIX}` or `{LEASE_PREFIX}`; copy the one that `onemac init` printed, \
             and use the same release on both hosts"
        ));
    };

    let Some((settings, secret)): Option<(Settings, _)> = decoded else {
        return Err(usage!(
            "the join token is incomplete or damaged, or comes from a newer release; copy it \
             again, or copy the config file and the secret from the first host with `scp -p`"
        ));
    };
    if settings.services.iter().any(Preset::is_retired) {
        return Err(unsupported());
    }
    Ok((settings, Secret::from_bytes(secret)))
}

fn unsupported() -> Failure {
    usage!(
        "the join token comes from a release that is no longer supported; upgrade the first host, \
         and copy the config file and the secret from it with `scp -p` instead of running `onemac \
         join`"
    )
}

fn unpack<T: DeserializeOwned>(encoded: &str) -> Option<T> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded).ok()?;
    let (body, sum) = bytes.split_last_chunk()?;
    if *sum != checksum(body) {
        return None;
    }

    let (contents, rest) = postcard::take_from_bytes(body).ok()?;
    rest.is_empty().then_some(contents)
}

fn with_lease(settings: Settings, lease_s: u64) -> Settings {
    Settings {
        wifi_lease_s: Some(lease_s),
        ..settings
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let [a, b, c, d, ..] = *blake3::hash(bytes).as_bytes();
    [a, b, c, d]
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::super::settings::example;
    use super::*;

    #[test]
    fn token_carries_settings_and_secret() {
        let secret = Secret::from_bytes([7; 32]);
        let token = encode(&example(), &secret).unwrap();
        assert!(decode(&format!(" {token}\n")).unwrap() == (example(), secret));
    }

    #[test]
    fn only_a_token_with_a_lease_has_the_lease_prefix() {
        let secret = Secret::from_bytes([7; 32]);
        assert!(encode(&example(), &secret).unwrap().starts_with(PREFIX));

        let token = encode(&with_lease(example(), 2), &secret).unwrap();
        let file = decode(&token).unwrap().0.to_yaml("secret.key");
        let config = onemac_config::parse("example", &file).unwrap();
        assert_eq!(config.timing.lease.as_secs(), 2);
        assert!(decode(&token.replace(LEASE_PREFIX, PREFIX)).is_err());
    }

    #[test]
    fn retired_tokens_are_refused_with_the_fix() {
        let tokens = [
            "onemac1_AWMBAMAAAlABAQFhAMAAAgsBZQEA",
            // The presets `RetiredWeb`, `RetiredDns` and a TCP port.
            "onemac2_BG1haW4BAMAAAlABGJE-AgFhAMAAAgsEZXRoMAFiAMAAAgwEZXRoMAMDAQIZAQd1bmljYXN0w9Mqu_hdamZgXHDwUR_wBCe4kpuuqDAVq_h82UEXO8-Twxtj",
            // The preset `RetiredHttp` and a TCP port.
            "onemac2_BG1haW4BAMAAAlABGJE-AgFhAMAAAgsEZXRoMAFiAMAAAgwEZXRoMAIAArsDAQd1bmljYXN0NN8d1f0fdUKEIttQCmpODbMJWb9OS9ueQkaFqlCwqg9bvmVn",
        ];
        for token in tokens {
            let refusal = decode(token).err().unwrap().to_string();
            assert!(refusal.contains("no longer supported"), "{refusal}");
            assert!(refusal.contains("scp -p"), "{refusal}");
        }
    }

    /// The joining host must write the same file as the first host, which may run the previous
    /// release. Its binary printed these tokens and wrote these files, for unused clusters.
    #[test]
    fn released_tokens_give_the_same_files() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/cli/commands/init/released");
        let tokens = fs::read_to_string(folder.join("tokens.txt")).unwrap();
        assert_eq!(
            tokens.lines().count() + 1,
            fs::read_dir(&folder).unwrap().count(),
            "each file needs a token"
        );

        for line in tokens.lines() {
            let (name, token) = line.split_once(' ').unwrap();
            let file = fs::read_to_string(folder.join(name)).unwrap();

            let (settings, secret) = decode(token).unwrap();
            assert_eq!(settings.to_yaml("secret.key"), file, "{name}");
            assert_eq!(encode(&settings, &secret).unwrap(), token, "{name}");
        }
    }

    #[test]
    fn rejects_every_truncation_and_typo() {
        let token = encode(&example(), &Secret::from_bytes([7; 32])).unwrap();
        for at in 0..token.len() {
            assert!(decode(&token[..at]).is_err(), "cut at {at}");
            let mut typo = token.clone();
            typo.replace_range(at..=at, if &token[at..=at] == "A" { "B" } else { "A" });
            assert!(decode(&typo).is_err(), "changed at {at}");
        }
    }
}
