//! Imports keepalived.conf: virtual servers become services, and the addresses of VRRP instances
//! become VIPs.
//!
//! A [`Reader`] reads the configuration as one node sees it, and `cluster` combines the nodes.
//! `keywords` lists how every keyword is treated. As in keepalived, an invalid value is skipped;
//! here it also gets a note.

mod addresses;
mod check;
mod cluster;
mod command;
mod election;
mod expand;
mod failback;
mod gateway;
mod hooked_servers;
mod keywords;
mod link;
mod mail;
mod nodes;
mod notify;
mod own_address;
mod process;
mod real_servers;
mod routes;
mod syntax;
mod tracking;
mod user;
mod virtual_server;
mod vrrp;

use std::collections::{HashMap, HashSet};
use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{ClientCertificate, Link};

use crate::assemble::{Source, StartupDelay, assemble};
use crate::limits::{self, MAX_INSTANCES, Usage};
use crate::notes::{ImportErrors, Note};
use crate::scripts::FindFile;
use crate::{GivenHost, Imported};
use command::NodeFiles;
use keywords::Handling;
use nodes::Node;
use syntax::Statement;

/// keepalived counts its startup delay in 32 bits of microseconds.
const MAX_STARTUP_DELAY_SECONDS: f64 = 4294.0;

/// One node's keepalived.conf, or a file that several nodes share through `@HOST` lines.
#[derive(Clone, Copy, Debug)]
pub struct ConfigFile<'a> {
    /// The host name to use for the node, if one is known.
    pub name: Option<&'a str>,
    /// The contents, with included files already inserted.
    pub text: &'a str,
    /// The absolute path of a copy of the node's `/etc/keepalived`, from which its scripts are
    /// read.
    pub directory: Option<&'a str>,
}

/// The machine on which the import runs, which may be one of the nodes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Machine<'a> {
    /// Its hostname.
    pub name: &'a str,
    /// Its addresses, which include the VIPs while it is the master.
    pub addresses: &'a [IpAddr],
}

/// Information from the operator that keepalived.conf does not contain.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options<'a> {
    /// Import only the VIPs on this interface, identified by its name on the first node.
    pub interface: Option<&'a str>,
    /// Whether the VIPs are the clients' default gateway.
    pub router: Option<bool>,
    /// The link mode. By default, relay mode is chosen where it is safe.
    pub link: Option<Link>,
    /// The hosts' own addresses, which the files lack if VRRP uses multicast.
    pub hosts: &'a [GivenHost],
    /// This machine.
    pub machine: Machine<'a>,
    /// Gives access to the scripts on this machine. Without it, they are not examined.
    pub find_file: Option<FindFile>,
}

/// Imports a single `keepalived.conf`.
///
/// # Errors
///
/// Returns the reasons if nothing in the file can be converted.
pub fn keepalived(text: &str) -> Result<Imported, ImportErrors> {
    let file = ConfigFile {
        name: None,
        text,
        directory: None,
    };
    keepalived_cluster(&[file], Options::default())
}

/// Imports the files of a cluster's nodes together. Line numbers in notes continue from one file to
/// the next.
///
/// # Errors
///
/// Returns an error if nothing in the files can be converted, or if no VIP is on the chosen
/// interface.
pub fn keepalived_cluster(
    files: &[ConfigFile<'_>],
    options: Options<'_>,
) -> Result<Imported, ImportErrors> {
    let mut lines = files.iter().flat_map(|file| file.text.lines());
    if let Some(line) = lines.position(has_template_syntax) {
        let what = "this is a template with unresolved variables. Import the rendered file from a \
                    node instead";
        return Err(ImportErrors::one(Note::new(line + 1, what)));
    }

    let nodes = nodes::read(files, options.find_file)?;
    let mut source = cluster::combine(nodes, options)?;
    if source.services.is_empty() && source.vips.is_empty() {
        source.lost.push(Note::general(
            "the file contains no virtual_server or virtual_ipaddress that can be imported",
        ));
        return Err(ImportErrors(source.lost));
    }

    assemble(source)
}

/// Reads a file as keepalived does on `host`. `offset` is added to its line numbers, which continue
/// from one file to the next. `usage` counts towards the size limits of the whole import.
/// `files` looks up other files of the node, such as its scripts.
fn read_node(
    text: &str,
    offset: usize,
    host: Option<&str>,
    files: Option<NodeFiles<'_>>,
    usage: &mut Usage,
) -> Result<Node, ImportErrors> {
    let mut lost = Vec::new();
    let lines = expand::expand(text, offset, host, &mut lost, usage)?;
    let file = Statement {
        block: syntax::parse(lines, &mut lost)?,
        ..Statement::default()
    };

    ensure_instance_limit(&file)?;

    let mut reader = Reader::new(&file, files, usage, lost);
    // Global settings are read first, wherever they are in the file.
    for block in file.all("global_defs") {
        reader.read_global_defs(block, &file);
    }
    for block in file.all("SSL") {
        reader.read_ssl(block);
    }

    reader.report_keywords(&["top"], &file);
    reader.report_mail(&file);
    reader.source.notify_down_stops_keepalived = reader.notify_down_stops_keepalived(&file);

    for statement in &file.block {
        match statement.keyword() {
            "vrrp_instance" => reader.read_vrrp_instance(statement),
            "vrrp_sync_group" => reader.report_keywords(&["vrrp_sync_group"], statement),
            "virtual_server" => reader.read_virtual_server(statement),
            _ => {}
        }
        reader.usage.check_servers(statement.line)?;
    }

    Ok(Node {
        name: host.map(str::to_owned),
        is_named_after_file: false,
        source: reader.source,
        instances: reader.instances,
    })
}

fn ensure_instance_limit(file: &Statement) -> Result<(), ImportErrors> {
    let excess = file
        .all("vrrp_instance")
        .nth(MAX_INSTANCES)
        .map(|instance| instance.line);
    limits::ensure(excess.is_none(), excess.unwrap_or_default(), || {
        format!("a node has more than {MAX_INSTANCES} VRRP instances")
    })
}

/// Indexes the top-level blocks of one kind. keepalived uses the first block with a given name.
fn blocks_by_name<'a>(file: &'a Statement, keyword: &'a str) -> HashMap<&'a str, &'a Statement> {
    let mut blocks = HashMap::new();
    for block in file.all(keyword) {
        if let Some(name) = block.value() {
            blocks.entry(name).or_insert(block);
        }
    }
    blocks
}

/// Whether a line contains a Jinja, ERB, Go or shell template placeholder or directive.
fn has_template_syntax(line: &str) -> bool {
    let mut line = line
        .trim_start()
        .split(" #")
        .next()
        .unwrap_or_default()
        .to_owned();

    // Commands may contain their own format strings, as in `docker inspect -f {{.State.Running}}`.
    if ["script", "misc_path", "notify"]
        .iter()
        .any(|keyword| line.starts_with(keyword))
    {
        line = line.replace("{{.", "").replace("{{ .", "");
    }

    let is_comment = line.starts_with(['#', '!']);
    let has_delimiter = ["{{", "{%", "<%"].iter().any(|mark| line.contains(mark));
    !is_comment && (has_delimiter || has_default(&line))
}

/// Whether a line contains `${NAME:-DEFAULT}`.
fn has_default(line: &str) -> bool {
    let mut names = line
        .split("${")
        .skip(1)
        .filter_map(|rest| rest.split('}').next());
    names.any(|name| name.contains(":-"))
}

/// The state needed to read one node's configuration.
struct Reader<'a> {
    source: Source,
    /// Groups of virtual servers, by name.
    groups: HashMap<&'a str, &'a Statement>,
    scripts: HashMap<&'a str, &'a Statement>,
    processes: HashMap<&'a str, &'a Statement>,
    files: Option<NodeFiles<'a>>,
    /// The commands whose findings have been reported.
    examined: HashSet<Vec<String>>,
    /// Whether a script has been reported as needing the drop-in. One note is enough.
    needs_drop_in: bool,
    usage: &'a mut Usage,
    /// The lines of the blocks that several instances may refer to, and whose keywords have been
    /// reported.
    reported_blocks: HashSet<usize>,
    sync_groups: Vec<&'a Statement>,
    /// The `vrrp_instance` blocks, by name.
    instance_blocks: HashMap<&'a str, &'a Statement>,
    instances: Vec<vrrp::Instance>,
    has_virtual_servers: bool,
    /// Whether instances are in strict mode by default.
    is_strict: bool,
    /// Whether keepalived may install firewall rules to enforce strict mode.
    has_firewall_rules: bool,
    /// Default VRRP version.
    version: Option<String>,
    /// The default number of missed advertisements after which a backup takes over.
    down_timer_adverts: Option<String>,
    /// The default interface for instances.
    interface: Option<String>,
    /// The default user for scripts.
    script_user: Option<user::RunAs>,
    /// The line that gives scripts the supplementary groups of their users.
    supplementary_groups_line: Option<usize>,
    /// The certificate that SSL_GET presents.
    client_certificate: Option<ClientCertificate>,
}

impl<'a> Reader<'a> {
    fn new(
        file: &'a Statement,
        files: Option<NodeFiles<'a>>,
        usage: &'a mut Usage,
        lost: Vec<Note>,
    ) -> Self {
        Reader {
            source: Source {
                program: "keepalived",
                lost,
                ..Source::default()
            },
            groups: blocks_by_name(file, "virtual_server_group"),
            scripts: blocks_by_name(file, "vrrp_script"),
            processes: blocks_by_name(file, "vrrp_track_process"),
            files,
            examined: HashSet::new(),
            needs_drop_in: false,
            usage,
            reported_blocks: HashSet::new(),
            sync_groups: file.all("vrrp_sync_group").collect(),
            instance_blocks: blocks_by_name(file, "vrrp_instance"),
            instances: Vec::new(),
            has_virtual_servers: !blocks_by_name(file, "virtual_server").is_empty(),
            is_strict: false,
            has_firewall_rules: true,
            version: None,
            down_timer_adverts: None,
            interface: None,
            script_user: None,
            supplementary_groups_line: None,
            client_certificate: None,
        }
    }

    fn report_unsupported(&mut self, statement: &Statement, what: impl Display) {
        self.source.lost.push(Note::new(statement.line, what));
    }

    /// Adds a note for the operator to review, unless the same note has already been added.
    fn add_review_note_once(&mut self, note: Note) {
        self.source.add_review_note_once(note);
    }

    /// Notes a setting that has no effect under keepalived either, although its author probably
    /// expected one.
    fn report_ignored(&mut self, statement: &Statement, what: impl Display) {
        self.source.to_review.push(Note::new(statement.line, what));
    }

    /// Returns the parsed value, or adds a note and returns `None` if it is invalid.
    fn read<T>(&mut self, statement: &Statement, value: Result<T, String>) -> Option<T> {
        match value {
            Ok(value) => Some(value),
            Err(what) => {
                self.report_unsupported(statement, what);
                None
            }
        }
    }

    /// Reads a block's integer setting. Returns `None` if it is absent or, with a note, invalid.
    fn read_number<T: TryFrom<u64>>(&mut self, block: &Statement, keyword: &str) -> Option<T> {
        let statement = block.get(keyword)?;
        self.read(statement, number(statement.value(), keyword))
    }

    /// Reports an invalid number of seconds, and returns the default that replaces it.
    fn fall_back_to_seconds(&mut self, statement: &Statement, default: f64) -> f64 {
        let what = format!(
            "`{}`: expected a number of seconds; {default} s is used instead",
            statement.words.join(" ")
        );
        self.report_unsupported(statement, what);
        default
    }

    /// Adds notes for the statements in a block that onemac has no equivalent for. `kinds` names
    /// the keyword groups that are valid in the block.
    fn report_keywords(&mut self, kinds: &[&str], block: &Statement) {
        for statement in &block.block {
            let keyword = statement.keyword();
            if syntax::is_include(keyword) {
                let file = statement.value().unwrap_or_default();
                let what = format_args!(
                    "cannot read the included file {file}. Copy it to this machine, or paste its \
                     contents here"
                );
                self.report_unsupported(statement, what);
                continue;
            }

            match keywords::find(kinds, keyword) {
                // The value is left out, because it could be a misplaced password.
                None => self.report_ignored(
                    statement,
                    format_args!(
                        "`{keyword}`: unknown keyword in this block; keepalived ignores it too"
                    ),
                ),
                Some(Handling::Unsupported(instead)) if !is_off(statement) => {
                    self.report_unsupported(
                        statement,
                        format_args!("`{}`: {instead}", statement.words.join(" ")),
                    );
                }
                Some(Handling::Replaced(instead)) if !is_off(statement) => {
                    self.report_replaced(statement, instead);
                }
                Some(_) => {}
            }

            self.report_extra_words(statement);
        }
    }

    /// Notes what onemac does in place of a setting. Related settings share one note.
    fn report_replaced(&mut self, statement: &Statement, instead: &str) {
        let setting = format!("`{}`", statement.words.join(" "));
        let notes = &mut self.source.to_review;
        let Some(note) = notes.iter_mut().find(|note| note.what.ends_with(instead)) else {
            notes.push(Note::new(statement.line, format!("{setting}: {instead}")));
            return;
        };

        // Each keyword is named once, however many instances have it.
        let keyword = statement.keyword();
        let mut words = note.what.split(['`', ' ']);
        if !words.any(|word| word == keyword) {
            note.what.insert_str(0, &format!("{setting}, "));
        }
    }

    /// Adds a note about extra words after a setting's value. keepalived ignores them, but the
    /// author probably expected them to have an effect.
    fn report_extra_words(&mut self, statement: &Statement) {
        const SETTINGS: &str = "delay_loop lb_algo lvs_sched persistence_timeout \
                                persistence_granularity protocol quorum hysteresis weight \
                                uthreshold lthreshold retry nb_get_retry delay_before_retry \
                                connect_timeout connect_port connect_ip virtualhost path digest \
                                misc_timeout interface state priority virtual_router_id \
                                advert_int preempt_delay unicast_src_ip interval timeout rise fall";
        const LISTS: &str = "virtual_ipaddress virtual_ipaddress_excluded unicast_peer \
                             track_script track_interface track_process group";

        let keyword = statement.keyword();
        let is_list = LISTS.split(' ').any(|known| known == keyword);
        let is_setting = SETTINGS.split(' ').any(|known| known == keyword);
        let is_command = matches!(keyword, "script" | "misc_path");

        // The line of a list has only its keyword, while other keywords are followed by one value.
        let expected_words = if is_list { 1 } else { 2 };
        let Some(extra) = statement
            .words
            .get(expected_words..)
            .filter(|extra| !extra.is_empty())
        else {
            return;
        };

        let what = match keyword {
            "weight" if matches!(extra, [word] if word.ends_with("reverse")) => return,
            _ if is_command => {
                "keepalived ignores unquoted arguments. Put the whole command in quotes"
            }
            _ if is_list => "keepalived expects the entries of a list in braces, one per line",
            _ if is_setting => {
                "keepalived reads only one setting per line. Move it to a line of its own"
            }
            _ => return,
        };

        let what = format!("`{}` is ignored: {what}", extra.join(" "));
        if is_setting || is_command {
            self.report_ignored(statement, what);
        } else {
            self.report_unsupported(statement, what);
        }
    }

    fn read_global_defs(&mut self, block: &Statement, file: &Statement) {
        self.report_keywords(&["global_defs"], block);

        for statement in &block.block {
            match statement.keyword() {
                "vrrp_strict" => self.is_strict = !is_off(statement),
                // `vrrp_iptables` without a chain turns the rules off.
                "vrrp_iptables" => self.has_firewall_rules = statement.value().is_some(),
                "vrrp_version" => self.version = statement.value().map(str::to_owned),
                "vrrp_down_timer_adverts" => {
                    self.down_timer_adverts = statement.value().map(str::to_owned);
                }
                "default_interface" => self.interface = statement.value().map(str::to_owned),
                "script_user" => self.script_user = user::RunAs::read(statement, 1),
                "set_supplementary_groups" => self.supplementary_groups_line = Some(statement.line),
                // With this keyword, keepalived does not run commands as root by default.
                "enable_script_security" if self.script_user.is_none() => {
                    self.script_user = Some(user::RunAs::user(user::SCRIPT_USER));
                }
                "lvs_sync_daemon" if self.has_virtual_servers => {
                    if let Err(what) = self.read_sync_daemon(statement, file) {
                        self.report_unsupported(statement, what);
                    }
                }
                "lvs_timeouts" => self.read_lvs_timeouts(statement),
                "vrrp_startup_delay" | "vrrp_delay_after_boot" => {
                    self.read_startup_delay(statement);
                }
                _ => {}
            }
        }
    }

    fn read_startup_delay(&mut self, statement: &Statement) {
        let text = statement.words.join(" ");
        let Some(seconds @ 0.0..=MAX_STARTUP_DELAY_SECONDS) = statement.seconds() else {
            let what = format_args!("`{text}`: expected a number of seconds; it is skipped");
            self.report_unsupported(statement, what);
            return;
        };

        if seconds > 0.0 {
            self.source.startup_delays.push(StartupDelay {
                line: statement.line,
                text,
                duration: round_to_millis(seconds),
            });
        }
    }

    fn read_lvs_timeouts(&mut self, statement: &Statement) {
        let seconds = ["tcp", "tcpfin", "udp"].map(|name| {
            let text = word_after(statement, name)?;
            self.read(statement, number(Some(text), name))
        });

        let Source { globals, lost, .. } = &mut self.source;
        globals.set_timeouts(statement.line, seconds, lost);
    }

    /// Reads `lvs_sync_daemon INTERFACE [[inst] INSTANCE] [id ID] …`. The ID defaults to that of
    /// the VRRP instance.
    fn read_sync_daemon(&mut self, statement: &Statement, file: &Statement) -> Result<(), String> {
        const OPTIONS: [&str; 4] = ["maxlen", "port", "ttl", "group"];

        let interface = statement
            .value()
            .ok_or("`lvs_sync_daemon` needs an interface")?;

        for option in OPTIONS {
            if word_after(statement, option).is_some() {
                let what = format_args!(
                    "the `{option}` option of `lvs_sync_daemon` is not supported; the kernel's \
                     default is used"
                );
                self.report_unsupported(statement, what);
            }
        }

        let instance_name = word_after(statement, "inst").or(statement.word(2));
        let instance = file
            .all("vrrp_instance")
            .find(|block| block.value() == instance_name);
        let router_id = instance.and_then(|block| block.value_of("virtual_router_id"));
        let id = word_after(statement, "id").or(router_id);
        self.source
            .globals
            .enable_sync(statement.line, interface, id)
    }
}

/// Returns the word that follows `name` in a statement.
fn word_after<'a>(statement: &'a Statement, name: &str) -> Option<&'a str> {
    let index = statement
        .words
        .iter()
        .skip(1)
        .position(|word| word == name)?;
    statement.word(index + 2)
}

/// Parses an integer that must fit in `T`.
fn number<T: TryFrom<u64>>(text: Option<&str>, keyword: &str) -> Result<T, String> {
    let text = text.ok_or_else(|| format!("`{keyword}` needs a value"))?;
    let number = text
        .parse::<u64>()
        .ok()
        .and_then(|number| T::try_from(number).ok());
    number.ok_or_else(|| {
        format!("`{keyword}`: `{text}` is not a whole number in the allowed range and is skipped")
    })
}

fn round_to_millis(seconds: f64) -> Duration {
    Duration::from_millis((seconds * 1000.0).round() as u64)
}

/// Whether a boolean setting is off. As in keepalived, a setting without a value is on.
fn is_off(statement: &Statement) -> bool {
    matches!(statement.value(), Some("off" | "false" | "no" | "0"))
}
