//! Parses ipvsadm command lines.

use std::iter::Peekable;
use std::slice;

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
        let mut parser = Parser {
            remaining: words.iter().peekable(),
            command: None,
            positional: Vec::new(),
            options: Vec::new(),
        };
        while let Some(word) = parser.remaining.next() {
            if let Some(long) = word.strip_prefix("--") {
                parser.long_option(word, long)?;
            } else if let Some(letters) = word.strip_prefix('-')
                && !letters.is_empty()
            {
                parser.short_options(word, letters)?;
            } else {
                return Err(format!(
                    "`{word}` is not an option or the value of an option"
                ));
            }
        }

        let command = parser
            .command
            .ok_or("this line has no command, such as -A or -a")?;
        Ok(Arguments {
            command,
            words: parser.positional,
            options: parser.options,
        })
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.options.iter().any(|(option, _)| *option == name)
    }

    pub(super) fn value(&self, name: &str) -> Option<&str> {
        let (_, value) = self.options.iter().find(|(option, _)| *option == name)?;
        value.as_deref()
    }
}

/// A partly parsed command line. In the methods, `word` is the whole argument, for error messages.
struct Parser<'a> {
    remaining: Peekable<slice::Iter<'a, String>>,
    command: Option<Command>,
    positional: Vec<String>,
    options: Vec<(&'static str, Option<String>)>,
}

impl<'a> Parser<'a> {
    fn long_option(&mut self, word: &str, long: &'a str) -> Result<(), String> {
        let (name, attached) = match long.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (long, None),
        };

        if let Some((_, _, found)) = COMMANDS.iter().find(|(_, long, _)| *long == name) {
            self.set_command(*found)?;
            while let Some(value) = self.next_unless_option() {
                self.positional.push(value.to_owned());
            }
            return Ok(());
        }

        let option = OPTIONS.iter().find(|(_, long, _)| *long == name);
        let &(name, _, takes_value) = option.ok_or_else(|| unknown_option(word))?;
        self.add_option(word, name, takes_value, attached)
    }

    /// `-at 192.0.2.1:80` is `-a -t 192.0.2.1:80`, and `-w2` is `-w 2`.
    fn short_options(&mut self, word: &str, mut letters: &'a str) -> Result<(), String> {
        while let Some(letter) = letters.chars().next() {
            let (name, rest) = letters.split_at(letter.len_utf8());
            letters = rest;
            if let Some((_, _, found)) = COMMANDS.iter().find(|(short, _, _)| *short == name) {
                self.set_command(*found)?;
                continue;
            }

            let option = OPTIONS.iter().find(|(short, _, _)| *short == name);
            let &(name, _, takes_value) = option.ok_or_else(|| unknown_option(word))?;
            let attached = (!rest.is_empty()).then_some(rest);
            self.add_option(word, name, takes_value, attached)?;
            if takes_value != Value::No {
                break;
            }
        }
        Ok(())
    }

    fn set_command(&mut self, command: Command) -> Result<(), String> {
        match self.command.replace(command) {
            Some(_) => Err("this line has two commands".into()),
            None => Ok(()),
        }
    }

    /// Records an option. Its value, if it takes one, is the attached text or else the next word.
    fn add_option(
        &mut self,
        word: &str,
        name: &'static str,
        takes_value: Value,
        attached: Option<&'a str>,
    ) -> Result<(), String> {
        let value = match takes_value {
            Value::No => None,
            Value::Yes => {
                let value = attached.or_else(|| self.remaining.next().map(String::as_str));
                Some(value.ok_or_else(|| format!("the value of `{word}` is missing"))?)
            }
            Value::Maybe => attached.or_else(|| self.next_unless_option()),
        };

        self.options.push((name, value.map(str::to_owned)));
        Ok(())
    }

    fn next_unless_option(&mut self) -> Option<&'a str> {
        self.remaining
            .next_if(|word| !word.starts_with('-'))
            .map(String::as_str)
    }
}

fn unknown_option(word: &str) -> String {
    format!("ipvsadm has no option `{word}`")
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
