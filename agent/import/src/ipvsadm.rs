//! Imports an ipvsadm table, as written by `ipvsadm -S -n` (`ipvsadm-save`) or found in
//! `/etc/ipvsadm.rules` and startup scripts.
//!
//! Each line is a command, so the lines are replayed in order against an in-memory table. Omitted
//! options get ipvsadm's defaults (scheduler wlc, direct routing, weight 1, persistence of 360 s).
//! A line that ipvsadm would reject is skipped with a note.

mod arguments;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{Method, Protocol};

use crate::assemble::{Source, assemble};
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

/// Converts a saved ipvsadm table to a cluster config.
///
/// # Errors
///
/// Returns the reasons if no virtual service can be converted.
pub fn ipvsadm(text: &str) -> Result<Imported, ImportErrors> {
    if let Some(note) = check_input_format(text) {
        return Err(ImportErrors::one(note));
    }
    let reason = || format!("the input has more than {MAX_LINES} lines");
    limits::ensure(text.lines().count() <= MAX_LINES, MAX_LINES + 1, reason)?;
    let mut table = Table::default();
    let mut lines = text
        .lines()
        .enumerate()
        .map(|(index, line)| (index + 1, line));
    while let Some((number, line)) = lines.next() {
        let mut line = line.to_owned();
        while line.ends_with('\\') {
            line.pop();
            line.extend([" ", lines.next().map(|(_, next)| next).unwrap_or_default()]);
        }
        match commands(&line) {
            Ok(all) => all.iter().for_each(|words| table.take(number, words)),
            Err(what) => table
                .lost
                .push(Note::new(number, format_args!("`{}`: {what}", line.trim()))),
        }
    }
    let Table {
        services,
        general,
        mut lost,
        others,
        ..
    } = table;
    if let Some((line, count)) = others {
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
    let services = services.into_values().collect();
    assemble(Source {
        program: "ipvsadm",
        services,
        general,
        lost,
        ..Source::default()
    })
}

/// If the input is not a plain list of commands, returns a note that explains how to get one.
fn check_input_format(text: &str) -> Option<Note> {
    let lines = || {
        text.lines()
            .enumerate()
            .map(|(index, line)| (index + 1, line.trim()))
    };
    if let Some((line, _)) = lines().find(|(_, line)| line.starts_with("IP Virtual Server version"))
    {
        let what =
            "this is the output of `ipvsadm -L`. Import the output of `ipvsadm-save -n` instead";
        return Some(Note::new(line, what));
    }
    let names = |line: &str| {
        let mut behind = line.split('$').skip(1);
        behind.any(|rest| {
            rest.starts_with(|c: char| c.is_ascii_alphanumeric() || "_{(@*?".contains(c))
        })
    };
    let (line, _) =
        lines().find(|(_, line)| !line.starts_with('#') && (names(line) || line.contains('`')))?;
    let what = "the script uses variables. Run it, and then import the output of `ipvsadm-save -n`";
    Some(Note::new(line, what))
}

#[derive(Default)]
struct Table {
    services: Services,
    /// The skipped virtual services, as named in the file. Their real servers are skipped too.
    refused: HashSet<String>,
    general: GlobalSettings,
    lost: Vec<Note>,
    /// The line of the first command other than ipvsadm, and the number of such commands.
    others: Option<(usize, usize)>,
}

/// The virtual services in file order.
#[derive(Default)]
struct Services {
    all: Vec<Option<VirtualService>>,
    places: HashMap<Target, usize>,
}

impl Services {
    fn get(&mut self, target: Target) -> Option<&mut VirtualService> {
        self.places
            .get(&target)
            .and_then(|place| self.all.get_mut(*place)?.as_mut())
    }

    fn add(&mut self, service: VirtualService) {
        self.places.insert(service.target, self.all.len());
        self.all.push(Some(service));
    }

    fn remove(&mut self, target: Target) {
        if let Some(place) = self.places.remove(&target) {
            self.all[place] = None;
        }
    }

    fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    fn into_values(self) -> impl Iterator<Item = VirtualService> {
        self.all.into_iter().flatten()
    }
}

impl Table {
    /// Executes one command, or adds a note if it is invalid.
    fn take(&mut self, number: usize, words: &[String]) {
        // In scripts, the arguments follow the name `ipvsadm`, which may itself follow a wrapper
        // such as `sudo`.
        let is = |word: &String, name: &str| word.rsplit('/').next() == Some(name);
        let start = words
            .iter()
            .position(|word| is(word, "ipvsadm"))
            .map(|at| at + 1);
        let is_bare = words.first().is_some_and(|word| word.starts_with('-'));
        // A command such as `chkconfig ipvsadm on` mentions ipvsadm without running it.
        let is_named = |at: usize| {
            words
                .get(at)
                .is_some_and(|word| word.starts_with(|c: char| c.is_ascii_alphabetic()))
        };
        let words = match start.filter(|start| !is_named(*start)) {
            Some(start) => &words[start..],
            None if is_bare => words,
            None if words.iter().any(|word| is(word, "ipvsadm-restore")) => {
                let what =
                    "this command reads the table from another file. Import that file instead";
                return self.lost.push(Note::new(number, what));
            }
            None => {
                self.others.get_or_insert((number, 0)).1 += 1;
                return;
            }
        };
        if words.is_empty() {
            return;
        }
        let done = Arguments::parse(words).and_then(|arguments| self.execute(number, &arguments));
        if let Err(what) = done {
            let text = words.join(" ");
            self.lost
                .push(Note::new(number, format_args!("`{text}`: {what}")));
        }
    }

    fn execute(&mut self, number: usize, arguments: &Arguments) -> Result<(), String> {
        let own = ["t", "u", "f", "sctp-service"]
            .iter()
            .find_map(|option| arguments.value(option));
        let own = own.unwrap_or_default().to_owned();
        match arguments.command {
            Command::AddServer
            | Command::EditServer
            | Command::DeleteServer
            | Command::EditService
                if self.refused.contains(&own) =>
            {
                return Ok(());
            }
            Command::AddService => {
                let added = self.add(number, arguments);
                if added.is_err() {
                    self.refused.insert(own);
                }
                return added.map_err(|what| format!("{what}; this virtual service is skipped"));
            }
            Command::EditService => {
                let edited = service(number, arguments)?;
                self.persistence_engine(number, arguments);
                let old = self.known(edited.target)?;
                *old = VirtualService {
                    servers: std::mem::take(&mut old.servers),
                    ..edited
                };
            }
            Command::DeleteService => {
                let target = target(arguments)?;
                self.known(target)?;
                self.services.remove(target);
            }
            Command::Clear => self.services = Services::default(),
            Command::AddServer | Command::EditServer => {
                let (target, server) = (target(arguments)?, server(number, arguments)?);
                if arguments.has("tun-csum") || arguments.has("tun-remcsum") {
                    self.lost.push(Note::new(number, TUNNEL_CHECKSUM_NOTE));
                }
                let servers = &mut self.known(target)?.servers;
                let there = servers.iter().position(|other| same(other, &server));
                match (there, arguments.command) {
                    (Some(_), Command::AddServer) => {
                        return Err("this real server was already added".into());
                    }
                    (None, Command::EditServer) => {
                        return Err("there is no such real server to edit".into());
                    }
                    (Some(there), _) => servers[there] = server,
                    (None, _) => servers.push(server),
                }
            }
            Command::DeleteServer => {
                let (target, server) = (target(arguments)?, server(number, arguments)?);
                let servers = &mut self.known(target)?.servers;
                let there = servers.iter().position(|other| same(other, &server));
                servers.remove(there.ok_or("there is no such real server to delete")?);
            }
            Command::SetTimeouts => {
                let seconds = arguments.words.iter().map(|word| word.parse::<u64>().ok());
                let seconds: Vec<Option<u64>> = seconds.collect();
                let [Some(_), Some(_), Some(_)] = seconds[..] else {
                    return Err(
                        "--set takes three numbers: the tcp, tcpfin and udp timeouts in seconds"
                            .into(),
                    );
                };
                self.general.set_timeouts(
                    number,
                    [seconds[0], seconds[1], seconds[2]],
                    &mut self.lost,
                );
            }
            Command::StartDaemon => {
                let interface = arguments.value("mcast-interface").unwrap_or("eth0");
                self.general
                    .enable_sync(number, interface, arguments.value("syncid"))?;
                let others = ["mcast-group", "mcast-port", "mcast-ttl", "sync-maxlen"];
                for other in others.into_iter().filter(|other| arguments.has(other)) {
                    self.lost.push(Note::new(
                        number,
                        format_args!("`--{other}` is not supported; the kernel's default is used"),
                    ));
                }
            }
            // onemac runs either both sync daemons or neither.
            Command::StopDaemon => self.general.disable_sync(),
            Command::Restore => {
                return Err(
                    "this command reads the table from another file. Import that file instead"
                        .into(),
                );
            }
            Command::Other => {}
        }
        Ok(())
    }

    fn add(&mut self, number: usize, arguments: &Arguments) -> Result<(), String> {
        if arguments.has("sctp-service") {
            return Err("SCTP is not supported".into());
        }
        let service = service(number, arguments)?;
        if let Some(first) = self.services.get(service.target) {
            let first = first.line;
            self.lost.push(Note::new(
                number,
                format_args!("this virtual service is already defined on line {first}"),
            ));
            return Ok(());
        }
        self.persistence_engine(number, arguments);
        self.services.add(service);
        Ok(())
    }

    fn known(&mut self, target: Target) -> Result<&mut VirtualService, String> {
        self.services
            .get(target)
            .ok_or_else(|| "the virtual service has not been added (-A) on an earlier line".into())
    }

    fn persistence_engine(&mut self, number: usize, arguments: &Arguments) {
        if let Some(engine) = arguments.value("pe") {
            let what = format_args!(
                "the persistence engine `{engine}` is not supported; persistence uses the \
                 client's IP address"
            );
            self.lost.push(Note::new(number, what));
        }
    }
}

fn same(one: &RealServer, other: &RealServer) -> bool {
    (one.address, one.port) == (other.address, other.port)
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

fn service(number: usize, arguments: &Arguments) -> Result<VirtualService, String> {
    let target = target(arguments)?;
    let mut service = VirtualService::new(number, target);
    if let Some(name) = arguments.value("s") {
        service.scheduler = scheduler(name)?;
    }
    if arguments.has("o") {
        service.flags.push(flag("ops")?);
    }
    for name in arguments
        .value("b")
        .into_iter()
        .flat_map(|flags| flags.split(','))
    {
        service.flags.push(flag(name)?);
    }
    if arguments.has("p") {
        let seconds = arguments
            .value("p")
            .map_or(Ok(PERSISTENCE_SECONDS), |text| {
                text.parse()
                    .map_err(|_| format!("`{text}` is not a timeout in seconds"))
            })?;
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

fn server(number: usize, arguments: &Arguments) -> Result<RealServer, String> {
    let (address, port) = endpoint(
        arguments
            .value("r")
            .ok_or("the real server is missing: -r")?,
    )?;
    let method = match (arguments.has("m"), arguments.has("i")) {
        (true, false) => Method::Nat,
        (false, true) => Method::Tunnel,
        (true, true) => return Err("-m and -i cannot be combined".into()),
        (false, false) => Method::Direct,
    };
    let number_of = |option: &str, default: u32| match arguments.value(option) {
        Some(text) => text
            .parse()
            .map_err(|_| format!("`{text}` is not a whole number")),
        None => Ok(default),
    };
    let mut server = RealServer::new(number, address, port, method);
    if let Some(kind) = arguments
        .value("tun-type")
        .filter(|_| method == Method::Tunnel)
    {
        server.tunnel = tunnel(kind, arguments.value("tun-port"))?;
    }
    server.weight = number_of("w", 1)?;
    server.u_threshold = number_of("x", 0)?;
    server.l_threshold = number_of("y", 0)?;
    Ok(server)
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
