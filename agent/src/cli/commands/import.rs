//! `onemac import`: converts keepalived or ipvsadm files into a onemac config.

mod input;

use std::path::{Path, PathBuf};

use onemac_import::{
    ConfigFile, ImportErrors, Machine, Note, Options, ipvsadm, keepalived_cluster,
};

use self::input::{Input, copied_directory};
use crate::cli::Import;
use crate::doctor::find_program;
use crate::util::addresses;
use crate::util::error::Result;

/// Maximum number of notes that are printed with each label.
const MAX_NOTES: usize = 200;
/// Maximum number of characters that are printed of each note, which may quote a whole line of the
/// input.
const MAX_NOTE_LENGTH: usize = 1000;

/// Prints the config to standard output and the notes to standard error. Fails if the config may
/// behave differently from the original.
pub fn import(source: &Import) -> Result<()> {
    let mut input = Input::default();
    let imported = match source {
        Import::Ipvsadm { file } => ipvsadm(&input.read(file, false)?),
        Import::Keepalived {
            file,
            peers,
            interface,
            router,
            no_router,
            link,
        } => {
            let paths: Vec<&PathBuf> = std::iter::once(file).chain(peers).collect();
            refuse_repeated(&paths)?;
            let texts = paths
                .iter()
                .map(|path| input.read(path, true))
                .collect::<Result<Vec<_>>>()?;
            let copies: Vec<Option<PathBuf>> = paths
                .iter()
                .map(|path| copied_directory(&std::path::absolute(path).ok()?))
                .collect();
            let files = paths
                .iter()
                .zip(&texts)
                .zip(&copies)
                .map(|((path, text), copy)| ConfigFile {
                    name: host_name(path),
                    text,
                    directory: copy.as_deref().and_then(Path::to_str),
                });
            let machine = Machine {
                name: &super::init::hostname().unwrap_or_default(),
                addresses: &addresses::list(None).collect::<Vec<_>>(),
            };
            let router = (*router || *no_router).then_some(*router);
            keepalived_cluster(
                &files.collect::<Vec<_>>(),
                Options {
                    interface: interface.as_deref(),
                    router,
                    link: *link,
                    machine,
                    find_file: Some(find_program),
                },
            )
        }
    };
    let imported = imported.map_err(|ImportErrors(faults)| {
        let begin = if faults.len() > 1 { "\n" } else { " " };
        usage!(
            "nothing was imported:{begin}{}",
            format_notes(&input, &faults).join("\n")
        )
    })?;
    print!("{}", imported.yaml);
    for (label, notes) in imported.notes() {
        for note in format_notes(&input, notes) {
            eprintln!("{label}: {note}");
        }
    }
    for note in &input.doubtful_includes {
        eprintln!("review: {note}");
    }
    match imported.lost.len() + imported.unknown.len() {
        0 => Ok(()),
        count => Err(failed!(
            "the imported config may not behave like the original: see the {} marked `differs` or \
             `unknown` above",
            if count == 1 {
                "line".to_owned()
            } else {
                format!("{count} lines")
            }
        )),
    }
}

/// Formats notes for printing, so that a file of the wrong kind does not flood the terminal.
fn format_notes(input: &Input, notes: &[Note]) -> Vec<String> {
    let format = |note: &Note| {
        let text = input.format_note(note);
        match text.char_indices().nth(MAX_NOTE_LENGTH) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text,
        }
    };
    let rest = (notes.len() > MAX_NOTES)
        .then(|| format!("{} more notes are not shown", notes.len() - MAX_NOTES));
    notes
        .iter()
        .take(MAX_NOTES)
        .map(format)
        .chain(rest)
        .collect()
}

/// Rejects a file that is given twice, because it would look like two nodes with equal priorities.
fn refuse_repeated(paths: &[&PathBuf]) -> Result<()> {
    let real: Vec<PathBuf> = paths
        .iter()
        .map(|path| path.canonicalize().unwrap_or_else(|_| (*path).clone()))
        .collect();
    match (1..real.len()).find(|index| real[..*index].contains(&real[*index])) {
        Some(index) => Err(usage!(
            "{} is given twice. Pass each node's file once",
            paths[index].display()
        )),
        None => Ok(()),
    }
}

/// Derives a host name from a file's path. Both `lb1.conf` and `lb1/keepalived.conf` yield `lb1`.
fn host_name(path: &Path) -> Option<&str> {
    let names = [path.file_stem(), path.parent().and_then(Path::file_name)];
    names
        .into_iter()
        .flatten()
        .filter_map(|name| name.to_str())
        .find(|name| !["keepalived", "-"].contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_named_after_their_files() {
        let paths = [
            "old/lb1.conf",
            "lb2/keepalived.conf",
            "/etc/keepalived/keepalived.conf",
            "-",
        ];
        assert_eq!(
            paths.map(|path| host_name(Path::new(path))),
            [Some("lb1"), Some("lb2"), None, None]
        );
    }

    #[test]
    fn rejects_repeated_file() {
        let [a, b] = ["a.conf", "b.conf"].map(PathBuf::from);
        assert!(refuse_repeated(&[&a, &b]).is_ok() && refuse_repeated(&[&a, &b, &a]).is_err());
    }
}
