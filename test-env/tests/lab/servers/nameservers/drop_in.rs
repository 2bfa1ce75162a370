//! Runs the `ExecStartPost` command of one of the guide's drop-in files as systemd does: once, and
//! as soon as the server reports that it is ready.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::Command;

use anyhow::{Context, Result};
use onemac_test_env::{Host, PATIENCE, Process, run};

use super::page;

/// The name of an abstract socket, which belongs to the host's network namespace.
const SOCKET: &str = "service-manager";

pub struct DropIn {
    command: String,
    notifications: UnixDatagram,
}

impl DropIn {
    /// Reads the file from the guide, and makes the server report its state.
    pub fn attach(file: &str, host: &Host, server: &mut Command) -> Result<Self> {
        let unit = page::block(file)?;
        let setting = unit
            .lines()
            .find_map(|line| line.strip_prefix("ExecStartPost="));
        let command = setting.with_context(|| format!("{file} has no command"))?;

        let address = SocketAddr::from_abstract_name(SOCKET)?;
        let notifications = host
            .netns()
            .within(|| Ok(UnixDatagram::bind_addr(&address)?))?;
        notifications.set_read_timeout(Some(PATIENCE))?;
        server.env("NOTIFY_SOCKET", format!("@{SOCKET}"));

        Ok(Self {
            command: command.trim_start_matches(['-', '+']).to_owned(),
            notifications,
        })
    }

    pub fn run_when_ready(self, server: &Process) -> Result<()> {
        while !self.next_notification()?.contains("READY=1") {}

        let pid = server.pid().to_string();
        let mut arguments = vec!["--target", &pid, "--mount", "--net"];
        arguments.extend(self.command.split(' '));
        run("nsenter", &arguments)?;
        Ok(())
    }

    fn next_notification(&self) -> Result<String> {
        let mut message = [0; 512];
        let received = self.notifications.recv(&mut message);
        let length = received.context("the server has not reported that it is ready")?;
        Ok(String::from_utf8_lossy(&message[..length]).into_owned())
    }
}
