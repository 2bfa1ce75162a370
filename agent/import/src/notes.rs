//! Notes about errors in the source file and about settings that were not converted.

use std::fmt;

/// A note about a location in the source file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    /// The 1-based line number, or `None` if the note applies to the whole file.
    pub line: Option<usize>,
    /// The problem and how to fix it, without a trailing full stop.
    pub what: String,
}

impl Note {
    pub(crate) fn new(line: usize, what: impl fmt::Display) -> Self {
        Note {
            line: Some(line),
            what: what.to_string(),
        }
    }

    pub(crate) fn general(what: impl fmt::Display) -> Self {
        Note {
            line: None,
            what: what.to_string(),
        }
    }

    /// Formats the note as `FILE:LINE: what`, like a compiler diagnostic.
    #[must_use]
    pub fn at(&self, file: &str) -> String {
        match self.line {
            Some(line) => format!("{file}:{line}: {}", self.what),
            None => format!("{file}: {}", self.what),
        }
    }
}

/// The errors that prevented a file from being imported. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportErrors(pub Vec<Note>);

impl ImportErrors {
    pub(crate) fn one(note: Note) -> Self {
        ImportErrors(vec![note])
    }

    /// Formats the errors, one per line.
    #[must_use]
    pub fn at(&self, file: &str) -> String {
        self.0
            .iter()
            .map(|note| note.at(file))
            .collect::<Vec<_>>()
            .join("\n")
    }
}
