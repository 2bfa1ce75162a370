//! Finds missing quotes. The parser lets a string continue at any indentation, so it would swallow
//! everything up to the next quote.

use std::ops::Range;

use serde_yaml::granit_parser::{ErrorKind, Options, Parser, ScalarStyle, ScanError};

/// A list or mapping that is written without brackets.
#[derive(Clone, Copy)]
pub(crate) struct Block {
    /// Where it begins, counted from 1.
    pub(crate) column: usize,
    pub(crate) is_list: bool,
}

/// Looks for a missing quote as the cause of a syntax error. Strict parsing notices one on the next
/// line, but is no use for loading, because it refuses a closing bracket below its key.
pub(crate) fn find_open(text: &str, mut options: Options) -> Option<ScanError> {
    options.strict_indentation = true;

    let error = Parser::new_from_str_with_options(text, options).find_map(Result::err)?;
    matches!(error.kind(), ErrorKind::InvalidQuotedScalarIndent).then_some(error)
}

/// Whether the scalar at `bytes` is quoted, and continues on a line that is indented like a key or
/// an item of `block`.
pub(crate) fn is_runaway(
    text: &str,
    bytes: Range<usize>,
    style: ScalarStyle,
    block: Block,
) -> bool {
    let quote = match style {
        ScalarStyle::SingleQuoted { .. } => '\'',
        ScalarStyle::DoubleQuoted { .. } => '"',
        _ => return false,
    };

    let before = &text[..bytes.start];
    let least = least_indentation(&text[bytes], quote);
    least.is_some_and(|least| least <= block_indentation(block, before))
}

/// Returns the indentation of a block that is still open at the end of `text`.
fn block_indentation(block: Block, text: &str) -> usize {
    let start = block.column - 1;
    if !block.is_list {
        return start;
    }

    // A list that is not indented below its key begins after the dash.
    let item = text
        .lines()
        .rfind(|line| line.trim_start().starts_with('-'));
    item.and_then(indentation)
        .map_or(start, |dash| dash.min(start))
}

/// Returns the smallest indentation among a quoted string's further lines. A line does not count if
/// it begins with the quote, or follows an escaped line break.
fn least_indentation(source: &str, quote: char) -> Option<usize> {
    let ends_in_escape = |line: &str| {
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        quote == '"' && backslashes % 2 == 1
    };

    let mut least = None;
    let mut follows_escape = source.lines().next().is_some_and(ends_in_escape);
    for line in source.lines().skip(1) {
        let Some(depth) = indentation(line) else {
            continue;
        };
        if !follows_escape && !line.trim_start().starts_with(quote) {
            least = Some(depth.min(least.unwrap_or(depth)));
        }
        follows_escape = ends_in_escape(line);
    }
    least
}

/// Returns `None` for a blank line.
fn indentation(line: &str) -> Option<usize> {
    line.find(|c: char| !c.is_whitespace())
}
