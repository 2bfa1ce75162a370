//! The configurations of the DNS servers.

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;

use anyhow::Result;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use onemac_test_env::{Host, Lab, Process, addr};

use super::{launch, wait_listening};
use crate::load::clients::{ROGUE_CLIENT, TIMEOUT};

const DNSDIST_ARGUMENTS: [&str; 3] = ["--supervised", "--disable-syslog", "-C"];

pub fn query() -> Result<Vec<u8>> {
    let mut edns = Edns::new();
    edns.set_max_payload(1232).set_dnssec_ok(true);

    let mut message = Message::new(0, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(
        Name::from_ascii("example.org.")?,
        RecordType::TXT,
    ));
    message.set_edns(edns);
    Ok(message.to_vec()?)
}

pub fn knot(host: &Host) -> Result<Process> {
    write_zone(host)?;

    let dir = host.dir().display();
    let config = format!(
        "
server:
    rundir: {dir}
    listen: [0.0.0.0@53, ::@53]
    udp-workers: 1
    tcp-workers: 1
    background-workers: 1
database:
    storage: {dir}
zone:
  - domain: example.org
    file: {dir}/zone
    module: mod-onlinesign
"
    );
    launch(host, "knotd", &["-c"], &config)
}

/// Logging makes the replies more expensive.
pub fn unbound(host: &Host) -> Result<Process> {
    write_zone(host)?;

    let dir = host.dir().display();
    let config = format!(
        "server:
            interface-automatic: yes
            access-control: 0.0.0.0/0 allow
            access-control: ::/0 allow
            num-threads: 2
            username: ''
            chroot: ''
            pidfile: ''
            logfile: /dev/null
            log-queries: yes
            log-replies: yes
            log-time-ascii: yes
        auth-zone:
            name: example.org
            zonefile: {dir}/zone
        "
    );
    launch(host, "unbound", &["-d", "-c"], &config)
}

pub fn bind(host: &Host) -> Result<Process> {
    write_zone(host)?;

    let dir = host.dir().display();
    let config = format!(
        r#"options {{
            directory "{dir}"; pid-file none; session-keyfile none;
            recursion no; notify no; dnssec-validation no;
        }};
        controls {{ }};
        zone example.org {{ type primary; file "zone"; }};"#
    );
    launch(host, "named", &["-g", "-n1", "-c"], &config)
}

/// The loop stands for expensive rules.
pub fn dnsdist(host: &Host) -> Result<Process> {
    let name = host.name();
    let config = format!(
        "setSecurityPollSuffix('')
        setLocal('0.0.0.0:53') addLocal('[::]:53') setACL({{'0.0.0.0/0', '::/0'}})
        filter = newBPFFilter(16, 16, 16)
        setDefaultBPFFilter(filter)
        filter:block(newCA('{ROGUE_CLIENT}'))
        addAction(AllRule(), LuaAction(function()
            for _ = 1, 500000 do end
            local text = 'served-by-{name}'
            return DNSAction.SpoofRaw, string.char(#text) .. text
        end))"
    );
    launch(host, "dnsdist", &DNSDIST_ARGUMENTS, &config)
}

/// Starts dnsdist on the neighbour, with its default policy and no CPU quota.
pub fn start_dnsdist_in_front(lab: &Lab) -> Result<Process> {
    let listen = SocketAddr::from((addr::NEIGHBOUR4, 53));
    let timeout_s = TIMEOUT.as_secs();
    let mut config =
        format!("setLocal('{listen}') setACL('0.0.0.0/0') setUDPTimeout({timeout_s})\n");
    config.push_str("setSecurityPollSuffix('')\n");
    for host in lab.hosts() {
        writeln!(
            config,
            "newServer({{address='{}', checkName='example.org.', checkType='SOA'}})",
            host.v4()
        )?;
    }
    let config_file = lab.dir().join("dnsdist.conf");
    fs::write(&config_file, config)?;

    let mut command = lab.neighbour().command("dnsdist");
    command.args(DNSDIST_ARGUMENTS).arg(config_file);
    let process = Process::start(command, "dnsdist", &lab.dir().join("dnsdist.log"), false)?;
    wait_listening(lab.neighbour(), 53, &process)?;
    Ok(process)
}

fn write_zone(host: &Host) -> Result<()> {
    let name = host.name();
    let zone = format!(
        "@ 60 SOA ns admin 1 3600 600 86400 60\n@ 60 NS ns.example.net.\n\
         @ 60 TXT served-by-{name}\n"
    );
    Ok(fs::write(host.dir().join("zone"), zone)?)
}
