//! What went wrong in a check or a command, as data. Its wording is in [`super::text`].

use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::process::ExitStatus;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use hyper::StatusCode;
use onemac_config::{BytePattern, Rcode};
use onemac_core::attempt::Ending;

use crate::tls::TlsError;

/// Why one endpoint or command has failed. Quoted text is already an [`excerpt`](super::excerpt).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Refused,
    Reset,
    Closed,
    AddressNotLocal,
    /// Any other I/O error, with the system's message.
    Io(String),
    /// The attempt could not be prepared, for example because a file or a user is missing.
    Setup(String),
    TimedOut {
        step: Step,
        limit: Duration,
    },
    TooMuchData {
        limit_kib: usize,
    },
    Http(HttpError),
    Dns(DnsError),
    Tls(TlsError),
    UdpReply {
        found: BytePattern,
        wanted: BytePattern,
    },
    SmtpReply {
        found: String,
        wanted: &'static str,
    },
    SmtpReplyTooLong {
        limit_lines: usize,
    },
    Command(CommandError),
    /// A cause with something that helps the operator. The note never affects the verdict.
    Noted(Box<Cause>, Note),
}

/// What an attempt was waiting for when its time ran out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Connection,
    TlsHandshake,
    TlsShutdown,
    Response,
    Body,
    Greeting,
    SendingEhlo,
    EhloReply,
    /// The owners and modes of a command's files.
    Examination,
    Exit,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Note {
    /// The request named no site, which may be why it was turned away.
    TryHost,
    /// The number of DNS messages that did not match the query.
    UnrelatedMessages(usize),
    /// The command has printed something, which stays on this host.
    HasOutput,
    /// How a command's restrictions may have made it fail.
    Restriction(String),
    /// The command ran in the sandbox, although nothing points to that as the cause.
    Sandboxed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HttpError {
    ClosedBeforeRequest,
    ClosedBeforeResponse,
    /// The response is not HTTP/1, with the parser's message.
    Invalid(String),
    Status {
        found: StatusCode,
        accepted: Vec<RangeInclusive<u16>>,
    },
    MissingHeader {
        name: String,
    },
    WrongHeader {
        name: String,
        found: String,
        wanted: String,
    },
    /// `limit_kib` is set if only the start of the body was searched.
    MissingText {
        wanted: String,
        limit_kib: Option<usize>,
    },
    Digest {
        found: String,
        wanted: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DnsError {
    /// The server sent so many other messages that the check gave up.
    NoResponse,
    WrongSource {
        source: IpAddr,
        vip: IpAddr,
    },
    Rcode {
        found: ResponseCode,
        accepted: Vec<Rcode>,
    },
    Referral {
        zone: String,
    },
    NotAuthoritative,
    MissingRecord {
        kind: RecordType,
        wanted: String,
    },
    WrongRecords {
        found: String,
        wanted: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CommandError {
    /// The command was not started, because another user can change this file.
    Refused {
        file: String,
    },
    /// An earlier run has survived SIGKILL.
    Lingering,
    Exited(ExitStatus),
    UnknownStatus,
    TooMuchOutput {
        limit_kib: usize,
    },
}

impl Cause {
    pub(crate) fn with_note(self, note: Note) -> Self {
        Cause::Noted(Box::new(self), note)
    }

    /// Whether the text says what a command did, as in "exited with status 7", but not which one.
    pub(crate) fn lacks_program(&self) -> bool {
        match self {
            Self::Noted(cause, _) => cause.lacks_program(),
            Self::TimedOut { step, .. } => *step == Step::Exit,
            Self::Command(CommandError::Exited(_) | CommandError::TooMuchOutput { .. }) => true,
            _ => false,
        }
    }

    /// Returns what this says about the server. A dropped connection has no ending of its own,
    /// because both broken and overloaded servers drop connections.
    pub(crate) fn ending(&self) -> Option<Ending> {
        match self {
            Self::Noted(cause, _) | Self::Tls(TlsError::Transport(cause)) => cause.ending(),
            Self::Refused => Some(Ending::Refused),
            Self::TimedOut { .. } => Some(Ending::TimedOut),
            Self::Http(HttpError::Status {
                found: StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS,
                ..
            }) => Some(Ending::Rejected),
            Self::Reset
            | Self::Closed
            | Self::Http(HttpError::ClosedBeforeRequest | HttpError::ClosedBeforeResponse) => None,
            _ => Some(Ending::Failed),
        }
    }

    /// Converts an I/O error, or unpacks the cause that a stream has wrapped in it.
    pub(crate) fn of_io(error: &io::Error) -> Self {
        if let Some(cause) = error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<Cause>())
        {
            return cause.clone();
        }

        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused,
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => Self::Reset,
            io::ErrorKind::AddrNotAvailable => Self::AddressNotLocal,
            io::ErrorKind::UnexpectedEof => Self::Closed,
            _ => {
                let text = error.to_string();
                let without_number = text.split(" (os error").next().unwrap_or(&text);
                Self::Io(without_number.to_owned())
            }
        }
    }
}

impl From<io::Error> for Cause {
    fn from(error: io::Error) -> Self {
        Self::of_io(&error)
    }
}

impl std::error::Error for Cause {}
