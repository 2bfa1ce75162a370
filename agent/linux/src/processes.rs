//! Lists the processes in `/proc`.

use std::fs;
use std::path::PathBuf;

/// Returns the ID of each process that this one may see. Any of them may have exited since.
pub fn ids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns the directory `/proc/PID` for each of the [`ids`].
pub fn directories() -> impl Iterator<Item = PathBuf> {
    ids().map(|id| format!("/proc/{id}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_this_process_once() {
        let own = fs::canonicalize("/proc/self").unwrap();
        let is_own = |path: &PathBuf| fs::canonicalize(path).is_ok_and(|path| path == own);

        assert_eq!(directories().filter(is_own).count(), 1);
    }
}
