//! `onemac apply`: distributes a configuration to all hosts.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_config::ClusterConfig;
use onemac_core::compat::Capability;
use onemac_decisions::configs::{RUN_RELOAD, describe};

use super::admin;
use super::inspect::query;
use crate::config::setup;
use crate::control::messages::{AdminCommand, CommandRequest, Status};
use crate::storage::active_config;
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
pub fn apply(run_dir: &Path, file: &Path, force: bool) -> Result<()> {
    let text = setup::read_text(file)?;
    let config = setup::load_config_text(file, &text)?;
    if text.len() > MAX_CONFIG_BYTES {
        return Err(failed!(
            "{} is too large to distribute (over {MAX_CONFIG_BYTES} bytes); copy it to every host \
             and run `onemac reload` on each",
            file.display()
        ));
    }
    let status: Status = query(run_dir, "/status")?;
    let older = status.protocol.waits_for.join(", ");
    if !older.is_empty() && !Capability::Apply.is_in(status.protocol.cluster) {
        return Err(failed!(
            "release 0.1.0 cannot receive a configuration, and is running on {}{older}; copy the \
             file to every host and run `onemac reload` on each",
            if status.protocol.waits_for.len() > 1 {
                "at least one of "
            } else {
                ""
            }
        ));
    }
    for line in active_config::load(run_dir)
        .iter()
        .flat_map(|before| describe(before, &config))
    {
        println!("{line}");
    }
    let others = status
        .hosts
        .iter()
        .filter(|host| host.alive && host.name != status.host);
    // Include removed hosts that are still running, because the configuration takes effect only
    // when every live host has it.
    let others = others.map(|host| &host.name).chain(&status.leaving);
    let hosts: Vec<&str> = others.chain([&status.host]).map(String::as_str).collect();
    let send = |host: &str, command: AdminCommand| -> Result<()> {
        let reply = admin::send(
            run_dir,
            "/order",
            &CommandRequest {
                host: Some(host.into()),
                command,
            },
        )?;
        println!(
            "{host}: {}",
            reply.split(RUN_RELOAD).next().unwrap_or_default()
        );
        Ok(())
    };
    let serves = status
        .hosts
        .iter()
        .any(|own| own.name == status.host && own.slices.values().any(|n| *n > 0));
    distribute(&hosts, &text, force, send).map_err(|why| match why {
        Failure::Failed(why) if !serves => {
            failed!(
                "{why}. If this host is new to the cluster, run `onemac apply` on a host that is \
                 already serving"
            )
        }
        why => why,
    })?;
    if !older.is_empty() && !Capability::DurableApply.is_in(status.protocol.cluster) {
        println!(
            "note: older releases do not sync the file to disk; run `sync` on {older} so that it \
             survives a power cut"
        );
    }
    admin::wait_until_config_active(run_dir)?;
    report_other_hosts(run_dir, &config, &status, &hosts);
    Ok(())
}

/// Stores the configuration on all hosts, or rolls it back. The error is [`Failure::Unconfirmed`]
/// if some host may still have it.
fn distribute(
    hosts: &[&str],
    text: &str,
    force: bool,
    send: impl Fn(&str, AdminCommand) -> Result<()>,
) -> Result<()> {
    for (index, host) in hosts.iter().enumerate() {
        let Err(why) = confirm(|| {
            send(
                host,
                AdminCommand::Apply {
                    config: text.into(),
                    force,
                },
            )
        }) else {
            continue;
        };
        let is_refusal = !matches!(why, Failure::Unconfirmed(_));
        let stored = &hosts[..index + usize::from(!is_refusal)];
        let roll_back = |host: &&str| {
            let error = send(
                host,
                AdminCommand::Rollback {
                    config: text.into(),
                },
            )
            .err()?;
            Some((
                (*host).to_owned(),
                format!("\ncannot roll back {host}: {error}"),
            ))
        };
        let (in_doubt, errors): (Vec<String>, String) =
            stored.iter().rev().filter_map(roll_back).unzip();
        let what = if is_refusal {
            "rejected"
        } else {
            "did not confirm"
        };
        if in_doubt.is_empty() {
            return Err(failed!(
                "{host} {what} the configuration, so it was not applied on any host: {why}"
            ));
        }
        return Err(Failure::Unconfirmed(format!(
            "{host} {what} the configuration: {why}{errors}\nThe outcome is unknown: {} may have \
             stored the new file, and would use it after a restart. When all hosts respond, run \
             `onemac apply` again with the file that you want",
            in_doubt.join(", ")
        )));
    }
    Ok(())
}

/// Repeats a command until the host replies. A refusal does not tell what became of an earlier,
/// unconfirmed attempt.
fn confirm(send: impl Fn() -> Result<()>) -> Result<()> {
    let mut result = send();
    for _ in 1..ATTEMPTS {
        let Err(Failure::Unconfirmed(_)) = result else {
            break;
        };
        result = match send() {
            Ok(()) => Ok(()),
            Err(why @ Failure::Unconfirmed(_)) => Err(why),
            Err(why) => return Err(Failure::Unconfirmed(why.to_string())),
        };
    }
    result
}

/// Reports on the configured hosts that were not sent the file, because they are down or new.
fn report_other_hosts(run_dir: &Path, config: &ClusterConfig, before: &Status, sent: &[&str]) {
    let others = config
        .hosts
        .iter()
        .map(|host| host.name.as_str())
        .filter(|host| !sent.contains(host));
    let (down, mut new): (Vec<&str>, Vec<&str>) =
        others.partition(|name| before.hosts.iter().any(|host| host.name == *name));
    if !down.is_empty() {
        println!(
            "not applied on {} (down or unreachable); a host receives the new configuration when \
             it returns",
            down.join(", ")
        );
    }
    // An added host is not sent the file, and is listed in the status only now.
    let deadline = Instant::now() + NEW_HOST_TIMEOUT;
    while !new.is_empty() && Instant::now() < deadline {
        let Ok(status) = query::<Status>(run_dir, "/status") else {
            break;
        };
        let is_alive = |name: &mut &str| {
            status
                .hosts
                .iter()
                .any(|host| host.name == *name && host.alive)
        };
        new.extract_if(.., is_alive)
            .for_each(|host| println!("{host} was added, and its agent is running"));
        sleep(Duration::from_millis(50));
    }
    for host in new {
        println!(
            "{host} was added, but has not been heard from yet; it needs a copy of the config \
             file and the secret, and a running agent"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Distributes a file to hosts a, b and c. Host b gives these replies in turn: `y` confirms,
    /// `n` refuses, and `?` times out. Returns the commands that were sent, and the result.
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
                _ => Err(Failure::Unconfirmed("timeout".into())),
            }
        });
        (log.into_inner().join(" "), result)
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
