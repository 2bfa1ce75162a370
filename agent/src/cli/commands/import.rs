//! `onemac import`: converts keepalived or ipvsadm files into a onemac config.

use std::fs;
use std::path::{Path, PathBuf};

use onemac_import::{ConfigFile, ImportErrors, Note, Options, ipvsadm, keepalived_cluster};

use crate::cli::Import;
use crate::util::error::Result;

/// Maximum nesting depth of included files. This also stops include loops.
const DEPTH: usize = 16;

/// Prints the config to standard output and the notes to standard error. Fails if the config may behave differently
/// from the original.
pub fn import(source: &Import) -> Result<()> {
    let mut whole = ExpandedConfig::default();
    let imported = match source {
        Import::Ipvsadm { file } => ipvsadm(&whole.read(file, false)?),
        Import::Keepalived { file, peers, interface, router, no_router } => {
            let paths: Vec<&PathBuf> = std::iter::once(file).chain(peers).collect();
            refuse_repeated(&paths)?;
            let texts = paths.iter().map(|path| whole.read(path, true)).collect::<Result<Vec<_>>>()?;
            let files =
                paths.iter().zip(&texts).map(|(path, text)| ConfigFile { name: host_name(path), text });
            let router = (*router || *no_router).then_some(*router);
            keepalived_cluster(
                &files.collect::<Vec<_>>(),
                Options { interface: interface.as_deref(), router },
            )
        }
    };
    let imported = imported.map_err(|ImportErrors(faults)| {
        let faults: Vec<String> = faults.iter().map(|note| whole.format_note(note)).collect();
        let begin = if faults.len() > 1 { "\n" } else { " " };
        usage!("nothing was imported:{begin}{}", faults.join("\n"))
    })?;
    print!("{}", imported.yaml);
    for (label, notes) in
        [("review", &imported.placeholders), ("differs", &imported.lost), ("unknown", &imported.unknown)]
    {
        notes.iter().for_each(|note| eprintln!("{label}: {}", whole.format_note(note)));
    }
    match imported.lost.len() + imported.unknown.len() {
        0 => Ok(()),
        count => Err(failed!(
            "the imported config may not behave like the original: see the {} marked `differs` or `unknown` above",
            if count == 1 { "line".to_owned() } else { format!("{count} lines") }
        )),
    }
}

/// Rejects a file that is given twice, because it would look like two nodes with equal priorities.
fn refuse_repeated(paths: &[&PathBuf]) -> Result<()> {
    let real: Vec<PathBuf> =
        paths.iter().map(|path| path.canonicalize().unwrap_or_else(|_| (*path).clone())).collect();
    match (1..real.len()).find(|index| real[..*index].contains(&real[*index])) {
        Some(index) => Err(usage!("{} is given twice. Pass each node's file once", paths[index].display())),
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

/// Decodes UTF-8, or UTF-16 as saved by some editors. Comments in other encodings are tolerated.
fn text(bytes: Vec<u8>) -> String {
    let text = match onemac_config::decode("", bytes.clone()) {
        Ok(text) => text,
        Err(_) => String::from_utf8_lossy(&bytes).into_owned(),
    };
    text.trim_start_matches('\u{feff}').to_owned()
}

/// Config text with its included files expanded in place, as keepalived reads it.
#[derive(Default)]
struct ExpandedConfig {
    text: String,
    lines: usize,
    /// Where each file fragment starts: the line in the expanded text, the file, and the line in that file. Lines are
    /// zero-based.
    parts: Vec<(usize, PathBuf, usize)>,
}

impl ExpandedConfig {
    /// Appends a file given on the command line, and returns its text with the included files inserted.
    fn read(&mut self, file: &Path, includes: bool) -> Result<String> {
        let path = if file == Path::new("-") { Path::new("/dev/stdin") } else { file };
        let bytes = fs::read(path).map_err(|e| usage!("cannot read {}: {e}", file.display()))?;
        let start = self.text.len();
        self.add(file, &text(bytes), includes, 0);
        Ok(self.text[start..].to_owned())
    }

    fn add(&mut self, file: &Path, text: &str, includes: bool, depth: usize) {
        self.parts.push((self.lines, file.to_owned(), 0));
        for (index, line) in text.lines().enumerate() {
            // The condition of `@HOST include FILE` applies to every included line.
            let condition =
                line.trim_start().split_once(char::is_whitespace).filter(|(first, _)| first.starts_with('@'));
            let (condition, statement) =
                condition.map_or((String::new(), line), |(first, rest)| (format!("{first} "), rest));
            match (includes && depth < DEPTH).then(|| included(file, statement)).flatten() {
                Some(files) => {
                    for (path, text) in files {
                        let text: String = text.lines().flat_map(|line| [&condition, line, "\n"]).collect();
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

    /// Formats a note in compiler style, with the original file and line that it refers to.
    fn format_note(&self, note: &Note) -> String {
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

/// Returns the files that a line includes, sorted by name. Returns `None` if the line is not an include or a file
/// cannot be read, in which case the line is kept and reported later.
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

/// Whether a name matches a glob pattern with `*` and `?` wildcards.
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
    fn expands_includes_and_preserves_line_numbers() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        fs::create_dir_all(folder.join("conf.d")).unwrap();
        for (name, text) in [("b.conf", "three\n"), ("a.conf", "one\ntwo\n"), ("c.txt", "no\n")] {
            fs::write(folder.join("conf.d").join(name), text).unwrap();
        }
        let main = folder.join("main.conf");
        let mut whole = ExpandedConfig::default();
        whole.add(&main, "zero\n  include conf.d/*.conf # all\nfour\ninclude gone.conf\nfive\n", true, 0);
        fs::remove_dir_all(folder).unwrap();
        assert_eq!(whole.text, "zero\none\ntwo\nthree\nfour\ninclude gone.conf\nfive\n");
        let place = |line| whole.format_note(&Note { line: Some(line), what: "x".into() });
        let places: Vec<String> = (1..=7).map(place).collect();
        let shown = |line: &String| line.rsplit('/').next().unwrap().to_owned();
        let expected =
            ["main.conf:1", "a.conf:1", "a.conf:2", "b.conf:1", "main.conf:3", "main.conf:4", "main.conf:5"];
        assert_eq!(places.iter().map(shown).collect::<Vec<_>>(), expected.map(|place| format!("{place}: x")));
    }

    #[test]
    fn conditional_include_applies_to_every_line() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("lb1.conf"), "state MASTER\npriority 150\n").unwrap();
        let mut whole = ExpandedConfig::default();
        whole.add(&folder.path().join("main.conf"), "@lb1 include lb1.conf\n", true, 0);
        assert_eq!(whole.text, "@lb1 state MASTER\n@lb1 priority 150\n");
    }

    #[test]
    fn hosts_are_named_after_their_files() {
        let paths = ["old/lb1.conf", "lb2/keepalived.conf", "/etc/keepalived/keepalived.conf", "-"];
        assert_eq!(paths.map(|path| host_name(Path::new(path))), [Some("lb1"), Some("lb2"), None, None]);
    }

    #[test]
    fn rejects_repeated_file() {
        let [a, b] = ["a.conf", "b.conf"].map(PathBuf::from);
        assert!(refuse_repeated(&[&a, &b]).is_ok() && refuse_repeated(&[&a, &b, &a]).is_err());
    }

    #[test]
    fn matches_glob_patterns() {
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
