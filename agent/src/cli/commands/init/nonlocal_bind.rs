//! Lets servers bind a VIP at boot, when they start before the agent has added it.
//!
//! Only `init` and `join` set `ip_nonlocal_bind`, because the operator has to know of it: it
//! misleads software that finds its own address by binding.
//!
//! Software that picks its address from the list of interfaces can be misled by the VIP too. The
//! agent does not hide the VIP from that list, because servers such as BIND listen only on the
//! addresses that they find there.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::Path;

use onemac_core::delivery::IpVersion;
use onemac_decisions::delivery::versions;

use super::{create_with_directory, print_paragraph};
use crate::util::{container, durable};

/// The Debian package's `postrm` removes this file.
const FILE: &str = "/etc/sysctl.d/60-onemac-nonlocal-bind.conf";
const HEADER: &str = "# Written by onemac. Lets servers bind a VIP at boot, before it exists.\n";
/// A config file elsewhere may be a trial, or meant for another machine.
const CONFIG_DIRECTORY: &str = "/etc/onemac";

/// Sets the sysctl for the IP versions of the VIPs, or tells the operator how to.
pub fn set_up(vips: &[IpAddr], config_file: &Path) {
    let keys: Vec<&str> = versions(vips).into_iter().map(key).collect();
    if !may_change_host(config_file) {
        print_instructions(&keys);
        return;
    }

    match add_to_file(Path::new(FILE), &keys) {
        Ok(added) if added.is_empty() => {}
        Ok(added) => apply_and_report(&added),
        Err(error) => {
            print_paragraph(&format!("Cannot write {FILE}: {error}."));
            print_instructions(&keys);
        }
    }
}

fn key(version: IpVersion) -> &'static str {
    match version {
        IpVersion::V4 => "net.ipv4.ip_nonlocal_bind",
        IpVersion::V6 => "net.ipv6.ip_nonlocal_bind",
    }
}

fn may_change_host(config_file: &Path) -> bool {
    let is_installed = std::path::absolute(config_file)
        .is_ok_and(|file| file.parent() == Some(Path::new(CONFIG_DIRECTORY)));

    is_installed && nix::unistd::geteuid().is_root() && !container::is_application_container()
}

/// Adds the keys that the file does not mention yet, and returns them. All instances share the
/// file, and the operator may have turned a setting off in it.
fn add_to_file<'a>(file: &Path, keys: &[&'a str]) -> io::Result<Vec<&'a str>> {
    let existing = match fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            create_with_directory(file, &format!("{HEADER}{}", lines(keys)), 0o644)?;
            return Ok(keys.to_vec());
        }
        Err(error) => return Err(error),
    };

    // That is how sysctl.d(5) masks a file.
    if fs::canonicalize(file)? == Path::new("/dev/null") {
        return Ok(Vec::new());
    }

    let mut added = keys.to_vec();
    added.retain(|key| !existing.contains(key));
    if !added.is_empty() {
        let text = format!("{}\n{}", existing.trim_end(), lines(&added));
        durable::replace(file, text.as_bytes())?;
    }
    Ok(added)
}

fn lines(keys: &[&str]) -> String {
    let lines: Vec<String> = keys.iter().map(|key| format!("{key}=1\n")).collect();
    lines.concat()
}

fn apply_and_report(keys: &[&str]) {
    let applied = keys
        .iter()
        .try_for_each(|key| fs::write(format!("/proc/sys/{}", key.replace('.', "/")), "1"));
    let when = match applied {
        Ok(()) => "now and at every boot",
        Err(_) => "from the next boot on",
    };

    print_paragraph(&format!(
        "Wrote {FILE}, which sets {} {when}, so that a server can listen on a VIP before the agent \
         has added it. Software that finds its own address by binding must now be told that \
         address.",
        keys.join(" and ")
    ));
}

fn print_instructions(keys: &[&str]) {
    print_paragraph(&format!(
        "At boot, servers start before the agent adds the VIPs. If one listens on a VIP instead of \
         the wildcard address, put this into {FILE} on the host:"
    ));

    let indented: Vec<String> = keys.iter().map(|key| format!("    {key}=1")).collect();
    println!("{}\n", indented.join("\n"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_gains_missing_keys_and_keeps_edits() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("sysctl.d/bind.conf");
        let [v4, v6] = IpVersion::BOTH.map(key);

        assert_eq!(add_to_file(&file, &[v4]).unwrap(), [v4]);
        assert!(add_to_file(&file, &[v4]).unwrap().is_empty());

        fs::write(&file, format!("{v4}=0")).unwrap();
        assert_eq!(add_to_file(&file, &[v4, v6]).unwrap(), [v6]);
        assert_eq!(
            fs::read_to_string(&file).unwrap(),
            format!("{v4}=0\n{v6}=1\n")
        );
    }

    #[test]
    fn purge_removes_the_file() {
        let postrm = include_str!("../../../../debian/postrm");
        assert!(postrm.contains(&format!("rm -f {FILE}\n")));
    }
}
