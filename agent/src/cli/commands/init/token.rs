//! The join token: a new cluster's settings and secret as one word that can be pasted into a shell.

use std::net::IpAddr;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::preset::Preset;
use super::settings::{Member, Settings, Vip};
use crate::config::secret::Secret;
use crate::util::error::{Failure, Result};

/// Identifies the token's format.
const PREFIX: &str = "onemac2_";
/// The same format followed by a lease. Releases before 0.9.0 must not ignore that.
const LEASE_PREFIX: &str = "onemac3_";
/// The format of release 0.3.0, which has no prefix lengths and no link mode.
const FIRST_PREFIX: &str = "onemac1_";
/// The checksum detects copying mistakes, which would otherwise give the host a different secret.
const CHECKSUM_BYTES: usize = 4;

pub fn encode(settings: &Settings, secret: &Secret) -> Result<String> {
    let secret = secret.to_bytes();
    let (prefix, bytes) = match settings.wifi_lease_s {
        None => (PREFIX, postcard::to_stdvec(&(settings, secret))),
        Some(lease_s) => (
            LEASE_PREFIX,
            postcard::to_stdvec(&(settings, secret, lease_s)),
        ),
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
    } else if let Some(encoded) = token.strip_prefix(FIRST_PREFIX) {
        unpack(encoded).map(|(settings, secret)| (upgrade(settings), secret))
    } else {
        return Err(usage!(
            "a join token starts with `{PREFIX}` or `{LEASE_PREFIX}`; copy the command that `onemac init` printed, \
             and use the same release on both hosts"
        ));
    };

    let Some((settings, secret)) = decoded else {
        return Err(usage!(
            "the join token is incomplete or damaged, or comes from a newer release; copy it \
             again, or copy the config file and the secret from the first host with `scp -p`"
        ));
    };
    Ok((settings, Secret::from_bytes(secret)))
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

/// The settings in a token with [`FIRST_PREFIX`], in the order of their encoding.
#[derive(Deserialize)]
struct FirstSettings {
    cluster: String,
    vips: Vec<IpAddr>,
    gossip_port: u16,
    hosts: Vec<Member>,
    services: Vec<Preset>,
}

fn upgrade(old: FirstSettings) -> Settings {
    let vips = old
        .vips
        .into_iter()
        .map(|address| Vip {
            address,
            prefix_length: None,
        })
        .collect();

    Settings {
        cluster: old.cluster,
        vips,
        gossip_port: old.gossip_port,
        hosts: old.hosts,
        services: old.services,
        link: None,
        wifi_lease_s: None,
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let [a, b, c, d, ..] = *blake3::hash(bytes).as_bytes();
    [a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::super::settings::example;
    use super::*;

    #[test]
    fn token_carries_settings_and_secret() {
        let secret = Secret::from_bytes([7; 32]);
        let token = encode(&example(), &secret).unwrap();
        assert!(decode(&format!(" {token}\n")).unwrap() == (example(), secret));
    }

    #[test]
    fn only_a_token_with_a_lease_has_the_new_format() {
        let secret = Secret::from_bytes([7; 32]);
        assert!(encode(&example(), &secret).unwrap().starts_with(PREFIX));

        let token = encode(&with_lease(example(), 2), &secret).unwrap();
        let file = decode(&token).unwrap().0.to_yaml("secret.key");
        let config = onemac_config::parse("example", &file).unwrap();
        assert_eq!(config.timing.lease.as_secs(), 2);
        assert!(decode(&token.replace(LEASE_PREFIX, PREFIX)).is_err());
    }

    /// The joining host must write the same file as the first host, whichever release that runs.
    #[test]
    fn token_of_release_0_3_keeps_its_meaning() {
        // The cluster, the VIP, the gossip port, one host, the preset `web` and the secret.
        let mut bytes =
            b"\x01c\x01\0\xc0\0\x02\x50\x01\x01\x01a\0\xc0\0\x02\x0b\x01e\x01\0".to_vec();
        bytes.extend([7; 32]);
        bytes.extend(checksum(&bytes));
        let (settings, _) =
            decode(&format!("onemac1_{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))).unwrap();
        assert_eq!(
            settings.to_yaml("secret.key"),
            include_str!("released/0.3.0.yaml")
        );
    }

    /// The released binaries printed these tokens and wrote these files, for unused clusters.
    #[test]
    fn released_tokens_give_the_same_files() {
        let released = [
            (
                "onemac2_BG1haW4BAMAAAlABGJE-AgFhAMAAAgsEZXRoMAFiAMAAAgwEZXRoMAMDAQIZAQd1bmljYXN0w9Mqu_hdamZgXHDwUR_wBCe4kpuuqDAVq_h82UEXO8-Twxtj",
                include_str!("released/0.4.0-services.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlABGJE-AgFhAMAAAgsEZXRoMAFiAMAAAgwEZXRoMAIAArsDAQd1bmljYXN0NN8d1f0fdUKEIttQCmpODbMJWb9OS9ueQkaFqlCwqg9bvmVn",
                include_str!("released/0.4.0-https.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlABGJE-AgFhAMAAAgsEZXRoMAFiAMAAAgwEZXRoMAABB3VuaWNhc3R0V4ieXyDPkakK9lvqdsUK558fQhWsV139h0n3Kviea6zUE2k",
                include_str!("released/0.4.0-plain.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlABGJE-AgFhAMAAAgsEZXRoMAFiAMAAAgwEZXRoMAMFBgIZAQd1bmljYXN06792KKb9jl-hitz4f9JLjeniT9A59tiW3M1DonNFU5lySqxf",
                include_str!("released/0.5.0-services.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlABGJE-AgFhAMAAAgsEZXRoMAFiAMAAAgwEZXRoMAIEArsDAQd1bmljYXN01TfQqmJpdks9ATCiOt8UgtAgKHIAj4360l6ulhmA8ioZ4eUS",
                include_str!("released/0.5.0-https.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlABGJE-AgFhAMAAAgsEZXRoMAFiAMAAAgwEZXRoMAABB3VuaWNhc3TQkjIo9fi-jbTbVUpKs4IwyaDaUXVtHm-k-adRY1kInhGP0zw",
                include_str!("released/0.5.0-plain.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAwUGAhkBB3VuaWNhc3QRZhwJSQpZx2nfdvw6OWvViRLKaDBBiOxzndJ4AoZO197DG5A",
                include_str!("released/0.6.0-services.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAQcLZXhhbXBsZS5vcmcBB3VuaWNhc3Qyq_erxJtyLJAvhom2egc9etzkXcEzAhOTOPpNoMTPBpNiuPo",
                include_str!("released/0.6.0-zone.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAAEHdW5pY2FzdLGhYbwcDuFabHkEYdiYIcTWBwizgQy9XX3oO09Iqv8yB-76bg",
                include_str!("released/0.7.0-plain.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAQUBB3VuaWNhc3TW1qS7B2P638mdPvh4Ovtf97qWIPQhCkuJ0sXfRTMxsaAAv1k",
                include_str!("released/0.7.0-web.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAQYBB3VuaWNhc3QZSwCPesVVNWMC0g0ybBv2wqj1maPOBDTL4U6UglLruu0wpOA",
                include_str!("released/0.7.0-dns.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAQI1AQd1bmljYXN0mGDUfnd27qEre3pdWIt_RB6bbpiyg-IhtMAglr6nAY046GV7",
                include_str!("released/0.7.0-port.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAQcLZXhhbXBsZS5vcmcBB3VuaWNhc3Scws92w-TWlMBX7a82uLMPfhc-nl_zauYucCuJb78eN3oROO4",
                include_str!("released/0.7.0-zone.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAwQCuwMGAQd1bmljYXN0AXQm-ejLVmQYl6hpJRLUzxUJtj561MdQ7IXoobYRC1cpNvt7",
                include_str!("released/0.7.0-services.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAggDd2ViBQEHdW5pY2FzdKT86nn_kIojoyvd_-SdcSEdC9iaYwmmNEyuKl_CZHSQ7PvfMw",
                include_str!("released/0.8.0-web.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAggDZG5zBwtleGFtcGxlLm9yZwEHdW5pY2FzdBCYH1e3mWn5ENUrKcumVhkhmLNMXgT1c7s2yqbxS1AyNOipAA",
                include_str!("released/0.8.0-zone.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAggDd2ViCQ93d3cuZXhhbXBsZS5vcmcBB3VuaWNhc3QEI5FSFB-mgHpMbeZmFVZRy4Se0k7TtS8oV4XaNJCXirQEedg",
                include_str!("released/0.8.0-site.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAgYKD3d3dy5leGFtcGxlLm9yZwEHdW5pY2FzdC-z0nwQSaXaOy8nsxDTsMyU3FvFJGrlRMgS876uUNexWcx06g",
                include_str!("released/0.8.0-https-site.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAggDd2ViCQ93d3cuZXhhbXBsZS5vcmcBB3VuaWNhc3Sjx6p2r4WE6Jfvpei8cSNME70mTJsXeNsa7oSxvrpUfFom8-Y",
                include_str!("released/0.9.0-site.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAggDZG5zBwtleGFtcGxlLm9yZwEHdW5pY2FzdBTXjWd3IETpBKvR0PMU2pz37VmDOygk77xDx0Jse1V-3uMU3w",
                include_str!("released/0.9.0-zone.yaml"),
            ),
            (
                "onemac3_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAggDd2ViBQEFcmVsYXnT2J4q3ZS5v4Ifi12wZIsp5_RKzBegu3BKz5sqWEwnMAJoTq69",
                include_str!("released/0.9.0-wifi.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAggDd2ViCQ93d3cuZXhhbXBsZS5vcmcBB3VuaWNhc3QwdMxIYoutaFVryWuwS6jqyA52o9TpMr8XI-uyPK8c6L8k_ZU",
                include_str!("released/0.10.0-site.yaml"),
            ),
            (
                "onemac2_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAggDZG5zBwtleGFtcGxlLm9yZwEHdW5pY2FzdNfOAlCL_fXAIfPo10xVYs-TkRyFSEtfcAOTVmJhqwnL5-0hAA",
                include_str!("released/0.10.0-zone.yaml"),
            ),
            (
                "onemac3_BG1haW4BAMAAAlAAkT4CAWEAwAACCwRldGgwAWIAwAACDARldGgwAggDd2ViBQEFcmVsYXn-ZqapEvqV9FJ6NrQZ_5oQl4ysHLuDKe06uX4VNFPR1AL9qA1v",
                include_str!("released/0.10.0-wifi.yaml"),
            ),
        ];
        for (token, file) in released {
            assert_eq!(decode(token).unwrap().0.to_yaml("secret.key"), file);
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
