//! Names the owners of files, and recognises root inside a user namespace.
//!
//! Only the files in `/etc` are read, because lookups in other user databases may hang.

use std::fs;
use std::os::unix::fs::MetadataExt;

/// The ID that the kernel shows for an owner that the user namespace does not map.
const OVERFLOW_ID: u32 = 65534;

/// Whether the owner of a file stands for root.
pub(super) fn is_root_user(uid: u32) -> bool {
    let owner_of_root = || fs::metadata("/").ok().map(|root| root.uid());
    is_root_id(uid, "/proc/self/uid_map", owner_of_root)
}

/// Whether the group of a file stands for root's.
pub(super) fn is_root_group(gid: u32) -> bool {
    let group_of_root = || fs::metadata("/").ok().map(|root| root.gid());
    is_root_id(gid, "/proc/self/gid_map", group_of_root)
}

fn is_root_id(id: u32, map_file: &str, id_of_root: impl FnOnce() -> Option<u32>) -> bool {
    match id {
        0 => true,
        OVERFLOW_ID => {
            fs::read_to_string(map_file).is_ok_and(|map| is_from_outside(&map, id_of_root()))
        }
        _ => false,
    }
}

/// Whether files with the overflow ID belong to the machine outside a user namespace, as opposed to
/// the user `nobody` inside it. `id_of_root` is that of the root directory.
fn is_from_outside(map: &str, id_of_root: Option<u32>) -> bool {
    let mut is_mapped = false;
    for line in map.lines() {
        let numbers: Vec<u32> = line.split_whitespace().flat_map(str::parse).collect();
        match numbers[..] {
            // This is the initial namespace.
            [0, 0, u32::MAX] => return false,
            [first, _, count] => {
                is_mapped |= (first..first.saturating_add(count)).contains(&OVERFLOW_ID);
            }
            _ => {}
        }
    }
    !is_mapped || id_of_root == Some(OVERFLOW_ID)
}

pub(super) fn user_name(uid: u32) -> String {
    field_of("/etc/passwd", uid, 0).unwrap_or_else(|| uid.to_string())
}

pub(super) fn group_name(gid: u32) -> String {
    field_of("/etc/group", gid, 0).unwrap_or_else(|| gid.to_string())
}

pub(super) fn home(uid: u32) -> Option<String> {
    field_of("/etc/passwd", uid, 5)
}

/// Both databases have the ID in their third field.
fn field_of(database: &str, id: u32, index: usize) -> Option<String> {
    let id = id.to_string();
    let entries = fs::read_to_string(database).ok()?;
    let entry = entries
        .lines()
        .find(|entry| entry.split(':').nth(2) == Some(&id))?;
    entry.split(':').nth(index).map(String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_stands_for_root_only_in_a_user_namespace() {
        assert!(!is_from_outside("0 0 4294967295", Some(OVERFLOW_ID)));
        assert!(is_from_outside("0 1000 1", Some(0)));

        let container = "  0   100000   65536\n";
        assert!(!is_from_outside(container, Some(0)));
        assert!(is_from_outside(container, Some(OVERFLOW_ID)));
    }
}
