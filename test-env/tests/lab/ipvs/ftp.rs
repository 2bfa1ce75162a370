//! Debian's vsftpd on a real server or a host, and curl as its client.

use std::fs;
use std::net::IpAddr;

use anyhow::Result;
use onemac_test_env::{Lab, Netns, PATIENCE, Process, RealServer, addr};

/// Starts an anonymous server, whose only file has the real server's name.
pub fn start(lab: &Lab, server: &RealServer) -> Result<Process> {
    start_in(lab, server.netns(), &server.name())
}

/// The same on any machine.
pub fn start_in(lab: &Lab, netns: &Netns, name: &str) -> Result<Process> {
    let dir = lab.dir().join(format!("{name}-ftp"));
    fs::create_dir_all(dir.join("empty"))?;
    fs::write(dir.join("name"), name)?;

    let config = format!(
        "listen=YES\nbackground=NO\nseccomp_sandbox=NO\nanonymous_enable=YES\nanon_root={0}\n\
         secure_chroot_dir={0}/empty\nconnect_from_port_20=YES\npasv_min_port=30000\n\
         pasv_max_port=30099\n",
        dir.display()
    );
    fs::write(dir.join("vsftpd.conf"), config)?;

    let mut command = netns.command("vsftpd");
    command.arg(dir.join("vsftpd.conf"));
    let process = Process::start(command, "vsftpd", &dir.join("log"), false)?;
    lab.wait_until("vsftpd to listen", PATIENCE, || {
        Ok(netns.run("ss", &["-Hlnt"])?.contains(":21 "))
    })?;
    Ok(process)
}

/// Returns the names of the servers that a client reaches with passive and with active FTP.
pub fn fetch_in_both_modes(lab: &Lab, client: IpAddr) -> Result<Vec<String>> {
    let fetch = |mode: &str| {
        let arguments = format!(
            "-sS --max-time {} --interface host!{client} {mode} ftp://{}/name",
            PATIENCE.as_secs(),
            addr::VIP4
        );
        lab.clients()
            .run("curl", &Vec::from_iter(arguments.split_whitespace()))
    };
    Ok(vec![
        fetch("--ftp-pasv")?,
        fetch(&format!("--ftp-port {client}"))?,
    ])
}
