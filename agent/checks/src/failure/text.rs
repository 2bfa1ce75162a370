//! The wording of a [`Cause`].
//!
//! No decision depends on it. But it reaches peers and the journal as plain text, where other
//! hosts find secrets by the words before them: "does not contain", "instead of", "replied", and
//! those that introduce a command's output. These must not change.

use std::fmt::{self, Display, Formatter};
use std::os::unix::process::ExitStatusExt;

use onemac_config::Keyword;

use super::cause::{Cause, CommandError, DnsError, HttpError, Note, Step};
use crate::dns::known_rcode;
use crate::local_output;
use crate::sandbox::DROP_IN_ADVICE;

impl Display for Cause {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused => f.write_str("connection refused"),
            Self::Reset => f.write_str("connection reset"),
            Self::Closed => f.write_str("connection closed"),
            Self::AddressNotLocal => f.write_str("the address is not on this host"),
            Self::Io(message) | Self::Setup(message) => f.write_str(message),
            Self::TimedOut { step, limit } if limit.subsec_millis() == 0 => {
                write!(f, "{step} within {} s", limit.as_secs())
            }
            Self::TimedOut { step, limit } => write!(f, "{step} within {} ms", limit.as_millis()),
            Self::TooMuchData { limit_kib } => {
                write!(f, "the server sent more than {limit_kib} KiB")
            }
            Self::Http(error) => error.fmt(f),
            Self::Dns(error) => error.fmt(f),
            Self::Tls(error) => error.fmt(f),
            Self::UdpReply { found, wanted } => write!(f, "replied {found} instead of {wanted}"),
            Self::SmtpReply { found, wanted } => write!(f, "replied “{found}” instead of {wanted}"),
            Self::SmtpReplyTooLong { limit_lines } => {
                write!(f, "the reply has more than {limit_lines} lines")
            }
            Self::Command(error) => error.fmt(f),
            Self::Noted(cause, note) => write!(f, "{cause}{note}"),
        }
    }
}

impl Display for Step {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Connection => "no connection",
            Self::TlsHandshake => "no TLS handshake",
            Self::TlsShutdown => "no TLS shutdown",
            Self::Response => "no response",
            Self::Body => "the response body did not finish",
            Self::Greeting => "no greeting",
            Self::SendingEhlo => "could not send EHLO",
            Self::EhloReply => "no reply to EHLO",
            Self::Examination => "the command's files could not be read",
            Self::Exit => "did not finish",
        })
    }
}

impl Display for Note {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            // The key comes early, because other hosts show only the start of a reason.
            Self::TryHost => f.write_str("; try `host` with the site's name"),
            Self::UnrelatedMessages(1) => {
                f.write_str(", only a message that does not match the query")
            }
            Self::UnrelatedMessages(count) => {
                write!(f, ", only {count} messages that do not match the query")
            }
            Self::HasOutput => f.write_str(&local_output::reference()),
            Self::Restriction(hint) => write!(f, " ({hint})"),
            Self::Sandboxed => write!(
                f,
                " (it ran in the sandbox of the systemd unit; if it works in a shell, \
                 {DROP_IN_ADVICE})"
            ),
        }
    }
}

impl Display for HttpError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::ClosedBeforeRequest => {
                f.write_str("connection closed before the request was sent")
            }
            Self::ClosedBeforeResponse => {
                f.write_str("connection closed before the response was complete")
            }
            Self::Invalid(message) => write!(f, "invalid HTTP/1 response: {message}"),
            Self::Status { found, accepted } => match &accepted[..] {
                [] => write!(f, "returned {found}"),
                [only] if only.start() == only.end() => {
                    write!(f, "returned {found} instead of {}", only.start())
                }
                _ => write!(f, "returned {found}, which is not listed in `status`"),
            },
            Self::MissingHeader { name } => write!(f, "the response has no {name} header"),
            Self::WrongHeader {
                name,
                found,
                wanted,
            } => write!(f, "header {name} is “{found}” instead of “{wanted}”"),
            Self::MissingText { wanted, limit_kib } => {
                if let Some(limit_kib) = limit_kib {
                    write!(f, "the first {limit_kib} KiB of ")?;
                }
                write!(f, "the body does not contain “{wanted}”")
            }
            Self::Digest { found, wanted } => {
                write!(f, "the digest of the body is {found} instead of {wanted}")
            }
        }
    }
}

impl Display for DnsError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        const NO_ZONE: &str = "the server has not loaded the zone and did not resolve the name";

        match self {
            Self::NoResponse => f.write_str("no response"),
            Self::WrongSource { source, vip } => write!(
                f,
                "responses come from {source}, so clients ignore them; make the server bind to \
                 {vip} explicitly"
            ),
            Self::Rcode { found, accepted } => {
                match known_rcode(*found) {
                    Some(rcode) => write!(f, "returned {}", rcode.as_str())?,
                    None => write!(f, "returned code {}", u16::from(*found))?,
                }
                let names: Vec<&str> = accepted.iter().map(|rcode| rcode.as_str()).collect();
                write!(f, " instead of {}", names.join(" or "))
            }
            Self::Referral { zone } => {
                write!(f, "referral to {zone} instead of an answer; {NO_ZONE}")
            }
            Self::NotAuthoritative => write!(f, "empty, non-authoritative response; {NO_ZONE}"),
            Self::MissingRecord { kind, wanted } => {
                write!(f, "returned no {kind} record, expected {wanted}")
            }
            Self::WrongRecords { found, wanted } => {
                write!(f, "returned {found} instead of {wanted}")
            }
        }
    }
}

impl Display for CommandError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused { file } => write!(f, "not run as root: another user can change {file}"),
            Self::Lingering => {
                f.write_str("the previous run of the command was killed but has not exited yet")
            }
            Self::Exited(status) => match (status.code(), status.signal()) {
                (Some(code), _) => write!(f, "exited with status {code}"),
                (None, Some(signal)) => write!(f, "was killed by signal {signal}"),
                (None, None) => f.write_str("exited for an unknown reason"),
            },
            Self::UnknownStatus => f.write_str("the exit status of the command is unknown"),
            Self::TooMuchOutput { limit_kib } => write!(f, "wrote more than {limit_kib} KiB"),
        }
    }
}
