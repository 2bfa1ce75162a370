//! The reason of a failed health check, which peers and the JSON status carry as text.

use std::net::SocketAddr;

use onemac_core::unhealthy::Unhealthy;
use serde::{Deserialize, Serialize};

/// A reason, parsed when it arrives. It is serialised as the text that it was parsed from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Reason {
    pub unhealthy: Unhealthy,
    /// What faults with the same cause have in common: the error without the checked address and
    /// the details in parentheses.
    pub cause: String,
}

impl From<String> for Reason {
    fn from(encoded: String) -> Self {
        let unhealthy = Unhealthy::decode(&encoded);
        let cause = match &unhealthy {
            Unhealthy::Failed(error) => parse_cause(error).into(),
            other => other.to_string(),
        };
        Reason { unhealthy, cause }
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> Self {
        reason.unhealthy.encode()
    }
}

/// Parses `[ADDRESS:PORT/PROTOCOL: ]CAUSE[ (DETAILS)]`.
fn parse_cause(error: &str) -> &str {
    let message = match error.split_once(": ") {
        Some((prefix, message)) if is_check_target(prefix) => message,
        _ => error,
    };
    message.split_once(" (").map_or(message, |(cause, _)| cause)
}

fn is_check_target(text: &str) -> bool {
    text.rsplit_once('/')
        .is_some_and(|(address, _)| address.parse::<SocketAddr>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_cause_and_keeps_the_text() {
        for (text, cause) in [
            (
                "[2001:db8::1]:53/udp: SERVFAIL (it also fails over tcp)",
                "SERVFAIL",
            ),
            ("/bin/check: no zone", "/bin/check: no zone"),
        ] {
            let reason = Reason::from(text.to_owned());

            assert_eq!(reason.cause, cause);
            assert_eq!(serde_json::to_value(reason).unwrap(), text);
        }
    }
}
