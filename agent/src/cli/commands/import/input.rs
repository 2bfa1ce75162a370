//! Reads the files to import, and inserts the files that they include as keepalived does.

use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::libc;
use onemac_import::Note;
use onemac_import::limits::{MAX_INCLUDE_DEPTH, MAX_INCLUDED_FILES, MAX_INPUT_BYTES};

use crate::util::error::Result;

const CONFIG_DIRECTORY: &str = "/etc/keepalived/";

/// The text of all input files, with their included files expanded in place.
#[derive(Default)]
pub struct Input {
    text: String,
    lines: usize,
    /// Where each file fragment starts: the line in the expanded text, the file, and the line in
    /// that file. Lines are zero-based.
    parts: Vec<(usize, PathBuf, usize)>,
    bytes_read: usize,
    /// The number of patterns and files that `include` lines have led to.
    included: usize,
    /// The canonical paths of the files that are being expanded, outermost first.
    open: Vec<PathBuf>,
    /// The directory that stands for [`CONFIG_DIRECTORY`] while a copy of it is being read.
    copy: Option<PathBuf>,
    /// Notes about the `include` lines of other nodes that read this machine's files.
    pub doubtful_includes: Vec<String>,
    is_peer: bool,
}

impl Input {
    /// Appends a file given on the command line, and returns its text with the included files
    /// inserted.
    pub fn read(&mut self, file: &Path, includes: bool) -> Result<String> {
        let path = if file == Path::new("-") {
            Path::new("/dev/stdin")
        } else {
            file
        };
        let opened = File::open(path).map_err(|e| usage!("cannot read {}: {e}", file.display()))?;
        let start = self.text.len();
        self.is_peer = !self.parts.is_empty();
        self.copy = copied_directory(file);
        self.add(file, opened, includes.then_some(""))?;
        Ok(self.text[start..].to_owned())
    }

    /// Appends a file. `conditions` goes in front of every line, and is `None` if the format has no
    /// `include`.
    fn add(&mut self, file: &Path, opened: File, conditions: Option<&str>) -> Result<()> {
        let mut bytes = Vec::new();
        let room = MAX_INPUT_BYTES - self.bytes_read;
        let read = opened.take(room as u64 + 1).read_to_end(&mut bytes);
        self.bytes_read += read.map_err(|e| usage!("cannot read {}: {e}", file.display()))?;
        ensure_size(file, self.bytes_read)?;
        self.open
            .push(file.canonicalize().unwrap_or_else(|_| file.to_owned()));
        self.parts.push((self.lines, file.to_owned(), 0));
        for (index, line) in decode(bytes).lines().enumerate() {
            let Some(((own, keyword, pattern), outer)) = parse_include(line).zip(conditions) else {
                self.push_line(file, &[conditions.unwrap_or_default(), line])?;
                continue;
            };
            // The condition of `@HOST include FILE` applies to every included line.
            self.include((file, index), keyword, pattern, &format!("{outer}{own}"))?;
            self.parts.push((self.lines, file.to_owned(), index + 1));
        }
        self.open.pop();
        Ok(())
    }

    fn push_line(&mut self, file: &Path, pieces: &[&str]) -> Result<()> {
        self.text.extend(pieces.iter().copied().chain(["\n"]));
        self.lines += 1;
        ensure_size(file, self.text.len())
    }

    /// Inserts the files that a pattern matches. What cannot be read stays an `include` line, which
    /// the importer reports.
    fn include(
        &mut self,
        (file, index): (&Path, usize),
        keyword: &str,
        pattern: &str,
        conditions: &str,
    ) -> Result<()> {
        let refuse = |what: String| {
            usage!(
                "nothing was imported: {}:{}: {what}",
                file.display(),
                index + 1
            )
        };
        let too_many = || {
            refuse(format!(
                "more than {MAX_INCLUDED_FILES} files are included, which is the limit. Narrow \
                 the pattern"
            ))
        };
        let in_copy = (self
            .copy
            .clone()
            .zip(pattern.strip_prefix(CONFIG_DIRECTORY)))
        .filter(|(copy, pattern)| !is_left_behind(Path::new(CONFIG_DIRECTORY), copy, pattern));
        let (directory, pattern) =
            in_copy.unwrap_or((file.parent().unwrap_or(Path::new("")).to_owned(), pattern));
        if self.is_peer && pattern.starts_with('/') {
            let what = format!(
                "{pattern} was read from this machine, although this is another node's file. If \
                 the nodes' copies differ, copy each node's {CONFIG_DIRECTORY} to a directory of \
                 its own, and import the keepalived.conf in it"
            );
            self.doubtful_includes.push(
                Note {
                    line: Some(index + 1),
                    what,
                }
                .at(&file.display().to_string()),
            );
        }
        for pattern in expand_braces(pattern).ok_or_else(too_many)? {
            let mut paths = glob(&directory, &pattern);
            let literal = directory.join(&pattern);
            // A wildcard may match nothing, but a missing file or directory was probably not copied
            // from the node.
            let has_directory = literal
                .parent()
                .is_some_and(|parent| Path::new(".").join(parent).is_dir());
            if paths.is_empty() && !(has_directory && pattern.contains(['*', '?', '['])) {
                paths.push(literal);
            }
            self.included += paths.len().max(1);
            if self.included > MAX_INCLUDED_FILES {
                return Err(too_many());
            }
            for path in paths.iter().filter(|path| !path.is_dir()) {
                if path
                    .canonicalize()
                    .is_ok_and(|path| self.open.contains(&path))
                {
                    return Err(refuse(format!(
                        "{} includes itself, directly or through other files. Narrow the pattern",
                        path.display()
                    )));
                }
                if self.open.len() > MAX_INCLUDE_DEPTH {
                    return Err(refuse(format!(
                        "includes are nested more than {MAX_INCLUDE_DEPTH} levels deep, which is \
                         the limit"
                    )));
                }
                // Opening a FIFO would block.
                match path.is_file().then(|| File::open(path).ok()).flatten() {
                    Some(opened) => self.add(path, opened, Some(conditions))?,
                    None => {
                        self.parts.push((self.lines, file.to_owned(), index));
                        self.push_line(file, &[conditions, keyword, " ", &path.to_string_lossy()])?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Formats a note in compiler style, with the original file and line that it refers to.
    pub fn format_note(&self, note: &Note) -> String {
        let Some(line) = note.line else {
            return note.at(&self
                .parts
                .first()
                .map(|(_, file, _)| file.display().to_string())
                .unwrap_or_default());
        };
        let part = self
            .parts
            .partition_point(|(first, ..)| *first < line)
            .saturating_sub(1);
        let Some((first, file, own)) = self.parts.get(part) else {
            return note.at("");
        };
        Note {
            line: Some(line - first + own),
            what: note.what.clone(),
        }
        .at(&file.display().to_string())
    }
}

/// Returns the directory of a file, if it seems to be a copy of a node's `/etc/keepalived`.
pub fn copied_directory(file: &Path) -> Option<PathBuf> {
    file.parent()
        .filter(|_| file.ends_with("keepalived.conf"))
        .map(Path::to_owned)
}

/// Returns whether a pattern matches files only in the original directory, because just the main
/// file was copied.
fn is_left_behind(original: &Path, copy: &Path, pattern: &str) -> bool {
    let has_match = |directory| {
        expand_braces(pattern)
            .into_iter()
            .flatten()
            .any(|it| !glob(directory, &it).is_empty())
    };
    !has_match(copy) && has_match(original)
}

fn ensure_size(file: &Path, bytes: usize) -> Result<()> {
    if bytes <= MAX_INPUT_BYTES {
        return Ok(());
    }
    Err(usage!(
        "nothing was imported: {} takes the input past the limit of {} MiB. Check that it is the \
         right file",
        file.display(),
        MAX_INPUT_BYTES >> 20
    ))
}

/// Decodes UTF-8, or UTF-16 as saved by some editors. Comments in other encodings are tolerated.
fn decode(bytes: Vec<u8>) -> String {
    let text = match onemac_config::decode("", bytes.clone()) {
        Ok(text) => text,
        Err(_) => String::from_utf8_lossy(&bytes).into_owned(),
    };
    text.trim_start_matches('\u{feff}').to_owned()
}

/// Splits an `include` line into its `@HOST ` condition, which may be empty, its keyword and its
/// pattern.
fn parse_include(line: &str) -> Option<(&str, &str, &str)> {
    let line = line.trim();
    let statement = if line.starts_with('@') {
        line.split_once(char::is_whitespace)?.1.trim_start()
    } else {
        line
    };
    let (keyword, pattern) = statement.split_once(char::is_whitespace)?;
    matches!(
        keyword.strip_prefix("include")?,
        "" | "r" | "m" | "w" | "b" | "a"
    )
    .then_some(())?;
    let pattern = pattern.trim_start();
    let pattern = match pattern.strip_prefix('"') {
        Some(quoted) => quoted.split('"').next()?,
        None => pattern.split(['#', '!']).next()?.trim_end(),
    };
    Some((&line[..line.len() - statement.len()], keyword, pattern))
}

/// Expands `{a,b}` as a shell does. Returns `None` if there are more alternatives than files may be
/// included.
fn expand_braces(pattern: &str) -> Option<Vec<String>> {
    let (mut waiting, mut done) = (vec![pattern.to_owned()], Vec::new());
    for _ in 0..2 * MAX_INCLUDED_FILES {
        let Some(pattern) = waiting.pop() else {
            return Some(done);
        };
        match split_braces(&pattern) {
            Some(_)
                if pattern.len() > libc::PATH_MAX as usize
                    || waiting.len() > MAX_INCLUDED_FILES =>
            {
                return None;
            }
            Some((before, choices, after)) => {
                waiting.extend(
                    choices
                        .iter()
                        .rev()
                        .map(|choice| format!("{before}{choice}{after}")),
                );
            }
            None => done.push(pattern),
        }
    }
    None
}

/// Returns the text before the first pair of braces, the alternatives in it, and the text after it.
fn split_braces(pattern: &str) -> Option<(&str, Vec<&str>, &str)> {
    let (before, rest) = pattern.split_once('{')?;
    let (mut choices, mut start, mut depth) = (Vec::new(), 0, 0);
    for (at, c) in rest.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                choices.push(&rest[start..at]);
                start = at + 1;
                if c == '}' {
                    return Some((before, choices, &rest[start..]));
                }
            }
            _ => {}
        }
    }
    None
}

/// Returns the paths that match a pattern, sorted by name. Like keepalived, this uses glob(3).
fn glob(directory: &Path, pattern: &str) -> Vec<PathBuf> {
    let escape = |byte: &u8| {
        br"*?[\"
            .contains(byte)
            .then_some(b'\\')
            .into_iter()
            .chain([*byte])
    };
    let directory: Vec<u8> = directory
        .as_os_str()
        .as_bytes()
        .iter()
        .flat_map(escape)
        .collect();
    let pattern = Path::new(OsStr::from_bytes(&directory)).join(pattern);
    let Ok(pattern) = CString::new(pattern.as_os_str().as_bytes()) else {
        return Vec::new();
    };
    // SAFETY: all zeros is an empty `glob_t`. `glob` fills it with `gl_pathc` valid strings, which
    // are copied before `globfree` releases them.
    unsafe {
        let mut found: libc::glob_t = std::mem::zeroed();
        libc::glob(pattern.as_ptr(), 0, None, &raw mut found);
        let path =
            |index| OsStr::from_bytes(CStr::from_ptr(*found.gl_pathv.add(index)).to_bytes()).into();
        let paths = (0..found.gl_pathc).map(path).collect();
        libc::globfree(&raw mut found);
        paths
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use std::fs;

    use super::*;

    /// Writes the files to a directory whose name is a pattern too, and reads the first one.
    fn read(files: &[(&str, &str)]) -> (Result<String>, Input) {
        let directory = tempfile::Builder::new().prefix("[x]").tempdir().unwrap();
        for (name, text) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let mut input = Input::default();
        let text = input.read(&directory.path().join(files[0].0), true);
        (
            text.map(|text| text.replace(&format!("{}/", directory.path().display()), "")),
            input,
        )
    }

    #[test]
    fn expands_includes_and_preserves_line_numbers() {
        let main = (
            "main.conf",
            "zero\n  include conf.d/*.conf # all\nfour\ninclude gone.conf\nfive\n",
        );
        let (text, input) = read(&[
            main,
            ("conf.d/b.conf", "three\n"),
            ("conf.d/a.conf", "one\ntwo\n"),
            ("conf.d/c.txt", "no\n"),
        ]);
        assert_eq!(
            text.unwrap(),
            "zero\none\ntwo\nthree\nfour\ninclude gone.conf\nfive\n"
        );
        let place = |line| {
            input.format_note(&Note {
                line: Some(line),
                what: "x".into(),
            })
        };
        let places: Vec<String> = (1..=7)
            .map(|line| place(line).rsplit('/').next().unwrap().to_owned())
            .collect();
        let expected = [
            "main.conf:1",
            "a.conf:1",
            "a.conf:2",
            "b.conf:1",
            "main.conf:3",
            "main.conf:4",
            "main.conf:5",
        ];
        assert_eq!(places, expected.map(|place| format!("{place}: x")));
    }

    #[test]
    fn supports_the_patterns_of_keepalived() {
        for (pattern, expected) in [
            ("d/[ab].conf", "a\nb\n"),
            ("d/{b,a}.conf", "b\na\n"),
            ("{d/{a,b},e/c}.conf", "a\nb\nc\n"),
            ("*/?.conf", "a\nb\nc\n"),
            ("\"d/[!a].conf\"", "b\n"),
            ("d/*.none", ""),
            ("d/{a,gone}.conf", "a\ninclude d/gone.conf\n"),
            ("gone/*.conf", "include gone/*.conf\n"),
        ] {
            let main = format!("include {pattern}\n");
            let (text, _) = read(&[
                ("main", &main),
                ("d/a.conf", "a"),
                ("d/b.conf", "b"),
                ("e/c.conf", "c"),
            ]);
            assert_eq!(text.unwrap(), expected, "{pattern}");
        }
    }

    #[test]
    fn absolute_include_is_read_from_the_copied_directory() {
        let (text, _) = read(&[
            ("lb2/keepalived.conf", "include /etc/keepalived/conf.d/*\n"),
            ("lb2/conf.d/a", "a"),
        ]);
        assert_eq!(text.unwrap(), "a\n");
    }

    #[test]
    fn files_that_were_not_copied_are_read_from_the_original_directory() {
        let [original, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let is_left = || is_left_behind(original.path(), copy.path(), "vs_*.conf");
        assert!(!is_left());
        File::create(original.path().join("vs_a.conf")).unwrap();
        assert!(is_left());
        File::create(copy.path().join("vs_b.conf")).unwrap();
        assert!(!is_left());
    }

    #[test]
    fn conditional_include_applies_to_every_line() {
        let (text, _) = read(&[
            ("main", "@lb1 include lb1\n"),
            ("lb1", "state MASTER\ninclude more\n"),
            ("more", "priority 150\n"),
        ]);
        assert_eq!(text.unwrap(), "@lb1 state MASTER\n@lb1 priority 150\n");
    }

    #[test]
    fn refuses_input_beyond_the_limits() {
        let error = |files: &[(&str, &str)]| read(files).0.unwrap_err().to_string();
        assert!(error(&[("a", "include b"), ("b", "include ?")]).contains("includes itself"));
        assert!(
            error(&[("a", &"include b\n".repeat(5)), ("b", &"#".repeat(1 << 20))])
                .contains("limit of 4 MiB")
        );
        assert!(
            error(&[("a", &"include b\n".repeat(1001)), ("b", "")])
                .contains("more than 1000 files")
        );
        assert!(
            error(&[("a", &format!("include {}", "{a,b}".repeat(40)))])
                .contains("more than 1000 files")
        );
        let chain: Vec<(String, String)> = (0..20)
            .map(|n| (n.to_string(), format!("include {}", n + 1)))
            .collect();
        let chain: Vec<(&str, &str)> = chain
            .iter()
            .map(|(name, text)| (name.as_str(), text.as_str()))
            .collect();
        assert!(error(&chain).contains("more than 16 levels"));
    }
}
