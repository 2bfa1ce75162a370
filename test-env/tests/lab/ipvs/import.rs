//! Runs one keepalived.conf under keepalived and, after import, under onemac. The real servers fail
//! in the same ways, so both must send the same health checks and give the same servers the clients.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use onemac_test_env::servers::keepalived;
use onemac_test_env::{Lab, PATIENCE, Placement, RealServer, binary};
use tempfile::TempDir;

use super::clients::{self, POLL_TIMEOUT};
use super::site::{self, vip};

/// The ports of the virtual servers, named after their checks.
const HTTP: u16 = 80;
const TCP: u16 = 81;
const SCRIPT: u16 = 82;

#[test]
#[ignore = "needs root and IPVS"]
fn keepalived_meets_the_expectations() -> Result<()> {
    let mut setup = Setup::new(site::build(&site::plan(1, ""))?)?;
    let _keepalived = keepalived::launch(setup.lab.host(1), "", &setup.keepalived_config()?)?;
    setup.check_failures()
}

#[test]
#[ignore = "needs root and IPVS"]
fn imported_config_forwards_like_keepalived() -> Result<()> {
    check_imported_config("ipvs")
}

pub fn check_imported_config(engine: &str) -> Result<()> {
    let mut setup = Setup::new(Lab::build(&site::plan(1, ""))?)?;
    let host = setup.lab.host(1);
    fs::write(host.config_path(), setup.import(engine)?)?;
    host.start_agent()?;
    setup.lab.wait_settled()?;
    setup.check_failures()
}

struct Setup {
    /// Three real servers and the sorry server.
    servers: Vec<RealServer>,
    lab: Lab,
    /// Holds the check script, the log of all checks, and a file for each check that is to fail.
    dir: TempDir,
}

impl Setup {
    fn new(lab: Lab) -> Result<Self> {
        // Neither program trusts a script below a directory that everybody can write to.
        let dir = tempfile::tempdir_in("/var/cache")?;
        let path = dir.path().display();
        let script = dir.path().join("check");
        fs::write(
            &script,
            format!("#!/bin/sh\necho \"script $*\" >>{path}/checks\n[ ! -e {path}/$1.fails ]\n"),
        )?;
        fs::set_permissions(&script, Permissions::from_mode(0o755))?;

        let mut servers = Vec::new();
        for n in 1..=4 {
            let directives = format!(
                "listen {TCP}; listen {SCRIPT};
                 location /health {{
                     access_log {path}/checks check;
                     if (-e {path}/s{n}.fails) {{ return 503; }}
                     return 200;
                 }}"
            );
            let server = RealServer::start_with(&lab, n, Placement::Lan, &directives)?;
            server.assign_vips()?;
            servers.push(server);
        }
        Ok(Self { servers, lab, dir })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn keepalived_config(&self) -> Result<String> {
        let mut config = String::from(
            "global_defs { script_user root }
             vrrp_instance one {
                 state MASTER
                 interface eth0
                 virtual_router_id 51
                 virtual_ipaddress { 192.0.2.53 }
             }\n",
        );

        let virtual_servers = [
            (HTTP, "lb_algo wrr\nvirtualhost www.example.org"),
            (TCP, "lb_algo sh\nsorry_server 192.0.2.154 81"),
            (SCRIPT, "lb_algo rr"),
        ];
        for (port, keys) in virtual_servers {
            writeln!(config, "virtual_server 192.0.2.53 {port} {{")?;
            writeln!(config, "delay_loop 2\nlb_kind DR\nprotocol TCP\n{keys}")?;
            for n in 1..=3 {
                let keys = self.real_server_keys(port, n);
                writeln!(config, "real_server 192.0.2.15{n} {port} {{\n{keys}\n}}")?;
            }
            writeln!(config, "}}")?;
        }
        Ok(config)
    }

    fn real_server_keys(&self, port: u16, n: u8) -> String {
        match port {
            HTTP => format!(
                "weight {n}\nHTTP_GET {{\nurl {{\npath /health?n={n}\nstatus_code 200\n}}\n\
                 connect_timeout 10\n}}"
            ),
            TCP => "TCP_CHECK {\nconnect_timeout 10\n}".into(),
            _ => format!(
                "MISC_CHECK {{\nmisc_path \"{} 192.0.2.15{n} 'two words'\"\nmisc_timeout 30\n}}",
                self.file("check").display()
            ),
        }
    }

    /// Returns the imported config, reduced to the lab's one director.
    fn import(&self, engine: &str) -> Result<String> {
        let file = self.file("keepalived.conf");
        fs::write(&file, self.keepalived_config()?)?;
        let output = Command::new(binary()?)
            .args(["import", "keepalived"])
            .arg(file)
            .output()?;

        // The script writes to a file, so the only difference is that it needs a systemd drop-in.
        let notes = String::from_utf8(output.stderr)?;
        let is_loss = |line: &str| {
            let is_difference = line.starts_with("differs:") || line.starts_with("unknown:");
            is_difference && !line.contains("scripts.conf") || line.contains("nothing was imported")
        };
        ensure!(!notes.lines().any(is_loss), "{notes}");

        let mut config = String::new();
        for line in String::from_utf8(output.stdout)?.lines() {
            if line.contains("name: director1") {
                writeln!(
                    config,
                    "  - {{ name: h1, gossip: \"192.0.2.11:7946\", interface: eth0 }}"
                )?;
            } else if let Some((indentation, _)) = line.split_once("engine: ") {
                writeln!(config, "{indentation}engine: {engine}")?;
            } else if !line.contains("name: director2") {
                writeln!(config, "{line}")?;
            }
        }
        ensure!(config.contains(&format!("engine: {engine}")), "{config}");
        Ok(config)
    }

    fn check_failures(&mut self) -> Result<()> {
        self.wait_until_all_serve()?;
        self.wait_for_checks()?;

        let failures = [self.file("s1.fails"), self.file("192.0.2.152.fails")];
        for file in &failures {
            fs::write(file, "")?;
        }
        self.wait_served_by(HTTP, &["s2", "s3"])?;
        self.wait_served_by(SCRIPT, &["s1", "s3"])?;
        self.wait_served_by(TCP, &["s1", "s2", "s3"])?;

        self.servers[2].stop_web()?;
        self.wait_served_by(TCP, &["s1", "s2"])?;
        self.wait_served_by(HTTP, &["s2"])?;

        self.servers[1].stop_web()?;
        self.wait_served_by(TCP, &["s1"])?;
        self.wait_until_unserved(HTTP)?;

        self.servers[0].stop_web()?;
        self.wait_served_by(TCP, &["s4"])?;

        failures.iter().try_for_each(fs::remove_file)?;
        self.servers[..3]
            .iter_mut()
            .try_for_each(RealServer::start_web)?;
        self.wait_until_all_serve()
    }

    fn wait_served_by(&self, port: u16, servers: &[&str]) -> Result<()> {
        clients::wait_served_by(&self.lab, vip(port), servers)
    }

    fn wait_until_all_serve(&self) -> Result<()> {
        [HTTP, TCP, SCRIPT]
            .into_iter()
            .try_for_each(|port| self.wait_served_by(port, &["s1", "s2", "s3"]))
    }

    fn wait_until_unserved(&self, port: u16) -> Result<()> {
        self.lab
            .wait_until("no client to be answered", PATIENCE, || {
                let outcomes =
                    clients::visit(&self.lab, &clients::usual(), vip(port), POLL_TIMEOUT)?;
                Ok(outcomes.iter().all(Result::is_err))
            })?;
        Ok(())
    }

    /// Waits until the servers have got the checks that the file describes, and no others.
    fn wait_for_checks(&self) -> Result<()> {
        let checks_of = |n: u8| {
            [
                format!("s{n} GET www.example.org /health?n={n}"),
                format!("script 192.0.2.15{n} two words"),
            ]
        };
        let expected: BTreeSet<String> = (1..=3).flat_map(checks_of).collect();

        self.lab
            .wait_until("the checks of the file", PATIENCE, || {
                let log = fs::read_to_string(self.file("checks"))?;
                let checks: BTreeSet<String> = log.lines().map(str::to_owned).collect();
                ensure!(checks == expected, "{checks:#?}");
                Ok(true)
            })?;
        Ok(())
    }
}
