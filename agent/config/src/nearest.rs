//! Finds the closest valid name for "did you mean" suggestions.

/// Maximum length of a name to compare. Longer names are unlikely to be typos and are slow to
/// compare.
const LONGEST: usize = 40;

/// Synonyms used by other software. One is only suggested if our equivalent is among the
/// candidates.
const SYNONYMS: &[(&str, &str)] = &[
    ("maglev", "mh"),
    ("round_robin", "rr"),
    ("least_connections", "lc"),
    ("leastconn", "lc"),
    ("source_hash", "sh"),
    ("failover", "fo"),
    ("dr", "direct"),
    ("direct_routing", "direct"),
    ("tun", "tunnel"),
    ("ipip", "tunnel"),
    ("masquerade", "nat"),
    ("masq", "nat"),
    ("nftables", "nft"),
    ("lvs", "ipvs"),
    ("on", "auto"),
    ("driver", "native"),
    ("skb", "generic"),
    ("noerr", "NOERROR"),
    ("ssl", "tls"),
    ("script", "exec"),
    ("command", "exec"),
    ("ip", "client"),
    ("source", "client"),
    ("quorum", "majority"),
    ("active_standby", "single"),
    ("active_passive", "single"),
    ("active_backup", "single"),
    ("master_backup", "single"),
    ("master_slave", "single"),
    ("primary_backup", "single"),
    ("failover", "single"),
    ("standby", "single"),
    ("backup", "single"),
    ("master", "single"),
    ("vrrp", "single"),
    ("active_active", "shared"),
    ("balanced", "shared"),
    ("master", "active"),
    ("backup", "standby"),
    ("stop", "stopped"),
    ("disabled", "off"),
    ("false", "off"),
];

/// Returns the entry of `names` that the user most likely meant by `wrong`.
pub(crate) fn nearest<'a>(
    wrong: &str,
    names: impl Iterator<Item = &'a str> + Clone,
) -> Option<&'a str> {
    find_normalized(wrong, names.clone())
        .or_else(|| find_synonym(wrong, SYNONYMS, names.clone()))
        .or_else(|| find_within_distance(wrong, usize::MAX, names))
}

/// Finds a name that differs only in case, `-` and `_`, such as `drain-timeout` or `drainTimeout`.
pub(crate) fn find_normalized<'a>(
    wrong: &str,
    mut names: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let wrong = letters(wrong)?;
    names.find(|name| letters(name).as_ref() == Some(&wrong))
}

/// Looks up `wrong` in a table of (synonym, valid name) pairs and returns the valid name if it is
/// in `names`.
pub(crate) fn find_synonym<'a>(
    wrong: &str,
    table: &[(&str, &str)],
    names: impl Iterator<Item = &'a str> + Clone,
) -> Option<&'a str> {
    let wrong = letters(wrong)?;
    table
        .iter()
        .filter(|(other, _)| letters(other).as_ref() == Some(&wrong))
        .find_map(|(_, right)| names.clone().find(|name| name == right))
}

/// Returns the name with the smallest edit distance (insertions, deletions, swaps). The distance
/// may not exceed `max_distance` or [`tolerated_typos`].
pub(crate) fn find_within_distance<'a>(
    wrong: &str,
    max_distance: usize,
    names: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let wrong = letters(wrong)?;
    let candidates = names.filter_map(|name| {
        let right = letters(name)?;
        if is_negation(&wrong, &right) {
            return None;
        }

        let distance = strsim::damerau_levenshtein(&wrong, &right);
        let limit = tolerated_typos(&wrong, &right).min(max_distance);
        (distance <= limit).then_some((distance, name))
    });

    let (_, nearest) = candidates.min_by_key(|(distance, _)| *distance)?;
    Some(nearest)
}

/// Whether `wrong` is the opposite of `right`, as `noverify` is of `verify`.
fn is_negation(wrong: &str, right: &str) -> bool {
    matches!(
        wrong.strip_suffix(right),
        Some("no" | "non" | "not" | "un" | "in")
    )
}

/// Returns a limit proportional to the length: one typo for three letters, two for six.
fn tolerated_typos(wrong: &str, right: &str) -> usize {
    let shorter = right.len().min(wrong.len());
    // `of` is `off` with a letter missing.
    if shorter == 2 && right.len() == 3 {
        1
    } else {
        (shorter / 3).min(3)
    }
}

/// Returns a name in lower case and without separators, or `None` if it is not worth comparing.
fn letters(name: &str) -> Option<String> {
    if name.len() > LONGEST {
        return None;
    }

    let bare: String = name
        .chars()
        .filter(|c| !matches!(c, '-' | '_' | ' ' | '/'))
        .map(|c| c.to_ascii_lowercase())
        .collect();
    (!bare.is_empty()).then_some(bare)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_close_matches() {
        let names = [
            "cluster",
            "vips",
            "hosts",
            "drain_timeout",
            "client-port",
            "rr",
            "mh",
            "off",
        ];
        for (wrong, right) in [
            ("clutser", Some("cluster")),
            ("vip", Some("vips")),
            ("host", Some("hosts")),
            ("drainTimeout", Some("drain_timeout")),
            ("drain-timeout", Some("drain_timeout")),
            ("client_port", Some("client-port")),
            ("Maglev", Some("mh")),
            ("RR", Some("rr")),
            ("wq", None),
            ("of", Some("off")),
            ("ports", None),
            ("", None),
            ("---", None),
        ] {
            assert_eq!(nearest(wrong, names.iter().copied()), right, "{wrong}");
        }
        assert_eq!(nearest(&"cluster".repeat(10), names.iter().copied()), None);
    }
}
