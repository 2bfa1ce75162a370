//! Finds out who besides root can change a file, or replace it through a directory or a symbolic
//! link on its path.

use std::fmt;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::libc::{S_ISVTX, S_IWGRP, S_IWOTH};
use nix::unistd::{Gid, Group, Uid, User};

/// The number of symbolic links that the kernel follows in one path.
const MAX_LINKS: usize = 40;

/// Who can write to a file or a directory. Later variants are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writer {
    Group(u32),
    /// A user or group that an access control list names.
    Acl,
    Owner(u32),
    Everyone,
}

/// A file or directory that a user other than root can write to.
#[derive(Debug, PartialEq, Eq)]
pub struct Exposure {
    pub path: PathBuf,
    pub writer: Writer,
}

impl Exposure {
    /// Returns the command that corrects a file. A directory, such as a user's home, may need its
    /// owner and mode.
    pub fn remedy(&self) -> Option<String> {
        let command = match self.writer {
            Writer::Group(_) | Writer::Acl => "chmod g-w",
            Writer::Owner(_) => "chown -h root:",
            Writer::Everyone => "chmod go-w",
        };
        (!self.path.is_dir()).then(|| format!("{command} '{}'", self.path.display()))
    }
}

impl fmt::Display for Exposure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match self.writer {
            Writer::Group(gid) => {
                let group = Group::from_gid(Gid::from_raw(gid)).ok().flatten();
                let name = group.map_or(gid.to_string(), |group| group.name);
                write!(f, "{path} is writable by the group {name}")
            }
            Writer::Acl => write!(f, "{path} is writable through its ACL (see `getfacl`)"),
            Writer::Owner(uid) => {
                let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
                let name = user.map_or(uid.to_string(), |user| user.name);
                write!(f, "{path} belongs to the user {name}")
            }
            Writer::Everyone => write!(f, "{path} is writable by all users"),
        }
    }
}

/// Returns the worst exposure of an absolute path. Of equal ones, it is the first on the path.
pub fn find(file: &Path) -> Option<Exposure> {
    let exposures = visited_paths(file).into_iter().filter_map(|path| {
        let writer = writer(&path)?;
        Some(Exposure { path, writer })
    });
    exposures.rev().max_by_key(|exposure| exposure.writer)
}

/// Returns each directory, link and file through which the kernel resolves a path.
fn visited_paths(file: &Path) -> Vec<PathBuf> {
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
        let next = current.join(component);
        visited.push(next.clone());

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

fn writer(path: &Path) -> Option<Writer> {
    let metadata = fs::symlink_metadata(path).ok()?;
    let owner = (metadata.uid() != 0).then_some(Writer::Owner(metadata.uid()));

    // In a sticky directory such as /tmp, only the owner of an entry can replace it. Elsewhere,
    // the owner of a link has no power over it.
    if metadata.is_symlink() {
        let directory = fs::metadata(path.parent()?).ok()?;
        return owner.filter(|_| is_sticky_directory(&directory));
    }
    if is_sticky_directory(&metadata) {
        return owner;
    }

    if metadata.mode() & S_IWOTH != 0 {
        return Some(Writer::Everyone);
    }
    if owner.is_some() || metadata.mode() & S_IWGRP == 0 {
        return owner;
    }

    // With an ACL, the group's bits limit what all of its entries allow.
    if has_acl(path) {
        Some(Writer::Acl)
    } else {
        (metadata.gid() != 0).then_some(Writer::Group(metadata.gid()))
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

        let visited = visited_paths(&root.join("check"));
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

        let visits = visited_paths(&link)
            .into_iter()
            .filter(|path| path.ends_with("loop"));
        assert_eq!(visits.count(), MAX_LINKS + 1);
    }
}
