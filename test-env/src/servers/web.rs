//! Runs Debian's nginx on a host, and provides HTTP clients that keep persistent connections to it.
//!
//! nginx serves HTTP and HTTPS on every address of the host. Each response contains the host's
//! name.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::host::Host;
use crate::network::netns::Netns;
use crate::network::topology::{addr, client_v4, client_v6};
use crate::processes::process::Process;
use crate::servers::identity::connect_from;
use crate::wait::poll_until;

/// Timeout for startup, shutdown or a response. It is generous because other work may occupy both
/// cores.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Certificate and key of a server, both in PEM.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

/// A running nginx. Dropping it terminates nginx and breaks its connections.
#[derive(Debug)]
pub struct WebServer {
    process: Process,
    dir: PathBuf,
}

impl WebServer {
    /// Starts nginx and waits until it listens on ports 80 and 443.
    ///
    /// # Errors
    /// Returns an error if nginx does not start listening.
    pub fn start(host: &Host, identity: &Identity) -> Result<Self> {
        let dir = host.dir().join("nginx");
        fs::create_dir_all(dir.join("www"))?;
        fs::write(dir.join("www/index.html"), format!("{}\n", host.name()))?;
        write(&dir, identity, "")?;
        let mut command = host.netns().command("nginx");
        // Send errors to the process log until nginx has read its configuration.
        command
            .args(["-e", "stderr", "-p"])
            .arg(&dir)
            .arg("-c")
            .arg(dir.join("nginx.conf"));
        let mut process = Process::start(command, "nginx", &dir.join("log"), false)?;
        let listening = poll_until(TIMEOUT, || {
            let ports = ["( sport = 80 or sport = 443 )"];
            let sockets = host.netns().run("ss", &[&["-Hlnt"][..], &ports].concat())?;
            Ok(!process.is_running() || sockets.lines().count() >= 4)
        });
        ensure!(
            listening.is_ok() && process.is_running(),
            "the web server of {} does not listen; its log ends:\n{}",
            host.name(),
            process.log_tail(20)
        );
        Ok(Self { process, dir })
    }

    /// Reloads nginx with the given identity and with the lines in `more` added to its `http`
    /// block, as an operator would after a change. Idle connections are closed.
    ///
    /// # Errors
    /// Returns an error if nginx has exited. Configuration errors appear only in its log; see
    /// [`Self::log_tail`].
    pub fn reload(&self, identity: &Identity, more: &str) -> Result<()> {
        write(&self.dir, identity, more)?;
        self.process.signal(Signal::SIGHUP)
    }

    /// Returns the last lines of nginx's log.
    #[must_use]
    pub fn log_tail(&self, lines: usize) -> String {
        self.process.log_tail(lines)
    }
}

impl Drop for WebServer {
    fn drop(&mut self) {
        // SIGKILL would leave its workers running.
        let _ = self.process.signal(Signal::SIGTERM);
        let _ = self.process.wait_exit(TIMEOUT);
    }
}

fn write(dir: &Path, identity: &Identity, more: &str) -> Result<()> {
    fs::write(dir.join("certificate.pem"), &identity.certificate)?;
    fs::write(dir.join("key.pem"), &identity.key)?;
    fs::write(dir.join("nginx.conf"), text(more)).context("could not write nginx.conf")
}

/// Renders nginx.conf. Relative paths resolve against either the file's directory or the `-p`
/// prefix, which are the same.
fn text(more: &str) -> String {
    let bodies: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .iter()
        .map(|kind| format!("    {kind}_temp_path {kind};\n"))
        .collect();
    format!(
        "user root;\nworker_processes 1;\ndaemon off;\npid pid;\nerror_log stderr notice;\n\
         events {{ worker_connections 512; }}\nhttp {{\n{bodies}    access_log off;\n    \
         keepalive_timeout 1h;\n    keepalive_requests 1000000;\n{more}    server {{\n        \
         listen 80;\n        listen [::]:80;\n        listen 443 ssl;\n        listen [::]:443 ssl;\n        \
         ssl_certificate certificate.pem;\n        ssl_certificate_key key.pem;\n        root www;\n    }}\n}}\n"
    )
}

/// Plain HTTP clients of the VIPs, each of which sends repeated requests over one persistent
/// connection.
#[derive(Debug)]
pub struct HttpClients {
    visitors: Vec<HttpClient>,
}

#[derive(Debug)]
struct HttpClient {
    client: IpAddr,
    connection: BufReader<TcpStream>,
    /// The host that serves this connection.
    host: String,
}

impl HttpClients {
    /// Connects `of_each` clients per address family and sends one request on each connection.
    ///
    /// # Errors
    /// Returns an error if a client cannot connect or gets no response.
    pub fn connect(clients: &Netns, of_each: u16) -> Result<Self> {
        Self::connect_from_addresses(
            clients,
            [client_v4(of_each), client_v6(of_each)].concat(),
            80,
        )
    }

    /// Connects to `port` from each of the given addresses and sends one request on each
    /// connection.
    ///
    /// # Errors
    /// Returns an error if a client cannot connect or gets no response.
    pub fn connect_from_addresses(
        clients: &Netns,
        addresses: Vec<IpAddr>,
        port: u16,
    ) -> Result<Self> {
        Self::connect_each(clients, addresses, |client| match client {
            IpAddr::V4(_) => (addr::VIP4, port).into(),
            IpAddr::V6(_) => (addr::VIP6, port).into(),
        })
    }

    /// Like [`Self::connect_from_addresses`], but for any server address.
    ///
    /// # Errors
    /// Returns an error if a client cannot connect or gets no response.
    pub fn connect_to(clients: &Netns, addresses: Vec<IpAddr>, server: SocketAddr) -> Result<Self> {
        Self::connect_each(clients, addresses, |_| server)
    }

    fn connect_each(
        clients: &Netns,
        addresses: Vec<IpAddr>,
        server_of: impl Fn(IpAddr) -> SocketAddr + Sync,
    ) -> Result<Self> {
        let come = |client: IpAddr| -> Result<HttpClient> {
            let stream = connect_from(client, server_of(client), TIMEOUT)?;
            let mut visitor = HttpClient {
                client,
                connection: BufReader::new(stream),
                host: String::new(),
            };
            visitor.host = visitor
                .request()
                .with_context(|| format!("{client} got no answer"))?;
            Ok(visitor)
        };
        let visitors = clients.within(|| addresses.into_iter().map(come).collect())?;
        Ok(Self { visitors })
    }

    /// Returns the number of connections to the given host.
    #[must_use]
    pub fn connections_to(&self, host: &str) -> usize {
        self.visitors
            .iter()
            .filter(|visitor| visitor.host == host)
            .count()
    }

    /// Sends another request on every connection.
    ///
    /// # Errors
    /// Returns an error for the first connection that is broken or gets its response from a
    /// different host.
    pub fn request(&mut self) -> Result<()> {
        self.request_except("")
    }

    /// Like [`Self::request`], but skips the connections to the given host.
    ///
    /// # Errors
    /// Same as [`Self::request`].
    pub fn request_except(&mut self, without: &str) -> Result<()> {
        for visitor in self
            .visitors
            .iter_mut()
            .filter(|visitor| visitor.host != without)
        {
            let (client, host) = (visitor.client, visitor.host.clone());
            let who = visitor
                .request()
                .with_context(|| format!("the connection of {client} to {host} broke"))?;
            ensure!(
                who == host,
                "{client} had a connection to {host} and was answered by {who}"
            );
        }
        Ok(())
    }

    /// Sends another request on every connection to the given host, and expects a reset for each.
    ///
    /// # Errors
    /// Returns an error for the first connection that gets a response, or fails in another way.
    pub fn expect_resets(&mut self, host: &str) -> Result<()> {
        for visitor in self.visitors.iter_mut().filter(|it| it.host == host) {
            let outcome = visitor.request();
            let error = outcome
                .as_ref()
                .err()
                .and_then(|error| error.downcast_ref());
            ensure!(
                error.map(io::Error::kind) == Some(io::ErrorKind::ConnectionReset),
                "{} got no reset, but {outcome:?}",
                visitor.client
            );
        }
        Ok(())
    }
}

impl HttpClient {
    /// Requests the page and returns the name of the host that responds.
    fn request(&mut self) -> Result<String> {
        self.connection
            .get_mut()
            .write_all(b"GET / HTTP/1.1\r\nHost: www.example.org\r\n\r\n")?;
        let (mut status, mut length) = (String::new(), None);
        self.connection.read_line(&mut status)?;
        ensure!(status.starts_with("HTTP/1.1 200 "), "answered {status:?}");
        loop {
            let mut line = String::new();
            self.connection.read_line(&mut line)?;
            match line.trim_end().split_once(": ") {
                Some(("Content-Length", number)) => length = Some(number.parse()?),
                Some(_) => {}
                None => break,
            }
        }
        let mut body = vec![0; length.context("an answer of unknown length")?];
        self.connection.read_exact(&mut body)?;
        Ok(String::from_utf8_lossy(&body).trim().to_owned())
    }
}
