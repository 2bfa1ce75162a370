//! Converts `vrrp_track_process` into a check that runs pgrep.

use super::command::{ENV_BINARY, shell_join};
use super::syntax::Statement;
use super::tracking::{COUNT_MAX, Kind, POLLING, Timing, Tracker, interface};
use super::{Reader, number};

/// The kernel truncates the name of a process to this many bytes.
const NAME_MAX: usize = 15;

impl Reader<'_> {
    /// Reads an entry of `track_process` together with its `vrrp_track_process`.
    pub(super) fn process(&mut self, entry: &Statement) -> Option<Tracker> {
        let name = entry.keyword();
        let block = self.definition(
            entry,
            "vrrp_track_process",
            self.processes.get(name).copied(),
        )?;
        let Some(process) = block.all("process").find(|it| it.value().is_some()) else {
            self.report_ignored(
                entry,
                format_args!(
                    "the vrrp_track_process `{name}` has no `process`, so it was left out"
                ),
            );
            return None;
        };
        self.review_once(block);
        let mut command = self.pgrep(block, process);
        if self.analyse(&command).cannot_run.is_some() {
            let what = format_args!(
                "process {name}: the check needs pgrep, which this machine lacks. Install procps \
                 on every host"
            );
            self.report_unsupported(block, what);
        }
        let mut limit = |keyword: &str| {
            let statement = block.get(keyword)?;
            self.read(statement, number::<u16>(statement.value(), keyword))
        };
        let (least, most) = (limit("quorum"), limit("quorum_max"));
        if least.is_some_and(|least| least > 1) || most.is_some() {
            // `quorum_max 0` alone requires that the process is not running.
            let least = least.unwrap_or(u16::from(most != Some(0)));
            let upper = most
                .map(|most| format!(" -a $n -le {most}"))
                .unwrap_or_default();
            let test = format!(
                "n=$(pgrep -c {}); test $n -ge {least}{upper}",
                shell_join(&command[2..])
            );
            command = vec!["/bin/sh".into(), "-c".into(), test];
        }
        let mut runs = |keyword: &str| {
            let Some(statement) = block.get(keyword).or_else(|| block.get("delay")) else {
                return 1;
            };
            let seconds = statement
                .value()
                .and_then(|text| text.parse::<f64>().ok())
                .filter(|it| *it >= 0.0);
            let invalid = || {
                format!(
                    "`{}`: expected a number of seconds",
                    statement.words.join(" ")
                )
            };
            let seconds = self
                .read(statement, seconds.ok_or_else(invalid))
                .unwrap_or(0.0);
            ((seconds / POLLING.interval.as_secs_f64()).ceil() + 1.0).min(COUNT_MAX.into()) as u8
        };
        // Unlike keepalived's tracking, pgrep can time out on a busy host, which must not move the
        // VIPs.
        let timing = Timing {
            fall: runs("terminate_delay").max(2),
            rise: runs("fork_delay"),
            ..POLLING
        };
        let tracker = Tracker {
            kind: Kind::Process { timing },
            command,
            ..interface(entry.line, name)
        };
        Some(self.weighted(tracker, entry, block.all("weight").next()))
    }

    /// Returns a command that finds the same processes as `check_process` in keepalived's
    /// track_process.c.
    fn pgrep(&mut self, block: &Statement, process: &Statement) -> Vec<String> {
        let words = &process.words[1..];
        let (line, param_match) = (escape(&words.join(" ")), block.get("param_match"));
        let (option, pattern) = match (param_match.and_then(Statement::value), words) {
            (Some("initial"), [_, _, ..]) => ("-f", format!("^{line}")),
            (Some("initial" | "partial"), _) => ("-f", format!("^{line}( |$)")),
            (_, [_, _, ..]) => ("-f", format!("^{line}$")),
            _ if param_match.is_some() => ("-f", format!("^{line}$")),
            _ if block.get("full_command").is_some() => ("-f", format!("^{line}( |$)")),
            (_, [name]) if name.len() > NAME_MAX || name.contains('/') => {
                let what = format_args!(
                    "without `full_command`, keepalived compares `{name}` with the short name of \
                     each process, which cannot match. The imported check compares it with the \
                     command line instead. Make sure that it passes"
                );
                self.report_unsupported(process, what);
                ("-f", format!("^{line}( |$)"))
            }
            _ => ("-x", line),
        };
        vec![ENV_BINARY.into(), "pgrep".into(), option.into(), pattern]
    }
}

/// Returns an extended regular expression that matches this text.
fn escape(text: &str) -> String {
    text.chars()
        .flat_map(|c| {
            r"\.[]()*+?{}|^$"
                .contains(c)
                .then_some('\\')
                .into_iter()
                .chain([c])
        })
        .collect()
}
