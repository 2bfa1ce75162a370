//! Writes the files that must survive a power cut: the configuration, its backup and generation,
//! and the secret.
//!
//! New contents go to a temporary file with a unique name, which is synced and then renamed. The
//! directory is synced last. XFS in particular leaves an empty file if the first sync is missing.
//! Every function here waits for the disk, so the agent must not call them from its event loop.

use std::ffi::OsString;
use std::fmt;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// Mode of a file that has no original to take its mode from.
const PRIVATE: u32 = 0o600;

/// A warning that a file was written, but that this process may not give it the original's owner or
/// group.
#[derive(Debug, PartialEq, Eq)]
pub struct OwnerNotKept {
    file: PathBuf,
    uid: u32,
    gid: u32,
}

impl fmt::Display for OwnerNotKept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, uid, gid } = self;
        let file = file.display();
        write!(
            f,
            "onemac is not allowed to keep the owner and group of {file}; run `chown {uid}:{gid} \
             {file}`"
        )
    }
}

/// Creates a file with this mode, less the umask. Fails if the file exists.
pub fn create(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut new = temporary_file(path, mode)?;
    new.as_file_mut().write_all(bytes)?;
    new.as_file().sync_all()?;
    new.persist_noclobber(path)?;

    let result = sync_directory(parent(path));
    if result.is_err() {
        let _ = fs::remove_file(path);
    }
    result
}

/// Creates a directory and any missing parents.
pub fn create_directory(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path
        .ancestors()
        .take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists())
        .collect();

    fs::create_dir_all(path)?;
    for dir in missing {
        sync_directory(parent(dir))?;
    }
    Ok(())
}

/// Replaces a file, or the target of a symlink, and keeps its mode, owner and group. A missing file
/// is created with mode 0600.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<Option<OwnerNotKept>> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.into());
    replace_like(&path, bytes, &path)
}

/// Replaces or creates a file, and gives it the mode, owner and group of `original`.
pub fn replace_like(
    path: &Path,
    bytes: &[u8],
    original: &Path,
) -> io::Result<Option<OwnerNotKept>> {
    let mut new = temporary_file(path, PRIVATE)?;
    new.as_file_mut().write_all(bytes)?;

    let warning = match fs::metadata(original) {
        Ok(original) => {
            let is_owner_kept = copy_access(new.as_file(), &original)?;
            (!is_owner_kept).then(|| OwnerNotKept {
                file: path.into(),
                uid: original.uid(),
                gid: original.gid(),
            })
        }
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(error),
    };

    new.as_file().sync_all()?;
    new.persist(path)?;
    sync_directory(parent(path))?;
    Ok(warning)
}

/// Removes a file.
pub fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    sync_directory(parent(path))
}

/// Makes a file durable that another program has written, such as an editor or scp.
pub fn sync(path: &Path) -> io::Result<()> {
    let target = fs::canonicalize(path)?;
    sync_if_supported(&File::open(&target)?)?;
    sync_directory(parent(&target))?;
    if path.is_symlink() {
        sync_directory(parent(path))?;
    }
    Ok(())
}

/// Creates a file such as `.cluster.yaml.Xa31bQ.tmp` next to `path`. It is deleted unless it is
/// persisted.
fn temporary_file(path: &Path, mode: u32) -> io::Result<NamedTempFile> {
    let mut prefix = OsString::from(".");
    prefix.push(path.file_name().unwrap_or_default());
    prefix.push(".");
    let mut builder = tempfile::Builder::new();
    builder.prefix(&prefix).suffix(".tmp");

    // Unlike `tempfile_in`, this leaves the temporary name out of error messages.
    builder.make_in(parent(path), |name| {
        File::options()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(name)
    })
}

/// Returns whether the owner and group could be copied too. The group is set before the mode opens
/// the file to it, and the owner last, because only the owner may change the mode.
fn copy_access(file: &File, original: &Metadata) -> io::Result<bool> {
    let new = file.metadata()?;
    let has_group = new.gid() == original.gid() || fchown(file, None, Some(original.gid())).is_ok();
    file.set_permissions(Permissions::from_mode(original.mode() & 0o777))?;
    let has_owner = new.uid() == original.uid() || fchown(file, Some(original.uid()), None).is_ok();
    Ok(has_group && has_owner)
}

fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

fn sync_directory(path: &Path) -> io::Result<()> {
    sync_if_supported(&File::open(path)?)
}

/// Some file systems cannot sync a directory, and read-only ones have nothing to sync.
fn sync_if_supported(file: &File) -> io::Result<()> {
    file.sync_all().or_else(|error| match error.kind() {
        ErrorKind::InvalidInput | ErrorKind::ReadOnlyFilesystem => Ok(()),
        _ => Err(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    fn names(dir: &Path) -> Vec<OsString> {
        let mut names: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn create_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("etc/onemac/secret.key");
        create_directory(parent(&file)).unwrap();
        create(&file, b"one", 0o600).unwrap();
        assert_eq!(
            create(&file, b"two", 0o644).unwrap_err().kind(),
            ErrorKind::AlreadyExists
        );
        assert_eq!(
            (fs::read(&file).unwrap(), mode(&file)),
            (b"one".to_vec(), 0o600)
        );
        assert_eq!(names(parent(&file)), ["secret.key"]);
    }

    #[test]
    fn replace_keeps_mode_symlink_and_drafts() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link, draft] = ["a.yaml", "link", "a.new"].map(|name| dir.path().join(name));
        fs::write(&file, "old").unwrap();
        fs::write(&draft, "draft").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o460)).unwrap();
        std::os::unix::fs::symlink("a.yaml", &link).unwrap();
        assert_eq!(replace(&link, b"new").unwrap(), None);
        assert!(link.is_symlink());
        assert_eq!(
            (fs::read(&file).unwrap(), mode(&file)),
            (b"new".to_vec(), 0o460)
        );
        assert_eq!(fs::read(&draft).unwrap(), b"draft");
        assert_eq!(names(dir.path()), ["a.new", "a.yaml", "link"]);
    }

    #[test]
    fn file_without_original_is_private() {
        let dir = tempfile::tempdir().unwrap();
        replace(&dir.path().join("new"), b"text").unwrap();
        assert_eq!(mode(&dir.path().join("new")), 0o600);
    }

    #[test]
    fn failed_replace_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("directory")).unwrap();
        assert!(replace(&dir.path().join("directory"), b"text").is_err());
        assert_eq!(names(dir.path()), ["directory"]);
    }
}
