//! `onemac apply`: distributes a configuration to all hosts.

mod concurrent;
mod dry_run;
mod error;

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_config::ClusterConfig;
use onemac_decisions::configs::forecast::{Forecast, Running};
use onemac_decisions::configs::{Preview, RUN_RELOAD, describe};

use self::concurrent::Transition;
pub use self::dry_run::dry_run;
use self::error::{ApplyError, ApplyResult};
use super::inspect::query;
use super::{admin, scripts};
use crate::config::setup;
use crate::control::messages::{AdminCommand, CommandRequest, State, Status};
use crate::util::error::{Failure, Result};

/// Maximum size of a configuration in bytes. It must fit in one datagram together with the headers.
const MAX_CONFIG_BYTES: usize = 60_000;
/// How often to send the configuration to a host that does not confirm it. A slow disk may need
/// more than one timeout.
const ATTEMPTS: usize = 3;
/// How long an added host gets to show up once the configuration is active.
const NEW_HOST_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends a configuration to every other live host and then to this one. It takes effect once all of
/// them have it. If any host fails to confirm it, all hosts are rolled back.
///
/// With `force`, the hosts accept a configuration even if it would cause an outage, risk a split
/// brain or take another machine's address. All other checks still apply.
pub fn apply(run_dir: &Path, file: &Path, force: bool) -> Result<()> {
    // This comes first, so that any change after the start of this command counts as concurrent.
    let active = concurrent::active(run_dir);

    let (text, config) = load(file)?;
    ensure_distributable(file, &text)?;
    let status: Status = query(run_dir, "/status")?;
    scripts::ensure_none_refused(run_dir, &config)?;

    let active = active?;
    let hosts = recipients(&status);
    print_changes(run_dir, &preview(&status, &hosts, &active, &config));
    if !force {
        admin::ensure_added_vips_unused(&status, &config)?;
    }

    let transition = Transition::new(run_dir, &active, &config);
    activate(run_dir, &transition, &hosts, &text, force)
        .map_err(|error| with_advice(error, &status))?;

    admin::wait_until_config_active(run_dir)?;
    transition
        .ensure_not_superseded()
        .map_err(|why| failed!("the file was applied, but has already been replaced: {why}"))?;

    report_down_and_added_hosts(run_dir, &config, &status, &hosts);
    Ok(())
}

/// Returns the text of a file, and its configuration.
fn load(file: &Path) -> Result<(String, ClusterConfig)> {
    let text = setup::read_text(file)?;
    let config = setup::load_config_text(file, &text)?;
    Ok((text, config))
}

fn ensure_distributable(file: &Path, text: &str) -> Result<()> {
    if text.len() > MAX_CONFIG_BYTES {
        return Err(failed!(
            "{} is too large to distribute (over {MAX_CONFIG_BYTES} bytes); copy it to every host \
             and run `onemac reload` on each",
            file.display()
        ));
    }
    Ok(())
}

fn preview<'a>(
    status: &'a Status,
    recipients: &'a [&'a str],
    active: &'a ClusterConfig,
    new: &'a ClusterConfig,
) -> Preview<'a> {
    Preview {
        active,
        new,
        me: &status.host,
        interface: &status.interface,
        running: recipients,
    }
}

fn print_changes(run_dir: &Path, preview: &Preview<'_>) {
    let Preview { active, new, .. } = preview;
    for change in describe(active, new) {
        println!("{change}");
    }
    if active.to_yaml() != new.to_yaml() && preview.is_reloadable() {
        for effect in describe_effects(run_dir, active, new) {
            println!("{effect}");
        }
    }
    for note in crate::config::combinations::added_notes(active, new) {
        println!("note: {note}");
    }
}

/// Describes what the change does to the running cluster, or why that is unknown.
fn describe_effects(run_dir: &Path, active: &ClusterConfig, new: &ClusterConfig) -> Vec<String> {
    let why = match query::<Option<Running>>(run_dir, "/running") {
        Ok(Some(running)) => return Forecast::new(&running, active, new).describe(),
        Ok(None) => "this host has not joined the cluster".into(),
        Err(error) => error.to_string(),
    };
    vec![format!(
        "note: cannot tell which clients will move and which role hooks will run: {why}"
    )]
}

/// Distributes the configuration, and rolls it back if another change keeps it from taking effect.
fn activate(
    run_dir: &Path,
    transition: &Transition<'_>,
    hosts: &[&str],
    text: &str,
    force: bool,
) -> ApplyResult {
    distribute(hosts, text, force, |host, command| {
        if matches!(command, AdminCommand::Apply { .. }) {
            transition.ensure_not_superseded()?;
        }
        send_and_print(run_dir, host, command)
    })?;

    let Some(why) = transition.find_obstacle(hosts)? else {
        return Ok(());
    };
    let rollbacks = roll_back(hosts, text, |host, command| {
        send_and_print(run_dir, host, command)
    });
    Err(rollbacks.into_error("the hosts did not agree on the configuration", &why))
}

/// Returns the hosts to send the configuration to, with this host last.
fn recipients(status: &Status) -> Vec<&str> {
    let others = status
        .hosts
        .iter()
        .filter(|host| host.alive && host.name != status.host);
    let mut hosts: Vec<&str> = others.map(|host| host.name.as_str()).collect();

    // Include removed hosts that are still running, because the configuration takes effect only
    // when every live host has it.
    hosts.extend(status.leaving.iter().map(String::as_str));
    hosts.push(&status.host);
    hosts
}

fn send_and_print(run_dir: &Path, host: &str, command: AdminCommand) -> ApplyResult {
    let request = CommandRequest {
        host: Some(host.into()),
        command,
    };
    let reply = admin::send(run_dir, "/order", &request).map_err(ApplyError::from_reply)?;

    let without_reload_advice = reply.split(RUN_RELOAD).next().unwrap_or_default();
    println!("{host}: {without_reload_advice}");
    Ok(())
}

/// Adds advice to a failure if another change has caused it, or if this host has not joined the
/// cluster and so may be new to it.
fn with_advice(error: ApplyError, status: &Status) -> Failure {
    if let Failure::Failed(why) = &error.failure
        && let Some(conflict) = error.conflict
    {
        return failed!("{why}. {}", conflict.advice());
    }

    match error.failure {
        Failure::Failed(why) if status.state == State::Joining => {
            failed!(
                "{why}. If this host is new to the cluster, run `onemac apply` on a host that is \
                 already serving"
            )
        }
        failure => failure,
    }
}

/// Stores the configuration on all hosts, or rolls it back. The error is [`Failure::Unconfirmed`]
/// if some host may still have it.
fn distribute(
    hosts: &[&str],
    text: &str,
    force: bool,
    send: impl Fn(&str, AdminCommand) -> ApplyResult,
) -> ApplyResult {
    for (index, host) in hosts.iter().enumerate() {
        let apply = AdminCommand::Apply {
            config: text.into(),
            force,
        };

        // Until this command has locked a host, nothing makes another one roll back.
        let result = if index == 0 {
            confirm(|| send(host, apply.clone()))
        } else {
            concurrent::retry_while_locked(|| confirm(|| send(host, apply.clone())))
        };
        let Err(why) = result else {
            continue;
        };

        // A host that did not reply may have stored the file, so it is rolled back too.
        let (verb, may_have_stored) = match why.failure {
            Failure::Unconfirmed(_) => ("did not confirm", &hosts[..=index]),
            _ => ("rejected", &hosts[..index]),
        };
        let rollbacks = roll_back(may_have_stored, text, &send);
        let what = format!("{host} {verb} the configuration");
        return Err(rollbacks.into_error(&what, &why));
    }
    Ok(())
}

#[derive(Default)]
struct FailedRollbacks<'a> {
    /// The hosts that may still have the new file.
    in_doubt: Vec<&'a str>,
    /// One line for each of them, starting with a newline.
    errors: String,
}

impl FailedRollbacks<'_> {
    /// Returns the command's error, given what made it roll back and why.
    fn into_error(self, what: &str, why: &ApplyError) -> ApplyError {
        let FailedRollbacks { in_doubt, errors } = self;
        if in_doubt.is_empty() {
            return ApplyError {
                failure: failed!("{what}, so it was not applied on any host: {why}"),
                conflict: why.conflict,
            };
        }

        Failure::Unconfirmed(format!(
            "{what}: {why}{errors}\nThe outcome is unknown: {} may have stored the new file, and \
             would use it after a restart. When all hosts respond, run `onemac apply` again with \
             the file that you want",
            in_doubt.join(", ")
        ))
        .into()
    }
}

/// Rolls the hosts back, in reverse order.
fn roll_back<'a>(
    hosts: &[&'a str],
    text: &str,
    send: impl Fn(&str, AdminCommand) -> ApplyResult,
) -> FailedRollbacks<'a> {
    let mut failed = FailedRollbacks::default();
    for host in hosts.iter().rev() {
        let rollback = AdminCommand::Rollback {
            config: text.into(),
        };
        if let Err(error) = send(host, rollback) {
            failed.in_doubt.push(host);
            failed.errors += &format!("\ncannot roll back {host}: {error}");
        }
    }
    failed
}

/// Repeats a command until the host replies. A refusal does not tell what became of an earlier,
/// unconfirmed attempt.
fn confirm(send: impl Fn() -> ApplyResult) -> ApplyResult {
    let mut result = send();
    for _ in 1..ATTEMPTS {
        if !result.as_ref().is_err_and(ApplyError::is_unconfirmed) {
            break;
        }
        result = match send() {
            Ok(()) => Ok(()),
            Err(why) if why.is_unconfirmed() => Err(why),
            Err(why) => return Err(Failure::Unconfirmed(why.to_string()).into()),
        };
    }
    result
}

/// Reports on the configured hosts that were not sent the file, because they are down or new.
fn report_down_and_added_hosts(
    run_dir: &Path,
    config: &ClusterConfig,
    before: &Status,
    sent: &[&str],
) {
    let others = config
        .hosts
        .iter()
        .map(|host| host.name.as_str())
        .filter(|host| !sent.contains(host));
    let (down, added): (Vec<&str>, Vec<&str>) =
        others.partition(|name| before.hosts.iter().any(|host| host.name == *name));

    if !down.is_empty() {
        println!(
            "not applied on {} (down or unreachable); a host receives the new configuration when \
             it returns",
            down.join(", ")
        );
    }
    report_added_hosts(run_dir, added);
}

/// Waits briefly for the hosts that the configuration adds, and reports on each.
fn report_added_hosts(run_dir: &Path, mut unseen: Vec<&str>) {
    // An added host is not sent the file, and is listed in the status only now.
    let deadline = Instant::now() + NEW_HOST_TIMEOUT;
    while !unseen.is_empty() && Instant::now() < deadline {
        let Ok(status) = query::<Status>(run_dir, "/status") else {
            break;
        };

        let alive = unseen.extract_if(.., |name| {
            status
                .hosts
                .iter()
                .any(|host| host.name == *name && host.alive)
        });
        for host in alive {
            println!("{host} was added, and its agent is running");
        }
        sleep(Duration::from_millis(50));
    }

    for host in unseen {
        println!(
            "{host} was added, but has not been heard from yet; it needs a copy of the config \
             file and the secret, and a running agent"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use onemac_decisions::configs::Contention;

    use super::*;

    /// Distributes a file to hosts a, b and c. Host b gives these replies in turn: `y` confirms,
    /// `n` refuses, and `?` times out. `w` and `g` say to wait for another command, and to give
    /// way to it. Returns the commands that were sent, and the result.
    fn run(replies: &str) -> (String, Result<()>) {
        let (log, replies) = (RefCell::new(Vec::new()), RefCell::new(replies.chars()));
        let result = distribute(&["a", "b", "c"], "text", false, |host, command| {
            let sign = if matches!(command, AdminCommand::Apply { .. }) {
                '+'
            } else {
                '-'
            };
            log.borrow_mut().push(format!("{sign}{host}"));
            match if host == "b" {
                replies.borrow_mut().next().unwrap()
            } else {
                'y'
            } {
                'y' => Ok(()),
                'n' => Err(failed!("no")),
                'w' => Err(Failure::failed(Contention::Wait.reply())),
                'g' => Err(Failure::failed(Contention::GiveWay.reply())),
                _ => Err(Failure::Unconfirmed("timeout".into())),
            }
            .map_err(ApplyError::from_reply)
        });
        (
            log.into_inner().join(" "),
            result.map_err(|error| error.failure),
        )
    }

    #[test]
    fn refusal_rolls_back_earlier_hosts() {
        let (log, result) = run("n");
        assert_eq!(log, "+a +b -a");
        assert!(
            matches!(result, Err(Failure::Failed(why)) if why.contains("not applied on any host"))
        );
    }

    #[test]
    fn only_the_command_with_precedence_waits_for_a_locked_host() {
        assert_eq!(run("wy").0, "+a +b +b +c");
        assert_eq!(run("g").0, "+a +b -a");
    }

    #[test]
    fn only_the_reply_of_the_lock_counts_as_a_conflict() {
        let lock_reply = Contention::GiveWay.reply();
        let quoting_reply = format!("unknown key: {lock_reply}");

        for (reply, is_conflict) in [(lock_reply, true), (quoting_reply.as_str(), false)] {
            let result = distribute(&["a"], "text", false, |_, _| {
                Err(ApplyError::from_reply(Failure::failed(reply)))
            });
            assert_eq!(result.unwrap_err().conflict.is_some(), is_conflict);
        }
    }

    #[test]
    fn slow_host_gets_more_attempts() {
        let (log, result) = run("??y");
        assert_eq!((log.as_str(), result.is_ok()), ("+a +b +b +b +c", true));
    }

    #[test]
    fn silent_host_makes_the_outcome_unknown() {
        for (replies, commands) in [("????", "+a +b +b +b -b -a"), ("?nn", "+a +b +b -b -a")] {
            let (log, result) = run(replies);
            assert_eq!(log, commands);
            assert!(
                matches!(result, Err(Failure::Unconfirmed(why)) if why.contains("b may have stored"))
            );
        }
    }

    #[test]
    fn confirmed_rollback_settles_a_timeout() {
        assert!(
            matches!(run("???y").1, Err(Failure::Failed(why)) if why.contains("not applied on any host"))
        );
    }
}
