//! Parses ipvsadm command lines.

/// The operation that a command line performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    AddService,
    EditService,
    DeleteService,
    Clear,
    AddServer,
    EditServer,
    DeleteServer,
    SetTimeouts,
    StartDaemon,
    StopDaemon,
    /// Reads commands from another file.
    Restore,
    /// A command that only affects output or counters.
    Other,
}

const COMMANDS: [(&str, &str, Command); 17] = [
    ("A", "add-service", Command::AddService),
    ("E", "edit-service", Command::EditService),
    ("D", "delete-service", Command::DeleteService),
    ("C", "clear", Command::Clear),
    ("a", "add-server", Command::AddServer),
    ("e", "edit-server", Command::EditServer),
    ("d", "delete-server", Command::DeleteServer),
    ("", "set", Command::SetTimeouts),
    ("", "start-daemon", Command::StartDaemon),
    ("", "stop-daemon", Command::StopDaemon),
    ("R", "restore", Command::Restore),
    ("L", "list", Command::Other),
    ("l", "list", Command::Other),
    ("Z", "zero", Command::Other),
    ("S", "save", Command::Other),
    ("h", "help", Command::Other),
    ("v", "version", Command::Other),
];

/// Whether an option takes a value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Value {
    No,
    Yes,
    /// The next word is the value, unless it is an option.
    Maybe,
}

/// Each option's short name (or its long name if it has none), its long name, and whether it takes
/// a value.
const OPTIONS: [(&str, &str, Value); 41] = [
    ("t", "tcp-service", Value::Yes),
    ("u", "udp-service", Value::Yes),
    ("sctp-service", "sctp-service", Value::Yes),
    ("f", "fwmark-service", Value::Yes),
    ("6", "ipv6", Value::No),
    ("s", "scheduler", Value::Yes),
    ("b", "sched-flags", Value::Yes),
    ("p", "persistent", Value::Maybe),
    ("M", "netmask", Value::Yes),
    ("pe", "pe", Value::Yes),
    ("o", "ops", Value::No),
    ("r", "real-server", Value::Yes),
    ("m", "masquerading", Value::No),
    ("i", "ipip", Value::No),
    ("g", "gatewaying", Value::No),
    ("w", "weight", Value::Yes),
    ("x", "u-threshold", Value::Yes),
    ("y", "l-threshold", Value::Yes),
    ("tun-type", "tun-type", Value::Yes),
    ("tun-port", "tun-port", Value::Yes),
    ("tun-nocsum", "tun-nocsum", Value::No),
    ("tun-csum", "tun-csum", Value::No),
    ("tun-remcsum", "tun-remcsum", Value::No),
    ("mcast-interface", "mcast-interface", Value::Yes),
    ("mcast-group", "mcast-group", Value::Yes),
    ("mcast-port", "mcast-port", Value::Yes),
    ("mcast-ttl", "mcast-ttl", Value::Yes),
    ("sync-maxlen", "sync-maxlen", Value::Yes),
    ("syncid", "syncid", Value::Yes),
    ("n", "numeric", Value::No),
    ("c", "connection", Value::No),
    ("X", "exact", Value::No),
    ("timeout", "timeout", Value::No),
    ("daemon", "daemon", Value::No),
    ("thresholds", "thresholds", Value::No),
    ("persistent-conn", "persistent-conn", Value::No),
    ("tun-info", "tun-info", Value::No),
    ("stats", "stats", Value::No),
    ("rate", "rate", Value::No),
    ("sort", "sort", Value::No),
    ("nosort", "nosort", Value::No),
];

/// A command and its options.
pub(super) struct Arguments {
    pub(super) command: Command,
    /// Positional arguments: either three timeouts or a sync daemon role.
    pub(super) words: Vec<String>,
    options: Vec<(&'static str, Option<String>)>,
}

impl Arguments {
    pub(super) fn parse(words: &[String]) -> Result<Self, String> {
        let mut command = None;
        let (mut options, mut behind) = (Vec::new(), Vec::new());
        let mut words = words.iter().map(String::as_str).peekable();
        while let Some(word) = words.next() {
            if let Some(long) = word.strip_prefix("--") {
                let (name, mut given) = match long.split_once('=') {
                    Some((name, value)) => (name, Some(value)),
                    None => (long, None),
                };
                if let Some((_, _, found)) = COMMANDS.iter().find(|(_, long, _)| *long == name) {
                    set(&mut command, *found)?;
                    while let Some(word) = words.next_if(|word| !word.starts_with('-')) {
                        behind.push(word.to_owned());
                    }
                } else {
                    options.push(option(
                        |(_, long, _)| *long == name,
                        word,
                        &mut given,
                        &mut words,
                    )?);
                }
                continue;
            }
            let Some(mut cluster) = word.strip_prefix('-').filter(|cluster| !cluster.is_empty())
            else {
                return Err(format!(
                    "`{word}` is not an option or the value of an option"
                ));
            };
            // `-at 192.0.2.1:80` is `-a -t 192.0.2.1:80`, and `-w2` is `-w 2`.
            while let Some(letter) = cluster.chars().next() {
                let (name, rest) = cluster.split_at(letter.len_utf8());
                if let Some((_, _, found)) = COMMANDS.iter().find(|(short, _, _)| *short == name) {
                    set(&mut command, *found)?;
                    cluster = rest;
                    continue;
                }
                let mut given = Some(rest).filter(|rest| !rest.is_empty());
                options.push(option(
                    |(short, _, _)| *short == name,
                    word,
                    &mut given,
                    &mut words,
                )?);
                cluster = given.unwrap_or_default();
            }
        }
        match command {
            Some(command) => Ok(Arguments {
                command,
                words: behind,
                options,
            }),
            None => Err("this line has no command, such as -A or -a".into()),
        }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.options.iter().any(|(option, _)| *option == name)
    }

    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.options
            .iter()
            .find(|(option, _)| *option == name)?
            .1
            .as_deref()
    }
}

fn set(command: &mut Option<Command>, found: Command) -> Result<(), String> {
    match command.replace(found) {
        Some(_) => Err("this line has two commands".into()),
        None => Ok(()),
    }
}

/// Looks up an option and consumes its value, which is the attached text in `given` or else the
/// next word. Any text left in `given` is not part of the value.
fn option<'a>(
    is: impl Fn(&&(&'static str, &'static str, Value)) -> bool,
    word: &str,
    given: &mut Option<&'a str>,
    words: &mut std::iter::Peekable<impl Iterator<Item = &'a str>>,
) -> Result<(&'static str, Option<String>), String> {
    let Some((name, _, value)) = OPTIONS.iter().find(is) else {
        return Err(format!("ipvsadm has no option `{word}`"));
    };
    let value = match value {
        Value::No => None,
        Value::Yes => Some(
            given
                .take()
                .or_else(|| words.next())
                .ok_or_else(|| format!("the value of `{word}` is missing"))?,
        ),
        Value::Maybe => given
            .take()
            .or_else(|| words.next_if(|word| !word.starts_with('-'))),
    };
    Ok((name, value.map(str::to_owned)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The commands and options of ipvsadm(8), version 1.31.
    const MANUAL: &str = "-A --add-service -E --edit-service -D --delete-service -C --clear -R --restore -S --save \
         -a --add-server -e --edit-server -d --delete-server -L -l --list -Z --zero --set \
         --start-daemon --stop-daemon -h --help -v --version -t --tcp-service -u --udp-service \
         --sctp-service -f --fwmark-service -s --scheduler -p --persistent -M --netmask --pe -b \
         --sched-flags -r --real-server -g --gatewaying -i --ipip -m --masquerading --tun-type \
         --tun-port --tun-nocsum --tun-csum --tun-remcsum -w --weight -x --u-threshold -y \
         --l-threshold -c --connection --timeout --daemon --stats --rate --thresholds \
         --persistent-conn --tun-info --sort --nosort -n --numeric -X --exact -6 --ipv6 -o --ops \
         --syncid --sync-maxlen --mcast-interface --mcast-group --mcast-port --mcast-ttl";

    #[test]
    fn option_tables_match_the_manual() {
        let manual: Vec<&str> = MANUAL.split_whitespace().collect();
        let commands = COMMANDS.iter().map(|(short, long, _)| (*short, *long));
        let tables = commands.chain(OPTIONS.iter().map(|(short, long, _)| (*short, *long)));
        let names = |(short, long): (&'static str, &'static str)| {
            let short = Some(format!("-{short}")).filter(|short| short.len() == 2);
            short.into_iter().chain([format!("--{long}")])
        };
        let known: Vec<String> = tables.flat_map(names).collect();
        for name in &manual {
            assert!(
                known.iter().any(|known| known == name),
                "{name} is in no table"
            );
        }
        for name in &known {
            assert!(
                manual.contains(&name.as_str()),
                "{name} is not in the manual"
            );
        }
    }
}
