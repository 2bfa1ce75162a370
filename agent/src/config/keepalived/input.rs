//! Reads config files of keepalived or ipvsadm, and inserts the files that they include as
//! keepalived does.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::libc;
use onemac_import::Note;
use onemac_import::limits::{MAX_INCLUDE_DEPTH, MAX_INCLUDED_FILES, MAX_INPUT_BYTES};
use onemac_linux::sys;

use crate::util::error::{Failure, Result};

const CONFIG_DIRECTORY: &str = "/etc/keepalived/";

/// The text of all input files, with their included files expanded in place.
#[derive(Default)]
pub struct Input {
    text: String,
    lines: usize,
    fragments: Vec<Fragment>,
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

/// The start of a run of lines that come from one file. Lines are zero-based.
struct Fragment {
    expanded_line: usize,
    file: PathBuf,
    file_line: usize,
}

/// The parts of an `include` line.
struct Include<'a> {
    /// The `@HOST ` prefix, which may be empty.
    condition: &'a str,
    keyword: &'a str,
    pattern: &'a str,
}

/// Where an `include` line is. The line is zero-based.
#[derive(Clone, Copy)]
struct Location<'a> {
    file: &'a Path,
    line: usize,
}

impl Location<'_> {
    fn error(self, reason: String) -> Failure {
        usage!(
            "nothing was imported: {}:{}: {reason}",
            self.file.display(),
            self.line + 1
        )
    }

    fn too_many_files(self) -> Failure {
        self.error(format!(
            "more than {MAX_INCLUDED_FILES} files are included, which is the limit. Narrow the \
             pattern"
        ))
    }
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
        self.is_peer = !self.fragments.is_empty();
        self.copy = copied_directory(file);
        self.add(file, opened, includes.then_some(""))?;
        Ok(self.text[start..].to_owned())
    }

    /// Appends a file. `conditions` goes in front of every line, and is `None` if the format has no
    /// `include`.
    fn add(&mut self, file: &Path, opened: File, conditions: Option<&str>) -> Result<()> {
        let text = self.read_within_limit(file, opened)?;
        let canonical = file.canonicalize().unwrap_or_else(|_| file.to_owned());
        self.open.push(canonical);
        self.start_fragment(file, 0);

        for (index, line) in text.lines().enumerate() {
            if let Some(outer) = conditions
                && let Some(include) = parse_include(line)
            {
                // The condition of `@HOST include FILE` applies to every included line.
                let conditions = format!("{outer}{}", include.condition);
                self.include(Location { file, line: index }, &include, &conditions)?;
                self.start_fragment(file, index + 1);
            } else {
                self.push_line(file, &[conditions.unwrap_or_default(), line])?;
            }
        }

        self.open.pop();
        Ok(())
    }

    fn read_within_limit(&mut self, file: &Path, opened: File) -> Result<String> {
        let mut bytes = Vec::new();
        let room = MAX_INPUT_BYTES - self.bytes_read;
        let read = opened.take(room as u64 + 1).read_to_end(&mut bytes);
        self.bytes_read += read.map_err(|e| usage!("cannot read {}: {e}", file.display()))?;

        ensure_size(file, self.bytes_read)?;
        let text = decode(&bytes);
        if has_bare_cr_line_ends(&text) {
            return Err(usage!(
                "nothing was imported: the lines of {} end in a bare carriage return (CR), so it \
                 reads as one line. Convert it with `tr '\\r' '\\n'`",
                file.display()
            ));
        }
        Ok(text)
    }

    /// Records that the next lines come from `file`, starting at `file_line`.
    fn start_fragment(&mut self, file: &Path, file_line: usize) {
        self.fragments.push(Fragment {
            expanded_line: self.lines,
            file: file.to_owned(),
            file_line,
        });
    }

    fn push_line(&mut self, file: &Path, pieces: &[&str]) -> Result<()> {
        self.text.extend(pieces.iter().copied().chain(["\n"]));
        self.lines += 1;
        ensure_size(file, self.text.len())
    }

    /// Inserts the files that a pattern matches. What cannot be read stays an `include` line, which
    /// the importer reports.
    fn include(&mut self, at: Location<'_>, include: &Include<'_>, conditions: &str) -> Result<()> {
        let (directory, pattern) = self.resolve_pattern(at.file, include.pattern);
        if self.is_peer && pattern.starts_with('/') {
            self.note_doubtful_include(at, pattern);
        }

        let patterns = expand_braces(pattern).ok_or_else(|| at.too_many_files())?;
        for pattern in patterns {
            let paths = paths_to_include(&directory, &pattern);
            self.included += paths.len().max(1);
            if self.included > MAX_INCLUDED_FILES {
                return Err(at.too_many_files());
            }

            for path in paths.iter().filter(|path| !path.is_dir()) {
                self.check_nesting(at, path)?;

                // Opening a FIFO would block.
                if path.is_file()
                    && let Ok(opened) = File::open(path)
                {
                    self.add(path, opened, Some(conditions))?;
                } else {
                    let path = path.to_string_lossy();
                    self.start_fragment(at.file, at.line);
                    self.push_line(at.file, &[conditions, include.keyword, " ", &path])?;
                }
            }
        }
        Ok(())
    }

    /// Returns the directory to search for a pattern in `file`, and the pattern to use there.
    fn resolve_pattern<'a>(&self, file: &Path, pattern: &'a str) -> (PathBuf, &'a str) {
        if let Some(copy) = &self.copy
            && let Some(relative) = pattern.strip_prefix(CONFIG_DIRECTORY)
            && !is_left_behind(Path::new(CONFIG_DIRECTORY), copy, relative)
        {
            return (copy.clone(), relative);
        }

        let directory = file.parent().unwrap_or(Path::new(""));
        (directory.to_owned(), pattern)
    }

    fn note_doubtful_include(&mut self, at: Location<'_>, pattern: &str) {
        let what = format!(
            "{pattern} was read from this machine, although this is another node's file. If the \
             nodes' copies differ, copy each node's {CONFIG_DIRECTORY} to a directory of its own, \
             and import the keepalived.conf in it"
        );
        let note = Note {
            line: Some(at.line + 1),
            what,
        };

        let file = at.file.display().to_string();
        self.doubtful_includes.push(note.at(&file));
    }

    /// Fails if including `path` would form a cycle or nest too deeply.
    fn check_nesting(&self, at: Location<'_>, path: &Path) -> Result<()> {
        if let Ok(canonical) = path.canonicalize()
            && self.open.contains(&canonical)
        {
            return Err(at.error(format!(
                "{} includes itself, directly or through other files. Narrow the pattern",
                path.display()
            )));
        }

        if self.open.len() > MAX_INCLUDE_DEPTH {
            return Err(at.error(format!(
                "includes are nested more than {MAX_INCLUDE_DEPTH} levels deep, which is the limit"
            )));
        }
        Ok(())
    }

    /// Formats a note in compiler style, with the original file and line that it refers to.
    pub fn format_note(&self, note: &Note) -> String {
        let Some(line) = note.line else {
            let main_file = self
                .fragments
                .first()
                .map(|first| first.file.display().to_string());
            return note.at(&main_file.unwrap_or_default());
        };

        let started = self
            .fragments
            .partition_point(|fragment| fragment.expanded_line < line);
        let Some(fragment) = self.fragments.get(started.saturating_sub(1)) else {
            return note.at("");
        };

        let in_file = Note {
            line: Some(line - fragment.expanded_line + fragment.file_line),
            what: note.what.clone(),
        };
        in_file.at(&fragment.file.display().to_string())
    }
}

/// Returns the paths that a pattern matches, or the pattern itself if its files seem to be missing.
fn paths_to_include(directory: &Path, pattern: &str) -> Vec<PathBuf> {
    let mut paths = glob(directory, pattern);

    // A wildcard may match nothing, but a missing file or directory was probably not copied
    // from the node.
    let literal = directory.join(pattern);
    let has_directory = literal
        .parent()
        .is_some_and(|parent| Path::new(".").join(parent).is_dir());
    let may_match_nothing = has_directory && pattern.contains(['*', '?', '[']);
    if paths.is_empty() && !may_match_nothing {
        paths.push(literal);
    }
    paths
}

/// Returns the directory of a file, if it seems to be a copy of a node's `/etc/keepalived`.
pub fn copied_directory(file: &Path) -> Option<PathBuf> {
    if !file.ends_with("keepalived.conf") {
        return None;
    }
    file.parent().map(Path::to_owned)
}

/// Returns whether a pattern matches files only in the original directory, because just the main
/// file was copied.
fn is_left_behind(original: &Path, copy: &Path, pattern: &str) -> bool {
    !has_match(copy, pattern) && has_match(original, pattern)
}

fn has_match(directory: &Path, pattern: &str) -> bool {
    let patterns = expand_braces(pattern).unwrap_or_default();
    patterns
        .iter()
        .any(|pattern| !glob(directory, pattern).is_empty())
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
fn decode(bytes: &[u8]) -> String {
    let text = match onemac_config::decode("", bytes.to_vec()) {
        Ok(text) => text,
        Err(_) => String::from_utf8_lossy(bytes).into_owned(),
    };
    text.trim_start_matches('\u{feff}').to_owned()
}

fn has_bare_cr_line_ends(text: &str) -> bool {
    let bare_count: usize = text
        .lines()
        .map(|line| line.trim().matches('\r').count())
        .sum();
    let is_binary = text.contains('\0');
    !is_binary && bare_count >= text.lines().count().max(1)
}

fn parse_include(line: &str) -> Option<Include<'_>> {
    let line = line.trim();
    let statement = if line.starts_with('@') {
        line.split_once(char::is_whitespace)?.1.trim_start()
    } else {
        line
    };
    let condition = &line[..line.len() - statement.len()];

    let (keyword, pattern) = statement.split_once(char::is_whitespace)?;
    let variant = keyword.strip_prefix("include")?;
    if !matches!(variant, "" | "r" | "m" | "w" | "b" | "a") {
        return None;
    }

    let pattern = pattern.trim_start();
    let pattern = match pattern.strip_prefix('"') {
        Some(quoted) => quoted.split('"').next()?,
        None => pattern.split(['#', '!']).next()?.trim_end(),
    };
    Some(Include {
        condition,
        keyword,
        pattern,
    })
}

/// Expands `{a,b}` as a shell does. Returns `None` if there are more alternatives than files may be
/// included.
fn expand_braces(pattern: &str) -> Option<Vec<String>> {
    let mut pending = vec![pattern.to_owned()];
    let mut expanded = Vec::new();

    for _ in 0..2 * MAX_INCLUDED_FILES {
        let Some(pattern) = pending.pop() else {
            return Some(expanded);
        };
        let Some((before, choices, after)) = split_braces(&pattern) else {
            expanded.push(pattern);
            continue;
        };

        if pattern.len() > libc::PATH_MAX as usize || pending.len() > MAX_INCLUDED_FILES {
            return None;
        }
        for choice in choices.iter().rev() {
            pending.push(format!("{before}{choice}{after}"));
        }
    }
    None
}

/// Returns the text before the first pair of braces, the alternatives in it, and the text after it.
fn split_braces(pattern: &str) -> Option<(&str, Vec<&str>, &str)> {
    let (before, rest) = pattern.split_once('{')?;
    let mut choices = Vec::new();
    let mut start = 0;
    let mut depth = 0;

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

fn escape_wildcards(path: &Path) -> Vec<u8> {
    let mut escaped = Vec::new();
    for byte in path.as_os_str().as_bytes() {
        if br"*?[\".contains(byte) {
            escaped.push(b'\\');
        }
        escaped.push(*byte);
    }
    escaped
}

/// Returns the paths that match a pattern, sorted by name. Like keepalived, this uses glob(3).
pub fn glob(directory: &Path, pattern: &str) -> Vec<PathBuf> {
    let directory = escape_wildcards(directory);
    let pattern = Path::new(OsStr::from_bytes(&directory)).join(pattern);
    sys::glob(&pattern)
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
    fn reads_utf16_and_comments_in_other_encodings() {
        let utf16 = "\u{feff}vrrp\n".encode_utf16().flat_map(u16::to_le_bytes);
        for (bytes, expected) in [
            (utf16.collect(), "vrrp\n"),
            // A Unix tool has appended a newline of one byte to UTF-16.
            (b"\xff\xfe}\0\n".to_vec(), "}\n"),
            (b"\xef\xbb\xbfvrrp\n".to_vec(), "vrrp\n"),
            (b"vrrp # caf\xe9\n".to_vec(), "vrrp # caf\u{fffd}\n"),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, bytes).unwrap();

            assert_eq!(Input::default().read(file.path(), true).unwrap(), expected);
        }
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
    fn names_bare_carriage_returns() {
        let error = read(&[("a", "one\rtwo\r")]).0.unwrap_err();
        assert!(error.to_string().contains("carriage return"));
        assert!(read(&[("a", "one\r\r\n# t\rwo\r\n")]).0.is_ok());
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
