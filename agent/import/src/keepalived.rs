//! The configuration of keepalived: its virtual servers become services, the addresses of its VRRP instances the shared
//! ones. VRRP's own settings (router ids, passwords) have no counterpart, because onemac has no master.
//!
//! `keywords` lists every keyword with its treatment; the other modules read those with a counterpart. As in keepalived, a
//! value that cannot be read is left out, here with a note.

mod addresses;
mod check;
mod command;
mod expand;
mod keywords;
mod syntax;
mod virtual_server;
mod vrrp;

use std::collections::HashMap;
use std::fmt::Display;

use crate::Imported;
use crate::assemble::{Source, assemble};
use crate::notes::{Faults, Note};
use keywords::Use;
use syntax::Statement;

/// Makes a cluster definition of `keepalived.conf`.
///
/// # Errors
///
/// If nothing in the file can be converted, with the reasons.
pub fn keepalived(text: &str) -> Result<Imported, Faults> {
    keepalived_on(text, None)
}

/// Like [`keepalived`], for the addresses on one device alone, if one is named.
///
/// # Errors
///
/// Also if no address is on that device.
pub fn keepalived_on(text: &str, device: Option<&str>) -> Result<Imported, Faults> {
    if let Some(line) = text.lines().position(is_of_template) {
        let what =
            "this is a template, without its values: import the file that it makes, as a director has it";
        return Err(Faults(vec![Note::new(line + 1, what)]));
    }
    let mut lost = Vec::new();
    let statements = syntax::parse(text, &mut lost);
    let named = |keyword: &'static str| {
        let all = statements.iter().filter(move |statement| statement.keyword() == keyword);
        all.filter_map(|statement| Some((statement.value()?, statement))).collect::<HashMap<_, _>>()
    };
    let mut reader = Reader {
        source: Source { program: "keepalived", lost, ..Source::default() },
        groups: named("virtual_server_group"),
        scripts: named("vrrp_script"),
        sync_groups: statements.iter().filter(|statement| statement.keyword() == "vrrp_sync_group").collect(),
        members: named("vrrp_instance"),
        instances: Vec::new(),
        master_priority: vrrp::master_priority(&statements),
        is_strict: false,
        interface: None,
        script_user: None,
    };
    // Global settings are read first, wherever they are in the file.
    for statement in statements.iter().filter(|statement| statement.keyword() == "global_defs") {
        reader.global(statement, &statements);
    }
    reader.review(&["top"], &Statement { block: statements.clone(), ..Statement::default() });
    for statement in &statements {
        match statement.keyword() {
            "vrrp_instance" => reader.vrrp_instance(statement),
            "vrrp_sync_group" => reader.review(&["vrrp_sync_group"], statement),
            "virtual_server" => reader.virtual_server(statement),
            _ => {}
        }
    }
    reader.finish(device)?;
    let Reader { mut source, .. } = reader;
    if source.services.is_empty() && source.vips.is_empty() {
        source.lost.push(Note::general(
            "there is neither a virtual_server nor a virtual_ipaddress in this file that could be carried over",
        ));
        return Err(Faults(source.lost));
    }
    assemble(source)
}

/// Whether a line has a placeholder or an instruction of Jinja, ERB, Go or shell templates.
fn is_of_template(line: &str) -> bool {
    let mut line = line.trim_start().split(" #").next().unwrap_or_default().to_owned();
    // Commands have formats of their own, as in `docker inspect -f {{.State.Running}}`.
    if ["script", "misc_path", "notify"].iter().any(|keyword| line.starts_with(keyword)) {
        line = line.replace("{{.", "").replace("{{ .", "");
    }
    !line.starts_with(['#', '!'])
        && (["{{", "{%", "<%"].iter().any(|mark| line.contains(mark)) || has_default(&line))
}

/// Whether a line has a `${NAME:-DEFAULT}`.
fn has_default(line: &str) -> bool {
    let mut names = line.split("${").skip(1).filter_map(|rest| rest.split('}').next());
    names.any(|name| name.contains(":-"))
}

/// State of the reader.
struct Reader<'a> {
    source: Source,
    /// Groups of virtual servers, by name.
    groups: HashMap<&'a str, &'a Statement>,
    scripts: HashMap<&'a str, &'a Statement>,
    sync_groups: Vec<&'a Statement>,
    /// Blocks of the VRRP instances, by name.
    members: HashMap<&'a str, &'a Statement>,
    instances: Vec<vrrp::Instance>,
    /// Highest priority of the instances that begin as master.
    master_priority: u8,
    /// Whether instances keep to the RFC by default, and keepalived writes firewall rules for that.
    is_strict: bool,
    /// Default device of addresses.
    interface: Option<String>,
    /// Default user of commands.
    script_user: Option<String>,
}

impl Reader<'_> {
    fn lost(&mut self, statement: &Statement, what: impl Display) {
        self.source.lost.push(Note::new(statement.line, what));
    }

    /// Asks the operator, at the first place only.
    fn ask_once(&mut self, note: Note) {
        if !self.source.asked.iter().any(|asked| asked.what == note.what) {
            self.source.asked.push(note);
        }
    }

    /// Asks for a shorter timeout if it delays the tries of a check. Both times are in seconds.
    fn ask_for_interval(&mut self, check: &Statement, interval: f64, timeout: f64) {
        if timeout > interval {
            let what = format_args!(
                "`interval`: tries come every {timeout} s instead of {interval} s, since a `timeout` must fit between them; lower both to \
                 find failures as soon as before"
            );
            self.ask_once(Note::new(check.line, what));
        }
    }

    /// The value; a wrong one is left out, with a note.
    fn read<T>(&mut self, statement: &Statement, value: Result<T, String>) -> Option<T> {
        value.map_err(|what| self.lost(statement, what)).ok()
    }

    /// Adds notes on the parts of a block without a counterpart. `kinds` names the groups of keywords that it may have.
    fn review(&mut self, kinds: &[&str], block: &Statement) {
        for statement in &block.block {
            let keyword = statement.keyword();
            if syntax::is_include(keyword) {
                let file = statement.value().unwrap_or_default();
                let what =
                    format_args!("the file {file} is not there: write its text here instead of this line");
                self.lost(statement, what);
                continue;
            }
            match keywords::find(kinds, keyword) {
                None => self.lost(
                    statement,
                    format_args!(
                        "`{}`: keepalived knows no such keyword here and ignores it",
                        statement.words.join(" ")
                    ),
                ),
                Some(Use::Told(instead)) if !is_off(statement) => {
                    self.lost(statement, format_args!("`{}`: {instead}", statement.words.join(" ")));
                }
                Some(Use::Read | Use::Told(_) | Use::Nothing) => {}
            }
            self.only_here(kinds, statement);
            self.one_value(statement);
        }
    }

    /// Adds a note on a setting for one host only, if that makes a difference.
    fn only_here(&mut self, kinds: &[&str], statement: &Statement) {
        let of_hosts = ["interface", "state", "priority", "unicast_src_ip", "mcast_src_ip", "unicast_peer"];
        let is_read = keywords::find(kinds, statement.keyword()) == Some(Use::Read);
        if let Some(host) =
            statement.only_on.as_ref().filter(|_| is_read && !of_hosts.contains(&statement.keyword()))
        {
            let what = format!(
                "`{}` for the host {host} only: all hosts have the same definition",
                statement.words.join(" ")
            );
            self.lost(statement, what);
        }
    }

    /// Adds a note on words behind a setting's value: keepalived ignores them, but the author meant something.
    fn one_value(&mut self, statement: &Statement) {
        const SETTINGS: &str = "delay_loop lb_algo lvs_sched persistence_timeout persistence_granularity protocol quorum \
                                hysteresis weight uthreshold lthreshold retry nb_get_retry delay_before_retry connect_timeout \
                                connect_port connect_ip virtualhost path digest misc_timeout interface state priority \
                                virtual_router_id advert_int preempt_delay unicast_src_ip interval timeout rise fall";
        const LISTS: &str =
            "virtual_ipaddress virtual_ipaddress_excluded unicast_peer track_script track_interface group";
        let keyword = statement.keyword();
        let is_in = |list: &str| list.split(' ').any(|known| known == keyword);
        let first = if is_in(LISTS) { 1 } else { 2 };
        let Some(rest) = statement.words.get(first..).filter(|rest| !rest.is_empty()) else { return };
        let what = match keyword {
            "weight" if matches!(rest, [word] if word.ends_with("reverse")) => return,
            "user" | "script_user" if rest[0].trim_start_matches(':') != statement.words[1] => {
                "a command runs with its user's own group: make that one suffice"
            }
            "script" | "misc_path" => {
                "keepalived ignores what follows the program: write the whole command in quotes"
            }
            _ if is_in(LISTS) => {
                "keepalived reads the entries of a list in braces, one a line: write them there"
            }
            _ if is_in(SETTINGS) => "keepalived reads one setting a line: write it on its own",
            _ => return,
        };
        self.lost(statement, format_args!("`{}`: {what}", rest.join(" ")));
    }

    fn global(&mut self, block: &Statement, all: &[Statement]) {
        self.review(&["global_defs"], block);
        for statement in &block.block {
            match statement.keyword() {
                // `vrrp_iptables` without a chain turns the rules off.
                "vrrp_strict" => {
                    self.is_strict = block.get("vrrp_iptables").is_none_or(|rules| rules.value().is_some());
                }
                "default_interface" => self.interface = statement.value().map(str::to_owned),
                "script_user" => self.script_user = statement.value().map(str::to_owned),
                // With this keyword, keepalived does not run commands as root by default.
                "enable_script_security" if self.script_user.is_none() => {
                    self.script_user = Some("keepalived_script".into());
                }
                "lvs_sync_daemon" => {
                    let read = self.synchronise(statement, all);
                    self.read(statement, read);
                }
                "lvs_timeouts" => {
                    let seconds = ["tcp", "tcpfin", "udp"].map(|name| {
                        let value = behind(statement, name).map(|text| number(Some(text), name)).transpose();
                        self.read(statement, value).flatten()
                    });
                    let Source { general, lost, .. } = &mut self.source;
                    general.time_out(statement.line, seconds, lost);
                }
                _ => {}
            }
        }
    }

    /// The user of a command: the one behind its keyword, else the default of the file.
    fn user(&mut self, own: Option<&Statement>) -> String {
        if let Some(user) = own.and_then(Statement::value).or(self.script_user.as_deref()) {
            return user.to_owned();
        }
        let what = "`user: root`: keepalived runs commands as the user keepalived_script where there is one, else as root; \
                    write which";
        self.ask_once(Note::general(what));
        "root".to_owned()
    }

    /// Reads `lvs_sync_daemon INTERFACE [[inst] INSTANCE] [id ID] …`. The default id is that of the VRRP instance.
    fn synchronise(&mut self, statement: &Statement, all: &[Statement]) -> Result<(), String> {
        const OPTIONS: [&str; 4] = ["maxlen", "port", "ttl", "group"];
        let interface = statement.value().ok_or("the device of `lvs_sync_daemon` is missing")?;
        for option in OPTIONS.into_iter().filter(|option| behind(statement, option).is_some()) {
            let what = format_args!("`{option}` of the synchronisation: the kernel's own value holds");
            self.lost(statement, what);
        }
        let instance = behind(statement, "inst").or(statement.word(2));
        let is_it = |other: &&Statement| other.keyword() == "vrrp_instance" && other.value() == instance;
        let of_instance =
            all.iter().find(is_it).and_then(|instance| instance.get("virtual_router_id")?.value());
        let id = behind(statement, "id").or(of_instance);
        self.source.general.synchronise(statement.line, interface, id)
    }
}

/// The word behind a name in a statement.
fn behind<'a>(statement: &'a Statement, name: &str) -> Option<&'a str> {
    let at = statement.words.iter().skip(1).position(|word| word == name)?;
    statement.word(at + 2)
}

/// A whole number within bounds.
fn number<T: TryFrom<u64>>(text: Option<&str>, keyword: &str) -> Result<T, String> {
    let text = text.ok_or_else(|| format!("the value of `{keyword}` is missing"))?;
    let number = text.parse::<u64>().ok().and_then(|number| T::try_from(number).ok());
    number.ok_or_else(|| {
        format!("`{keyword}` is `{text}`, which is no whole number, or too large: it is left out")
    })
}

/// Whether a switch is off; one without a value is on, as in keepalived.
fn is_off(statement: &Statement) -> bool {
    matches!(statement.value(), Some("off" | "false" | "no" | "0"))
}
