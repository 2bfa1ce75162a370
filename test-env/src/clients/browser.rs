//! Runs Debian's headless Chromium on a lab host. It is controlled with the Chrome DevTools
//! Protocol over two pipes, and exits when they close.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::network::netns::Netns;

/// Timeout for a response. It is long because a browser is slow on a busy machine.
const TIMEOUT: Duration = Duration::from_mins(2);

/// Options for running as root and without a GPU.
const OPTIONS: &[&str] = &[
    "--remote-debugging-pipe",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
];

/// A browser with one page open.
#[derive(Debug)]
pub struct Browser {
    process: Child,
    to: ChildStdin,
    responses: Receiver<Value>,
    session: Option<String>,
    last: u64,
}

impl Browser {
    /// Starts the browser in a namespace and opens a page. The browser keeps its files in `dir`.
    ///
    /// # Errors
    /// Returns an error if Chromium is not installed or the page does not exist.
    pub fn open(netns: &Netns, dir: &Path, url: &str) -> Result<Self> {
        let log = File::create(dir.join("browser.log"))?;
        // Chromium reads from descriptor 3 and writes to 4.
        let mut command = netns.command("sh");
        command.args([
            "-c",
            "exec \"$0\" \"$@\" 3<&0 4>&1 </dev/null >&2",
            "chromium-headless-shell",
        ]);
        command
            .args(OPTIONS)
            .arg(format!("--user-data-dir={}", dir.join("browser").display()));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log);
        let mut process = command.spawn().context("could not start Chromium")?;
        let to = process.stdin.take().context("no pipe")?;
        let from = BufReader::new(process.stdout.take().context("no pipe")?);
        let (heard, responses) = channel();
        thread::spawn(move || {
            let messages = from.split(0).map_while(Result::ok);
            let mut messages = messages.filter_map(|message| serde_json::from_slice(&message).ok());
            messages.all(|message| heard.send(message).is_ok())
        });
        let mut browser = Self {
            process,
            to,
            responses,
            session: None,
            last: 0,
        };
        let page = json!({ "url": url, "width": 1000, "height": 1400 });
        let target = browser.request("Target.createTarget", &page)?;
        let attached = json!({ "targetId": target["targetId"], "flatten": true });
        let session = browser.request("Target.attachToTarget", &attached)?;
        browser.session = session["sessionId"].as_str().map(str::to_owned);
        ensure!(browser.session.is_some(), "no session: {session}");
        Ok(browser)
    }

    /// Evaluates a JavaScript expression on the page.
    ///
    /// # Errors
    /// Returns an error if the expression throws or the browser has exited.
    pub fn evaluate(&mut self, expression: &str) -> Result<Value> {
        let answer = self.request(
            "Runtime.evaluate",
            &json!({ "expression": expression, "returnByValue": true }),
        )?;
        ensure!(
            answer["exceptionDetails"].is_null(),
            "{expression}: {answer}"
        );
        Ok(answer["result"]["value"].clone())
    }

    /// Returns the visible text of the page, excluding collapsed and hidden elements.
    ///
    /// # Errors
    /// See [`Self::evaluate`].
    pub fn text(&mut self) -> Result<String> {
        Ok(self
            .evaluate("document.body.innerText")?
            .as_str()
            .unwrap_or_default()
            .to_owned())
    }

    /// Saves a screenshot of the page as a PNG file.
    ///
    /// # Errors
    /// Returns an error if the browser has exited or the file cannot be written.
    pub fn screenshot(&mut self, file: &Path) -> Result<()> {
        let answer = self.request("Page.captureScreenshot", &json!({ "format": "png" }))?;
        let data = answer["data"].as_str().context("no picture")?;
        fs::write(file, STANDARD.decode(data)?).context("could not write the picture")
    }

    /// Sends a DevTools request and waits for the response.
    ///
    /// # Errors
    /// Returns an error if the browser rejects the request or does not respond.
    pub fn request(&mut self, method: &str, params: &Value) -> Result<Value> {
        self.last += 1;
        let mut message = json!({ "id": self.last, "method": method, "params": params });
        if let Some(session) = &self.session {
            message["sessionId"] = json!(session);
        }
        self.to
            .write_all(&[message.to_string().as_bytes(), b"\0"].concat())
            .context("Chromium has ended")?;
        loop {
            let answer = self
                .responses
                .recv_timeout(TIMEOUT)
                .with_context(|| format!("no answer to {method}"))?;
            if answer["id"] == self.last {
                ensure!(answer["error"].is_null(), "{method}: {}", answer["error"]);
                return Ok(answer["result"].clone());
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
