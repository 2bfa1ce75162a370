//! Imports an ipvsadm table, as written by `ipvsadm -S -n` (`ipvsadm-save`) or found in
//! `/etc/ipvsadm.rules` and startup scripts.
//!
//! Each line is a command, so the lines are replayed in order against an in-memory table. Omitted
//! options get ipvsadm's defaults (scheduler wlc, direct routing, weight 1, persistence of 360 s).
//! A line that ipvsadm would reject is skipped with a note.

mod arguments;
mod ordered;

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{Method, Protocol, base_name};

use self::ordered::OrderedMap;
use crate::assemble::{Source, assemble};
use crate::given_hosts::{self, GivenHost};
use crate::global_settings::GlobalSettings;
use crate::limits::{self, MAX_LINES};
use crate::lvs::{
    RealServer, TUNNEL_CHECKSUM_NOTE, Target, VirtualService, flag, netmask, scheduler, tunnel,
};
use crate::notes::{ImportErrors, Note};
use crate::words::commands;
use crate::{Imported, ports};
use arguments::{Arguments, Command};

/// The persistence timeout for `-p` without a value (`IPVS_SVC_PERSISTENT_TIMEOUT`).
const PERSISTENCE_SECONDS: u64 = 360;

const RESTORE_NOTE: &str =
    "this command reads the table from another file. Import that file instead";

/// Converts a saved ipvsadm table to a cluster config.
///
/// # Errors
///
/// Returns the reasons if no virtual service can be converted.
pub fn ipvsadm(text: &str) -> Result<Imported, ImportErrors> {
    ipvsadm_cluster(text, &[])
}

/// Like [`ipvsadm()`], for a cluster with these hosts.
///
/// # Errors
///
/// Returns the reasons if nothing can be converted, or if a host is invalid.
pub fn ipvsadm_cluster(text: &str, hosts: &[GivenHost]) -> Result<Imported, ImportErrors> {
    if let Some(note) = check_input_format(text) {
        return Err(ImportErrors::one(note));
    }

    let first_excess_line = MAX_LINES + 1;
    limits::ensure(text.lines().count() <= MAX_LINES, first_excess_line, || {
        format!("the input has more than {MAX_LINES} lines")
    })?;

    let Table {
        services,
        globals,
        mut lost,
        other_command_lines,
        ..
    } = replay(text);
    if let Some(&line) = other_command_lines.first() {
        let count = other_command_lines.len();
        let what = format_args!(
            "commands other than ipvsadm are skipped ({count}, starting here). The agent \
             configures the VIPs and forwarding itself; move anything else to the host's own \
             configuration"
        );
        lost.push(Note::new(line, what));
    }

    if services.is_empty() {
        lost.push(Note::general(
            "the file contains no virtual service. `ipvsadm-save -n` prints the current table",
        ));
        return Err(ImportErrors(lost));
    }

    let services: Vec<VirtualService> = services.into_values().map(Entry::finish).collect();
    let vips: Vec<_> = services
        .iter()
        .filter_map(|service| service.target.address())
        .collect();
    let mut directors = Vec::new();
    given_hosts::apply(hosts, &mut directors, &vips)?;

    assemble(Source {
        directors,
        program: "ipvsadm",
        services,
        globals,
        lost,
        ..Source::default()
    })
}

/// Executes the commands of a file against an empty table.
fn replay(text: &str) -> Table {
    let mut table = Table::default();
    let mut lines = (1..).zip(text.lines());
    while let Some((line_number, line)) = lines.next() {
        let mut line = line.to_owned();
        while line.ends_with('\\') {
            line.pop();
            line.extend([" ", lines.next().map(|(_, next)| next).unwrap_or_default()]);
        }

        match commands(&line) {
            Ok(commands) => {
                for words in &commands {
                    table.run_command(line_number, words);
                }
            }
            Err(what) => table.lost.push(Note::new(
                line_number,
                format_args!("`{}`: {what}", line.trim()),
            )),
        }
    }
    table
}

/// If the input is not a plain list of commands, returns a note that explains how to get one.
fn check_input_format(text: &str) -> Option<Note> {
    let mut lines = text.lines().map(str::trim);
    let listing_header = lines
        .clone()
        .position(|line| line.starts_with("IP Virtual Server version"));
    if let Some(index) = listing_header {
        let what =
            "this is the output of `ipvsadm -L`. Import the output of `ipvsadm-save -n` instead";
        return Some(Note::new(index + 1, what));
    }

    let index = lines.position(|line| !line.starts_with('#') && has_substitution(line))?;
    let what = "the script uses variables. Run it, and then import the output of `ipvsadm-save -n`";
    Some(Note::new(index + 1, what))
}

/// Whether a line of a shell script uses a variable or the output of a command.
fn has_substitution(line: &str) -> bool {
    let mut after_dollars = line.split('$').skip(1);
    line.contains('`')
        || after_dollars.any(|rest| {
            rest.starts_with(|c: char| c.is_ascii_alphanumeric() || "_{(@*?".contains(c))
        })
}

/// Returns the arguments for ipvsadm, or `None` if this is another command.
fn ipvsadm_arguments(words: &[String]) -> Option<&[String]> {
    // In scripts, the arguments follow the name `ipvsadm`, which may itself follow a wrapper
    // such as `sudo`.
    if let Some(index) = words.iter().position(|word| is_program(word, "ipvsadm")) {
        let arguments = &words[index + 1..];
        // A command such as `chkconfig ipvsadm on` mentions ipvsadm without running it.
        let is_mention = arguments
            .first()
            .is_some_and(|word| word.starts_with(|c: char| c.is_ascii_alphabetic()));
        if !is_mention {
            return Some(arguments);
        }
    }

    let is_bare = words.first().is_some_and(|word| word.starts_with('-'));
    is_bare.then_some(words)
}

fn is_program(path: &str, name: &str) -> bool {
    base_name(path) == name
}

#[derive(Default)]
struct Table {
    services: OrderedMap<Target, Entry>,
    /// The skipped virtual services, as named in the file. Their real servers are skipped too.
    refused: HashSet<String>,
    globals: GlobalSettings,
    lost: Vec<Note>,
    /// The line of each command other than ipvsadm.
    other_command_lines: Vec<usize>,
}

/// A virtual service whose real servers may still change.
struct Entry {
    service: VirtualService,
    /// The real servers by address and port.
    servers: OrderedMap<(IpAddr, Option<u16>), RealServer>,
}

impl Entry {
    fn finish(self) -> VirtualService {
        VirtualService {
            servers: self.servers.into_values().collect(),
            ..self.service
        }
    }
}

impl Table {
    /// Executes one command, or adds a note if it is invalid.
    fn run_command(&mut self, line_number: usize, words: &[String]) {
        let Some(words) = ipvsadm_arguments(words) else {
            if words.iter().any(|word| is_program(word, "ipvsadm-restore")) {
                self.lost.push(Note::new(line_number, RESTORE_NOTE));
            } else {
                self.other_command_lines.push(line_number);
            }
            return;
        };
        if words.is_empty() {
            return;
        }

        let result =
            Arguments::parse(words).and_then(|arguments| self.execute(line_number, &arguments));
        if let Err(what) = result {
            let text = words.join(" ");
            self.lost
                .push(Note::new(line_number, format_args!("`{text}`: {what}")));
        }
    }

    fn execute(&mut self, line_number: usize, arguments: &Arguments) -> Result<(), String> {
        let service_name = ["t", "u", "f", "sctp-service"]
            .iter()
            .find_map(|option| arguments.value(option))
            .unwrap_or_default();
        let changes_service = matches!(
            arguments.command,
            Command::AddServer | Command::EditServer | Command::DeleteServer | Command::EditService
        );
        if changes_service && self.refused.contains(service_name) {
            return Ok(());
        }

        match arguments.command {
            Command::AddService => {
                if let Err(what) = self.add_service(line_number, arguments) {
                    self.refused.insert(service_name.to_owned());
                    return Err(format!("{what}; this virtual service is skipped"));
                }
            }
            Command::EditService => self.edit_service(line_number, arguments)?,
            Command::DeleteService => {
                let target = target(arguments)?;
                self.existing_service(target)?;
                self.services.remove(target);
            }
            Command::Clear => self.services = OrderedMap::default(),
            Command::AddServer | Command::EditServer => self.set_server(line_number, arguments)?,
            Command::DeleteServer => self.delete_server(line_number, arguments)?,
            Command::SetTimeouts => self.set_timeouts(line_number, arguments)?,
            Command::StartDaemon => self.start_daemon(line_number, arguments)?,
            // onemac runs either both sync daemons or neither.
            Command::StopDaemon => self.globals.disable_sync(),
            Command::Restore => return Err(RESTORE_NOTE.into()),
            Command::Other => {}
        }
        Ok(())
    }

    fn edit_service(&mut self, line_number: usize, arguments: &Arguments) -> Result<(), String> {
        let edited = service(line_number, arguments)?;
        self.note_persistence_engine(line_number, arguments);

        let entry = self.existing_service(edited.target)?;
        entry.service = edited;
        Ok(())
    }

    /// Adds or edits a real server.
    fn set_server(&mut self, line_number: usize, arguments: &Arguments) -> Result<(), String> {
        let target = target(arguments)?;
        let server = server(line_number, arguments)?;
        if arguments.has("tun-csum") || arguments.has("tun-remcsum") {
            self.lost.push(Note::new(line_number, TUNNEL_CHECKSUM_NOTE));
        }

        let servers = &mut self.existing_service(target)?.servers;
        let endpoint = (server.address, server.port);
        match (servers.get(endpoint), arguments.command) {
            (Some(_), Command::AddServer) => {
                return Err("this real server was already added".into());
            }
            (None, Command::EditServer) => {
                return Err("there is no such real server to edit".into());
            }
            (Some(existing), _) => *existing = server,
            (None, _) => servers.add(endpoint, server),
        }
        Ok(())
    }

    fn delete_server(&mut self, line_number: usize, arguments: &Arguments) -> Result<(), String> {
        let target = target(arguments)?;
        let server = server(line_number, arguments)?;

        let servers = &mut self.existing_service(target)?.servers;
        let removed = servers.remove((server.address, server.port));
        removed.ok_or("there is no such real server to delete")?;
        Ok(())
    }

    fn set_timeouts(&mut self, line_number: usize, arguments: &Arguments) -> Result<(), String> {
        let seconds = arguments.words.iter().map(|word| word.parse::<u64>().ok());
        let seconds: Vec<Option<u64>> = seconds.collect();
        let [Some(tcp), Some(tcpfin), Some(udp)] = seconds[..] else {
            return Err(
                "--set takes three numbers: the tcp, tcpfin and udp timeouts in seconds".into(),
            );
        };

        self.globals
            .set_timeouts(line_number, [tcp, tcpfin, udp].map(Some), &mut self.lost);
        Ok(())
    }

    fn start_daemon(&mut self, line_number: usize, arguments: &Arguments) -> Result<(), String> {
        let interface = arguments.value("mcast-interface").unwrap_or("eth0");
        self.globals
            .enable_sync(line_number, interface, arguments.value("syncid"))?;

        let others = ["mcast-group", "mcast-port", "mcast-ttl", "sync-maxlen"];
        for other in others.into_iter().filter(|other| arguments.has(other)) {
            self.lost.push(Note::new(
                line_number,
                format_args!("`--{other}` is not supported; the kernel's default is used"),
            ));
        }
        Ok(())
    }

    fn add_service(&mut self, line_number: usize, arguments: &Arguments) -> Result<(), String> {
        if arguments.has("sctp-service") {
            return Err("SCTP is not supported".into());
        }

        let service = service(line_number, arguments)?;
        if let Some(first) = self.services.get(service.target) {
            let first = first.service.line;
            self.lost.push(Note::new(
                line_number,
                format_args!("this virtual service is already defined on line {first}"),
            ));
            return Ok(());
        }

        self.note_persistence_engine(line_number, arguments);
        let servers = OrderedMap::default();
        self.services
            .add(service.target, Entry { service, servers });
        Ok(())
    }

    fn existing_service(&mut self, target: Target) -> Result<&mut Entry, String> {
        self.services
            .get(target)
            .ok_or_else(|| "the virtual service has not been added (-A) on an earlier line".into())
    }

    fn note_persistence_engine(&mut self, line_number: usize, arguments: &Arguments) {
        if let Some(engine) = arguments.value("pe") {
            let what = format_args!(
                "the persistence engine `{engine}` is not supported; persistence uses the \
                 client's IP address"
            );
            self.lost.push(Note::new(line_number, what));
        }
    }
}

fn target(arguments: &Arguments) -> Result<Target, String> {
    if let Some(mark) = arguments.value("f") {
        let mark: u32 = mark.parse().ok().filter(|mark| *mark > 0).ok_or_else(|| {
            format!("`{mark}` is not a valid firewall mark; expected a positive whole number")
        })?;
        return Ok(Target::Mark {
            mark,
            ipv6: arguments.has("6"),
        });
    }

    let (protocol, text) = match (arguments.value("t"), arguments.value("u")) {
        (Some(text), _) => (Protocol::Tcp, text),
        (_, Some(text)) => (Protocol::Udp, text),
        _ => return Err("the virtual service is missing: -t, -u or -f".into()),
    };
    let (address, port) = endpoint(text)?;
    Ok(Target::Address {
        protocol,
        address,
        port: port.unwrap_or(0),
    })
}

fn service(line_number: usize, arguments: &Arguments) -> Result<VirtualService, String> {
    let target = target(arguments)?;
    let mut service = VirtualService::new(line_number, target);

    if let Some(name) = arguments.value("s") {
        service.scheduler = scheduler(name)?;
    }
    if arguments.has("o") {
        service.flags.push(flag("ops")?);
    }
    if let Some(names) = arguments.value("b") {
        for name in names.split(',') {
            service.flags.push(flag(name)?);
        }
    }

    if arguments.has("p") {
        let seconds = match arguments.value("p") {
            Some(text) => text
                .parse()
                .map_err(|_| format!("`{text}` is not a timeout in seconds"))?,
            None => PERSISTENCE_SECONDS,
        };
        service.persistence = Some(Duration::from_secs(seconds));
    }
    if let Some(mask) = arguments.value("M") {
        service.netmask = netmask(mask)?;
    }

    if matches!(target, Target::Address { port: 0, .. }) && service.persistence.is_none() {
        return Err("a virtual service for all ports (port 0) must be persistent: add -p".into());
    }
    Ok(service)
}

fn server(line_number: usize, arguments: &Arguments) -> Result<RealServer, String> {
    let text = arguments
        .value("r")
        .ok_or("the real server is missing: -r")?;
    let (address, port) = endpoint(text)?;
    let method = match (arguments.has("m"), arguments.has("i")) {
        (true, false) => Method::Nat,
        (false, true) => Method::Tunnel,
        (true, true) => return Err("-m and -i cannot be combined".into()),
        (false, false) => Method::Direct,
    };

    let mut server = RealServer::new(line_number, address, port, method);
    if method == Method::Tunnel
        && let Some(kind) = arguments.value("tun-type")
    {
        server.tunnel = tunnel(kind, arguments.value("tun-port"))?;
    }
    server.weight = number_or(arguments.value("w"), 1)?;
    server.u_threshold = number_or(arguments.value("x"), 0)?;
    server.l_threshold = number_or(arguments.value("y"), 0)?;
    Ok(server)
}

fn number_or(text: Option<&str>, default: u32) -> Result<u32, String> {
    match text {
        Some(text) => text
            .parse()
            .map_err(|_| format!("`{text}` is not a whole number")),
        None => Ok(default),
    }
}

/// Parses `192.0.2.1:80`, `192.0.2.1:http`, `[2001:db8::1]:80` or a bare address.
fn endpoint(text: &str) -> Result<(IpAddr, Option<u16>), String> {
    if let Ok(address) = text.parse() {
        return Ok((address, None));
    }

    let (address, port) = match text.strip_prefix('[').and_then(|text| text.split_once(']')) {
        Some((address, port)) => (address, port.strip_prefix(':')),
        None => text
            .rsplit_once(':')
            .map_or((text, None), |(address, port)| (address, Some(port))),
    };
    let Ok(address) = address.parse() else {
        return Err(format!(
            "`{address}` is not an IP address. Save the table in numeric form with `ipvsadm -S -n`"
        ));
    };

    let Some(port) = port else {
        return Ok((address, None));
    };
    match port.parse().ok().or_else(|| ports::port(port)) {
        Some(port) => Ok((address, Some(port))),
        None => Err(format!(
            "`{port}` is not a known port. Save the table in numeric form with `ipvsadm -S -n`"
        )),
    }
}
