//! Tells which kind of mount a path is on without touching that mount, which may hang.

use std::cell::{Cell, OnceCell};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use super::writers::visited_paths;
use crate::helper_shell;
use crate::sandbox::is_systemd_unit;

/// Beginnings of the types of file systems that hang when their server does.
const REMOTE_TYPES: [&str; 11] = [
    "nfs", "cifs", "smb", "fuse", "ceph", "autofs", "lustre", "gfs2", "ocfs2", "afs", "gpfs",
];
/// Directories that every command uses anyway.
const SYSTEM: [&str; 5] = ["/bin", "/sbin", "/usr", "/etc", "/lib"];

/// The mount tables, which are read only when they are needed.
#[derive(Default)]
pub(super) struct Mounts {
    own: OnceCell<Table>,
    init: OnceCell<Table>,
    has_found_remote: Cell<bool>,
}

impl Mounts {
    /// Whether a path is on a network file system, or leads to one through a symbolic link.
    pub(super) fn is_remote(&self, path: &Path) -> bool {
        if path.is_relative() {
            return false;
        }

        let visited = visited_paths(path, |step| self.is_on_remote_mount(step));
        let is_remote = visited
            .last()
            .is_some_and(|last| self.is_on_remote_mount(last));
        self.has_found_remote
            .set(self.has_found_remote.get() || is_remote);
        is_remote
    }

    /// Waits until a file on a network file system responds. Another process tries it first, because
    /// a thread that hangs on a mount may keep the agent from restarting or exiting.
    pub(super) fn await_response(&self, path: &Path) {
        if !self.is_remote(path) {
            return;
        }

        let _ = helper_shell::prepare(r#"test -f "$0" && read -r line <"$0""#)
            .arg(path)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
    }

    fn is_on_remote_mount(&self, path: &Path) -> bool {
        let is_system = path.parent().is_none() || SYSTEM.iter().any(|it| path.starts_with(it));
        !is_system && self.own().find(path).is_some_and(|mount| mount.is_remote)
    }

    /// Whether [`Self::is_remote`] has held for any path.
    pub(super) fn has_found_remote(&self) -> bool {
        self.has_found_remote.get()
    }

    /// Whether other users see a path on a read-only mount, as with the volumes of a container.
    ///
    /// The sandbox of the systemd unit makes nearly everything read-only, but only for the agent.
    /// The mounts of process 1 count then.
    pub(super) fn is_read_only(&self, path: &Path) -> bool {
        let init = self.init.get_or_init(|| Table::read("/proc/1/mountinfo"));
        let is_sandboxed = is_systemd_unit() || self.own().is_read_only_view_of(init);

        let table = if is_sandboxed { init } else { self.own() };
        table.find(path).is_some_and(|mount| mount.is_read_only)
    }

    fn own(&self) -> &Table {
        self.own.get_or_init(|| Table::read("/proc/self/mountinfo"))
    }
}

struct Mount {
    point: PathBuf,
    device: String,
    is_read_only: bool,
    is_remote: bool,
}

struct Table(Vec<Mount>);

impl Table {
    fn read(file: &str) -> Self {
        let bytes = fs::read(file).unwrap_or_default();
        Self::parse(&String::from_utf8_lossy(&bytes))
    }

    fn parse(text: &str) -> Self {
        Table(text.lines().filter_map(parse_mount).collect())
    }

    /// Returns the deepest mount above a path, and of several at one place the latest.
    fn find(&self, path: &Path) -> Option<&Mount> {
        let above = self.0.iter().filter(|mount| path.starts_with(&mount.point));
        above.max_by_key(|mount| mount.point.as_os_str().len())
    }

    fn is_read_only_view_of(&self, other: &Table) -> bool {
        let root = Path::new("/");
        match (self.find(root), other.find(root)) {
            (Some(own), Some(other)) => {
                own.device == other.device && own.is_read_only && !other.is_read_only
            }
            _ => false,
        }
    }
}

/// Parses a line of `mountinfo`, which proc(5) describes.
fn parse_mount(line: &str) -> Option<Mount> {
    let (mount, file_system) = line.split_once(" - ")?;
    let fields: Vec<&str> = mount.split(' ').collect();
    let [_, _, device, _, point, options, ..] = fields[..] else {
        return None;
    };

    Some(Mount {
        point: point.replace(r"\040", " ").into(),
        device: device.into(),
        is_read_only: options.split(',').any(|option| option == "ro"),
        is_remote: REMOTE_TYPES.iter().any(|it| file_system.starts_with(it)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUMES: &str = "2 1 8:1 /a /my\\040scripts ro,relatime shared:1 - ext4 /dev/sda1 rw\n\
                           3 1 0:9 / /mnt/share rw - nfs4 server:/share rw";

    fn mounts(own_root: &str, init_root: &str) -> Mounts {
        let table = |mode| {
            Table::parse(&format!(
                "1 0 8:1 / / {mode} - ext4 /dev/sda1 rw\n{VOLUMES}"
            ))
        };
        Mounts {
            own: table(own_root).into(),
            init: table(init_root).into(),
            ..Mounts::default()
        }
    }

    #[test]
    fn sandbox_does_not_make_a_file_read_only_for_others() {
        assert!(!mounts("ro", "rw").is_read_only(Path::new("/opt/check")));
        assert!(mounts("ro", "ro").is_read_only(Path::new("/opt/check")));
        assert!(mounts("ro", "rw").is_read_only(Path::new("/my scripts/check")));
    }

    #[test]
    fn finds_network_file_systems() {
        let mounts = mounts("rw", "rw");
        assert!(!mounts.is_remote(Path::new("/mnt/shared")) && !mounts.has_found_remote());
        assert!(mounts.is_remote(Path::new("/mnt/share/a")) && mounts.has_found_remote());
    }

    #[test]
    fn follows_a_link_to_a_network_file_system() {
        let directory = tempfile::tempdir().unwrap();
        let link = directory.path().join("data");
        std::os::unix::fs::symlink("/mnt/share", &link).unwrap();

        assert!(mounts("rw", "rw").is_remote(&link.join("a")));
    }
}
