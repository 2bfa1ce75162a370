//! `onemac import`: converts keepalived or ipvsadm files into a onemac config.

use std::path::{Path, PathBuf};

use clap::Args;
use onemac_import::{
    ConfigFile, GivenHost, ImportErrors, Machine, Note, Options, ipvsadm_cluster,
    keepalived_cluster,
};

use super::init::Peer;
use crate::cli::Import;
use crate::config::keepalived::input::{Input, copied_directory};
use crate::doctor::find_program;
use crate::util::addresses;
use crate::util::error::{Failure, Result};

/// Maximum number of notes that are printed with each label.
const MAX_NOTES: usize = 200;
/// Maximum number of characters that are printed of each note, which may quote a whole line of the
/// input.
const MAX_NOTE_LENGTH: usize = 1000;

/// The hosts of the imported cluster.
#[derive(Args, Debug)]
pub struct HostArgs {
    /// A host's own address, as [NAME=]ADDRESS[%INTERFACE]. Repeat the option for each host.
    ///
    /// It applies to the node that has this name or address, and otherwise to the next file.
    #[arg(long, value_name = "HOST")]
    host: Vec<Peer>,
}

impl HostArgs {
    fn given(&self) -> Vec<GivenHost> {
        self.host
            .iter()
            .map(|host| GivenHost {
                name: host.name.clone(),
                address: host.address,
                interface: host.interface.clone(),
            })
            .collect()
    }
}

/// Prints the config to standard output and the notes to standard error. Fails if the config may
/// behave differently from the original.
pub fn import(source: &Import) -> Result<()> {
    let mut input = Input::default();
    let imported = match source {
        Import::Ipvsadm { file, hosts } => {
            // `false`, because this format has no `include` lines to expand.
            ipvsadm_cluster(
                &input.read(file, false).map_err(printable_error)?,
                &hosts.given(),
            )
        }
        Import::Keepalived {
            file,
            peers,
            interface,
            router,
            no_router,
            link,
            hosts,
        } => {
            let paths: Vec<&PathBuf> = std::iter::once(file).chain(peers).collect();
            let texts = read_node_files(&mut input, &paths).map_err(printable_error)?;
            let config_directories: Vec<Option<PathBuf>> = paths
                .iter()
                .map(|path| copied_directory(&std::path::absolute(path).ok()?))
                .collect();
            let files = config_files(&paths, &texts, &config_directories);

            let machine = Machine {
                name: &super::init::hostname().unwrap_or_default(),
                addresses: &addresses::list(None).collect::<Vec<_>>(),
            };
            let is_router_specified = *router || *no_router;
            let options = Options {
                interface: interface.as_deref(),
                router: is_router_specified.then_some(*router),
                link: *link,
                hosts: &hosts.given(),
                machine,
                find_file: Some(find_program),
            };
            keepalived_cluster(&files, options)
        }
    };
    let imported = imported.map_err(|ImportErrors(errors)| import_failure(&input, &errors))?;

    print!("{}", imported.yaml);
    for (label, notes) in imported.notes() {
        for note in format_notes(&input, notes) {
            eprintln!("{label}: {note}");
        }
    }
    for note in &input.doubtful_includes {
        eprintln!("review: {}", printable(note));
    }

    ensure_no_differences(imported.lost.len() + imported.unknown.len())
}

/// Reads each node's keepalived.conf, with the files that it includes.
fn read_node_files(input: &mut Input, paths: &[&PathBuf]) -> Result<Vec<String>> {
    refuse_repeated(paths)?;
    paths.iter().map(|path| input.read(path, true)).collect()
}

/// Combines the path, the text and the copied config directory of each node.
fn config_files<'a>(
    paths: &[&'a PathBuf],
    texts: &'a [String],
    config_directories: &'a [Option<PathBuf>],
) -> Vec<ConfigFile<'a>> {
    paths
        .iter()
        .zip(texts)
        .zip(config_directories)
        .map(|((path, text), directory)| ConfigFile {
            name: host_name(path),
            text,
            directory: directory.as_deref().and_then(Path::to_str),
        })
        .collect()
}

fn import_failure(input: &Input, errors: &[Note]) -> Failure {
    let separator = if errors.len() > 1 { "\n" } else { " " };
    let errors = format_notes(input, errors).join("\n");
    usage!("nothing was imported:{separator}{errors}")
}

/// Fails if any notes say that the imported config may behave differently.
fn ensure_no_differences(differences: usize) -> Result<()> {
    let lines = match differences {
        0 => return Ok(()),
        1 => "line".to_owned(),
        count => format!("{count} lines"),
    };
    Err(failed!(
        "the imported config may not behave like the original: see the {lines} marked `differs` \
         or `unknown` above"
    ))
}

/// Formats notes for printing, so that a file of the wrong kind does not flood the terminal.
fn format_notes(input: &Input, notes: &[Note]) -> Vec<String> {
    let mut lines = Vec::new();
    for note in notes.iter().take(MAX_NOTES) {
        let mut text = printable(&input.format_note(note));
        if let Some((end, _)) = text.char_indices().nth(MAX_NOTE_LENGTH) {
            text.replace_range(end.., "…");
        }
        lines.push(text);
    }

    if notes.len() > MAX_NOTES {
        let omitted = notes.len() - MAX_NOTES;
        lines.push(format!("{omitted} more notes are not shown"));
    }
    lines
}

/// Escapes what a terminal would act on instead of showing, in text that quotes the input.
fn printable(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        match character {
            '\\' | '\'' | '"' => escaped.push(character),
            _ => escaped.extend(character.escape_debug()),
        }
    }
    escaped
}

/// An error from reading the input may quote an `include` line.
fn printable_error(error: Failure) -> Failure {
    Failure::usage(printable(&error.to_string()))
}

/// Rejects a file that is given twice, because it would look like two nodes with equal priorities.
fn refuse_repeated(paths: &[&PathBuf]) -> Result<()> {
    let mut seen = Vec::new();
    for &path in paths {
        let canonical = path.canonicalize().unwrap_or_else(|_| path.clone());
        if seen.contains(&canonical) {
            return Err(usage!(
                "{} is given twice. Pass each node's file once",
                path.display()
            ));
        }
        seen.push(canonical);
    }
    Ok(())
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
