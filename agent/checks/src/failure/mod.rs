//! Why a check attempt failed. It is data until it is displayed, as one short line.

mod cause;
mod text;

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};

use onemac_config::Protocol;
use onemac_core::attempt::Ending;
use onemac_core::report::OTHER_FAILURES;

pub(crate) use self::cause::{Cause, CommandError, DnsError, HttpError, Note, Step};
use crate::local_output::Output;

/// Maximum length of text quoted from a server or command, in bytes. It has to fit on one log line.
pub(crate) const MAX_EXCERPT_LEN: usize = 200;

/// The reason why an attempt failed, with the address and protocol if the check has them.
///
/// Its text never contains a command's output, so it may be sent to other hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    place: Option<(SocketAddr, Protocol)>,
    cause: Box<Cause>,
    /// The other endpoints that also failed.
    others: Vec<(SocketAddr, Protocol)>,
    exit_code: Option<i32>,
    pub(crate) output: Option<Output>,
    pub(crate) ending: Ending,
}

impl Failure {
    /// Returns the exit status of a command that has failed by exiting.
    #[must_use]
    pub fn exit_code(&self) -> Option<i32> {
        self.exit_code
    }

    /// Returns the text together with what a command has printed, which may be a password. It must
    /// not leave this host.
    #[must_use]
    pub fn with_local_output(&self) -> String {
        let text = self.to_string();
        match &self.output {
            Some(output) => output.insert_into(&text),
            None => text,
        }
    }

    /// Returns the text, with the command's `program` as its subject if it needs one.
    pub(crate) fn with_program(&self, program: Option<&str>) -> String {
        match program {
            Some(program) if self.cause.lacks_program() => format!("{program} {self}"),
            _ => self.to_string(),
        }
    }

    /// Whether a command was not started, because another user can change it.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(*self.cause, Cause::Command(CommandError::Refused { .. }))
    }

    /// Whether a command was not started, because its files could not be examined in time.
    pub(crate) fn is_examination_timeout(&self) -> bool {
        matches!(*self.cause, Cause::TimedOut { step, .. } if step == Step::Examination)
    }

    /// Returns the endpoints that failed.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = (SocketAddr, Protocol)> {
        self.place.iter().chain(&self.others).copied()
    }

    /// Returns the failure as that of a role check. Its command exits with an error on every healthy
    /// replica, which is no reason to suspect the sandbox.
    pub(crate) fn for_role_check(mut self) -> Self {
        if let Cause::Noted(cause, Note::Sandboxed) = &*self.cause
            && self.exit_code.is_some()
        {
            self.cause = cause.clone();
        }
        self
    }

    pub(crate) fn with_ending(self, ending: Ending) -> Self {
        Failure { ending, ..self }
    }

    pub(crate) fn of_command(cause: Cause, exit_code: Option<i32>, output: Option<Output>) -> Self {
        Failure {
            exit_code,
            output,
            ..cause.into()
        }
    }

    pub(crate) fn at(address: SocketAddr, protocol: Protocol, cause: Cause) -> Self {
        Failure {
            place: Some((address, protocol)),
            ..cause.into()
        }
    }

    pub(crate) fn with_others(self, others: impl Iterator<Item = Failure>) -> Self {
        let others = others
            .filter_map(|other| other.place)
            .filter(|other| Some(*other) != self.place);
        Failure {
            others: others.collect(),
            ..self
        }
    }
}

/// Creates a failure that has no endpoint, such as a failed command or a configuration error.
impl From<Cause> for Failure {
    fn from(cause: Cause) -> Self {
        Failure {
            place: None,
            cause: Box::new(cause),
            others: Vec::new(),
            exit_code: None,
            output: None,
            ending: Ending::Failed,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((address, protocol)) = self.place {
            write!(f, "{address}/{protocol}: ")?;
        }
        write!(f, "{}", self.cause)?;

        let first = self.place.map(|(address, _)| address.ip());
        let addresses: BTreeSet<IpAddr> = self
            .others
            .iter()
            .map(|(address, _)| address.ip())
            .filter(|address| Some(*address) != first)
            .collect();
        let other_addresses = Vec::from_iter(addresses);

        match (&other_addresses[..], self.others.first()) {
            ([], None) => Ok(()),
            ([], Some((_, protocol))) => write!(f, "{OTHER_FAILURES}over {protocol})"),
            ([address], _) => write!(f, "{OTHER_FAILURES}at {address})"),
            (several, _) => write!(f, "{OTHER_FAILURES}at {} other addresses)", several.len()),
        }
    }
}

impl Error for Failure {}

/// Returns the message of an I/O error, without the error number.
pub(crate) fn io_text(error: &io::Error) -> String {
    Cause::of_io(error).to_string()
}

/// Sanitises text from a server or command into one line of at most [`MAX_EXCERPT_LEN`] bytes
/// without control characters.
pub(crate) fn excerpt(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let words: Vec<&str> = text
        .split(|c: char| c.is_whitespace() || c.is_control())
        .filter(|w| !w.is_empty())
        .collect();
    let mut line = words.join(" ");

    if line.len() > MAX_EXCERPT_LEN {
        line.truncate(line.floor_char_boundary(MAX_EXCERPT_LEN));
        line.push('…');
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_failure_on_one_line() {
        let place = "192.0.2.53:53".parse().unwrap();
        let timeout = Cause::TimedOut {
            step: Step::Response,
            limit: std::time::Duration::from_millis(500),
        };
        let failure = Failure::at(place, Protocol::Udp, timeout);
        assert_eq!(
            failure.to_string(),
            "192.0.2.53:53/udp: no response within 500 ms"
        );
        let with = |others: &[&str]| {
            let at =
                |address: &&str| Failure::at(address.parse().unwrap(), Protocol::Tcp, Cause::Reset);
            failure
                .clone()
                .with_others(others.iter().map(at))
                .to_string()
        };
        assert!(with(&["192.0.2.53:53"]).ends_with("500 ms (it also fails over tcp)"));
        assert!(
            with(&["192.0.2.53:53", "192.0.2.54:53"]).ends_with("(it also fails at 192.0.2.54)")
        );
        assert!(
            with(&["192.0.2.54:53", "192.0.2.55:53"])
                .ends_with("(it also fails at 2 other addresses)")
        );
        let v6 = Failure::at(
            "[2001:db8::1]:25".parse().unwrap(),
            Protocol::Tcp,
            Cause::Refused,
        );
        assert_eq!(v6.to_string(), "[2001:db8::1]:25/tcp: connection refused");
        assert_eq!(
            Failure::from(Cause::Closed).to_string(),
            "connection closed"
        );
    }

    #[test]
    fn role_check_that_exits_blames_the_sandbox_only_with_evidence() {
        let text = |note, exit_code| {
            let failure = Failure::of_command(Cause::Closed.with_note(note), exit_code, None);
            failure.for_role_check().to_string()
        };

        assert!(!text(Note::Sandboxed, Some(2)).contains("sandbox"));
        assert!(text(Note::Sandboxed, None).contains("sandbox"));
        assert!(text(Note::Restriction("sandbox".into()), Some(2)).contains("sandbox"));
    }

    #[test]
    fn sanitises_and_truncates_untrusted_text() {
        assert_eq!(excerpt(b" a\r\n\x1b[31mb\0\xff\t c "), "a [31mb \u{fffd} c");
        let long = excerpt("é".repeat(150).as_bytes());
        assert_eq!(
            (long.len(), long.chars().last()),
            (MAX_EXCERPT_LEN + '…'.len_utf8(), Some('…'))
        );
    }
}
