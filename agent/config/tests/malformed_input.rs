//! Tests that no input causes a panic or exceeds the resource limits.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use std::collections::BTreeMap;

use onemac_config::{MAX_TEXT_BYTES, parse};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

/// A valid config, used as a base for mutations.
const CONTRACT: &str = include_str!("contract.yaml");

proptest! {
    #[test]
    fn arbitrary_text_does_not_panic(text in "\\PC{0,300}|[ -~\n\t]{0,300}") {
        assert_problems_are_well_formed(&text);
    }

    #[test]
    fn random_yaml_tokens_do_not_panic(
        tokens in vec(select(vec![
            "cluster", "vips", "hosts", "services", "timing", ": ", "- ", "\n", "\n  ", "\n    ", "[", "]",
            "{", "}", ", ", "&a ", "*a", "!!str ", "\"", "'", "|", ">", "? ", "~", "192.0.2.1", "::1", "#",
            "<<", "---\n", "...\n", "\t", "\u{feff}", "\r\n", "%YAML 1.2\n", "1024", "100ms",
        ]), 0..60)
    ) {
        assert_problems_are_well_formed(&tokens.concat());
    }

    #[test]
    fn mutated_config_does_not_panic(
        cuts in vec((any::<prop::sample::Index>(), 0..20_usize, "[ -~\n\t\u{fc}]{0,8}"), 1..4)
    ) {
        let mut text: Vec<char> = CONTRACT.chars().collect();
        for (at, length, patch) in cuts {
            let at = at.index(text.len());
            let end = (at + length).min(text.len());
            text.splice(at..end, patch.chars());
        }
        assert_problems_are_well_formed(&text.into_iter().collect::<String>());
    }
}

/// Duplicating a line repeats a key, name, address or port, which must be reported as an error.
#[test]
fn rejects_duplicated_lines() {
    for i in 0..CONTRACT.lines().count() {
        let mut lines: Vec<&str> = CONTRACT.lines().collect();
        lines.insert(i, lines[i]);
        assert!(parse("f", &lines.join("\n")).is_err(), "{}", lines[i]);
    }
}

/// Parses the text and asserts that every problem points into the file and is safe to print on a
/// terminal.
fn assert_problems_are_well_formed(text: &str) {
    let Err(problems) = parse("f", text) else {
        return;
    };
    assert!(problems.len() > 0);
    let mut last = (0, 0);
    for problem in &problems {
        assert!((problem.line, problem.column) >= last, "{problems}");
        last = (problem.line, problem.column);
        assert!(problem.line >= 1 && problem.column >= 1, "{problem}");
        assert!(
            problem.line <= text.matches(['\n', '\r']).count() + 1,
            "{problem}\n{text:?}"
        );
    }
    for problem in &problems {
        assert!(
            problem.message().chars().count() < 600,
            "{}",
            problem.message()
        );
    }
    let told = problems.to_string();
    assert!(
        !told.chars().any(|c| c.is_control() && c != '\n'),
        "{told:?}"
    );
}

/// Tests inputs that are designed to be expensive. The limits apply to the text size, the number of
/// nodes after alias expansion and the nesting depth, rather than to time. Without them, each input
/// would take minutes or overflow the stack.
#[test]
fn yaml_bombs_hit_resource_limits() {
    let mut bombs: BTreeMap<&str, String> = BTreeMap::new();
    let levels = |last: char| -> String {
        ('b'..=last)
            .map(|c| {
                format!(
                    "{c}: &{c} [{}]\n",
                    vec![format!("*{}", char::from(c as u8 - 1)); 10].join(",")
                )
            })
            .collect()
    };
    bombs.insert(
        "aliases",
        format!("a: &a [x,x,x,x,x,x,x,x,x,x]\n{}", levels('z')),
    );
    bombs.insert("flow nesting", "[".repeat(500_000));
    bombs.insert("mapping nesting", "{a: ".repeat(200_000));
    bombs.insert("block nesting", "- ".repeat(500_000));
    bombs.insert(
        "stairs",
        (0..1000)
            .map(|i| format!("{}a:\n", " ".repeat(i)))
            .collect(),
    );
    bombs.insert(
        "nested anchors",
        (0..30)
            .map(|i| format!("{}- &a{i}\n", " ".repeat(i)))
            .collect::<String>()
            + &" ".repeat(40)
            + "["
            + &"x,".repeat(50_000)
            + "]",
    );
    bombs.insert(
        "alias chain",
        "a:\n- &a0 x\n".to_owned()
            + &(1..20_000)
                .map(|i| format!("- &a{i} [*a{}]\n", i - 1))
                .collect::<String>(),
    );
    bombs.insert("too large", "#".repeat(MAX_TEXT_BYTES + 1));
    bombs.insert(
        "too many values",
        format!("vips: [{}]", "x,".repeat(200_000)),
    );
    for (name, text) in bombs {
        let problems = parse("bomb", &text).unwrap_err();
        let told = problems.to_string();
        assert!(
            ["at most", "reasonable size", "nested 32 deep"]
                .iter()
                .any(|budget| told.contains(budget)),
            "{name}: {told:.300}"
        );
        assert_eq!(
            problems.len(),
            1,
            "{name}: nothing is read past a spent budget"
        );
    }
}

/// Very large inputs that stay within all limits are parsed completely.
#[test]
fn report_of_large_invalid_input_is_bounded() {
    let keys: String = (0..30_000).map(|i| format!("key{i}: x\n")).collect();
    assert_eq!(
        parse("f", &keys).unwrap_err().len(),
        100 + 1,
        "the first errors, and a line about the rest"
    );
    let long = format!("cluster: {}\n", "x".repeat(1_000_000));
    assert!(
        parse("f", &long).unwrap_err().to_string().len() < 2_000,
        "values and lines are cut"
    );
}
