//! Leaves the output of checks and hooks out of text that already contains it: the journal, and
//! the events that releases up to 0.11.0 have saved.
//!
//! A command can print a credential that is in no config file, so no list of values can make its
//! output safe. It is recognised by the words that introduce it.

const LEFT_OUT: &str = "(output left out)";

/// The words before a command's output, and the most words that can lie between them and its colon.
const INTRODUCTIONS: [(&str, usize); 8] = [
    ("exited with status", 1),
    ("was killed by signal", 1),
    ("exited for an unknown reason", 0),
    ("the exit status of the command is unknown", 0),
    ("did not finish within", 2),
    ("wrote more than", 2),
    ("` hook of service", 1),
    ("`on_event` command", 0),
];

/// Cuts a line where a command's output starts, because nothing marks the end of the output.
pub fn leave_out(line: &str) -> String {
    let mut colons = line.match_indices(": ").map(|(position, _)| position);

    match colons.find(|&colon| introduces_output(&line[..colon])) {
        Some(colon) => format!("{}: {LEFT_OUT}", &line[..colon]),
        None => line.into(),
    }
}

fn introduces_output(text: &str) -> bool {
    INTRODUCTIONS.iter().any(|&(introduction, max_words)| {
        text.rsplit_once(introduction)
            .is_some_and(|(_, rest)| rest.split_whitespace().count() <= max_words)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use onemac_checks::{Target, check_once};
    use onemac_config::CheckKind;

    use super::*;

    #[tokio::test]
    async fn output_is_left_out_however_a_command_fails() {
        for ending in ["exit 3", "kill -9 $$", "sleep 60", "yes hidden"] {
            let script = format!("echo token: hidden; {ending}");
            let check = CheckKind::Exec {
                command: vec!["/bin/sh".into(), "-c".into(), script],
                user: None,
            };
            let target = Target {
                addresses: Vec::new(),
                remote: false,
                port: 0,
                protocols: Vec::new(),
                timeout: Duration::from_secs(5),
                base: "/".into(),
            };
            let failure = check_once(&check, &target).await.unwrap_err();

            let line = format!("check failed: {}", failure.with_local_output());
            assert!(line.contains("hidden"), "{line}");
            assert!(!leave_out(&line).contains("hidden"), "{line}");
        }
    }

    #[test]
    fn logged_output_of_hooks_is_left_out() {
        for hook in ["`active` hook of service db", "`on_event` command"] {
            assert_eq!(
                leave_out(&format!("a onemac[7]: {hook}: token: hidden")),
                format!("a onemac[7]: {hook}: {LEFT_OUT}")
            );
        }
    }

    #[test]
    fn failures_without_output_stay_whole() {
        for line in [
            "the `active` hook of service db failed: exited with status 1",
            "web is unhealthy: exited with status 1. To see why, run: onemac doctor",
        ] {
            assert_eq!(leave_out(line), line);
        }
    }
}
