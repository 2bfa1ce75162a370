//! Converts `vrrp_track_process` into a check that runs pgrep.

use super::Reader;
use super::command::{ENV_BINARY, shell_join};
use super::syntax::Statement;
use super::tracking::{COUNT_MAX, Kind, POLLING, Timing, Tracker};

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
        let Some(process) = block
            .all("process")
            .find(|setting| setting.value().is_some())
        else {
            self.report_ignored(
                entry,
                format_args!(
                    "the vrrp_track_process `{name}` has no `process`, so it was left out"
                ),
            );
            return None;
        };
        self.report_keywords_once(block);

        let command = self.pgrep(block, process);
        if self.analyse(&command).cannot_run.is_some() {
            let what = format_args!(
                "process {name}: the check needs pgrep, which this machine lacks. Install procps \
                 on every host"
            );
            self.report_unsupported(block, what);
        }
        let command = self.with_process_count(block, command);

        // Unlike keepalived's tracking, pgrep can time out on a busy host, which must not move the
        // VIPs.
        let timing = Timing {
            fall: self.runs_during_delay(block, "terminate_delay").max(2),
            rise: self.runs_during_delay(block, "fork_delay"),
            ..POLLING
        };
        let tracker = Tracker::new(entry.line, name, Kind::Process { timing }, command);
        Some(self.weighted(tracker, entry, block.all("weight").next()))
    }

    /// Makes a pgrep command count the processes, if `quorum` or `quorum_max` requires that.
    fn with_process_count(&mut self, block: &Statement, command: Vec<String>) -> Vec<String> {
        let min = self.read_number::<u16>(block, "quorum");
        let max = self.read_number::<u16>(block, "quorum_max");
        if min.is_none_or(|min| min <= 1) && max.is_none() {
            return command;
        }

        // `quorum_max 0` alone requires that the process is not running.
        let min = min.unwrap_or(if max == Some(0) { 0 } else { 1 });
        let upper = max
            .map(|max| format!(" -a $n -le {max}"))
            .unwrap_or_default();
        let test = format!(
            "n=$(pgrep -c {}); test $n -ge {min}{upper}",
            shell_join(&command[2..])
        );
        vec!["/bin/sh".into(), "-c".into(), test]
    }

    /// Converts a delay into the number of consecutive runs of the check that span it.
    fn runs_during_delay(&mut self, block: &Statement, keyword: &str) -> u8 {
        let Some(statement) = block.get(keyword).or_else(|| block.get("delay")) else {
            return 1;
        };
        let Some(seconds) = statement.seconds().filter(|seconds| *seconds >= 0.0) else {
            let what = format!(
                "`{}`: expected a number of seconds",
                statement.words.join(" ")
            );
            self.report_unsupported(statement, what);
            return 1;
        };

        let intervals = (seconds / POLLING.interval.as_secs_f64()).ceil();
        (intervals + 1.0).min(COUNT_MAX.into()) as u8
    }

    /// Returns a command that finds the same processes as `check_process` in keepalived's
    /// track_process.c.
    fn pgrep(&mut self, block: &Statement, process: &Statement) -> Vec<String> {
        let words = &process.words[1..];
        let name = &words[0];
        let has_arguments = words.len() > 1;
        let line = escape(&words.join(" "));
        let param_match = block.get("param_match");

        let (option, pattern) = match param_match.and_then(Statement::value) {
            Some("initial") if has_arguments => ("-f", format!("^{line}")),
            Some("initial" | "partial") => ("-f", format!("^{line}( |$)")),
            _ if has_arguments || param_match.is_some() => ("-f", format!("^{line}$")),
            _ if block.get("full_command").is_some() => ("-f", format!("^{line}( |$)")),
            _ if name.len() > NAME_MAX || name.contains('/') => {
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
    let mut pattern = String::new();
    for c in text.chars() {
        if r"\.[]()*+?{}|^$".contains(c) {
            pattern.push('\\');
        }
        pattern.push(c);
    }
    pattern
}
