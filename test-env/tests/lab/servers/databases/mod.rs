//! Tests a pair of PostgreSQL servers behind one VIP. The replica replicates from the VIP, and
//! there is only one writer at a time.

mod role_check;

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Netns, Plan, addr};

const PATIENCE: Duration = Duration::from_mins(2);
const CONFIGURATION: &str = "listen_addresses = '*'\nfsync = off\nshared_buffers = 16MB\nmax_connections = 20\n\
    wal_receiver_timeout = 5s\nwal_retrieve_retry_interval = 500ms\n";

/// Returns the directory that contains Debian's PostgreSQL binaries.
fn bin_dir() -> Result<PathBuf> {
    let versions =
        fs::read_dir("/usr/lib/postgresql").context("the package postgresql is missing")?;
    let newest = versions.filter_map(|entry| Some(entry.ok()?.path())).max();
    Ok(newest
        .context("the package postgresql has no programs")?
        .join("bin"))
}

/// The PostgreSQL server on one host. Dropping it stops the server.
struct Database<'a> {
    host: &'a Host,
    data: String,
    /// Directory that contains the Unix socket.
    at: String,
}

impl Database<'_> {
    /// Runs a PostgreSQL binary as the user that owns the data.
    fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let program = bin_dir()?.join(program).display().to_string();
        let words = [&["-u", "postgres", "--", &program], arguments].concat();
        self.host.netns().run("runuser", &words)
    }

    fn new(host: &Host) -> Result<Database<'_>> {
        let data = host.dir().join("postgresql");
        fs::create_dir(&data)?;
        let data = data.display().to_string();
        host.netns().run("chown", &["postgres:", &data])?;
        Ok(Database {
            host,
            at: data.clone(),
            data: format!("{data}/data"),
        })
    }

    fn create(&self) -> Result<()> {
        self.run("initdb", &["-D", &self.data, "-A", "trust", "--no-sync"])?;
        let more = format!("{}/postgresql.auto.conf", self.data);
        fs::write(
            more,
            format!("{CONFIGURATION}unix_socket_directories = '{}'\n", self.at),
        )?;
        let hosts = "local all all trust\nhost all all all trust\nhost replication all all trust\n";
        Ok(fs::write(format!("{}/pg_hba.conf", self.data), hosts)?)
    }

    /// Takes a base backup from whichever host serves the VIP, and sets this server up to replicate
    /// from the VIP.
    fn copy(&self) -> Result<()> {
        let from = [
            "-h",
            &addr::VIP4.to_string(),
            "-D",
            &self.data,
            "-R",
            "-c",
            "fast",
            "--no-sync",
        ]
        .map(str::to_owned);
        self.run("pg_basebackup", &from.each_ref().map(String::as_str))?;
        self.use_own_socket()
    }

    /// A base backup has the socket directory of its source, and the hosts share a file system.
    fn use_own_socket(&self) -> Result<()> {
        let mut more = fs::OpenOptions::new()
            .append(true)
            .open(format!("{}/postgresql.auto.conf", self.data))?;
        Ok(writeln!(more, "unix_socket_directories = '{}'", self.at)?)
    }

    fn start(&self) -> Result<()> {
        let log = format!("{}.log", self.data);
        let started = self.run(
            "pg_ctl",
            &["-D", &self.data, "-l", &log, "-t", "100", "-w", "start"],
        );
        started
            .map(drop)
            .with_context(|| fs::read_to_string(&log).unwrap_or_default())
    }

    /// Runs a query directly on this server, bypassing the VIP.
    fn query(&self, sql: &str) -> Result<String> {
        let said = self.run("psql", &["-h", &self.at, "-Atc", sql])?;
        Ok(said.trim().to_owned())
    }

    fn has(&self, row: &str) -> Result<bool> {
        Ok(self.query(&format!("select count(*) from said where what = '{row}'"))? == "1")
    }
}

impl Drop for Database<'_> {
    fn drop(&mut self) {
        let _ = self.run("pg_ctl", &["-D", &self.data, "-m", "immediate", "stop"]);
    }
}

fn psql(netns: &Netns) -> Result<Command> {
    let mut psql = netns.command(&bin_dir()?.join("psql").display().to_string());
    psql.args([
        "-h",
        &addr::VIP4.to_string(),
        "-U",
        "postgres",
        "-v",
        "ON_ERROR_STOP=1",
        "-qAt",
    ]);
    psql.env("PGCONNECT_TIMEOUT", "5");
    Ok(psql)
}

/// Inserts a row over a new connection to the VIP.
fn write(netns: &Netns, row: &str) -> Result<bool> {
    let sql = format!("insert into said values ('{row}')");
    Ok(psql(netns)?
        .args(["-c", &sql])
        .stderr(Stdio::null())
        .status()?
        .success())
}

/// A persistent client connection.
struct Session {
    psql: Child,
    input: ChildStdin,
}

impl Session {
    fn open(netns: &Netns) -> Result<Self> {
        let mut psql = psql(netns)?
            .stdin(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let input = psql.stdin.take().context("psql has no input")?;
        Ok(Self { psql, input })
    }

    fn write(&mut self, row: &str) -> Result<()> {
        Ok(writeln!(self.input, "insert into said values ('{row}');")?)
    }
}

#[test]
#[ignore = "needs root"]
fn postgres_switchover_keeps_single_writer() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = "services:\n  - { name: db, ports: [5432], mode: single, hosts: [h1, h2], \
                        cut_connections: true, check: { type: tcp, interval: 3s, timeout: 3s } }\n"
        .into();
    let lab = Lab::build(&plan)?;
    let (first, second) = (Database::new(lab.host(1))?, Database::new(lab.host(2))?);
    first.create()?;
    first.start()?;
    first.query("create table said (what text)")?;
    lab.start_agents()?;
    let client = lab.neighbour();
    lab.wait_until("a client to write", PATIENCE, || write(client, "first"))?;
    second.copy()?;
    second.start()?;
    ensure!(write(client, "second")?, "a new client cannot write");
    lab.wait_until("the replica to follow", PATIENCE, || second.has("second"))?;

    // Move the service off a host that stays up. Its clients must no longer be able to write there.
    let mut session = Session::open(client)?;
    session.write("by the session")?;
    lab.wait_until("the session to write", PATIENCE, || {
        second.has("by the session")
    })?;
    lab.wait_until(
        "the other host to be well, so that the service may leave",
        PATIENCE,
        || Ok(lab.host(1).onemac(&["drain", "--service", "db"])?.code == 0),
    )?;
    let reads =
        |sql: &str| -> Result<Vec<u8>> { Ok(psql(client)?.args(["-c", sql]).output()?.stdout) };
    lab.wait_until("the address to lead to the replica", PATIENCE, || {
        Ok(reads("select pg_is_in_recovery()")? == b"t\n")
    })?;
    second.run("pg_ctl", &["-D", &second.data, "-w", "promote"])?;
    lab.wait_until("a client to write to the other host", PATIENCE, || {
        write(client, "third")
    })?;
    ensure!(
        second.has("third")? && !first.has("third")?,
        "the former writer is still asked"
    );
    // This write may already fail, because the connection has been reset.
    let _ = session.write("too late");
    drop(session.input);
    let ended = session.psql.wait()?;
    ensure!(!ended.success(), "the old session still writes");
    ensure!(
        !first.has("too late")? && !second.has("too late")?,
        "two hosts were written to"
    );

    // The former primary becomes a replica of whichever host serves the VIP.
    first.run("pg_ctl", &["-D", &first.data, "-m", "immediate", "stop"])?;
    fs::remove_dir_all(&first.data)?;
    first.copy()?;
    first.start()?;
    let resumed = lab.host(1).onemac(&["resume", "--service", "db"])?;
    ensure!(resumed.code == 0, "{resumed:?}");
    ensure!(write(client, "fourth")?, "a new client cannot write");
    lab.wait_until("the former writer to follow", PATIENCE, || {
        first.has("fourth")
    })?;
    Ok(())
}
