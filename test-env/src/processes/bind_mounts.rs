//! Runs Debian's server packages on a lab host with their standard paths. Each server sees the lab
//! host's directories mounted over those of the real machine.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::network::netns::Netns;

/// Shell preamble that sets up the mounts. Files that a package installed under `/etc` are copied
/// to the host's directory unless they already exist there.
const PREPARE: &str = "set -e
mount -t tmpfs none /run
for place in $PLACES; do
    case $place in /etc/*) cp -an \"$place/.\" \"$DIR$place\" ;; esac
    mount --bind \"$DIR$place\" \"$place\"
done
";

/// Returns a command that runs `script` with `sh`, with an empty `/run` and with directories under
/// `dir` mounted over `places`. For example, `dir/etc/knot` appears as `/etc/knot`. Processes
/// started by the script are terminated along with it.
///
/// # Errors
/// Returns an error if one of the directories cannot be created.
pub fn command_with_mounts(
    netns: &Netns,
    dir: &Path,
    places: &[&str],
    script: &str,
) -> Result<Command> {
    for place in places {
        fs::create_dir_all(dir.join(place.trim_start_matches('/')))?;
    }
    let mut command = netns.command("unshare");
    // Keep the shell as PID 1, because a process that changes its user would otherwise outlive its
    // parent.
    let script = format!("{PREPARE}{script}\nexit $?");
    command.args([
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "sh",
        "-c",
        &script,
    ]);
    command.env("DIR", dir).env("PLACES", places.join(" "));
    Ok(command)
}
