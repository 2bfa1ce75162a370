//! `onemac import`: a cluster definition from another program's files.

use std::fs;
use std::path::{Path, PathBuf};

use onemac_import::{Faults, Note, ipvsadm, keepalived_on};

use crate::cli::Import;
use crate::failure::{Failure, Result};

/// Maximum depth of files that include each other; deeper ones include themselves.
const DEPTH: usize = 16;

/// Prints the definition to standard output. Notes on settings to fill in, and on those that were lost, go to standard error.
pub fn import(source: &Import) -> Result<()> {
    let (Import::Ipvsadm { file } | Import::Keepalived { file, .. }) = source;
    let read = |text: &str| match source {
        Import::Ipvsadm { .. } => ipvsadm(text),
        Import::Keepalived { interface, .. } => keepalived_on(text, interface.as_deref()),
    };
    // `-` and /dev/stdin alike, so that `ipvsadm -S -n` can be read directly.
    let path = if file == Path::new("-") { Path::new("/dev/stdin") } else { file };
    let bytes = fs::read(path).map_err(|e| usage!("cannot read {}: {e}", file.display()))?;
    let mut whole = Whole::default();
    whole.add(file, &text(bytes), matches!(source, Import::Keepalived { .. }), 0);
    let imported = read(&whole.text).map_err(|Faults(faults)| {
        let faults: Vec<String> = faults.iter().map(|note| whole.place(note)).collect();
        let begin = if faults.len() > 1 { "\n" } else { " " };
        usage!("nothing was imported:{begin}{}", faults.join("\n"))
    })?;
    print!("{}", imported.yaml);
    for note in &imported.placeholders {
        eprintln!("to fill in: {}", whole.place(note));
    }
    for note in &imported.lost {
        eprintln!("not carried over: {}", whole.place(note));
    }
    match imported.lost.len() {
        0 => Ok(()),
        1 => Err(Failure::failed("one thing could not be carried over, see above")),
        count => Err(failed!("{count} things could not be carried over, see above")),
    }
}

/// UTF-8, or UTF-16 as some editors save it. Comments in another encoding do no harm.
fn text(bytes: Vec<u8>) -> String {
    let text = match onemac_definition::decode("", bytes.clone()) {
        Ok(text) => text,
        Err(_) => String::from_utf8_lossy(&bytes).into_owned(),
    };
    text.trim_start_matches('\u{feff}').to_owned()
}

/// A file with those that it includes, in their places, as keepalived reads them.
#[derive(Default)]
struct Whole {
    text: String,
    lines: usize,
    /// Beginnings of the parts of files: line of the whole, file, and line of the file, each less one.
    parts: Vec<(usize, PathBuf, usize)>,
}

impl Whole {
    fn add(&mut self, file: &Path, text: &str, includes: bool, depth: usize) {
        self.parts.push((self.lines, file.to_owned(), 0));
        for (index, line) in text.lines().enumerate() {
            let included =
                Some(line).filter(|_| includes && depth < DEPTH).and_then(|line| included(file, line));
            match included {
                Some(files) => {
                    for (path, text) in files {
                        self.add(&path, &text, includes, depth + 1);
                    }
                    self.parts.push((self.lines, file.to_owned(), index + 1));
                }
                None => {
                    self.text += line;
                    self.text.push('\n');
                    self.lines += 1;
                }
            }
        }
    }

    /// A note as compilers print places, with the file that the line is from.
    fn place(&self, note: &Note) -> String {
        let Some(line) = note.line else {
            return note.at(&self
                .parts
                .first()
                .map(|(_, file, _)| file.display().to_string())
                .unwrap_or_default());
        };
        let part = self.parts.partition_point(|(first, ..)| *first < line).saturating_sub(1);
        let Some((first, file, own)) = self.parts.get(part) else { return note.at("") };
        Note { line: Some(line - first + own), what: note.what.clone() }.at(&file.display().to_string())
    }
}

/// The files that a line includes, in the order of their names. `None` if it includes none, or one of them cannot be read: then the
/// line stays, and is told.
fn included(file: &Path, line: &str) -> Option<Vec<(PathBuf, String)>> {
    let (keyword, pattern) = line.trim().split_once(char::is_whitespace)?;
    if !keyword.strip_prefix("include").is_some_and(|kind| matches!(kind, "" | "r" | "m" | "w" | "b" | "a")) {
        return None;
    }
    let pattern = file
        .parent()
        .unwrap_or(Path::new(""))
        .join(pattern.split(['#', '!']).next()?.trim().trim_matches('"'));
    let (folder, name) = (pattern.parent()?, pattern.file_name()?.to_str()?);
    let folder = if folder == Path::new("") { Path::new(".") } else { folder };
    let mut paths = vec![pattern.clone()];
    if name.contains(['*', '?']) {
        let entries =
            fs::read_dir(folder).ok()?.filter_map(std::result::Result::ok).map(|entry| entry.file_name());
        let fits = |entry: &std::ffi::OsString| {
            entry
                .to_str()
                .is_some_and(|entry| !entry.starts_with('.') && matches(name.as_bytes(), entry.as_bytes()))
        };
        paths = entries.filter(fits).map(|entry| folder.join(entry)).collect();
        paths.sort();
    }
    let read = |path: PathBuf| fs::read(&path).ok().map(|bytes| (path, text(bytes)));
    paths.into_iter().map(read).collect()
}

/// Whether a name fits a pattern of `*` and `?`.
fn matches(pattern: &[u8], name: &[u8]) -> bool {
    match (pattern.split_first(), name.split_first()) {
        (None, None) => true,
        (Some((b'*', rest)), _) if matches(rest, name) => true,
        (Some((b'*', _)), Some((_, behind))) => matches(pattern, behind),
        (Some((wanted, rest)), Some((first, behind))) => {
            (*wanted == b'?' || wanted == first) && matches(rest, behind)
        }
        _ => false,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]
mod tests {
    use super::*;

    #[test]
    fn included_files_stand_in_their_places_and_lines_keep_theirs() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        fs::create_dir_all(folder.join("conf.d")).unwrap();
        for (name, text) in [("b.conf", "three\n"), ("a.conf", "one\ntwo\n"), ("c.txt", "no\n")] {
            fs::write(folder.join("conf.d").join(name), text).unwrap();
        }
        let main = folder.join("main.conf");
        let mut whole = Whole::default();
        whole.add(&main, "zero\n  include conf.d/*.conf # all\nfour\ninclude gone.conf\nfive\n", true, 0);
        fs::remove_dir_all(folder).unwrap();
        assert_eq!(whole.text, "zero\none\ntwo\nthree\nfour\ninclude gone.conf\nfive\n");
        let place = |line| whole.place(&Note { line: Some(line), what: "x".into() });
        let places: Vec<String> = (1..=7).map(place).collect();
        let shown = |line: &String| line.rsplit('/').next().unwrap().to_owned();
        let expected =
            ["main.conf:1", "a.conf:1", "a.conf:2", "b.conf:1", "main.conf:3", "main.conf:4", "main.conf:5"];
        assert_eq!(places.iter().map(shown).collect::<Vec<_>>(), expected.map(|place| format!("{place}: x")));
    }

    #[test]
    fn patterns_fit_names_as_in_a_shell() {
        for (pattern, name, fits) in [
            ("*.conf", "a.conf", true),
            ("*.conf", "a.confx", false),
            ("a?c*", "abc", true),
            ("*", "", true),
            ("a", "b", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), name.as_bytes()), fits, "{pattern} {name}");
        }
    }
}
