//! Checks a mail server's greeting and its reply to EHLO (RFC 5321, sections 3.1 and 3.2).

use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use crate::bounded::BoundedStream;
use crate::deadline::Deadline;
use crate::failure::{Cause, Step, excerpt};

/// Maximum length of a reply line, in bytes. RFC 5321, section 4.5.3.1.5, allows 512.
const LINE_MAX: u64 = 1024;
/// Maximum number of lines in a reply. A typical server lists about a dozen extensions.
const LINES_MAX: usize = 100;
/// Timeout for the reply to QUIT. A successful check does not wait for it.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

type Stream = BufReader<BoundedStream>;

/// Expects a 220 greeting, sends EHLO, expects a 250 reply, and sends QUIT.
pub(crate) async fn greet(
    stream: BoundedStream,
    host: Option<&str>,
    deadline: Deadline,
) -> Result<(), Cause> {
    let mut stream = BufReader::new(stream);
    expect(&mut stream, "220", Step::Greeting, deadline).await?;

    let uname = rustix::system::uname();
    let name = host.map_or_else(|| uname.nodename().to_string_lossy(), Into::into);
    send_line(&mut stream, &format!("EHLO {name}"), deadline).await?;
    expect(&mut stream, "250", Step::EhloReply, deadline).await?;

    // The server would log a warning if we did not send QUIT and read its reply.
    tokio::spawn(timeout(QUIT_TIMEOUT, async move {
        stream.write_all(b"QUIT\r\n").await?;
        reply(&mut stream).await
    }));
    Ok(())
}

async fn send_line(stream: &mut Stream, line: &str, deadline: Deadline) -> Result<(), Cause> {
    let line = format!("{line}\r\n");
    let written = deadline
        .step(Step::SendingEhlo, stream.write_all(line.as_bytes()))
        .await?;
    Ok(written?)
}

async fn expect(
    stream: &mut Stream,
    code: &'static str,
    step: Step,
    deadline: Deadline,
) -> Result<(), Cause> {
    let last = deadline.step(step, reply(stream)).await??;

    if last.starts_with(code.as_bytes()) {
        return Ok(());
    }
    Err(Cause::SmtpReply {
        found: excerpt(&last),
        wanted: code,
    })
}

/// Reads a reply and returns its last line, which is the one without a hyphen after the code.
async fn reply(stream: &mut Stream) -> Result<Vec<u8>, Cause> {
    for _ in 0..LINES_MAX {
        let mut line = Vec::new();
        (&mut *stream)
            .take(LINE_MAX)
            .read_until(b'\n', &mut line)
            .await?;

        match (line.last(), line.get(3)) {
            (None, _) => return Err(Cause::Closed),
            (Some(b'\n'), Some(b'-')) => {}
            // This includes a line that is too long or is cut off by the connection closing. Its
            // code is still used.
            _ => return Ok(line),
        }
    }

    Err(Cause::SmtpReplyTooLong {
        limit_lines: LINES_MAX,
    })
}
