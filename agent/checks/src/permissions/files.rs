//! Looks up the files that a command names.

use std::fs;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use onemac_import::scripts::File;

/// How much of a script is examined.
const MAX_SCRIPT_BYTES: u64 = 256 << 10;
/// A binary has a NUL byte in its header, so the rest need not be read.
const HEADER_BYTES: u64 = 64;

/// Looks up a file by its path, or a program by its name in the directories of `search_path`.
#[must_use]
pub fn find_program(name: &str, search_path: &str) -> Option<File> {
    inspect(&locate(name, search_path)?)
}

/// Returns the path of the file that [`find_program`] inspects.
pub(super) fn locate(name: &str, search_path: &str) -> Option<PathBuf> {
    if name.contains('/') {
        return Some(Path::new("/").join(name));
    }
    search_path
        .split(':')
        .map(|directory| Path::new(directory).join(name))
        .find(|path| path.exists())
}

fn inspect(path: &Path) -> Option<File> {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        // An unprivileged user may be unable to look.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            return Some(File {
                is_executable: true,
                text: None,
            });
        }
        Err(_) => return None,
    };

    let text = if metadata.is_file() {
        read_script(path)
    } else {
        None
    };
    Some(File {
        is_executable: metadata.is_file() && metadata.permissions().mode() & 0o111 != 0,
        text,
    })
}

/// Returns the beginning of a file, unless it is unreadable or binary.
fn read_script(path: &Path) -> Option<String> {
    let file = fs::File::open(path).ok()?;
    let mut bytes = Vec::new();
    for length in [HEADER_BYTES, MAX_SCRIPT_BYTES - HEADER_BYTES] {
        (&file).take(length).read_to_end(&mut bytes).ok()?;
        if bytes.contains(&0) {
            return None;
        }
    }
    Some(String::from_utf8_lossy_owned(bytes))
}
