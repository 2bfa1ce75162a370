//! DNS servers outside the cluster: a primary with a signed zone, and a downstream secondary that
//! receives NOTIFY messages.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{Lab, PATIENCE, Process, addr, poll_until, run};

use super::suite;

/// Number of long TXT records, each with three strings of 213 characters. Together they are almost
/// 64 KiB, the maximum message size. BIND accepts at most 100 records per name and type, and
/// `PowerDNS` transfers 100 records per message.
pub const HUGE: usize = 98;
/// Number of TXT records with one string of 220 characters. Together they exceed one frame but stay
/// below 4,096 bytes.
pub const BIG: usize = 12;

/// A Knot primary that allows zone transfers only to the hosts' own addresses. It does not send
/// NOTIFY messages on its own.
#[derive(Debug)]
pub struct Primary<'a> {
    lab: &'a Lab,
    dir: PathBuf,
    process: Process,
}

impl<'a> Primary<'a> {
    pub fn start(lab: &'a Lab) -> Result<Self> {
        let dir = lab.dir().join("primary");
        fs::create_dir_all(&dir)?;
        let at = dir.display().to_string();
        for flags in [&["-f", "KSK"][..], &[]] {
            run(
                "dnssec-keygen",
                &[
                    &["-q", "-a", "ECDSAP256SHA256", "-K", &at],
                    flags,
                    &["example.org"],
                ]
                .concat(),
            )?;
        }
        sign(&dir, 1)?;
        let configuration = dir.join("knot.conf");
        fs::write(&configuration, text(lab, &dir))?;
        let mut command = lab.neighbour().command("knotd");
        command.arg("-c").arg(&configuration);
        let process = Process::start(command, "the primary", &dir.join("log"), false)?;
        let primary = Self { lab, dir, process };
        primary.wait_for(1)?;
        Ok(primary)
    }

    /// Installs a new version of the zone.
    pub fn change(&self, serial: u32) -> Result<()> {
        sign(&self.dir, serial)?;
        self.process.signal(Signal::SIGHUP)?;
        self.wait_for(serial)
    }

    fn wait_for(&self, serial: u32) -> Result<()> {
        let here = addr::NEIGHBOUR4.into();
        poll_until(PATIENCE, || {
            Ok(suite::serial(self.lab.neighbour(), here, here)? == Some(serial))
        })
        .map(drop)
        .with_context(|| format!("the primary: {}", self.process.log_tail(10)))
    }
}

/// Signs the zone, with the same keys each time.
fn sign(dir: &Path, serial: u32) -> Result<()> {
    let mut zone = format!(
        "$ORIGIN example.org.\n$TTL 60\n@ SOA ns hostmaster {serial} 3600 600 86400 60\n@ NS ns\nns A 192.0.2.53\n\
         ns AAAA 2001:db8:0:1::53\nwww A 192.0.2.80\nwww AAAA 2001:db8:0:1::80\ntext TXT \"plain\"\n"
    );
    for number in 0..BIG {
        writeln!(zone, "big TXT \"{number:0>220}\"")?;
    }
    for number in 0..HUGE {
        writeln!(
            zone,
            "huge TXT {}",
            format!("\"{number:0>213}\" ").repeat(3)
        )?;
    }
    let (plain, signed) = (dir.join("plain"), dir.join("signed"));
    fs::write(&plain, zone)?;
    let (at, plain, signed) = (
        dir.display().to_string(),
        plain.display().to_string(),
        signed.display().to_string(),
    );
    run(
        "dnssec-signzone",
        &[
            "-q",
            "-S",
            "-K",
            &at,
            "-d",
            &at,
            "-o",
            "example.org",
            "-f",
            &signed,
            &plain,
        ],
    )
    .map(drop)
}

fn text(lab: &Lab, dir: &Path) -> String {
    let own: Vec<String> = lab
        .hosts()
        .iter()
        .flat_map(|host| [host.v4().to_string(), host.v6().to_string()])
        .collect();
    let (own, dir) = (own.join(", "), dir.display());
    let (v4, v6) = (addr::NEIGHBOUR4, addr::NEIGHBOUR6);
    format!(
        "server:\n    rundir: \"{dir}\"\n    listen: [ {v4}@53, {v6}@53 ]\n    udp-workers: 1\n    tcp-workers: 1\n\
         database:\n    storage: \"{dir}\"\nlog:\n  - target: stderr\n    any: info\n\
         mod-queryacl:\n  - id: own\n    address: [ {own}, {v4} ]\n\
         acl:\n  - id: own\n    address: [ {own}, {v4} ]\n    action: transfer\n\
         zone:\n  - domain: example.org\n    file: \"{dir}/signed\"\n    acl: own\n    module: mod-queryacl/own\n    \
         journal-content: none\n    zonefile-sync: -1\n"
    )
}

/// A secondary that listens for NOTIFY messages on the downstream addresses used in the guide.
#[derive(Debug)]
pub struct DownstreamSecondary {
    sockets: Vec<(UdpSocket, TcpListener)>,
}

impl DownstreamSecondary {
    pub fn listen(lab: &Lab) -> Result<Self> {
        let addresses: [IpAddr; 2] = ["192.0.2.201".parse()?, "2001:db8:0:1::1:1".parse()?];
        let open = |address: IpAddr| {
            lab.neighbour().within(|| {
                let at = SocketAddr::new(address, 53);
                let (udp, tcp) = (UdpSocket::bind(at)?, TcpListener::bind(at)?);
                udp.set_nonblocking(true)?;
                tcp.set_nonblocking(true)?;
                Ok((udp, tcp))
            })
        };
        Ok(Self {
            sockets: addresses.into_iter().map(open).collect::<Result<_>>()?,
        })
    }

    /// Waits until every host has sent a NOTIFY in both address families, and checks that all came
    /// from the hosts' own addresses.
    pub fn ensure_from_own_addresses(&self, lab: &Lab) -> Result<()> {
        let own: BTreeSet<IpAddr> = lab
            .hosts()
            .iter()
            .flat_map(|host| [IpAddr::from(host.v4()), host.v6().into()])
            .collect();
        let mut seen = BTreeSet::new();
        lab.wait_until(
            "every host to notify the onward secondary",
            PATIENCE,
            || {
                seen.extend(self.notify_senders());
                ensure!(seen.is_superset(&own), "notifies came from {seen:?} only");
                Ok(true)
            },
        )?;
        ensure!(
            seen == own,
            "notifies came from {seen:?}, own addresses are {own:?}"
        );
        Ok(())
    }

    /// Returns the senders of the NOTIFY messages received since the last call. Knot and BIND use
    /// TCP, and the others use UDP.
    fn notify_senders(&self) -> Vec<IpAddr> {
        let mut heard = Vec::new();
        let mut message = [0; 4096];
        for (udp, tcp) in &self.sockets {
            while let Ok((length, from)) = udp.recv_from(&mut message) {
                if is_notify(&message[..length]) {
                    heard.push(from.ip());
                }
            }
            while let Ok((mut stream, from)) = tcp.accept() {
                let patient = stream
                    .set_nonblocking(false)
                    .and_then(|()| stream.set_read_timeout(Some(PATIENCE)));
                // Over TCP the length precedes the message.
                let mut start = [0; 5];
                if patient.and_then(|()| stream.read_exact(&mut start)).is_ok()
                    && is_notify(&start[2..])
                {
                    heard.push(from.ip());
                }
            }
        }
        heard
    }
}

/// Returns whether a message is a NOTIFY (opcode 4, RFC 1996). Some servers query the serial number
/// first.
fn is_notify(message: &[u8]) -> bool {
    message.get(2).is_some_and(|flags| flags >> 3 & 15 == 4)
}
