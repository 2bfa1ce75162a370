use onemac_config::CheckKind;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::support::{LONG, failure, serve, target};

/// Sends one reply on connection and one after each line from the client, and forwards the client's
/// lines to `heard`.
async fn talk(stream: TcpStream, replies: &'static [&'static str], heard: UnboundedSender<String>) {
    let mut stream = BufReader::new(stream);
    for reply in replies {
        if stream.write_all(reply.as_bytes()).await.is_err() {
            return;
        }
        let mut line = String::new();
        if !stream
            .read_line(&mut line)
            .await
            .is_ok_and(|length| length > 0)
        {
            return;
        }
        let _ = heard.send(line);
    }
}

/// Runs the check against a server that sends these replies. Returns the failure message and the
/// lines that the server received.
async fn run_check(host: Option<&str>, replies: &'static [&'static str]) -> (String, Vec<String>) {
    let (sender, mut heard) = unbounded_channel();
    let port = serve(move |stream| talk(stream, replies, sender.clone())).await;
    let check = CheckKind::Smtp {
        host: host.map(ToOwned::to_owned),
    };
    let said = failure(&check, &target(port, LONG)).await;
    let mut lines = Vec::new();
    // A successful check ends with QUIT, which may arrive after the result.
    while said.is_empty() && lines.last().is_none_or(|line| line != "QUIT\r\n") {
        lines.push(heard.recv().await.unwrap());
    }
    (said, lines)
}

#[tokio::test]
async fn server_that_accepts_ehlo_is_healthy() {
    let replies = &[
        "220-mail.example\r\n220 ready\r\n",
        "250-mail.example\r\n250-SIZE\r\n250 HELP\r\n",
        "221 bye\r\n",
    ];
    let (said, heard) = run_check(Some("probe.example"), replies).await;
    assert_eq!(
        (said.as_str(), &heard[..]),
        (
            "",
            &["EHLO probe.example\r\n".to_owned(), "QUIT\r\n".to_owned()][..]
        )
    );
}

#[tokio::test]
async fn ehlo_defaults_to_local_hostname() {
    let (said, heard) = run_check(None, &["220 ready\r\n", "250 hello\r\n"]).await;
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert_eq!(
        (said.as_str(), heard[0].trim_end()),
        ("", format!("EHLO {}", name.trim()).as_str())
    );
}

#[tokio::test]
async fn reports_unexpected_reply() {
    let (greeting, _) = run_check(None, &["554-no\r\n554 go \x1b[1maway\r\n"]).await;
    assert_eq!(greeting, "replied “554 go [1maway” instead of 220");
    let (ehlo, _) = run_check(None, &["220 ready\r\n", "502 what\r\n"]).await;
    assert_eq!(ehlo, "replied “502 what” instead of 250");
}
