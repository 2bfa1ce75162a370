//! Finds the keys in which a peer's config differs. Hosts exchange a short digest of each top-level
//! key, so that an operator can see where a mismatched config differs.

/// The keys, in the order of their digests. This order is part of the protocol, so new keys must be
/// appended.
const KEYS: [&str; 17] = [
    "cluster",
    "secret_file",
    "vips",
    "mac",
    "link",
    "slices",
    "affinity",
    "partition",
    "timing",
    "hosts",
    "metrics",
    "sync",
    "ipvs_timeouts",
    "xdp",
    "on_event",
    "services",
    "router",
];
/// Host-local keys. Hosts whose configs differ only in these keys can serve together.
const LOCAL_KEYS: [&str; 2] = ["metrics", "on_event"];

/// Returns the digest of each key in a serialised config, or 0 for a missing key. Digests are only
/// comparable between hosts with the same secret and seed.
pub fn digests(text: &str, hash_key: &[u8; 32]) -> Vec<u32> {
    KEYS.iter()
        .map(|key| section(text, key).map_or(0, |section| digest(section, hash_key)))
        .collect()
}

/// Returns the line that starts with a top-level key, and the indented lines that follow it.
fn section<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let (start, _) = text.match_indices(key).find(|&(at, _)| {
        let starts_line = at == 0 || text[..at].ends_with('\n');
        starts_line && text[at + key.len()..].starts_with(':')
    })?;
    let rest = &text[start..];

    let mut line_starts = rest.match_indices('\n').map(|(at, _)| at + 1);
    let end = line_starts.find(|&at| !rest[at..].starts_with(' '));
    Some(&rest[..end.unwrap_or(rest.len())])
}

fn digest(text: &str, hash_key: &[u8; 32]) -> u32 {
    let hash = blake3::keyed_hash(hash_key, text.as_bytes());
    u32::from_le_bytes(std::array::from_fn(|i| hash.as_bytes()[i]))
}

/// Compares digests and returns the keys in which two configs differ. The list is empty if that is
/// unknown.
pub fn differing_keys(ours: &[u32], theirs: &[u32]) -> Vec<&'static str> {
    if ours.first() != theirs.first() && !theirs.is_empty() {
        // The cluster names must be equal, or the hosts would be ignoring each other.
        return vec!["the `seed` in the secret files"];
    }

    let pairs = KEYS.into_iter().zip(ours.iter().zip(theirs));
    pairs
        .filter(|(_, (ours, theirs))| ours != theirs)
        .map(|(key, _)| key)
        .collect()
}

/// Returns whether two configs differ, but only in host-local keys.
pub fn differ_only_in_local_keys(ours: &[u32], theirs: &[u32]) -> bool {
    let keys = differing_keys(ours, theirs);
    !keys.is_empty() && keys.iter().all(|key| LOCAL_KEYS.contains(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_match_the_schema() {
        let schema: serde_json::Value = onemac_config::json_schema().parse().unwrap();
        let mut in_schema = Vec::from_iter(schema["properties"].as_object().unwrap().keys());
        in_schema.sort_unstable();
        let mut listed = KEYS;
        listed.sort_unstable();

        assert_eq!(in_schema, listed, "append new top-level keys to `KEYS`");
        assert!(LOCAL_KEYS.iter().all(|key| KEYS.contains(key)));
    }

    #[test]
    fn detects_differing_keys() {
        let of = |hosts: &str, more: &str| {
            let text =
                format!("cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nhosts: [{hosts}]\n{more}");
            digests(
                &onemac_config::parse("a.yaml", &text).unwrap().to_yaml(),
                &[7; 32],
            )
        };
        let one = "{ name: h1, gossip: '192.0.2.11:7946', interface: eth0 }";
        let other = "{ name: h2, gossip: '192.0.2.12:7946', interface: eth0 }";
        let ours = of(one, "");
        assert!(differing_keys(&ours, &ours).is_empty());
        assert_eq!(differing_keys(&ours, &of(other, "")), ["hosts"]);
        let more = "on_event: [/bin/true]\nservices: [{ name: web, ports: [80] }]\n";
        assert_eq!(
            differing_keys(&ours, &of(&format!("{one}, {other}"), more)),
            ["hosts", "on_event", "services"]
        );
        assert_eq!(
            differing_keys(&ours, &of(one, "router: true\n")),
            ["router"]
        );
        assert!(
            differing_keys(&ours, &[]).is_empty(),
            "the keys of a host that has not been heard yet are unknown"
        );
        let own = of(
            one,
            "on_event: [/bin/true]\nmetrics: { listen: '127.0.0.1:9946' }\n",
        );
        assert!(differ_only_in_local_keys(&ours, &own) && !differ_only_in_local_keys(&own, &own));
        assert!(
            !differ_only_in_local_keys(&ours, &of(other, "on_event: [/bin/true]\n"))
                && !differ_only_in_local_keys(&ours, &[])
        );
        let text = include_str!("../../../config/tests/printed.yaml");
        let all = digests(
            &onemac_config::parse("printed.yaml", text)
                .unwrap()
                .to_yaml(),
            &[7; 32],
        );
        assert_eq!(
            all.iter().filter(|digest| **digest == 0).count(),
            6,
            "metrics, sync, ipvs_timeouts, xdp, on_event, router"
        );
    }
}
