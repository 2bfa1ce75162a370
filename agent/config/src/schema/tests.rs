//! Checks the tables against their own descriptions and against the manual.

use super::*;

#[test]
fn messages_list_every_keyword() {
    for key in ALL.iter().flat_map(|section| section.keys) {
        let Keywords(words) = key.value.entries().map_or(&key.value, |(entry, _)| entry) else {
            continue;
        };
        let listed: Vec<&str> = key.description.split('`').skip(1).step_by(2).collect();
        assert_eq!(listed, words(), "the description of `{}`", key.name);
    }
}

#[test]
fn messages_have_their_limits_filled_in() {
    for key in ALL
        .iter()
        .chain([&&QUORUM])
        .flat_map(|section| section.keys)
    {
        assert!(!key.expected().contains("{m"), "{}", key.name);
    }
}

#[test]
fn synonyms_map_to_keys_and_do_not_shadow_them() {
    for section in ALL {
        for (other, right) in section.synonyms {
            assert!(
                section.names().any(|name| name == *right),
                "{other} -> {right} {}",
                section.place
            );
            assert!(
                section.names().all(|name| name != *other),
                "{other} {}",
                section.place
            );
        }
    }
}

#[test]
fn every_key_is_documented() {
    let page = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/configuration.md"
    );
    let page = std::fs::read_to_string(page).unwrap();
    // The text that precedes each section's table. Small sections only have a row in their parent's
    // table.
    let tables = [
        (&TOP, "\n## Top level\n"),
        (&TIMING, "\n## `timing`\n"),
        (&HOST, "\n## `hosts`\n"),
        (&METRICS, "\n### `metrics`\n"),
        (&SYNC, "\n`sync` makes"),
        (&IPVS_TIMEOUTS, "\n`ipvs_timeouts` says"),
        (&SERVICE, "\n## `services`\n"),
        (&CHECK, "\n### `check`\n"),
        (&BACKENDS, "\n### `backends`\n"),
        (&SERVER, "\nAn entry of `servers`:\n"),
    ];
    for (section, before) in tables {
        let (_, table) = page.split_once(before).unwrap();
        let rows = table
            .lines()
            .skip_while(|line| !line.starts_with("| Key |"));
        let rows: Vec<&str> = rows
            .take_while(|line| line.starts_with('|'))
            .skip(2)
            .collect();
        for key in section.keys {
            let begins = format!("| `{}` | ", key.name);
            let row = rows.iter().find_map(|row| row.strip_prefix(&begins));
            let row = row.unwrap_or_else(|| panic!("`{}` {} has no row", key.name, section.place));
            let required =
                row.starts_with("required |") || key.name == "ports" && row.starts_with("required");
            assert_eq!(
                required,
                key.required || key.name == "ports",
                "`{}` {}",
                key.name,
                section.place
            );
        }
        assert_eq!(rows.len(), section.keys.len(), "keys {}", section.place);
    }
    for (section, owner) in [
        (&TUNNEL, "tunnel"),
        (&GATEWAY, "gateway"),
        (&SORRY, "sorry"),
        (&SERVICE_HOST, "hosts"),
        (&SERVICE_ADDRESS, "addresses"),
        (&SERVICE_ROUTE, "routes"),
        (&LOAD_SIGNAL, "load_signal"),
    ] {
        let rows = || {
            page.lines()
                .filter(|line| line.starts_with(&format!("| `{owner}` |")))
        };
        for key in section.keys {
            let named = [format!("{}:", key.name), format!("`{}`", key.name)];
            assert!(
                rows().any(|row| named.iter().any(|named| row.contains(named.as_str()))),
                "`{}` {}",
                key.name,
                section.place
            );
        }
    }
}
