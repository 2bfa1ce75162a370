//! Tests the file that `onemac init --service 21` writes, with Debian's vsftpd.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{IpAddr, TcpStream};

use anyhow::{Context, Result, bail, ensure};
use onemac_test_env::{Lab, addr, client_v4, connect_from};

use super::{PATIENCE, init};
use crate::ipvs::ftp::start_in;

/// If two hosts shared the clients, it is all but certain that each would get one of these.
const CLIENTS: u16 = 16;

/// A client's control connection.
struct Session {
    client: IpAddr,
    control: BufReader<TcpStream>,
}

impl Session {
    fn open(lab: &Lab, client: IpAddr) -> Result<Self> {
        let control = BufReader::new(connect(lab, client, 21)?);
        let mut session = Self { client, control };

        session.reply("220")?;
        session.command("USER anonymous", "331")?;
        session.command("PASS secret", "230")?;
        Ok(session)
    }

    /// Downloads the server's name with a passive transfer.
    fn fetch_name(&mut self, lab: &Lab) -> Result<String> {
        let reply = self.command("EPSV", "229")?;
        let port = reply.split('|').nth(3).context("no port")?.parse()?;
        let data = connect(lab, self.client, port).context("the data connection has failed")?;

        self.command("RETR name", "150")?;
        let name = io::read_to_string(data)?;
        self.reply("226")?;
        Ok(name)
    }

    fn command(&mut self, command: &str, code: &str) -> Result<String> {
        let line = format!("{command}\r\n");
        self.control.get_mut().write_all(line.as_bytes())?;
        self.reply(code)
    }

    fn reply(&mut self, code: &str) -> Result<String> {
        let mut line = String::new();
        self.control.read_line(&mut line)?;
        if !line.starts_with(code) {
            bail!("expected {code}, but got {line:?}");
        }
        Ok(line)
    }
}

fn connect(lab: &Lab, client: IpAddr, port: u16) -> Result<TcpStream> {
    let server = (addr::VIP4, port).into();
    let stream = lab
        .clients()
        .within(|| connect_from(client, server, PATIENCE))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    Ok(stream)
}

/// Waits until every host has a passing check, as all of them see it, and the slices have moved.
fn wait_until_all_are_healthy(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        lab.wait_until("both checks to pass", PATIENCE, || {
            let members = host.status()?["hosts"].to_string();
            Ok(
                members.matches(r#""check":"passing""#).count() >= lab.hosts().len()
                    && !members.contains(r#""check":"pending""#),
            )
        })?;
    }
    lab.wait_settled().map(drop)
}

#[test]
#[ignore = "needs root"]
fn open_sessions_keep_transferring_when_a_peer_returns() -> Result<()> {
    let lab = init(2, "--service 21")?;
    let (returning, serving) = (lab.host(1), lab.host(2));
    let _servers = [
        start_in(&lab, returning.netns(), "h1")?,
        start_in(&lab, serving.netns(), "h2")?,
    ];

    serving.start_agent()?;
    let mut sessions = Vec::new();
    for client in client_v4(CLIENTS) {
        lab.wait_until("h2 to serve a session", PATIENCE, || {
            let mut session = Session::open(&lab, client)?;
            session.fetch_name(&lab)?;
            sessions.push(session);
            Ok(true)
        })?;
    }

    returning.start_agent()?;
    wait_until_all_are_healthy(&lab)?;

    for session in &mut sessions {
        let name = session.fetch_name(&lab)?;
        ensure!(name == "h2", "{name} has served {}", session.client);
    }
    Ok(())
}
