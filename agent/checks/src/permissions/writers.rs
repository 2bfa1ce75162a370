//! Finds out who besides root can change a file, or replace it through a directory or a symbolic
//! link on its path.

use std::fmt;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use nix::libc::{S_ISVTX, S_IWGRP, S_IWOTH};

use super::users;

/// The number of symbolic links that the kernel follows in one path.
const MAX_LINKS: usize = 40;

/// Who can write to a file or a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writer {
    Owner(u32),
    Group(u32),
    /// A user or group that an access control list names.
    Acl,
    Everyone,
}

/// A file or directory that a user other than root can write to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Flaw {
    pub(super) path: PathBuf,
    pub(super) writer: Writer,
}

impl Flaw {
    /// Returns the command that corrects it. There is none for a user's home, which must keep its
    /// owner.
    pub(super) fn remedy(&self) -> Option<String> {
        let command = match self.writer {
            Writer::Owner(uid)
                if users::home(uid).is_some_and(|home| self.path == Path::new(&home)) =>
            {
                return None;
            }
            Writer::Owner(_) => "chown -h root",
            Writer::Group(_) | Writer::Acl => "chmod g-w",
            Writer::Everyone => "chmod go-w",
        };
        let path = self.path.to_string_lossy().replace('\'', r"'\''");
        Some(format!("{command} '{path}'"))
    }
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match self.writer {
            Writer::Owner(uid) => write!(f, "{path} belongs to the user {}", users::user_name(uid)),
            Writer::Group(gid) => write!(
                f,
                "{path} is writable by the group {}",
                users::group_name(gid)
            ),
            Writer::Acl => write!(f, "{path} is writable through its ACL"),
            Writer::Everyone => write!(f, "{path} is writable by all users"),
        }
    }
}

/// Returns the flaws of an absolute path, from the root directory downwards.
pub(super) fn find(file: &Path) -> Vec<Flaw> {
    let mut flaws = Vec::new();
    for path in visited_paths(file, |_| false) {
        let Ok(metadata) = fs::symlink_metadata(&path) else {
            continue;
        };

        let writers = [owner(&path, &metadata), other_writer(&path, &metadata)];
        for writer in writers.into_iter().flatten() {
            let path = path.clone();
            flaws.push(Flaw { path, writer });
        }
    }
    flaws
}

/// Returns each directory, link and file through which the kernel resolves a path. The first one
/// for which `is_last` holds ends the list, and is not touched.
pub(super) fn visited_paths(file: &Path, is_last: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
    let mut visited = Vec::new();
    let mut current = PathBuf::new();
    let mut remaining = file.to_owned();
    let mut links = 0;

    loop {
        let mut components = remaining.components();
        let Some(component) = components.next() else {
            return visited;
        };
        let rest = components.as_path().to_owned();

        // The root component replaces `current`, as the absolute target of a link must.
        let next = match component {
            Component::ParentDir => current.parent().unwrap_or(&current).to_owned(),
            _ => current.join(component),
        };
        visited.push(next.clone());
        if is_last(&next) {
            return visited;
        }

        match fs::read_link(&next) {
            Ok(target) if links < MAX_LINKS => {
                links += 1;
                remaining = target.join(rest);
            }
            _ => {
                current = next;
                remaining = rest;
            }
        }
    }
}

fn owner(path: &Path, metadata: &Metadata) -> Option<Writer> {
    // The owner of a link can replace it in a sticky directory such as /tmp. Elsewhere, that is up
    // to the directory.
    if metadata.is_symlink() && !is_sticky_directory(&fs::metadata(path.parent()?).ok()?) {
        return None;
    }
    (!users::is_root_user(metadata.uid())).then_some(Writer::Owner(metadata.uid()))
}

fn other_writer(path: &Path, metadata: &Metadata) -> Option<Writer> {
    // In a sticky directory, only the owner of an entry can replace it.
    if metadata.is_symlink() || is_sticky_directory(metadata) {
        return None;
    }
    if metadata.mode() & S_IWOTH != 0 {
        return Some(Writer::Everyone);
    }
    if metadata.mode() & S_IWGRP == 0 {
        return None;
    }

    // With an ACL, the group's bits limit what all of its entries allow.
    if has_acl(path) {
        Some(Writer::Acl)
    } else {
        (!users::is_root_group(metadata.gid())).then_some(Writer::Group(metadata.gid()))
    }
}

fn is_sticky_directory(metadata: &Metadata) -> bool {
    metadata.is_dir() && metadata.mode() & S_ISVTX != 0
}

fn has_acl(path: &Path) -> bool {
    // An empty buffer asks only for the size.
    rustix::fs::getxattr(path, "system.posix_acl_access", &mut [0u8; 0][..]).is_ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn visits_links_and_the_directories_of_their_targets() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("releases/2")).unwrap();
        symlink("releases/2", root.join("current")).unwrap();
        symlink(root.join("current/check"), root.join("check")).unwrap();

        let visited = visited_paths(&root.join("check"), |_| false);
        for path in ["check", "current", "releases", "releases/2"] {
            assert!(visited.contains(&root.join(path)), "{path}: {visited:?}");
        }
        assert_eq!(visited.first().unwrap(), Path::new("/"));
        assert_eq!(visited.last().unwrap(), &root.join("releases/2/check"));
    }

    #[test]
    fn loop_of_links_ends() {
        let directory = tempfile::tempdir().unwrap();
        let link = directory.path().join("loop");
        symlink("loop", &link).unwrap();

        let visits = visited_paths(&link, |_| false)
            .into_iter()
            .filter(|path| path.ends_with("loop"));
        assert_eq!(visits.count(), MAX_LINKS + 1);
    }
}
