//! Checks that the config examples in the documentation parse, and that the errors and defaults in
//! docs/reference/configuration.md match the code.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use std::fs;
use std::path::Path;

use onemac_config::parse;

fn page() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/configuration.md");
    fs::read_to_string(path).unwrap()
}

/// Returns the fenced code blocks whose info string is exactly `opening`.
fn blocks(page: &str, opening: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        if line.starts_with("```") {
            let block: String = lines
                .by_ref()
                .take_while(|line| *line != "```")
                .map(|line| format!("{line}\n"))
                .collect();
            if line == format!("```{opening}") {
                blocks.push(block);
            }
        }
    }
    blocks
}

/// Returns a minimal config that includes these lines.
fn with(lines: &str) -> String {
    let needed = [
        ("cluster", "cluster: a\n"),
        ("secret_file", "secret_file: s\n"),
        ("vips", "vips: [192.0.2.53, \"2001:db8::53\"]\n"),
        (
            "hosts",
            "hosts: [{ name: ns1, gossip: \"192.0.2.91:7946\", interface: eth0 }]\n",
        ),
    ];
    let missing = needed.iter().filter(|(key, _)| {
        !lines
            .lines()
            .any(|line| line.starts_with(&format!("{key}:")))
    });
    missing.map(|(_, line)| *line).collect::<String>() + lines
}

/// An example in the documentation may be a fragment with top-level keys, service keys or real
/// server keys.
#[test]
fn documented_examples_are_valid() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut found = 0;
    for page in [
        "docs/how-to/virtual-machines",
        "docs/reference/applications",
        "docs/reference/configuration",
        "docs/reference/director",
        "docs/how-to/default-gateway",
        "docs/how-to/several-networks",
        "docs/how-to/active-standby",
        "docs/how-to/load",
        "docs/reference/scripts",
        "docs/reference/health-checks",
        "docs/reference/events",
        "docs/how-to/director-mode",
    ] {
        let text = fs::read_to_string(root.join(page).with_extension("md")).unwrap();
        // Code blocks inside lists are indented.
        let mut indent = "";
        let text: String = text
            .lines()
            .map(|line| {
                if page.contains("mode")
                    && let Some((before, _)) = line.split_once("```")
                {
                    indent = before;
                }
                line.strip_prefix(indent).unwrap_or(line).to_owned() + "\n"
            })
            .collect();
        for block in blocks(&text, "yaml") {
            let text = match block
                .lines()
                .next()
                .unwrap()
                .trim_start()
                .split(':')
                .next()
                .unwrap()
            {
                "backends" => with(&format!(
                    "services:\n  - name: web\n    ports: [80]\n{block}"
                )),
                "check" if page.contains("director") => with(&format!(
                    "services:\n  - name: web\n    ports: [80]\n    backends:\n      method: direct\n{block}"
                )),
                "check" => with(&format!(
                    "services:\n  - name: web\n    ports: [80]\n{block}"
                )),
                _ => with(&block),
            };
            parse(page, &text).unwrap_or_else(|problems| panic!("{problems}"));
            found += 1;
        }
    }
    assert!(found >= 8, "{found}");
}

/// Setting a key to its documented default gives the same config as omitting it.
#[test]
fn documented_defaults_match_the_code() {
    let page = page();
    let mut found = 0;
    let (mut section, mut keys) = ("", false);
    for line in page.lines() {
        if line.starts_with('#') || line.starts_with("An entry of") {
            section = line;
        }
        keys = line.starts_with("| Key |") || keys && line.starts_with('|');
        if !keys {
            continue;
        }
        let Some((key, rest)) = line
            .strip_prefix("| `")
            .and_then(|row| row.split_once("` | `"))
        else {
            continue;
        };
        let default = rest.split('`').next().unwrap();
        let own = |more: &str, line: &str| match (more, line) {
            ("", line) | (line, "") => line.to_owned(),
            _ => format!("{more}, {line}"),
        };
        let text = |line: &str| match section {
            "## Top level" => with(&format!("{line}\n")),
            "## `timing`" => with(&format!(
                "timing: {{ {} }}\n",
                own(
                    "drain_timeout: 10m",
                    if key == "drain_timeout" { "" } else { line }
                )
            )),
            "## `hosts`" => with(&format!(
                "hosts: [{{ name: a, gossip: \"192.0.2.91:7946\", interface: eth0, {line} }}]\n"
            )),
            "## `services`" => with(&format!(
                "services: [{{ name: web, ports: [80], {line} }}]\n"
            )),
            "### `check`" if key == "start_period" => with(&format!(
                "services: [{{ name: web, ports: [80], mode: single, check: {{ {} }} }}]\n",
                own("type: tcp, active_only: true", line)
            )),
            "### `check`" => {
                let kind = match key {
                    "path" | "feedback" => "type: http",
                    "random_label" | "record" | "rcode" => "type: dns, query: a.example",
                    "verify" => "type: tls",
                    _ => "type: tcp",
                };
                with(&format!(
                    "services: [{{ name: web, ports: [80], backends: {{ method: nat, servers: [{{ \
                     address: 192.0.2.21 }}], check: {{ {} }} }} }}]\n",
                    own(kind, line)
                ))
            }
            "### `backends`" => {
                let method = if key == "tunnel" { "tunnel" } else { "nat" };
                with(&format!(
                    "services: [{{ name: web, ports: [80], backends: {{ {} }} }}]\n",
                    own(
                        &format!("method: {method}, servers: [{{ address: 192.0.2.21 }}]"),
                        line
                    )
                ))
            }
            "An entry of `servers`:" => with(&format!(
                "services: [{{ name: web, ports: [80], backends: {{ method: nat, servers: [{{ {} \
                 }}] }} }}]\n",
                own("address: 192.0.2.21", line)
            )),
            _ => panic!("{section} has a default for {key}"),
        };
        let read =
            |line: &str| parse(key, &text(line)).unwrap_or_else(|problems| panic!("{problems}"));
        assert_eq!(
            read(&format!("{key}: {default}")),
            read(""),
            "{key} {section}"
        );
        found += 1;
    }
    assert!(found > 30, "{found}");
}

#[test]
fn documented_errors_match_the_output() {
    let page = page();
    let (broken, told) = (blocks(&page, "yaml broken"), blocks(&page, "text"));
    assert_eq!((broken.len(), told.len()), (1, 1));
    assert_eq!(
        format!("{}\n", parse("cluster.yaml", &broken[0]).unwrap_err()),
        told[0]
    );
}
