//! Finds characters that look like a space or like nothing, but that YAML reads as text. They come
//! from web pages and word processors, and cause errors that make no sense on the screen.

use crate::problem::{Pos, Sink};

/// Reports the first such character of each line, outside quotes and comments.
pub(crate) fn report(text: &str, sink: &mut Sink) {
    for (line, content) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let Some((column, character)) = find(content) else {
            continue;
        };

        let name = match character {
            '\u{a0}' | '\u{2007}' | '\u{202f}' => "a no-break space",
            _ => "an invisible character",
        };
        let what = format!(
            "this is {name} (U+{:04X}), which YAML reads as text",
            u32::from(character)
        );
        sink.report(
            Pos {
                line,
                column,
                width: 1,
            },
            what,
        )
        .hint("delete it, or replace it with an ordinary space");
    }
}

fn find(line: &str) -> Option<(usize, char)> {
    let mut quote = None;
    for (column, character) in (1..).zip(line.chars()) {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (None, '"' | '\'') => quote = Some(character),
            (None, '#') => return None,
            (None, _) if is_invisible(character) => return Some((column, character)),
            _ => {}
        }
    }
    None
}

fn is_invisible(character: char) -> bool {
    let is_unusual_space = character.is_whitespace() && !character.is_ascii();
    is_unusual_space || matches!(character, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}')
}
