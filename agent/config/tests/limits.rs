//! Small files that would be very large once expanded, or that have very many errors.

use onemac_config::{MAX_PROBLEMS, parse};

fn errors(text: &str) -> String {
    parse("a.yaml", text)
        .err()
        .map(|problems| problems.to_string())
        .unwrap_or_default()
}

#[test]
fn aliases_of_a_long_string_are_limited_in_bytes() {
    let text = format!(
        "a: &a {}\nb: [{}]\n",
        "x".repeat(30_000),
        "*a, ".repeat(7_000)
    );
    assert!(errors(&text).contains("the file is larger than 4 MiB once aliases are expanded"));
}

#[test]
fn aliases_are_limited_in_depth() {
    let nest = |inner: &str| format!("{}{inner}{}", "[".repeat(20), "]".repeat(20));
    let text = format!("a: &a {}\nb: {}\n", nest("x"), nest("*a"));
    assert!(errors(&text).contains("nested more than 32 levels deep once aliases are expanded"));
}

#[test]
fn list_of_errors_is_limited() {
    let text = "cluster: a\n".repeat(1_000);
    let errors = errors(&text);
    assert_eq!(
        errors
            .lines()
            .filter(|line| line.starts_with("a.yaml:"))
            .count(),
        MAX_PROBLEMS + 1
    );
    assert!(errors.ends_with("more errors are not listed"), "{errors}");
}
