//! Translates YAML syntax errors into messages for users who do not know the YAML grammar.

use serde_yaml::granit_parser::{ErrorKind, ScanError};

use crate::limits::MAX_DEPTH;
use crate::problem::{Pos, Sink};

/// Reports a syntax error. `unclosed` is the position of any bracket that was still open at that
/// point.
pub(crate) fn report(error: &ScanError, unclosed: Option<Pos>, text: &str, sink: &mut Sink) {
    let mark = error.marker();
    let at = Pos {
        line: mark.line().max(1),
        column: mark.col() + 1,
        width: 1,
    };

    let (what, expected) = describe(error.kind());
    let draft = sink.report(at, what);
    if let Some(expected) = expected {
        draft.expected(expected);
    }
    if let Some(hint) = hint(error.kind(), at, unclosed, text) {
        draft.hint(hint);
    }
}

/// Suggests where the actual mistake is, because the parser often detects it only a few lines
/// later.
fn hint(kind: &ErrorKind, at: Pos, unclosed: Option<Pos>, text: &str) -> Option<String> {
    let lines: Vec<&str> = text.lines().take(at.line).collect();
    let (line, before) = lines.split_last()?;

    if line.contains("]:") && !line.contains("\"[") && !line.contains("'[") {
        return Some(
            "an IPv6 address with a port needs quotes: `\"[2001:db8::11]:7953\"`".to_owned(),
        );
    }

    if let Some(open) = unclosed
        && open.line < at.line
    {
        return Some(format!(
            "the bracket on line {} is still open here; check for a missing closing bracket or \
             quote",
            open.line
        ));
    }

    match kind {
        ErrorKind::InvalidTrailingDoubleQuotedScalar
        | ErrorKind::InvalidTrailingSingleQuotedScalar => unclosed_quote_hint(line, at.column),
        ErrorKind::MappingValueNotAllowed
        | ErrorKind::InvalidSimpleKey
        | ErrorKind::SimpleKeyExpected => missing_colon_hint(line, before),
        _ => None,
    }
}

/// A single quote before the error must close a string that was opened on an earlier line.
fn unclosed_quote_hint(line: &str, column: usize) -> Option<String> {
    let before_error = line.chars().take(column - 1);
    let quotes = before_error.filter(|c| matches!(c, '"' | '\'')).count();
    if quotes != 1 {
        return None;
    }
    Some("the string starts on an earlier line; check for a missing quote there".to_owned())
}

/// `before` has the lines above the one with the error.
fn missing_colon_hint(line: &str, before: &[&str]) -> Option<String> {
    let previous = before
        .iter()
        .map(|line| line.trim_end())
        .rfind(|line| !line.is_empty() && !line.trim_start().starts_with('#'))?;

    let is_previous_valid = previous.contains(": ")
        || previous.ends_with(':')
        || previous.trim_start().starts_with("- ");
    let has_several_keys = line.matches(": ").count() >= 2;
    if is_previous_valid || has_several_keys {
        return None;
    }
    Some("the previous line is not `key: value`; check for a missing `: `".to_owned())
}

/// Returns what is wrong, and what was expected instead.
fn describe(kind: &ErrorKind) -> (String, Option<&'static str>) {
    use ErrorKind as E;
    let (what, expected) = match kind {
        E::TabNotAllowed
        | E::TabInBlockIndentation
        | E::TabInIndentation
        | E::TabInPlainScalar
        | E::TabAtBlockScalarStart => (
            "YAML does not allow a tab here",
            Some("spaces for indentation"),
        ),
        E::BomInsideDocument => (
            "a byte order mark (U+FEFF) is only allowed at the start of the file",
            None,
        ),
        E::CommentInterceptedScalar => (
            "a comment interrupts a value that continues on the next line",
            Some("one `key: value` per line, with any comment after the value"),
        ),
        E::UnclosedQuotedScalar => ("this quote is never closed", None),
        E::InvalidQuotedScalarIndent | E::DocumentIndicatorInQuotedScalar => (
            "a quoted string is still open on this line",
            Some("a closing quote on an earlier line"),
        ),
        E::MissingAnchorOrAliasName => (
            "an unquoted value cannot start with `*` or `&`",
            Some("quotes around the value"),
        ),
        E::UnclosedFlowCollection { open } => {
            return (
                format!("`{open}` is never closed"),
                Some("a closing bracket"),
            );
        }
        E::UnexpectedEofFlowSequence => ("the file ends inside a list", Some("`,` or `]`")),
        E::UnexpectedEofFlowMapping | E::UnexpectedEofImplicitFlowMapping => {
            ("the file ends inside a mapping", Some("`,` or `}`"))
        }
        E::MismatchedFlowCollectionEnd { open, close } => {
            return (
                format!("`{open}` is closed by `{close}`"),
                Some("a matching closing bracket"),
            );
        }
        E::MisplacedFlowCollectionEnd => ("this closing bracket has no opening bracket", None),
        E::ExpectedFlowSequenceSeparator => ("unexpected text in a list", Some("`,` or `]`")),
        E::ExpectedFlowMappingSeparator => ("unexpected text in a mapping", Some("`,` or `}`")),
        E::RecursionLimitExceeded => {
            return (
                format!("lists and mappings are nested {MAX_DEPTH} deep"),
                Some("only the few levels that the configuration format has"),
            );
        }
        E::UnknownAnchor => (
            "this alias (`*name`) refers to an undefined anchor (`&name`)",
            None,
        ),
        E::MappingValueNotAllowed | E::InvalidColonPlacement | E::InvalidMappingValueWhitespace => {
            (
                "unexpected `:`",
                Some("one `key: value` per line, and quotes around values that contain `: `"),
            )
        }
        E::ExpectedBlockMappingKey
        | E::SimpleKeyExpected
        | E::InvalidSimpleKey
        | E::InvalidIndentation
        | E::MappingKeyNotAllowed
        | E::ExpectedBlockSequenceEntry
        | E::ExpectedNodeContent
        | E::ExpectedDocumentStart => (
            "unexpected indentation or syntax on this line",
            Some("`key: value` or `- entry`, indented like the other entries at its level"),
        ),
        E::BlockSequenceEntryNotAllowed => (
            "a list entry cannot start here",
            Some("`- entry` on its own line, below the key"),
        ),
        E::InvalidTrailingDoubleQuotedScalar | E::InvalidTrailingSingleQuotedScalar => (
            "unexpected text after the closing quote",
            Some("the whole value inside the quotes"),
        ),
        E::UnexpectedCharacter { character } => {
            return (
                format!(
                    "an unquoted value cannot start with {}",
                    crate::problem::quote_value(&character.to_string())
                ),
                Some("quotes around the value"),
            );
        }
        other => return (format!("invalid YAML: {other}"), None),
    };
    (what.to_owned(), expected)
}
